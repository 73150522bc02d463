"""The timers of a partition's messages: the ends of leases, delays and TTLs.

A message's deadline is a column of its block. The heap has one entry per block instead of one per
message, so a timer costs no extra memory. An entry is only a lower bound of its block's deadlines.
Cancelling a timer therefore needs no heap operation: an entry is corrected when it reaches the top.
"""

from heapq import heapify, heappop, heappush
from typing import Final, NamedTuple

from dss.server.core.queues.blocks import DUE, SEQUENCE, VISIBLE_AT, Block, Deadline

_Entry = tuple[tuple[Deadline, int], Block, str]
"""((lower bound, tie-breaker), block, queue name). It is stale unless its first item is in
`Block.timers`. The block does not refer to the whole entry, because that cycle would keep a
replaced state in memory until the next garbage collection.
"""

NEVER_MS: Final = 2**63
_SLACK: Final = 64


class TimerHeap:
    """Finds the earliest deadlines in one column, among all queues of a partition."""

    def __init__(self, column: int) -> None:
        self.column = column
        self.entries: list[_Entry] = []
        """The heap, for reading only."""
        self._serial = 0
        self._compact_at = _SLACK

    def watch(self, block: Block, queue: str, deadline: Deadline | None) -> None:
        """Record that a row of `block` now has `deadline`."""
        column = self.column
        timer = block.timers.get(column)
        if deadline is None or (timer is not None and timer[0] <= deadline):
            return
        self._serial += 1
        timer = block.timers[column] = (deadline, self._serial)
        heappush(self.entries, (timer, block, queue))
        if len(self.entries) > self._compact_at:
            self.entries = [one for one in self.entries if one[0] is one[1].timers.get(column)]
            heapify(self.entries)
            self._compact_at = 2 * len(self.entries) + _SLACK

    def bound_ms(self) -> int | None:
        """Like `next_ms`, but return a lower bound, which needs no scan of any block."""
        return self.entries[0][0][0][0] if self.entries else None

    def next_ms(self) -> int | None:
        """Return the earliest deadline, or None if no message has one."""
        while self.entries:
            timer, block, queue = self.entries[0]
            bound, is_current = timer[0], timer is block.timers.get(self.column)
            exact = block.earliest(self.column, bound) if is_current else None
            if exact == bound:
                return bound[0]
            heappop(self.entries)
            if is_current:
                del block.timers[self.column]
                self.watch(block, queue, exact)
        return None

    def first_due(self, now_ms: int, limit: int | None) -> tuple[int, list[tuple[int, str]]]:
        """Return the earliest deadline up to `now_ms`, and the messages that have that deadline.

        Each message is (sequence number, queue name). They are sorted, and the list ends after
        `limit` of them. It is empty if nothing is due.
        """
        found: list[tuple[int, str]] = []
        if not self.entries or self.entries[0][0][0][0] > now_ms:
            return 0, found
        due_ms = self.next_ms()
        if due_ms is None or due_ms > now_ms:
            return 0, found
        visited: list[_Entry] = []
        while self.next_ms() == due_ms:
            ((_, sequence), _), block, queue = self.entries[0]
            if len(found) == limit and sequence > found[-1][0]:
                break
            visited.append(heappop(self.entries))
            due, sequences = block.columns[self.column], block.columns[SEQUENCE]
            position = -1
            for _ in range(due.count(due_ms)):
                position = due.index(due_ms, position + 1)
                found.append((sequences[position], queue))
            if limit is not None and len(found) >= limit:
                found = sorted(found)[:limit]
        for entry in visited:
            heappush(self.entries, entry)
        return due_ms, sorted(found)


class Timers(NamedTuple):
    """A partition's timers on each of its clocks: log time, and the wall clock."""

    log: TimerHeap
    wall: TimerHeap

    @classmethod
    def empty(cls) -> Timers:
        return cls(TimerHeap(DUE), TimerHeap(VISIBLE_AT))

    def may_be_due(self, log_ms: int, wall_ms: int) -> bool:
        """Return False if the lower bounds show that no timer is due."""
        log, wall = self.log.entries, self.wall.entries
        return bool((log and log[0][0][0][0] <= log_ms) or (wall and wall[0][0][0][0] <= wall_ms))
