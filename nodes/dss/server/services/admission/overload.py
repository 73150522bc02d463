"""Tells sustained overload from a burst.

A long queue alone is no reason to refuse anything: a burst, the end of a stall, and a fixed number
of callers all cause one, and all their requests complete. Only under overload does it keep growing.
"""

import logging
import time
from typing import Final

log = logging.getLogger("dss.node")

INTERVAL_S: Final = 0.25
PEAKS_MIN: Final = 4
"""The backlog must reach a new peak in this many intervals."""
PEAK_STEP: Final = 0.05
"""A new peak must exceed the previous one by this share of one interval's work."""
GROWTH_INTERVALS: Final = 2
"""Since the first peak, the backlog must have grown by the work of this many intervals."""
GROWTH_MIN: Final = 100
"""It must also have grown by more than the size of a typical connection pool."""
CALM_INTERVALS: Final = 8
"""Peaks are forgotten, and shedding ends, after this many intervals without a peak or a refusal."""


class OverloadDetector:
    """Decides whether the node sheds load. Its owner calls `observe` every INTERVAL_S."""

    def __init__(self) -> None:
        self.is_shedding = False
        self._dropped = self._first = self._peak = self._peaks = self._calm = 0
        self._ended_s: float | None = None

    def overloaded_ago_ms(self) -> int | None:
        """Return the time since the node last shed load: 0 while it does, None if it never has."""
        if self.is_shedding:
            return 0
        if self._ended_s is None:
            return None
        return max(1, round(1_000 * (time.monotonic() - self._ended_s)))

    def note_withheld(self) -> None:
        """Keep shedding, because the backlog now grows in a client that has backed off.

        Without refusals, that client would widen its window until every response is too late.
        """
        if self.is_shedding:
            self._calm = 0

    def observe(
        self, backlog: int, started: int, dropped: int, intervals: float, may_shed: bool
    ) -> None:
        """Record the waiting work, and the work that was started and dropped meanwhile.

        Args:
            started: the work per INTERVAL_S.
            intervals: how many intervals have passed, which is more than one on a busy node.
            may_shed: False if shedding must not begin unless callers have given up.
        """
        self._calm += 1
        self._dropped += dropped
        level = backlog + self._dropped
        if self.is_shedding:
            self._calm = 0 if dropped else self._calm
        elif not backlog:
            self._calm = CALM_INTERVALS
        elif level > self._peak + PEAK_STEP * started:
            self._first, self._peak, self._calm = self._first or level, level, 0
            self._peaks += min(2, round(intervals))  # A stall must not count for long.
            has_grown = level - self._first >= max(GROWTH_MIN, GROWTH_INTERVALS * started)
            is_justified = may_shed or self._dropped > 0
            self.is_shedding = self._peaks >= PEAKS_MIN and has_grown and is_justified
            if self.is_shedding:
                log.warning("this node is overloaded and refuses some requests: add CPU or nodes")
        if self._calm >= CALM_INTERVALS:
            if self.is_shedding:
                log.info("this node is no longer overloaded")
                self._ended_s = time.monotonic()
            self.is_shedding = False
            self._dropped = self._first = self._peak = self._peaks = 0
