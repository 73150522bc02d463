"""Tracks which payloads of one partition the running backups still have to copy."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise
from operator import itemgetter
from typing import Final

import msgspec

from dss.base import limits
from dss.server.core.payloads import LivePayloads

BACKUP_HOLDS_MAX: Final = 16
"""The number of backups for which a node keeps the payload files of one partition. This bounds the
memory for abandoned backups. Beyond it, the backup that has been idle longest loses its hold.
"""


class Hold(msgspec.Struct):
    """The ascending ranges of sequence numbers, as (after, through), that one backup needs."""

    ranges: list[tuple[int, int]]
    until_ms: int
    copied: int = 0
    """The sequence number up to which the backup has copied the payloads."""

    def overlaps(self, after: int, through: int) -> bool:
        after = max(after, self.copied)
        at = bisect_right(self.ranges, after, key=itemgetter(1))
        return at < len(self.ranges) and max(after, self.ranges[at][0]) < through


class Holds:
    """The holds on one partition. A file that overlaps a hold is neither deleted nor compacted.

    A request without a backup id has the id "". Such requests share a hold if their ranges end at
    the same number, so the progress of one must not shrink that hold.
    """

    def __init__(self) -> None:
        self._holds: dict[str | int, Hold] = {}

    def __bool__(self) -> bool:
        return bool(self._holds)

    def overlap(self, after: int, through: int) -> bool:
        return any(hold.overlaps(after, through) for hold in self._holds.values())

    def begin(self, backup: str, through: int, now_ms: int) -> Hold:
        """Hold all payloads up to `through`, in place of any earlier hold of the backup."""
        self._holds.pop(backup or through, None)
        return self.renew(backup, 0, through, now_ms)

    def renew(self, backup: str, after: int, through: int, now_ms: int) -> Hold:
        """Extend the hold of a backup that has a range left to copy, or create the hold."""
        hold = self._holds.pop(backup or through, None) or Hold([(after, through)], 0)
        hold.until_ms = now_ms + limits.BACKUP_IDLE_MS_MAX
        hold.copied = after if backup else 0
        self._holds[backup or through] = hold
        if len(self._holds) > BACKUP_HOLDS_MAX:
            del self._holds[next(iter(self._holds))]
        return hold

    def release(self, backup: str) -> None:
        self._holds.pop(backup, None)

    def expire(self, now_ms: int) -> None:
        """Drop the holds of abandoned backups, and those that cover nothing."""
        self._holds = {
            key: hold for key, hold in self._holds.items() if hold.ranges and now_ms < hold.until_ms
        }


def needed_ranges(live: LivePayloads, file_ends: Sequence[int]) -> list[tuple[int, int]]:
    """Return the ranges between `file_ends` that have payloads of `live`. Run this in a thread."""
    bounds = [*(end for end in file_ends if end < live.through), live.through]
    spans = zip(pairwise([0, *bounds]), live.usage(bounds), strict=True)
    return [span for span, (count, _) in spans if count]
