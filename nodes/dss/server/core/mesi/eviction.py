"""SIEVE eviction, with a capacity in bytes.

Cache lines form one queue in insertion order, and a hand moves from the oldest to the newest. A
line that was read since the hand last passed is spared once, and the first unread line is evicted.
A hit only sets a flag, which keeps reads cheap.

Source: Zhang et al., "SIEVE is Simpler than LRU" (NSDI 2024).
"""

from collections.abc import Callable


class Link:
    """A cache line's place in the doubly linked eviction queue. A cache hit sets `visited`."""

    __slots__ = ("newer", "older", "size", "visited")

    def __init__(self) -> None:
        self.newer: Link | None = None
        self.older: Link | None = None
        self.size = 0
        self.visited = False


class Sieve:
    """The SIEVE eviction queue of all cache lines on one node, and their total size.

    Args:
        capacity_bytes: `victim` returns lines to evict while the total size exceeds this limit.
    """

    __slots__ = ("_hand", "_newest", "_oldest", "capacity_bytes", "count", "held_bytes")

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.held_bytes = 0
        self.count = 0
        self._newest: Link | None = None
        self._oldest: Link | None = None
        self._hand: Link | None = None

    def add(self, link: Link, size: int) -> None:
        """Append a cache line of `size` bytes at the newest end of the eviction queue."""
        link.size = size
        link.visited = False
        link.newer = None
        link.older = self._newest
        if self._newest is not None:
            self._newest.newer = link
        self._newest = link
        if self._oldest is None:
            self._oldest = link
        self.held_bytes += size
        self.count += 1

    def remove(self, link: Link) -> None:
        """Unlink a cache line from any position in the eviction queue."""
        if self._hand is link:
            self._hand = link.newer
        if link.newer is not None:
            link.newer.older = link.older
        else:
            self._newest = link.older
        if link.older is not None:
            link.older.newer = link.newer
        else:
            self._oldest = link.newer
        link.newer = link.older = None
        self.held_bytes -= link.size
        self.count -= 1
        link.size = 0

    def victim(self, evictable: Callable[[Link], bool]) -> Link | None:
        """Return the next cache line to evict, or None if the cache is within its capacity.

        Also return None if no line is evictable. The search skips recently read lines, but clears
        their `visited` flag as it goes, so it needs at most two passes over the queue.
        """
        if self.held_bytes <= self.capacity_bytes:
            return None
        link = self._hand or self._oldest
        for _ in range(2 * self.count + 1):
            if link is None:
                return None
            if not link.visited and evictable(link):
                self._hand = link.newer
                return link
            link.visited = False
            link = link.newer or self._oldest
        return None
