"""Makes the asyncio `Task.send` and `Task.result` work in `def` tasks, which cannot await them."""

import asyncio
import dis
import logging
import os
import sys
import weakref
from collections.abc import Callable, Coroutine, Generator, Iterable
from functools import lru_cache, partial, update_wrapper
from itertools import pairwise
from types import CodeType, FrameType
from typing import Any, Final, NamedTuple, NoReturn, cast

from dss.base.errors import Invalid
from dss.client.affinity import caller
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.user_code import run_on_loop
from dss.client.worker.attempts import current_attempt

ID_DEPTH_MAX: Final = 4
"""How many levels of containers are searched for message ids. A value may contain itself."""
NOT_SENT: Final = (
    "a task was not sent, because no event loop ran its `send`. Await the call, connect "
    "worker.client first (in a web application and its tests, run worker.lifespan()), or use "
    "dss.client.sync.Worker"
)

_log = logging.getLogger("dss.worker")


class WorkerLoop(NamedTuple):
    """The event loop of a running worker, and the process that it belongs to."""

    loop: asyncio.AbstractEventLoop
    pid: int


class BlockingInThreads(partial[Coroutine[Any, Any, Any]]):
    """Wraps an async method of `Task`, so that it blocks when called from a thread without a loop.

    Elsewhere a call returns the coroutine. This is a `partial` so that frameworks which check
    `inspect.iscoroutinefunction`, such as Starlette's background tasks, still await it.
    """

    _worker_loop: Callable[[], WorkerLoop | None]
    _returns_id: bool

    @classmethod
    def of(
        cls,
        method: Callable[..., Coroutine[Any, Any, Any]],
        worker_loop: Callable[[], WorkerLoop | None],
        *,
        returns_id: bool = False,
    ) -> BlockingInThreads:
        """Wrap `method`. `worker_loop` returns the running worker's event loop, or None."""
        wrapper = cls(method)
        update_wrapper(wrapper, method)
        wrapper._worker_loop = worker_loop
        wrapper._returns_id = returns_id
        return wrapper

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        loop = self._loop_for_thread()
        if loop is None and self._returns_id and asyncio._get_running_loop() is None:
            _refuse_discarded_send(sys._getframe(1))
            task = cast("Any", self.func).__self__
            label = TaskLabel(task.name, None, task.queue)
            return _reported_if_dropped(partial(self.func, *args, **kwargs), label)
        if loop is None:
            return self.func(*args, **kwargs)
        call = self.func(*with_plain_ids(args), **with_plain_ids(kwargs))
        result = run_on_loop(call, loop)
        return _SentId(result) if self._returns_id else result

    def _loop_for_thread(self) -> asyncio.AbstractEventLoop | None:
        """Return the worker's event loop if the method was called from a thread that cannot await.

        The method then runs on that loop while the thread blocks. Returns None if the thread has
        its own event loop, or no other one runs. The method then returns a coroutine as usual.
        """
        if asyncio._get_running_loop() is not None:
            return None
        # A thread that a task has started has no attempt. A task that sends to another worker's
        # queue has an attempt, but that worker need not run here.
        where, attempt = self._worker_loop(), current_attempt.get()
        if where is None and attempt is not None:
            where = WorkerLoop(attempt.loop, attempt.pid)
        if where is None:
            return None
        if where.pid != os.getpid():
            raise Invalid(
                "a process that a task has forked cannot send through the worker's client: return "
                "the arguments to the task, and send them there"
            )
        return where.loop if attempt is not None or where.loop.is_running() else None


class BlockingSendMany(BlockingInThreads):
    """Wraps `Worker.send_many`, whose argument may be a generator."""

    def __call__(self, /, calls: Any) -> Any:
        loop = self._loop_for_thread()
        if loop is not None:
            # A generator may block, as on a database query, so it must not run on the event loop.
            calls = list(calls) if isinstance(calls, Iterable) else calls
            return asyncio.run_coroutine_threadsafe(self.func(calls), loop).result()
        if asyncio._get_running_loop() is not None:
            return self.func(calls)
        _refuse_discarded_send(sys._getframe(1))
        label = TaskLabel("send_many", None, cast("Any", self.func).__self__.queue)
        return _reported_if_dropped(partial(self.func, calls), label)


def _refuse_discarded_send(frame: FrameType) -> None:
    if frame.f_lasti in _send_statements(frame.f_code):
        raise Invalid(NOT_SENT)


@lru_cache(256)
def _send_statements(code: CodeType) -> set[int]:
    """Return the offsets of the calls `….send(…)` that discard their result, so it cannot run."""
    starts, offsets = set(), set()
    for step, following in pairwise(dis.get_instructions(code)):
        if (at := step.positions) is None or at.col_offset is None:
            continue
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD") and step.argval in ("send", "send_many"):
            starts.add((at.lineno, at.col_offset))
        elif following.opname == "POP_TOP" and (at.lineno, at.col_offset) in starts:
            offsets.add(step.offset)
    return offsets


def _reported_if_dropped(
    send: Callable[[], Coroutine[Any, Any, Any]], label: TaskLabel
) -> Coroutine[Any, Any, Any]:
    """Return a send as a coroutine. Raising would break callers that start an event loop for it."""

    async def send_task() -> Any:
        report.detach()
        return await send()

    coroutine = send_task()
    text = f"%s at %s: {NOT_SENT}"
    report = weakref.finalize(coroutine, log_task, _log, logging.ERROR, label, text, caller())
    return coroutine


def with_plain_ids(value: Any, depth: int = ID_DEPTH_MAX) -> Any:
    """Convert the message ids from `Task.send` to str: the JSON encoder refuses subclasses."""
    kind = type(value)
    if kind is _SentId:
        return str(value)
    if depth and kind in (list, tuple, set):
        return kind(with_plain_ids(each, depth - 1) for each in value)
    if depth and kind is dict:
        return {with_plain_ids(key, 0): with_plain_ids(value[key], depth - 1) for key in value}
    return value


class _SentId(str, Coroutine[Any, Any, str]):
    """The id of a message that was already sent, as returned by `Task.send` in a `def` task.

    The object is also a coroutine that returns the id. That supports code which expects `send` to
    return a coroutine, such as code that passes the result to `asyncio.run_coroutine_threadsafe` or
    returns it from the `def` task.
    """

    __slots__ = ()

    def send(self, value: Any) -> NoReturn:
        raise StopIteration(str(self))

    def throw(self, error: Any, *details: Any) -> NoReturn:
        raise error

    def close(self) -> None:
        pass

    def __await__(self) -> Generator[Any, Any, str]:
        yield from ()
        return str(self)
