"""`dss.client.sync`: the same client for code that blocks.

    from dss.client.sync import connect

    with connect() as client, client.lock("orders/42", ttl=10, wait=5) as held:
        update(..., token=held.token)

One thread runs the async client, so leases are kept alive while the caller computes. All methods
may be called from any thread. A thread cannot be cancelled: ask `held.check()`, or give
`held.guard(on_lost=…)` something to stop.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from dss.base.errors import (
    Conflict,
    CorruptData,
    DssError,
    Forbidden,
    Indeterminate,
    Invalid,
    NoQuorum,
    NotFound,
    Overloaded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    WrongRole,
)
from dss.client import client as aio
from dss.client.cache.values import Entry
from dss.client.client import DEFAULT_TTL_S
from dss.client.context_managers import BlockingOnly
from dss.client.errors import Closed, DeadlockError, LockTimeout
from dss.client.locks import sessions
from dss.client.locks.election import Leader
from dss.client.locks.held import LockLost
from dss.client.queues.batches import Result
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage
from dss.client.sync.cache import Cache
from dss.client.sync.locks import Election, Held, LockHandle, RwLock, Session
from dss.client.sync.loop_thread import LoopThread
from dss.client.sync.queues import Queue
from dss.client.sync.worker import Consumer, Task, Worker

__all__ = [
    "Cache", "Client", "Closed", "Conflict", "Consumer", "CorruptData", "DeadLetter",
    "DeadlockError", "DssError", "Election", "Entry", "Forbidden", "Held", "Indeterminate",
    "Invalid", "Leader", "LockHandle", "LockLost", "LockTimeout", "Message", "NewMessage",
    "NoQuorum", "NotFound", "Overloaded", "PeekedMessage", "Queue", "Result", "RwLock", "Session",
    "Task", "TooLarge", "Unauthenticated", "Unavailable", "Worker", "WrongRole", "connect",
]  # fmt: skip

T = TypeVar("T")


class Client(BlockingOnly):
    """A connected client; get one from `connect`. Arguments are those of `dss.client.Client`.

    `with` closes it at the end; without, call `close`. One that is left open closes with the
    process. After a fork the child connects by itself; what is held stays the parent's.

    Example:
        client = connect(name="worker-7")
        with client.lock("orders/42"):
            pass
        client.close()
    """

    def __init__(self, loop: LoopThread) -> None:
        self._loop = loop
        self.cache = Cache(loop, lambda client: client.cache)
        atexit.register(self.close)

    def close(self) -> None:
        """Release all that is held, and disconnect. Calls that are still waiting raise."""
        self._loop.close()
        atexit.unregister(self.close)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def lock(
        self,
        name: str,
        *,
        ttl: float = DEFAULT_TTL_S,
        wait: float | None = 5.0,
        shared: bool = False,
        priority: int = 0,
        confirm: float = 0.0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """A lock, held inside `with client.lock(name) as held`."""
        return LockHandle(
            self._loop,
            lambda client: client.lock(
                name,
                ttl=ttl,
                wait=wait,
                shared=shared,
                priority=priority,
                confirm=confirm,
                session=_inner(session),
                owner=owner,
            ),
        )

    def locks(
        self,
        names: Sequence[str],
        *,
        ttl: float = DEFAULT_TTL_S,
        wait: float | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """All of these locks, or none."""
        return LockHandle(
            self._loop,
            lambda client: client.locks(
                names, ttl=ttl, wait=wait, priority=priority, session=_inner(session), owner=owner
            ),
        )

    def rwlock(
        self,
        name: str,
        *,
        ttl: float = DEFAULT_TTL_S,
        wait: float | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> RwLock:
        """`with client.rwlock(name).read() as held`, or `.write()`."""
        return RwLock(
            self._loop,
            lambda client: client.rwlock(
                name, ttl=ttl, wait=wait, priority=priority, session=_inner(session), owner=owner
            ),
        )

    def semaphore(
        self,
        name: str,
        *,
        limit: int,
        permits: int = 1,
        ttl: float = DEFAULT_TTL_S,
        wait: float | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """`permits` of `limit`, which all who use it must name alike."""
        return LockHandle(
            self._loop,
            lambda client: client.semaphore(
                name,
                limit=limit,
                permits=permits,
                ttl=ttl,
                wait=wait,
                priority=priority,
                session=_inner(session),
                owner=owner,
            ),
        )

    def election(
        self, name: str, *, ttl: float = DEFAULT_TTL_S, wait: float | None = None, priority: int = 0
    ) -> Election:
        """One leader among all that campaign under `name`."""
        return Election(
            self._loop,
            lambda client: client.election(name, ttl=ttl, wait=wait, priority=priority),
        )

    @contextmanager
    def session(self, ttl: float = DEFAULT_TTL_S) -> Iterator[Session]:
        """A session of one's own, kept alive inside the block and ended after it."""
        opened = self._loop.client.session(ttl)
        session = self._loop.run(_enter(opened), undo=lambda _: _leave(opened))
        try:
            yield Session(session)
        finally:
            self._loop.run(_leave(opened))

    def run(self, work: Callable[[aio.Client], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the asyncio client in the I/O thread, and return its result.

        `work` must not block, because that thread renews the leases.
        """
        return self._loop.run(work(self._loop.client))

    def queue(self, name: str) -> Queue:
        """A queue by name; nothing is sent until it is used."""
        return Queue(self._loop, lambda client: client.queue(name))


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    name: str = "",
    headers: Mapping[str, str] | None = None,
    cache_wait: float | None = None,
    cache_on_error: str = "raise",
    near_cache: str | int | None = None,
) -> Client:
    """A client for the cluster behind `endpoints`; arguments as of `dss.client.connect`.

    Example:
        with connect() as client, client.lock("orders/42") as held:
            print(held.token)
    """
    again = partial(
        aio.connect, endpoints, token=token, name=name, headers=headers,
        cache_wait=cache_wait, cache_on_error=cache_on_error, near_cache=near_cache,
    )  # fmt: skip
    return Client(LoopThread(again))


def _inner(session: Session | None) -> sessions.Session | None:
    return None if session is None else session.inner


async def _enter(manager: Any) -> Any:
    return await manager.__aenter__()


async def _leave(manager: Any) -> None:
    await manager.__aexit__(None, None, None)
