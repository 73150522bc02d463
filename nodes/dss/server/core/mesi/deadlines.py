"""A timer queue that finds the expired items without scanning the others.

Deadlines are rounded up to buckets of `STEP_MS`, and only the buckets are kept in a heap. Adding
and removing an item therefore cost the same however many items there are, and a removed item leaves
no tombstone.
"""

from collections.abc import Hashable
from heapq import heappop, heappush
from typing import Final

from dss.server.core.mesi.effects import FOREVER_MS

STEP_MS: Final = 16


class Deadlines[Item: Hashable]:
    """A set of items with deadlines, in milliseconds on one clock."""

    def __init__(self) -> None:
        self._steps: dict[int, dict[Item, None]] = {}
        self._order: list[int] = []
        """A min-heap of the numbers of the time buckets. Each bucket spans `STEP_MS`."""

    def add(self, item: Item, end_ms: int) -> None:
        step = -(-end_ms // STEP_MS)
        if step not in self._steps:
            self._steps[step] = {}
            heappush(self._order, step)
        self._steps[step][item] = None

    def remove(self, item: Item, end_ms: int) -> None:
        """Remove `item` if it is present. `end_ms` must be the deadline that it was added with."""
        self._steps.get(-(-end_ms // STEP_MS), {}).pop(item, None)

    def next_ms(self) -> int:
        """Return the time at which the next item is due, or FOREVER_MS if there are no items."""
        while self._order and not self._steps[self._order[0]]:
            del self._steps[heappop(self._order)]
        return self._order[0] * STEP_MS if self._order else FOREVER_MS

    def due(self, now_ms: int) -> list[Item]:
        """Remove and return the items whose deadline has passed, roughly in deadline order."""
        items: list[Item] = []
        while self._order and self.next_ms() <= now_ms:
            items += self._steps.pop(heappop(self._order))
        return items
