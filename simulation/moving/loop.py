"""An asyncio event loop in simulated time, which pauses and dies with its simulated process."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, cast

from simulation.simnode import SimNode

Later = Callable[[float, Callable[[], None]], None]
"""A scheduler, called as later(delay_ms, action). The action is held back while the process is
paused, and dropped if the process restarts.
"""


class SimLoop:
    """The minimal event loop that asyncio's tasks, futures and timeouts need.

    Args:
        now_ms: returns the simulated time.
    """

    def __init__(self, now_ms: Callable[[], float], later: Later) -> None:
        self._now_ms = now_ms
        self._later = later
        self.failure: BaseException | None = None
        self._as_loop = cast(asyncio.AbstractEventLoop, self)

    def time(self) -> float:
        return self._now_ms() / 1_000

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self._as_loop, context)
        self._later(0.0, lambda: self._run(handle))
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self._as_loop, context)
        self._later(1_000 * (when - self.time()), lambda: self._run(handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. A cancelled timer is skipped when it becomes due."""

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_loop)

    def create_task(
        self, coro: Coroutine[Any, Any, Any], *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self._as_loop, name=name, context=context)
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # crashes leave tasks
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.failure = self.failure or context.get("exception") or RuntimeError(context["message"])

    def run(self, action: Callable[[], object]) -> None:
        """Run `action` with this loop set as the running loop.

        Then raise any unhandled exception or invariant violation that has occurred on this loop.
        """
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self._as_loop)
        try:
            action()
        finally:
            asyncio._set_running_loop(before)
        if self.failure is not None:
            raise self.failure

    def _run(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            self.run(handle._run)


def loop_of(node: SimNode) -> SimLoop:
    """Return an event loop for the node's current process."""
    generation = node.generation

    def later(delay_ms: float, action: Callable[[], None]) -> None:
        if node.generation == generation:  # A crashed process's tasks must not run after a restart.
            node.later(delay_ms, action)

    return SimLoop(lambda: node.sim.world.now, later)
