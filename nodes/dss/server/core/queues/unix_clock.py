"""Converts a partition's log time to Unix time, for the times in a task's status and history."""

from __future__ import annotations

from bisect import bisect_right
from operator import itemgetter
from typing import Final

OFFSETS_MAX: Final = 64
"""How many outages a partition remembers. A message that was sent before the first of them appears
younger by their duration. Like OFFSET_STEP_MS, this is a replicated rule of feature level 7.
"""
OFFSET_STEP_MS: Final = 250
"""Smaller corrections of the clock are ignored."""

Offsets = list[tuple[int, int]]
"""(log time, Unix time minus log time from then on), in ascending order of log time."""


class UnixClock:
    """Log time stands still while a partition has no leader, so each outage adds an offset."""

    def __init__(self, offsets: Offsets | None = None) -> None:
        self.offsets = offsets or []

    def record(self, log_ms: int, unix_ms: int) -> None:
        offset_ms = unix_ms - log_ms
        if not self.offsets or abs(offset_ms - self.offsets[-1][1]) >= OFFSET_STEP_MS:
            self.offsets = [*self.offsets, (log_ms, offset_ms)][-OFFSETS_MAX:]

    def unix_ms(self, log_ms: int) -> int:
        """Return the Unix time at a log time. It is at least 1, because 0 means no time."""
        if not self.offsets:
            return max(1, log_ms)
        position = max(0, bisect_right(self.offsets, log_ms, key=itemgetter(0)) - 1)
        return max(1, log_ms + self.offsets[position][1])

    def log_ms(self, unix_ms: int) -> int:
        """Return the log time at a Unix time. During an outage, that is the time of its end."""
        end_ms = unix_ms - self.offsets[-1][1] if self.offsets else unix_ms
        for start_ms, offset_ms in reversed(self.offsets):
            if unix_ms - offset_ms >= start_ms:
                return min(end_ms, unix_ms - offset_ms)
            end_ms = start_ms
        return unix_ms - self.offsets[0][1] if self.offsets else unix_ms
