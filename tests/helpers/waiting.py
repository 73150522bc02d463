"""Run a coroutine and wait for a condition, each with a timeout.

The default timeouts only stop a test that hangs. They are long because work that takes seconds can
take minutes on a busy machine.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from tools.cluster.polling import wait_until

__all__ = ["run", "until", "wait_until"]


def run[T](
    awaitable: Awaitable[T],
    timeout_s: float | None = 60.0,
    *,
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> T:
    """Run `awaitable` on a new event loop. Raise TimeoutError after `timeout_s`."""

    async def bounded() -> T:
        async with asyncio.timeout(timeout_s):
            return await awaitable

    with asyncio.Runner(loop_factory=loop_factory) as runner:
        return runner.run(bounded())


async def until(condition: Callable[[], Any], timeout_s: float = 60.0) -> Any:
    """Poll `condition` on the event loop and return its first truthy result.

    `condition` may return an awaitable.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        assert loop.time() < deadline, f"not within {timeout_s:g} s (last result: {result!r})"
        await asyncio.sleep(0.005)
