"""One attempt of a task, and the threads and subprocesses that can outlive its cancellation.

Cancelling a coroutine does not stop a thread that it waits for. A stopping worker must know about
such threads, because it must not let the message be redelivered while they run.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Executor, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from dss.client.clock import clock_s
from dss.client.queues.messages import Message

current_attempt: Final[ContextVar[Attempt | None]] = ContextVar("dss-task", default=None)

_abandoned: Final[WeakSet[Attempt]] = WeakSet()
"""The task attempts that the worker's shutdown cancelled. The set is weak, so an attempt stays in
it only while something, such as its running thread, refers to it.
"""


class Attempt:
    """One call of a task's function. Create it on the worker's event loop."""

    def __init__(self, name: str, queue: str, message: Message) -> None:
        self.name = name
        self.queue = queue
        self.message = message
        self.began_s = clock_s()
        self.loop = asyncio.get_running_loop()
        self.pid = os.getpid()
        self.is_cancelled = False
        """True if a user has cancelled the task, so that it must not be retried."""
        self.time_limit: AbstractContextManager[None] = nullcontext()
        """The context for an `async def` task's function. In a child process, it makes the parent
        kill the child if the task blocks the event loop or ignores its cancellation.
        """
        self.timeout: asyncio.Timeout | None = None
        """The timeout of an `async def` task, once its function has started."""
        self._mutex = threading.Lock()
        self._threads: dict[int, tuple[int, bool]] = {}
        """Maps the `threading.get_ident()` of each thread that is working for this task attempt to
        (its native thread id, whether it is a daemon thread).
        """
        self._abandoned = False

    def tracked(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `function` so that this task attempt records which thread is running it."""

        def call(*args: Any) -> Any:
            ident, daemon = threading.get_ident(), threading.current_thread().daemon
            with self._mutex:
                if self._abandoned:
                    raise CancelledError
                self._threads[ident] = threading.get_native_id(), daemon
            try:
                return function(*args)
            finally:
                with self._mutex:
                    del self._threads[ident]

        return function if self._abandoned else call

    def abandon(self) -> None:
        """Mark the attempt as cancelled, so that its queued thread pool calls never start."""
        with self._mutex:
            self._abandoned = True
        _abandoned.add(self)

    @property
    def has_threads(self) -> bool:
        """True if a thread is still running a function that this task attempt called."""
        return bool(self._threads)

    @property
    def blocks_exit(self) -> bool:
        """True if a non-daemon thread still runs the task's code, so the process cannot exit."""
        with self._mutex:
            return not all(daemon for _, daemon in self._threads.values())

    def kill_subprocesses(self) -> None:
        """Kill the subprocesses that this task attempt started from its still-running threads."""
        with self._mutex:
            threads = [native_id for native_id, _ in self._threads.values()]
        for thread in threads:
            if thread != os.getpid():  # under gevent, all tasks share the main thread
                for pid in children_of(f"self/task/{thread}"):
                    kill_tree(pid, self.began_s)


def track_executor_calls(loop: asyncio.AbstractEventLoop) -> None:
    """Patch the loop to record which task attempt each `run_in_executor` call belongs to.

    This also covers `asyncio.to_thread`. asyncio has no hook for it, and replacing the default
    executor would discard one that the application has set. The patch has no effect outside the
    worker's tasks, so it is never removed.
    """
    run_in_executor = loop.run_in_executor

    def tracking(executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
        attempt = current_attempt.get()
        in_thread = executor is None or type(executor) is ThreadPoolExecutor
        if attempt is not None and in_thread:
            func = attempt.tracked(func)
        return run_in_executor(executor, func, *args)

    with suppress(TypeError):  # a loop class without instance attributes
        vars(loop).setdefault("run_in_executor", tracking)


def abandoned_threads_block_exit() -> bool:
    """Return True if a task that the shutdown cancelled still has a non-daemon thread running."""
    return any(attempt.blocks_exit for attempt in list(_abandoned))


@atexit.register
def kill_abandoned_subprocesses() -> None:
    """Kill the subprocesses of tasks that the shutdown cancelled. Call it just before exiting.

    Only Linux reports which thread has started a process; elsewhere this does nothing.
    """
    if sys.platform == "linux":
        for attempt in list(_abandoned):
            attempt.kill_subprocesses()


def children_of(threads: str) -> list[int]:
    """Return the child pids of the threads that match `threads`, a glob such as `123/task/*`."""
    pids: list[int] = []
    with suppress(OSError):  # the process has exited
        for path in Path("/proc").glob(f"{threads}/children"):
            pids += map(int, path.read_text().split())
    return pids


def kill_tree(pid: int, since_s: float = 0.0) -> None:
    """Kill a process and its descendants, but spare any that started before `since_s`.

    An older process belongs to an earlier task that ran in the same thread. Without `/proc`, this
    does nothing.
    """
    with suppress(OSError):  # the process has exited
        # Field 22 is the start time, in ticks of the clock that `clock_s` reads.
        ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
        if (ticks + 1) / os.sysconf("SC_CLK_TCK") >= since_s:
            os.kill(pid, signal.SIGSTOP)  # it must not start another process meanwhile
            for child in children_of(f"{pid}/task/*"):
                kill_tree(child, since_s)
            os.kill(pid, signal.SIGKILL)
