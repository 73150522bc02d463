"""The blocking client, for code that does not use asyncio.

    from dss.client.sync import connect

    with connect() as client, client.lock("orders/42", ttl=10, wait=5) as held:
        update(..., token=held.token)

An I/O thread runs the asyncio client, so leases are renewed while the caller computes. All methods
are thread-safe. A thread cannot be cancelled when its lock is lost, so call `held.check()`, or pass
a callback that stops the work to `held.guard(on_lost=…)`.
"""

import os
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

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
from dss.base.redaction import scrubbed
from dss.base.task_states import TaskState
from dss.client import client as aio
from dss.client.cache.values import Entry
from dss.client.checks import Duration
from dss.client.client import DEFAULT_TTL_S
from dss.client.context_managers import BlockingOnly
from dss.client.errors import Closed, DeadlockError, LockTimeout
from dss.client.locks import sessions
from dss.client.locks.election import Leader
from dss.client.locks.held import LockLost
from dss.client.queues.batches import Result
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage
from dss.client.queues.snooze import Snooze
from dss.client.queues.task_status import (
    Cancellations,
    Children,
    RelatedTask,
    StepStatus,
    TaskStatus,
)
from dss.client.rate import Rate
from dss.client.sync.cache import Cache
from dss.client.sync.locks import Election, Held, LockHandle, RwLock, Session
from dss.client.sync.loop_thread import LoopThread
from dss.client.sync.queues import Queue
from dss.client.sync.schedules import Schedules
from dss.client.sync.worker import Consumer, Task, Worker, Workflow
from dss.client.worker.errors import Reject, Retry, TaskFailed, TaskGone
from dss.client.worker.hooks import TaskCall
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.progress import report_progress
from dss.client.worker.stored_schedules import StoredSchedule
from dss.client.worker.workflows.blocking_run import Run
from dss.client.worker.workflows.errors import RunCancelled

__all__ = [
    "Cache", "Cancellations", "Children", "Client", "Closed", "Conflict", "Consumer", "CorruptData",
    "DeadLetter", "DeadlockError", "DssError", "Election", "Entry", "Forbidden", "Held",
    "Indeterminate", "Invalid", "Leader", "LockHandle", "LockLost", "LockTimeout", "Message",
    "NewMessage", "NoQuorum", "NotFound", "Overloaded", "PeekedMessage", "PreparedCall", "Queue",
    "Rate", "Reject", "RelatedTask", "Result", "Retry", "Run", "RunCancelled", "RwLock",
    "Schedules", "Session", "Snooze", "StepStatus", "StoredSchedule", "Task", "TaskCall",
    "TaskFailed", "TaskGone", "TaskState", "TaskStatus", "TooLarge", "Unauthenticated",
    "Unavailable", "Worker", "Workflow", "WrongRole", "connect", "report_progress",
]  # fmt: skip


class Client(BlockingOnly):
    """A blocking client, created by `connect`. Its methods are those of `dss.client.Client`.

    Close it with `with` or `close`. Otherwise it closes when the process exits, or when it is
    unreferenced and holds no lock. After a fork, the child connects again by itself, and the parent
    keeps its locks.

    Example:
        client = connect(name="worker-7")
        with client.lock("orders/42"):
            pass
        client.close()
    """

    def __init__(self, loop: LoopThread) -> None:
        self._loop = loop
        self.cache = Cache(loop, lambda client: client.cache)

    def close(self) -> None:
        """Release all locks and disconnect. Calls that are still waiting raise an error."""
        self._loop.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        shared: bool = False,
        priority: int = 0,
        confirm: Duration = 0.0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle for a lock. Use it as `with client.lock(name) as held`."""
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
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle that acquires all of these locks atomically, or none."""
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
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> RwLock:
        """Return a read-write lock. Use `with client.rwlock(name).read()`, or `.write()`."""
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
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle for `permits` of a semaphore. All users must pass the same `limit`."""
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
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = None,
        priority: int = 0,
    ) -> Election:
        """Return a leader election among the clients that campaign under `name`."""
        return Election(
            self._loop,
            lambda client: client.election(name, ttl=ttl, wait=wait, priority=priority),
        )

    @contextmanager
    def session(self, ttl: Duration = DEFAULT_TTL_S) -> Iterator[Session]:
        """Open a dedicated lock session for the block, keep it alive, and end it afterwards.

        Pass it as `session=` to `lock`. Ending the session releases all of its locks.
        """
        opened = self._loop.client.session(ttl)
        session = self._loop.run(_enter(opened), undo=lambda _: _leave(opened))
        try:
            yield Session(session)
        finally:
            self._loop.run(_leave(opened))

    def run[T](self, work: Callable[[aio.Client], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the underlying asyncio client in its I/O thread, and return the result.

        `work` must not block, because that thread also keeps locks and message leases alive.
        """
        return self._loop.run(work(self._loop.expose_client()))

    def _run_direct[T](self, work: Callable[[aio.Client], Coroutine[Any, Any, T]]) -> T:
        """Run `work` like `run`, but as a direct call. See `LoopThread.run_direct`."""
        return self._loop.run_direct(work(self._loop.client))

    def queue(self, name: str) -> Queue:
        """Return the queue with this name. No request is sent until the queue is used."""
        return Queue(self._loop, lambda client: client.queue(name))


@scrubbed
def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    name: str = "",
    headers: Mapping[str, str] | None = None,
    cache_wait: Duration | None = None,
    cache_on_error: str = "raise",
    near_cache: str | int | None = None,
    ca_file: str | os.PathLike[str] | None = None,
) -> Client:
    """Connect to a cluster with a blocking client. `dss.client.connect` documents the arguments.

    Example:
        with connect() as client, client.lock("orders/42") as held:
            print(held.token)
    """
    reconnect = partial(
        aio.connect, endpoints, token=token, name=name, headers=headers, ca_file=ca_file,
        cache_wait=cache_wait, cache_on_error=cache_on_error, near_cache=near_cache,
    )  # fmt: skip
    return Client(LoopThread(reconnect))


def _inner(session: Session | None) -> sessions.Session | None:
    return None if session is None else session.inner


async def _enter(manager: Any) -> Any:
    return await manager.__aenter__()


async def _leave(manager: Any) -> None:
    await manager.__aexit__(None, None, None)
