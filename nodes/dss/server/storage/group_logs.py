"""The WAL's metadata for each Raft group: term, vote, snapshot position and segments in use.

Each WAL segment starts with a copy of this metadata, called a checkpoint. Writing and recovery
maintain the metadata with the same code. Recovery can therefore compare each checkpoint, field by
field, with the result of replaying the older segments.
"""

from collections.abc import Sequence

import msgspec

from dss.server.core.raft.messages import Configuration, Entry


class GroupState(msgspec.Struct):
    """The persistent state of one Raft group, as recovered from the WAL.

    `configuration` is the membership at `snapshot_index`, or the bootstrap membership if there is
    no snapshot. `entries` are the consecutive entries after `snapshot_index`, without any that were
    later overwritten.
    """

    group: int
    configuration: Configuration
    term: int
    voted_for: str | None
    snapshot_index: int
    snapshot_term: int
    snapshot_log_ms: int
    entries: list[Entry]


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """A Raft group's term, vote and log metadata, as stored at the start of each WAL segment."""

    group: int
    configuration: Configuration
    term: int
    voted_for: str | None
    snapshot_index: int
    snapshot_term: int
    snapshot_log_ms: int
    last_index: int


class GroupLog:
    """The WAL's in-memory metadata for one Raft group.

    An invalid update raises ValueError and changes nothing.

    Attributes:
        last_index: the index of the last entry, or `snapshot_index` if no entry follows it.
        spans: (first_index, segment) pairs: entries from `first_index` on are in `segment`.
        term_starts: (first_index, term) pairs: entries from `first_index` on have `term`.
    """

    __slots__ = (
        "configuration",
        "group",
        "last_index",
        "snapshot_index",
        "snapshot_log_ms",
        "snapshot_term",
        "spans",
        "term",
        "term_starts",
        "voted_for",
    )

    def __init__(self, group: int, configuration: Configuration) -> None:
        self.group = group
        self.term = 0
        self.voted_for: str | None = None
        self._clear(configuration)

    def _clear(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.snapshot_index = 0
        self.snapshot_term = 0
        self.snapshot_log_ms = 0
        self.last_index = 0
        self.spans: list[tuple[int, int]] = []
        self.term_starts: list[tuple[int, int]] = []

    def checkpoint(self) -> Checkpoint:
        return Checkpoint(
            self.group,
            self.configuration,
            self.term,
            self.voted_for,
            self.snapshot_index,
            self.snapshot_term,
            self.snapshot_log_ms,
            self.last_index,
        )

    @classmethod
    def from_checkpoint(cls, checkpoint: Checkpoint) -> GroupLog:
        log = cls(checkpoint.group, checkpoint.configuration)
        log.term, log.voted_for = checkpoint.term, checkpoint.voted_for
        log.snapshot_index, log.snapshot_term = checkpoint.snapshot_index, checkpoint.snapshot_term
        log.snapshot_log_ms, log.last_index = checkpoint.snapshot_log_ms, checkpoint.last_index
        return log

    def reset(self, left_at: int) -> None:
        """Clear the membership, log and snapshot. Raft requires the term and vote to be kept."""
        self._clear(Configuration((), left_at=left_at))

    def save_state(self, term: int, voted_for: str | None) -> None:
        """Set the term and vote. The term cannot decrease, and a vote cannot change in its term."""
        if term < self.term:
            raise ValueError(f"term decreases from {self.term} to {term}")
        if term == self.term and self.voted_for not in (None, voted_for):
            raise ValueError(f"vote in term {term} changes: {self.voted_for} to {voted_for}")
        self.term, self.voted_for = term, voted_for

    def append(self, entries: Sequence[Entry], segment: int) -> None:
        """Record that `entries` were written to `segment`.

        They replace all stored entries from the index of the first one onward.
        """
        first = entries[0].index
        last = entries[-1].index
        if not self.snapshot_index < first <= self.last_index + 1:
            raise ValueError(
                f"entries from {first} do not follow {self.last_index}"
                f" (snapshot at {self.snapshot_index})"
            )
        if last - first + 1 != len(entries):
            raise ValueError(f"{len(entries)} entries cannot cover indexes {first} to {last}")
        if first <= self.last_index:
            self._truncate_from(first)
        if not self.spans or self.spans[-1][1] != segment:
            self.spans.append((first, segment))
        term_starts = self.term_starts
        term = term_starts[-1][1] if term_starts else -1
        if entries[0].term != term or entries[-1].term != term:
            for entry in entries:
                if entry.term != term:
                    term = entry.term
                    term_starts.append((entry.index, term))
        self.last_index = last

    def _truncate_from(self, first: int) -> None:
        while self.spans and self.spans[-1][0] >= first:
            self.spans.pop()
        while self.term_starts and self.term_starts[-1][0] >= first:
            self.term_starts.pop()

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is unknown."""
        if index == self.snapshot_index:
            return self.snapshot_term
        if index > self.last_index:
            return None
        for first, term in reversed(self.term_starts):
            if first <= index:
                return term
        return None

    def last_after_snapshot(self, index: int, term: int) -> int:
        """Return the log's last index after installing a snapshot at (index, term).

        The entries after `index` are kept if the entry at `index` has `term`. If that entry is
        missing or has another term, the whole log is discarded (Raft thesis §5.3).
        """
        if index <= self.last_index and self.term_at(index) == term:
            return self.last_index
        return index

    def snapshot(
        self, index: int, term: int, log_ms: int, configuration: Configuration, last_index: int
    ) -> None:
        """Record a snapshot that covers the log up to `index`. The log now ends at `last_index`."""
        if index < self.snapshot_index:
            raise ValueError(f"snapshot index decreases from {self.snapshot_index} to {index}")
        if last_index < index:
            raise ValueError(f"snapshot at {index} beyond the log's end {last_index}")
        self.snapshot_index, self.snapshot_term = index, term
        self.snapshot_log_ms, self.configuration = log_ms, configuration
        self.last_index = last_index
        self._truncate_from(last_index + 1)
        if last_index == index:
            self.spans.clear()
            self.term_starts.clear()
        for ranges in (self.spans, self.term_starts):
            while len(ranges) > 1 and ranges[1][0] <= index + 1:
                ranges.pop(0)

    def oldest_segment(self) -> int | None:
        """Return the oldest segment with an entry after the snapshot, or None if there is none."""
        return self.spans[0][1] if self.spans else None
