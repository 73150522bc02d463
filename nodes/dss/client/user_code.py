"""Runs an application's validators and serializers in the thread that has called DSS.

That code may block, or query a database in the caller's transaction. If a blocking caller waits for
an event loop in another thread, the code must not run on that loop, which renews locks and leases.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from threading import Semaphore
from typing import Any, Final

from dss.client.affinity import in_direct_call
from dss.client_common.thread_contexts import uninherited


class WaitingThread:
    """A thread that waits for a coroutine on another thread's loop, and runs jobs for it.

    Args:
        signal: wakes the thread from `wait`. Several signals may wake it only once.
        wait: blocks until the next signal.
    """

    __slots__ = ("_jobs", "_signal", "_wait", "loop")

    def __init__(self, signal: Callable[[], object], wait: Callable[[], object]) -> None:
        self._signal = signal
        self._wait = wait
        self._jobs: deque[tuple[Callable[[], Any], Future[Any]] | None] = deque()
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the coroutine, while that runs."""

    def serve(self) -> None:
        """Run jobs in the waiting thread until `finish` is called."""
        while True:
            while not self._jobs:
                self._wait()
            if (job := self._jobs.popleft()) is None:
                return
            function, future = job
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except Exception as error:
                    future.set_exception(error)

    def submit[T](self, function: Callable[[], T]) -> Future[T]:
        """Pass a job to the waiting thread."""
        future: Future[T] = Future()
        self._jobs.append((function, future))
        self._signal()
        return future

    def finish(self) -> None:
        """End `serve`, because the coroutine has ended."""
        self.loop = None
        self._jobs.append(None)
        self._signal()


waiting_thread: Final[ContextVar[WaitingThread | None]] = uninherited(
    ContextVar("dss-waiting", default=None)
)


async def run_user_code[T](function: Callable[..., T], *args: Any, is_slow: bool = False) -> T:
    """Call `function` in the caller's thread. With `is_slow`, never call it on an event loop."""
    if in_direct_call():
        return function(*args)
    thread = waiting_thread.get()
    if thread is not None and thread.loop is asyncio.get_running_loop():
        return await asyncio.wrap_future(thread.submit(partial(function, *args)))
    return await asyncio.to_thread(function, *args) if is_slow else function(*args)


def run_on_loop[T](work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    """Run a coroutine on another thread's loop, and its application's code in this thread."""
    signals = Semaphore(0)
    thread = WaitingThread(signals.release, signals.acquire)
    thread.loop = loop
    token = waiting_thread.set(thread)
    try:
        future = asyncio.run_coroutine_threadsafe(work, loop)  # It copies the context.
    finally:
        waiting_thread.reset(token)
    future.add_done_callback(lambda _: thread.finish())
    try:
        thread.serve()
    finally:
        future.cancel()  # After Ctrl-C, no thread would run the coroutine's jobs.
    return future.result()
