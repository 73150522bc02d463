"""The handles that `client.lock`, `locks`, `rwlock` and `semaphore` return."""

from __future__ import annotations

import asyncio
import math
import warnings
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

import msgspec

from dss.base.errors import Conflict, DssError
from dss.client.clock import clock_s
from dss.client.context_managers import AsyncOnly
from dss.client.errors import DeadlockError, LockTimeout
from dss.client.locks.decorators import check_decorated
from dss.client.locks.fast_path import FastAcquire, FastRelease, Holds
from dss.client.locks.held import Held
from dss.client.locks.manager import Locks
from dss.client.locks.nested import acquire_nested
from dss.client.locks.owners import fails_early
from dss.client.locks.wait import LockRequest

P = ParamSpec("P")
T = TypeVar("T")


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
        self._locks = locks
        self._request = request
        self._given_owner = owner
        self._mutex = asyncio.Lock() if owner else None
        """Serializes the tasks that share this handle, if the user passed `owner=`. Those tasks all
        use the same owner name, so the nodes would treat them as one reentrant holder.
        """
        self._owner = ""
        self._holds: Holds = []
        """The current acquisitions through this handle, as (task or thread that entered, Held). The
        Held is None if `release` was called before the `with` block ended.
        """
        self._waiting = 0

    def __repr__(self) -> str:
        names = ", ".join(f'"{name}"' for name in self._request.names)
        states = [repr(held) for _, held in self._holds if held]
        if self._waiting:
            states.append("waiting" if self._waiting == 1 else f"{self._waiting} waiting")
        return f"<LockHandle {names} {self._request.mode}, {', '.join(states) or 'free'}>"

    def __del__(self) -> None:
        # The lock is not released here: a program may rely on holding it until the client closes.
        for _, held in self._holds:
            if held is not None and held.is_safe:
                warnings.warn(
                    f'lock "{held.name}" is still held, but its handle was garbage-collected, so '
                    "it stays held until its session ends. Use a `with` block, or keep the handle "
                    "and call release()",
                    ResourceWarning,
                    stacklevel=2,
                    source=self,
                )

    async def acquire(self) -> Held:
        """Acquire the lock without `async with`. Any task may then call `release`.

        Raises:
            LockTimeout: the lock stayed busy for the whole `wait`. The holder may be an earlier
                `acquire` call on this same handle.
            DeadlockError: waiting would deadlock. Its `cycle` lists the owners involved.
            Indeterminate: the outcome is unknown. If the lock was granted, the client releases it.
        """
        return await self.acquire_as(None)

    async def acquire_as(self, doer: object) -> Held:
        """Acquire the lock on behalf of `doer`. For the SDK's own use.

        `doer` is the task that enters a `with` block, or None for a plain `acquire`.
        """
        self._locks.affinity.check()
        fast = FastAcquire(self._locks)
        if not (self._given_owner or self._owner):
            self._waiting += 1
            try:
                if held := await fast.attempt(self._request, doer, self._holds):
                    return held
            finally:
                self._waiting -= 1
        return await self._acquire(doer, fast)

    async def _acquire(self, caller: object, attempt: FastAcquire) -> Held:
        """Acquire the lock on the general path, after `attempt` has failed or was not made."""
        fast = attempt if attempt.is_pending and attempt.take_over() else None
        if fast is None:
            owners = self._locks.owners
            with self._locks.mutex:
                owner = self._given_owner or owners.pick(caller, self._request, self._owner)
            self._owner = ""
        else:
            owner = fast.owner
        self._waiting += 1
        try:
            if self._mutex is not None:
                held = await self._acquire_serialized(self._mutex, caller, owner)
            elif (outer := self._locks.owners.outer_hold(caller, self._request)) is not None:
                early = fails_early(caller, self._request)
                held = await acquire_nested(
                    self._locks, self._request, owner, outer, fail_early=early
                )
            else:
                held = await self._locks.acquire(self._request, owner, fast)
        except DeadlockError:
            self._owner = owner
            raise
        except LockTimeout:
            if caller is not None and not self._given_owner:
                self._locks.owners.refuse_own(caller, self._request)
            raise
        finally:
            self._waiting -= 1
        self._holds.append((caller, held))
        return held

    async def _acquire_serialized(self, mutex: asyncio.Lock, caller: object, owner: str) -> Held:
        request = self._request
        if caller is not None and any(by is caller and held for by, held in self._holds):
            raise Conflict(
                "in_use",
                f'this handle of lock "{request.names[0]}" is entered already: to hold it twice, '
                "make another one with the same session= and owner=",
            )
        until_s = clock_s() + request.wait_s
        try:
            async with asyncio.timeout(None if math.isinf(request.wait_s) else request.wait_s):
                await mutex.acquire()
        except TimeoutError:
            raise LockTimeout(
                "lock_timeout",
                f'lock "{request.names[0]}": this handle was in use for the whole `wait`',
            ) from None
        try:
            left_s = max(0.0, until_s - clock_s())
            return await self._locks.acquire(msgspec.structs.replace(request, wait_s=left_s), owner)
        except BaseException:
            mutex.release()
            raise

    async def release(self) -> None:
        """Release the lock that `acquire` took. Raise LockLost if it had already been lost."""
        await self.release_as(None)

    def release_as(self, doer: object) -> Coroutine[Any, Any, None]:
        """Release the lock for `doer`, the task or thread that is leaving a `with` block.

        `doer` is None for a plain `release`. For the SDK's own use.
        """
        self._locks.affinity.check()
        fast = FastRelease(self._locks)
        return self._release(self._select(doer, fast), fast)

    def _select(self, caller: object, fast: FastRelease) -> Held:
        """Move the acquisition that `caller` releases from `_holds` to `fast`. Thread-safe."""
        while not fast.is_selected:
            holds = self._holds[:]
            is_only_choice = caller is not None and len(holds) == 1
            index = 0 if is_only_choice else self._index_for(caller, holds)
            entrant, held = holds[index]
            with self._locks.mutex:
                if self._holds == holds:  # otherwise another thread has changed the list
                    # After `release()` inside a `with` block, the entry stays, marked as released.
                    # The end of the block would otherwise release another task's entry.
                    if caller is None and entrant is not None:
                        self._holds[index] = entrant, None
                    else:
                        del self._holds[index]
                    fast.is_selected, fast.held = True, held
                    fast.is_own = not self._given_owner and (entrant is None or entrant is caller)
        if fast.held is None:
            raise self._not_held()
        return fast.held

    def _index_for(self, caller: object, holds: Holds) -> int:
        """Return the index in `holds` of the acquisition that `caller` releases.

        That is the caller's latest one through this handle. One task may also enter a block that
        another task leaves. So if `caller` made no acquisition, it is the handle's oldest one.
        A plain `release` takes the oldest that is still held, and prefers one from `acquire`.
        """
        if caller is None:
            held = [index for index, (_, held) in enumerate(holds) if held]
            if held:
                return min(held, key=lambda index: holds[index][0] is not None)
        elif holds:
            index = len(holds) - 1
            while index and holds[index][0] is not caller:
                index -= 1
            return index
        raise self._not_held()

    async def _undo(self, fast: FastAcquire) -> None:
        """Undo an acquire that was interrupted on the fast path of the blocking client."""
        if (held := fast.undo()) is not None:
            await self._discard(held)

    async def _discard(self, held: Held) -> None:
        """Release a lock that a blocking call acquired but never returned, as after Ctrl-C."""
        with self._locks.mutex:
            found = [entry for entry in self._holds if entry[1] is held]
            if not found:
                return
            self._holds.remove(found[0])
        await self._release(held, FastRelease(self._locks))

    def _not_held(self) -> Conflict:
        return Conflict(
            "not_holder",
            f'lock "{self._request.names[0]}" is not held by this handle: it was released before, '
            "or never acquired in this process",
        )

    async def _release(self, held: Held, fast: FastRelease) -> None:
        """Release a lock that has been removed from `_holds`."""
        if not await fast.attempt(held):
            await self._finish_release(held, fast)

    async def _finish_release(self, held: Held, fast: FastRelease) -> None:
        """Release a lock on the general path, unless that has already begun."""
        if not fast.take_over():
            return
        try:
            await self._locks.release(held, fast)
        finally:
            if self._mutex is not None:
                self._mutex.release()

    def __call__(self, function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T]]:
        """Decorate an `async def` function, so that each call runs while it holds the lock."""
        check_decorated(function, blocking=False)

        @wraps(function)
        async def locked(*args: P.args, **kwargs: P.kwargs) -> T:
            async with self:
                return await function(*args, **kwargs)

        return locked

    def __aenter__(self) -> Coroutine[Any, Any, Held]:
        return self.acquire_as(asyncio.current_task(self._locks.affinity.loop))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:  # fmt: skip
        try:
            await self.release_as(asyncio.current_task(self._locks.affinity.loop))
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
