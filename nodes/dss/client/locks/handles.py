"""The handles that `client.lock`, `locks`, `rwlock` and `semaphore` return."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any

from dss.base.errors import DssError
from dss.client.context_managers import AsyncOnly
from dss.client.locks.acquisitions import Acquisitions
from dss.client.locks.decorators import check_decorated
from dss.client.locks.held import Held
from dss.client.locks.manager import Locks
from dss.client.locks.wait import LockRequest


class LockHandle(AsyncOnly):
    """A lock that `async with` acquires on entry and releases on exit. It is also a decorator.

    Tasks may share one handle, such as a module-level one. Each task still acquires the lock
    separately. If you retry with the same handle after a DeadlockError, the request keeps its
    earlier position in the wait queue.

    Example:
        async with client.lock("orders/42", wait=5) as held:
            print(held.token)
        handle = client.lock("manual")
        await handle.acquire()
        await handle.release()
    """

    def __init__(self, locks: Locks, request: LockRequest, owner: str = "") -> None:
        self._acquisitions = Acquisitions(locks, request, owner)

    def __repr__(self) -> str:
        return repr(self._acquisitions)

    async def acquire(self) -> Held:
        """Acquire the lock without `async with`. Any task may then call `release`.

        Raises:
            LockTimeout: the lock stayed busy for the whole `wait`. The holder may be an earlier
                `acquire` call on this same handle.
            DeadlockError: waiting would deadlock. Its `cycle` lists the owners involved.
            Indeterminate: the outcome is unknown. If the lock was granted, the client releases it.
        """
        return await self._acquisitions.acquire(None)

    async def release(self) -> None:
        """Release the lock that `acquire` took. Raise LockLost if it had already been lost."""
        await self._acquisitions.release(None)

    def __call__[**P, T](
        self, function: Callable[P, Awaitable[T]]
    ) -> Callable[P, Coroutine[Any, Any, T]]:
        """Decorate an `async def` function, so that each call runs while it holds the lock."""
        check_decorated(function, blocking=False)

        @wraps(function)
        async def locked(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self:
                return await function(*args, **kwargs)

        return locked

    def __aenter__(self) -> Coroutine[Any, Any, Held]:
        acquisitions = self._acquisitions
        return acquisitions.acquire(asyncio.current_task(acquisitions.locks.affinity.loop))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:  # fmt: skip
        acquisitions = self._acquisitions
        try:
            await acquisitions.release(asyncio.current_task(acquisitions.locks.affinity.loop))
        except DssError:
            if error is None:  # the block's own exception takes precedence
                raise


class RwLock:
    """A read-write lock, returned by `client.rwlock(name)`: many readers, or one writer.

    Example:
        lock = client.rwlock("catalogue")
        async with lock.read() as held:
            await held.upgrade(wait=5)
        async with lock.write():
            pass
    """

    def __init__(
        self, locks: Locks, reader: LockRequest, writer: LockRequest, owner: str = ""
    ) -> None:
        self._locks = locks
        self._reader = reader
        self._writer = writer
        self._owner = owner

    def read(self) -> LockHandle:
        """Return a handle for the read lock. `held.upgrade()` turns it into the write lock."""
        return LockHandle(self._locks, self._reader, self._owner)

    def write(self) -> LockHandle:
        """Return a handle for the write lock. `held.downgrade()` turns it into a read lock."""
        return LockHandle(self._locks, self._writer, self._owner)
