"""What the demo's activities share: the name prefix, named clients, counters and the retry loop."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

from dss.client import Client, DssError, Forbidden, Unauthenticated, connect

PREFIX: Final = "demo-shop."
"""The start of the name of every lock, queue and cache key that the demo uses."""
COUNTERS: Final = (
    "locks_acquired", "messages_sent", "messages_processed", "tasks_failed", "cache_hits",
    "cache_misses", "cache_writes", "errors",
)  # fmt: skip
RANDOM: Final = random.Random()  # noqa: S311  # it only varies the traffic
_BACKOFF_S: Final = 2.0


class Shop:
    """Runs the demo's activities, and counts what they do.

    Attributes:
        counts: the totals since the start, by the names in COUNTERS.
        last_error: the message of the latest failed request.
    """

    def __init__(
        self, endpoints: Sequence[str], headers: dict[str, str], stack: AsyncExitStack
    ) -> None:
        self.counts = Counter(dict.fromkeys(COUNTERS, 0))
        self.last_error = ""
        self.tasks: list[asyncio.Task[None]] = []
        self._endpoints = endpoints
        self._headers = headers
        self._stack = stack

    async def client(self, name: str, endpoints: Sequence[str] = ()) -> Client:
        """Connect a client that the console shows as `name`. The exit stack closes it."""
        connection = connect(endpoints or self._endpoints, name=name, headers=self._headers)
        return await self._stack.enter_async_context(connection)

    def repeat(
        self, activity: Callable[[], Awaitable[object]], every_s: float, after_s: float = 0.0
    ) -> None:
        """Run `activity` until `stop`, first after `after_s` and then about `every_s` apart."""
        self.tasks.append(asyncio.create_task(self._repeat(activity, every_s, after_s)))

    async def _repeat(
        self, activity: Callable[[], Awaitable[object]], every_s: float, after_s: float
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        await asyncio.sleep(after_s)
        # During an outage, the error of a lock's release can replace the cancellation.
        while not task.cancelling():
            try:
                await activity()
            except Unauthenticated, Forbidden:
                raise
            except DssError as error:
                self.counts["errors"] += 1
                self.last_error = error.message
                if task.cancelling():
                    return
                await work(_BACKOFF_S)
            else:
                await work(every_s)

    async def stop(self) -> None:
        """Cancel the activities, and wait until they have ended."""
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)


async def work(about_s: float) -> None:
    """Sleep for a random time between a half and one and a half times `about_s`."""
    await asyncio.sleep(about_s * RANDOM.uniform(0.5, 1.5))
