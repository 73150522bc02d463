"""A pool of daemon threads for blocking tasks.

The threads of `concurrent.futures` and `asyncio.to_thread` would keep the process from exiting.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from queue import SimpleQueue
from typing import Any, NamedTuple


class _Call(NamedTuple):
    function: Callable[[], Any]
    future: asyncio.Future[tuple[Any, BaseException | None]]


class Threads:
    """A thread pool that grows with the number of concurrent calls. Use it from one event loop."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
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
        context = copy_context()
        self._calls.put(_Call(lambda: context.run(function), future))
        result, error = await future
        if error is not None:
            raise error
        return result

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            result, error = None, None
            try:
                result = call.function()
            except BaseException as raised:
                error = raised
            with suppress(RuntimeError):  # the event loop has ended
                self._loop.call_soon_threadsafe(self._done, call.future, result, error)
            del call, result, error

    def _done(self, future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
        self._idle += 1
        if not future.done():
            future.set_result((result, error))

    def close(self) -> None:
        """End the idle threads now, and each busy thread when its call returns."""
        for _ in range(self._count):
            self._calls.put(None)
