"""The in-memory Raft log of one group, and the metadata of its latest snapshot.

Indexes start at 1. `base_index` is the index just before the first entry in memory; its term is
still known. Source: Raft thesis §3.5, §5.1. The conflict search follows `findConflictByTerm` in
etcd-io/raft.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec

from dss.server.core.raft.messages import Entry

ENTRY_OVERHEAD_BYTES: Final = 24
"""The approximate size of an entry on the wire, excluding its payload."""


class SnapshotMeta(msgspec.Struct, frozen=True, gc=False):
    """Describes a durable snapshot of the state after the entry with this `index` and `term`."""

    index: int
    term: int
    log_ms: int
    size: int


def _term(entry: Entry) -> int:
    return entry.term


class RaftLog:
    """The in-memory part of a Raft log: the entries from `base_index + 1` to `last_index`.

    `_bytes[i]` is the cumulative size of the entries up to and including `_entries[i]`, so byte
    limits can be found by binary search.

    Attributes:
        last_term, last_log_ms: the term and timestamp of the entry at `last_index`.
    """

    __slots__ = (
        "_base_bytes",
        "_bytes",
        "_entries",
        "base_index",
        "base_log_ms",
        "base_term",
        "last_index",
        "last_log_ms",
        "last_term",
        "snapshot",
    )

    def __init__(self, snapshot: SnapshotMeta | None, entries: Sequence[Entry]) -> None:
        """Load a recovered log. `entries` may overlap the snapshot, but must not leave a gap."""
        self.snapshot = snapshot
        self.base_index = self.base_term = self.base_log_ms = 0
        self._base_bytes = 0
        self._entries: list[Entry] = []
        self._bytes: list[int] = []
        held = list(entries)
        for left, right in pairwise(held):
            assert right.index == left.index + 1, f"recovered log has a gap at {right.index}"
        if snapshot is not None:
            self._set_base(snapshot.index, snapshot.term, snapshot.log_ms)
            held = self._reconcile_with_snapshot(held, snapshot)
        assert not held or held[0].index == self.base_index + 1, (
            f"recovered log starts at {held[0].index}, after base {self.base_index}"
        )
        self._update_end()
        if held:
            self.extend(held)

    def _set_base(self, index: int, term: int, log_ms: int) -> None:
        self.base_index, self.base_term, self.base_log_ms = index, term, log_ms

    def _update_end(self) -> None:
        """Update the attributes that describe the last entry, after `_entries` has changed."""
        entries = self._entries
        self.last_index = self.base_index + len(entries)
        self.last_term = entries[-1].term if entries else self.base_term
        self.last_log_ms = entries[-1].log_ms if entries else self.base_log_ms

    def _reconcile_with_snapshot(self, held: list[Entry], snapshot: SnapshotMeta) -> list[Entry]:
        """Return the entries in `held` that agree with `snapshot`, and set `base_index`.

        `held` is the log as read from disk. Entries from before the snapshot's index may belong to
        a log that the snapshot replaced. They are therefore kept only if `held` has an entry with
        the snapshot's index and term.
        """
        if not held or held[0].index > snapshot.index:
            return held
        position = snapshot.index - held[0].index
        if position >= len(held):
            return []
        if held[position].term != snapshot.term:
            # The snapshot was installed over a conflicting log. The later entries belong to that
            # conflicting log too, unless they were appended after the installation.
            later = held[position + 1 :]
            return later if later and later[0].term >= snapshot.term else []
        first = held[0]
        if first.index == 1:
            self._set_base(0, 0, 0)
            return held
        self._set_base(first.index, first.term, first.log_ms)
        return held[1:]

    # --- reading ---------------------------------------------------------------------------

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is compacted or beyond the end."""
        offset = index - self.base_index
        if offset == 0:
            return self.base_term
        if offset < 0 or index > self.last_index:
            return None
        return self._entries[offset - 1].term

    def log_ms_at(self, index: int) -> int:
        """Return the timestamp of the entry at `index`, which must be at least `base_index`."""
        offset = index - self.base_index
        return self.base_log_ms if offset == 0 else self._entries[offset - 1].log_ms

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` inclusive, which must all be in memory."""
        base = self.base_index
        assert base < first, f"entry {first} is compacted (base {base})"
        assert last <= self.last_index, f"entry {last} is not there yet"
        return tuple(self._entries[first - base - 1 : last - base])

    def bytes_between(self, after: int, last: int) -> int:
        """Return the total size of the entries from `after + 1` to `last`."""
        totals, first = self._bytes, self.base_index + 1
        before = totals[after - first] if after >= first else self._base_bytes
        return (totals[last - first] if last >= first else self._base_bytes) - before

    def batch_from(self, first: int, bytes_max: int) -> tuple[int, int]:
        """Return the last index and size of a batch that starts at `first` and fits in `bytes_max`.

        The batch always includes `first`, even if that entry alone is too large.
        """
        totals, start = self._bytes, first - self.base_index - 1
        before = totals[start - 1] if start else self._base_bytes
        end = len(totals)
        if totals[-1] - before > bytes_max:
            end = max(start + 1, bisect_right(totals, before + bytes_max))
        return self.base_index + end, totals[end - 1] - before

    def count_within(self, last: int, bytes_max: int) -> int:
        """Return how many entries, counting backwards from `last`, fit in `bytes_max`."""
        held = last - self.base_index
        before = (self._bytes[held - 1] if held > 0 else self._base_bytes) - bytes_max
        return held if before <= self._base_bytes else held - bisect_left(self._bytes, before) - 1

    def last_with_term_at_most(self, index: int, term: int) -> int:
        """Return the largest index <= `index` whose term is <= `term`.

        The leader and a follower use this to find where their logs may still match. If the answer
        lies among the compacted entries, the result is below `base_index`, and the follower needs a
        snapshot.
        """
        index = min(index, self.last_index)
        if index < self.base_index:
            return index
        held = index - self.base_index
        found = bisect_right(self._entries, term, hi=held, key=_term)
        if found == 0 and self.base_term > term:
            return max(0, self.base_index - 1)
        return self.base_index + found

    def first_conflict(self, entries: Sequence[Entry]) -> int:
        """Return how many leading `entries` are already in the log with the same term.

        The caller must have checked that the log matches the leader's just before `entries[0]`.
        Logs that agree at one index agree at all earlier ones (the log matching property), so the
        matching entries form a prefix of `entries`. Usually all of them match, or none.
        """
        first = entries[0].index
        overlap = min(len(entries), self.last_index - first + 1)
        if overlap <= 0:
            return 0
        shift = first - self.base_index - 1
        held = self._entries
        if held[shift + overlap - 1].term == entries[overlap - 1].term:
            return overlap
        return bisect_left(
            range(overlap), True, key=lambda i: held[shift + i].term != entries[i].term
        )

    # --- writing ---------------------------------------------------------------------------

    def extend(self, entries: Sequence[Entry]) -> None:
        """Append consecutive entries, the first of which must have index `last_index + 1`."""
        assert entries[0].index == self.last_index + 1, (entries[0].index, self.last_index)
        totals = self._bytes
        total = totals[-1] if totals else self._base_bytes
        for entry in entries:
            total += len(entry.payload) + ENTRY_OVERHEAD_BYTES
            totals.append(total)
        self._entries += entries
        last = entries[-1]
        self.last_index = last.index
        self.last_term = last.term
        self.last_log_ms = last.log_ms

    def truncate_from(self, index: int) -> None:
        """Delete the entry at `index` and all later entries."""
        keep = index - self.base_index - 1
        assert keep >= 0, f"cannot truncate compacted entry {index}"
        del self._entries[keep:]
        del self._bytes[keep:]
        self._update_end()

    def compact(
        self, snapshot: SnapshotMeta, tail_entries: int, keep_after: int | None = None
    ) -> None:
        """Record a new snapshot and drop the entries that it covers.

        Some covered entries are kept so that slow followers can catch up: the last `tail_entries`,
        and, if `keep_after` is given, all entries after that index.
        """
        assert self.term_at(snapshot.index) == snapshot.term, "the snapshot conflicts with the log"
        self.snapshot = snapshot
        base = snapshot.index - tail_entries
        if keep_after is not None:
            base = min(base, keep_after)
        base = max(base, self.base_index)
        drop = base - self.base_index
        if drop:
            last = self._entries[drop - 1]
            self._base_bytes = self._bytes[drop - 1]
            del self._entries[:drop]
            del self._bytes[:drop]
            self._set_base(base, last.term, last.log_ms)

    def reset(self, snapshot: SnapshotMeta) -> None:
        """Discard all entries and restart the log at an installed snapshot."""
        self.snapshot = snapshot
        self._base_bytes = 0
        self._entries.clear()
        self._bytes.clear()
        self._set_base(snapshot.index, snapshot.term, snapshot.log_ms)
        self._update_end()

    def check_invariants(self) -> None:
        """Assert that indexes are consecutive, and that terms and timestamps never decrease.

        Only the newest entries are checked, because the simulator calls this on every step.
        """
        entries = self._entries
        assert len(entries) == len(self._bytes) == self.last_index - self.base_index
        if self.snapshot is not None:
            assert self.base_index <= self.snapshot.index <= self.last_index
        term, log_ms, index = self.base_term, self.base_log_ms, self.base_index
        if len(entries) > 16:
            first = entries[-16]
            term, log_ms, index = first.term, first.log_ms, first.index - 1
        for entry in entries[-16:]:
            assert entry.index == index + 1, f"gap at {entry.index}"
            assert entry.term >= term, f"term decreases at {entry.index}"
            assert entry.log_ms >= log_ms, f"log time decreases at {entry.index}"
            term, log_ms, index = entry.term, entry.log_ms, entry.index
        assert (term, log_ms) == (self.last_term, self.last_log_ms), "the log's end is out of date"
