"""One attempt of a task, and the threads and subprocesses that can outlive its cancellation.

Cancelling a coroutine does not stop a thread that it waits for. A stopping worker must know about
such threads, because it must not let the message be redelivered while they run.
"""

import asyncio
import atexit
import math
import os
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import CancelledError, Executor, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, ClassVar, Final
from weakref import WeakSet

from msgspec.structs import replace

from dss.base.task_ids import ID_HEADER
from dss.client.clock import clock_s
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import task_id_of
from dss.client.worker.branches import Branches, ThreadCall, is_own
from dss.client.worker.threads import Threads
from dss.client_common.processes.tasks import MAIN, Origin, Subprocesses
from dss.client_common.processes.trees import GRACE_S
from dss.client_common.thread_contexts import uninherited

SHUTDOWN_GRACE_S: Final = 3.0
"""The time between SIGTERM and SIGKILL for a task's subprocesses when the worker shuts down. It is
less than KILL_S in reaper.py, so that the worker can still requeue the task.
"""
LATE_SUBPROCESS_S: Final = GRACE_S
"""How long a subprocess may run if a cancelled task starts it, because it may be a cleanup."""
THREAD_POLL_S: Final = 0.05
"""How often the worker checks whether the threads of a cancelled task have ended."""

current_attempt: Final[ContextVar[Attempt | None]] = uninherited(
    ContextVar("dss-task", default=None)
)

_abandoned: Final[WeakSet[Attempt]] = WeakSet()
"""The task attempts that the worker's shutdown cancelled. The set is weak, so an attempt stays in
it only while something, such as its running thread, refers to it.
"""


class Attempt:
    """One call of a task's function. Create it on the worker's event loop."""

    any_was_cut_off: ClassVar[bool] = False
    """True once a shutdown has cut off an attempt in this process."""
    keep_run: Callable[[], Awaitable[None]] | None = None
    """For a workflow, ensures that a release does not end its cancelled run without a cleanup."""
    is_cleanup = False
    """True if the workflow's run was cancelled before this attempt, which thus goes on."""
    is_unfinished = False
    """True if the workflow has stopped without a result, and continues in another attempt."""

    def __init__(
        self, name: str, queue: str, message: Message, on_progress: Callable[[], None]
    ) -> None:
        self.on_progress = on_progress
        """Called from any thread when `progress_json` has changed."""
        self.progress_json = ""
        self.name = name
        self.queue = queue
        self.message = message
        self.task_id = task_id_of(message)
        self.tries = message.tries
        """The attempts that the task has used. A workflow's recorded step resets them."""
        self.result_fields: Mapping[str, Any] | None = None
        """What the task's framework stores in the result, beside the return value."""
        self.has_returned = False
        """True once the function has returned, so that it is too late to cancel it."""
        self.is_ctrl_c = False
        """True if Ctrl-C has interrupted the function. That must also end the program."""
        self.is_left_running = False
        """True if a shutdown has cut the task off, and a thread still ran its code."""
        self.began_s = clock_s()
        self.loop = asyncio.get_running_loop()
        self.loop_thread = threading.get_ident()
        self.pid = os.getpid()
        self.is_cancelled = False
        """True if a user has cancelled the task, so that it must not be retried."""
        self.is_requeued = False
        """True if a shutdown has cut the task off, and this attempt is not to count."""
        self.time_limit: AbstractContextManager[None] = nullcontext()
        """The context for an `async def` task's function. In a child process, it makes the parent
        kill the child if the task blocks the event loop or ignores its cancellation.
        """
        self.timeout: asyncio.Timeout | None = None
        """The timeout of an `async def` task, once its function has started."""
        self._mutex = threading.Lock()
        self._abandoned = False
        self.branches = Branches(self.loop, _is_stopping)
        self.subprocesses = Subprocesses(self.branches)
        self._stop: asyncio.Task[None] | None = None

    def tracked(
        self, function: Callable[..., Any], origin: Origin | None = MAIN, *, in_pool: bool = False
    ) -> Callable[..., Any]:
        """Wrap `function` so that this task attempt records which thread is running it.

        Args:
            in_pool: True if the thread may have run other tasks' calls since this attempt began.
        """
        if self._abandoned:
            origin = None

        def call(*args: Any) -> Any:
            ident, is_daemon = threading.get_ident(), threading.current_thread().daemon
            began_s = clock_s() if in_pool else self.began_s
            calls = self.branches.calls
            with self._mutex:
                if self._abandoned and is_own(origin):
                    raise CancelledError
                calls[ident] = ThreadCall(threading.get_native_id(), is_daemon, began_s, origin)
            try:
                return self.subprocesses.call(function, *args)
            finally:
                del calls[ident]

        return call

    def is_foreign(self, task: asyncio.Task[Any]) -> bool:
        """Return True for an asyncio task that has not inherited this attempt's context."""
        return task.get_context().get(current_attempt) is not self

    def cut_off(self) -> None:
        """Record that a shutdown stops the attempt, even with what it shares with other tasks."""
        Attempt.any_was_cut_off = self.subprocesses.is_shutdown = True
        self.branches.claim_all()

    def abandon(self) -> None:
        """Mark the attempt as cancelled, so that its queued thread pool calls never start."""
        with self._mutex:
            self._abandoned = True
        _abandoned.add(self)

    @property
    def has_timed_out(self) -> bool:
        return self.timeout is not None and self.timeout.expired()

    @property
    def has_threads(self) -> bool:
        """True if a thread is still running a function that this task attempt called."""
        return bool(self.branches.own_calls())

    @property
    def blocks_exit(self) -> bool:
        """True if a non-daemon thread still runs the task's code, so the process cannot exit."""
        return not all(call.is_daemon for call in self.branches.own_calls())

    @property
    def may_have_subprocesses(self) -> bool:
        """True unless a stop of the task's subprocesses is certain to find none."""
        return self.subprocesses.may_exist or bool(self.subprocesses.thread_children())

    async def stop_subprocesses(self, grace_s: float = GRACE_S) -> None:
        """Stop the task's subprocesses, and wait for their end even if the caller is cancelled."""
        if self._stop is None or self._stop.done():
            if not self.may_have_subprocesses:
                return
            threads = Threads()
            stop = partial(self.subprocesses.stop, grace_s)
            self._stop = asyncio.create_task(threads.run(stop))
            self._stop.add_done_callback(lambda _: threads.close())
        while not self._stop.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([self._stop])

    async def stop_threads(self) -> None:
        """Wait until the task's threads have ended, and stop the subprocesses that delay that."""
        await self.stop_subprocesses()
        stop_at_s = math.inf
        while self.has_threads:
            await asyncio.sleep(THREAD_POLL_S)
            if clock_s() >= stop_at_s:
                await self.stop_subprocesses()
                stop_at_s = math.inf
            elif self.subprocesses.has_new or self.subprocesses.thread_children():
                stop_at_s = min(stop_at_s, clock_s() + LATE_SUBPROCESS_S)

    def raise_if_interrupted(self) -> None:
        """Call this when the function has returned, to keep an incomplete run from succeeding.

        A cancellation may have stopped the task's subprocesses without the function noticing.
        """
        if self.is_requeued or (self.is_cancelled and self.subprocesses.has_stopped_any):
            raise asyncio.CancelledError

    @property
    def is_stopping_subprocesses(self) -> bool:
        return self._stop is not None and not self._stop.done()


def _is_stopping() -> bool:
    attempt = current_attempt.get()
    return attempt is not None and (
        attempt.is_cancelled or attempt.has_timed_out or attempt.subprocesses.is_shutdown
    )


def with_task_id(message: Message) -> Message:
    """Return a message as its task sees it: the `id` is the one that `Task.send` has returned."""
    return replace(message, id=message.headers.get(ID_HEADER, message.id))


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
            func = attempt.tracked(func, attempt.branches.origin(), in_pool=True)
        return run_in_executor(executor, func, *args)

    with suppress(TypeError):  # a loop class without instance attributes
        vars(loop).setdefault("run_in_executor", tracking)


def abandoned_threads_block_exit() -> bool:
    """Return True if a task that the shutdown cancelled still has a non-daemon thread running."""
    return any(attempt.blocks_exit for attempt in list(_abandoned))


@atexit.register
def stop_abandoned_subprocesses() -> None:
    """Stop what the threads of cancelled tasks have started since. Call it just before exiting."""
    stops = [
        threading.Thread(target=attempt.subprocesses.stop, args=(SHUTDOWN_GRACE_S,))
        for attempt in list(_abandoned)
        if attempt.pid == os.getpid() and attempt.has_threads and attempt.may_have_subprocesses
    ]
    for stop in stops:  # One after another, their grace periods would add up.
        stop.start()
    for stop in stops:
        stop.join()
