"""The reference model's record of how messages end: the queues' histories, and their clock."""

from typing import Final

import msgspec

from dss.server.core.queues.commands import BulkResult, TrimHistory
from dss.server.core.queues.reports import FailureReport

ENTRY_BYTES: Final = 64
TRIM_RANGES: Final = 64
RANGE_SEQUENCES: Final = 512
CLOCK_STEP_MS: Final = 250
CLOCK_OFFSETS: Final = 64
"""These are replicated rules. They are not imported, so that a change of one is detected."""


class ModelEntry(msgspec.Struct, frozen=True):
    """An entry of a history. Its times are Unix times.

    Attributes:
        size: the length of the message's body, key and headers.
        started_at_ms: the last start that a consumer has reported, or 0.
        errors: the last error. It has a second value, "", if the partition may have dropped it.
        report: the report that the entry must have, or None if the model does not predict it.
    """

    outcome: int
    size: int
    attempts: int
    deliveries: int
    sent_at_ms: int
    started_at_ms: int
    ended_at_ms: int
    errors: tuple[str, ...]
    report: FailureReport | None


class ClockModel:
    """Converts log time to Unix time, with the leaders' readings of their clocks."""

    def __init__(self) -> None:
        self.offsets: list[tuple[int, int, int]] = []
        """(log time, offset, the newest message) for each reading that has changed the offset."""
        self.is_complete = True

    def read(self, log_ms: int, unix_ms: int, newest: int) -> None:
        if not self.offsets or abs(log_ms + self.offsets[-1][1] - unix_ms) >= CLOCK_STEP_MS:
            self.offsets.append((log_ms, unix_ms - log_ms, newest))
            self.is_complete &= len(self.offsets) <= CLOCK_OFFSETS
            del self.offsets[:-CLOCK_OFFSETS]

    def unix_ms(self, log_ms: int, sequence: int | None = None) -> int:
        """Return the Unix time of now, or of an earlier event of the message `sequence`."""
        in_force = self.offsets[0][1] if self.offsets else 0
        for since_ms, offset_ms, newest in self.offsets:
            if sequence is None or since_ms < log_ms or (since_ms == log_ms and newest < sequence):
                in_force = offset_ms
        return max(1, log_ms + in_force)


def trim(history: dict[int, ModelEntry], command: TrimHistory, limit: int) -> BulkResult:
    """Delete up to `limit` of the oldest entries, while they are too old or too large."""
    deleted, excess = 0, command.size
    ranges = set()
    for sequence, entry in sorted(history.items(), key=lambda item: (item[1].ended_at_ms, item[0])):
        if entry.ended_at_ms > command.until_ms and not excess:
            break
        ranges.add(sequence // RANGE_SEQUENCES)
        if deleted == limit or len(ranges) > TRIM_RANGES:
            return BulkResult(deleted, True, excess)
        del history[sequence]
        deleted += 1
        excess = max(0, excess - entry.size - ENTRY_BYTES)
    return BulkResult(deleted, False, excess)
