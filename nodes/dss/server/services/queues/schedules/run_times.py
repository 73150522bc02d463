"""Evaluates cron expressions in a thread, because a rare date takes a tenth of a second to find."""

import asyncio
import math
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

from dss.base.cron import Cron
from dss.base.errors import Invalid
from dss.server.core.queues.schedule_commands import Position, Timing

CACHED_MAX: Final = 4_096
STEP_S: Final = 0.02
"""How long one call evaluates further expressions, so that other callers get their turn."""


class Interval(NamedTuple):
    """The last run at or before some time, and the first one after it. 0 means that none exists."""

    latest_ms: int
    next_ms: int


class RunTimes:
    """Finds the runs around a time. Schedules with the same timing share one evaluation."""

    def __init__(self) -> None:
        self._cached: dict[Timing, Interval] = {}
        self._thread = asyncio.Lock()

    async def first_position(self, timing: Timing, now_ms: int) -> Position:
        """Return the position of a schedule that starts now. Raise Invalid for a bad timing."""
        found = (await self.around([timing], now_ms))[timing]
        if isinstance(found, Invalid):
            raise found
        return Position(now_ms, found.next_ms)

    async def around(
        self, timings: Iterable[Timing], now_ms: int
    ) -> dict[Timing, Interval | Invalid]:
        """Evaluate at least the first timing, and as many others as fit into STEP_S."""
        found: dict[Timing, Interval | Invalid] = {}
        missing: list[Timing] = []
        for timing in dict.fromkeys(timings):
            cached = self._cached.get(timing)
            if cached is not None and cached.latest_ms <= now_ms < cached.next_ms:
                found[timing] = cached
            else:
                missing.append(timing)
        if not missing:
            return found
        async with self._thread:
            evaluated = await asyncio.to_thread(_evaluate, missing, now_ms)
        if len(self._cached) + len(evaluated) > CACHED_MAX:
            self._cached.clear()
        for timing, interval in evaluated.items():
            if isinstance(interval, Interval):
                self._cached[timing] = interval
        return found | evaluated


def _evaluate(timings: list[Timing], now_ms: int) -> dict[Timing, Interval | Invalid]:
    deadline_s = time.monotonic() + STEP_S
    found: dict[Timing, Interval | Invalid] = {}
    for timing in timings:
        try:
            cron = Cron(timing.cron, timing.timezone)
        except Invalid as error:
            found[timing] = error
        else:
            next_s = cron.after(now_ms // 1_000)
            next_ms = 0 if next_s == math.inf else round(1_000 * next_s)
            found[timing] = Interval(round(1_000 * cron.latest(now_ms // 1_000)), next_ms)
        if time.monotonic() >= deadline_s:
            break
    return found
