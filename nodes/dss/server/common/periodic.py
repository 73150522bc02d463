"""Lets the periodic work of a node share its wake-ups.

Waking an idle process costs more CPU time than most periodic checks do. Periodic work therefore
runs at multiples of its interval on the monotonic clock, as Raft's heartbeats do. Work that
measures short delays of the event loop must not, because it would measure the other periodic work.
"""

import asyncio
from typing import Final

EARLY_MS_MAX: Final = 2
"""The event loop rounds times to milliseconds, so a timer may fire this much too early."""


def _now_ms() -> int:
    return round(1_000 * asyncio.get_running_loop().time())


def next_multiple(now_ms: int, every_ms: int) -> int:
    """Return the first multiple of `every_ms` after `now_ms`."""
    return now_ms - now_ms % every_ms + every_ms


def aligned_delay_s(interval_s: float) -> float:
    """Return the time until the next multiple of `interval_s`, but at least half an interval.

    The minimum keeps two checks apart after a pause, so that the pause does not count twice.
    """
    interval_ms = int(1_000 * interval_s) or 1
    now_ms = _now_ms()
    delay_s = (interval_ms + EARLY_MS_MAX - (now_ms + EARLY_MS_MAX) % interval_ms) / 1_000
    return max(delay_s, interval_s / 2)
