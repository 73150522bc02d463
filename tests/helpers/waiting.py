"""Run a coroutine and wait for a condition, each with a timeout.

The default timeouts only stop a test that hangs. They are long because work that takes seconds can
take minutes on a busy machine.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

T = TypeVar("T")


def run(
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


def wait_until(
    description: str,
    condition: Callable[[], T | None],
    timeout_s: float = 180.0,
    *,
    every_s: float | None = None,
) -> T:
    """Block until `condition` has a truthy result, and return that result.

    Without `every_s`, the poll interval grows with the time waited: a short wait ends promptly,
    and a long wait leaves the cores to the processes under test.
    """
    started = time.monotonic()
    while True:
        result = condition()
        if result:
            return result
        waited_s = time.monotonic() - started
        assert waited_s < timeout_s, (
            f"not within {timeout_s:g} s: {description} (last result: {result!r})"
        )
        time.sleep(every_s or min(max(0.02, waited_s / 10), 0.5))
