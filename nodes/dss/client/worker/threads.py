"""A pool of daemon threads for blocking tasks.

The threads of `concurrent.futures` and `asyncio.to_thread` would keep the process from exiting.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from queue import SimpleQueue
from typing import Any

_Outcome = tuple[Any, BaseException | None]
"""A call's result and error."""
_Call = tuple[Context, Callable[[], Any], asyncio.Future[_Outcome]]


class Threads:
    """A thread pool that grows with the number of concurrent calls. Use it from one event loop."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._finished: deque[tuple[asyncio.Future[_Outcome], _Outcome]] = deque()
        self._flush_scheduled = False
        """True while `_flush` is pending, so that a finished call need not wake the event loop."""
        self._idle = 0
        self._count = 0
        self._loop = asyncio.get_running_loop()

    async def run(self, function: Callable[[], Any]) -> Any:
        """Call `function` in a thread and return its result. Cancellation does not stop it."""
        if self._idle:
            self._idle -= 1
        else:
            self._count += 1
            name = f"dss-worker-{self._count}"
            threading.Thread(target=self._serve, name=name, daemon=True).start()
        future = self._loop.create_future()
        self._calls.put((copy_context(), function, future))
        result, error = await future
        if error is not None:
            raise error
        return result

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._execute(*call)
            del call

    def _execute(
        self, context: Context, function: Callable[[], Any], future: asyncio.Future[_Outcome]
    ) -> None:
        try:
            self._finished.append((future, (context.run(function), None)))
        except BaseException as error:
            self._finished.append((future, (None, error)))
        if not self._flush_scheduled:
            self._flush_scheduled = True
            with suppress(RuntimeError):  # the event loop has ended
                self._loop.call_soon_threadsafe(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False  # Reset it first, or a call that ends meanwhile is missed.
        while self._finished:
            future, outcome = self._finished.popleft()
            self._idle += 1
            if not future.done():
                future.set_result(outcome)

    def close(self) -> None:
        """End the idle threads now, and each busy thread when its call returns."""
        for _ in range(self._count):
            self._calls.put(None)
