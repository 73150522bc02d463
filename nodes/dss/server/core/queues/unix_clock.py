"""Converts a partition's log time to Unix time, for the times in a task's status and history."""

from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import Final

OFFSETS_MAX: Final = 64
"""How many outages a partition remembers. A message that was sent before the first of them appears
younger by their duration. Like OFFSET_STEP_MS, this is a replicated rule of feature level 7.
"""
OFFSET_STEP_MS: Final = 250
"""Smaller corrections of the clock are ignored."""

Offsets = list[tuple[int, int, int]]
"""(log time, Unix time minus log time from then on, the newest message's sequence number then), in
ascending order of log time.
"""
_NOW: Final = 2**63
_start_of: Final = itemgetter(0, 2)


class UnixClock:
    """Log time stands still while a partition has no leader, so each outage adds an offset."""

    def __init__(self, offsets: Offsets | None = None) -> None:
        self.offsets = offsets or []

    def record(self, log_ms: int, unix_ms: int, newest: int) -> None:
        offset_ms = unix_ms - log_ms
        if not self.offsets or abs(offset_ms - self.offsets[-1][1]) >= OFFSET_STEP_MS:
            self.offsets = [*self.offsets, (log_ms, offset_ms, newest)][-OFFSETS_MAX:]

    def unix_ms(self, log_ms: int, sequence: int = _NOW) -> int:
        """Return the Unix time at a log time. It is at least 1, because 0 means no time.

        The entries on both sides of an outage can have the same log time. For a time that a
        message's row has stored, pass its `sequence`, which shows on which side it was sent.
        """
        if not self.offsets:
            return max(1, log_ms)
        position = max(0, bisect_left(self.offsets, (log_ms, sequence), key=_start_of) - 1)
        return max(1, log_ms + self.offsets[position][1])

    def sent_times(self, log_times_ms: Sequence[int], sequences: Sequence[int]) -> list[int]:
        """Do as `unix_ms` for the times at which consecutive messages were sent."""
        first_ms = log_times_ms[0]
        # Usually, one command has sent all the messages, after the last outage.
        if first_ms == log_times_ms[-1] and self.offsets and first_ms > self.offsets[-1][0]:
            return [self.unix_ms(first_ms)] * len(sequences)
        return list(map(self.unix_ms, log_times_ms, sequences, strict=False))

    def log_ms(self, unix_ms: int) -> int:
        """Return the log time at a Unix time. During an outage, that is the time of its end."""
        end_ms = unix_ms - self.offsets[-1][1] if self.offsets else unix_ms
        for start_ms, offset_ms, _ in reversed(self.offsets):
            if unix_ms - offset_ms >= start_ms:
                return min(end_ms, unix_ms - offset_ms)
            end_ms = start_ms
        return unix_ms - self.offsets[0][1] if self.offsets else unix_ms
