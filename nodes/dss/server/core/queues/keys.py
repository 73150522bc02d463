"""The per-key FIFO order of an ordered queue. It is derived from the index, and is not stored."""

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter
from typing import Final

from dss.server.core.queues.blocks import Column
from dss.server.core.queues.sizes import BLOCKED_BYTES, BLOCKED_KEY_BYTES, KEY_BYTES, Totals, shrunk

CHUNK_ITEMS: Final = 4_096
"""A key's blocked messages are split into arrays of this size, so that a removal moves little."""
_first: Final = itemgetter(0)


class KeyOrder:
    """For each key, its one unblocked message (the head) and the messages blocked behind it.

    Keys are hashes (`key_hash`), and messages are sequence numbers. A key has several heads only if
    all of them were already leased when the queue became ordered. `heads` then has any one of them.
    """

    def __init__(self, partition: Totals) -> None:
        self.heads: dict[int, int] = {}
        self.memory = 0
        self._blocked: dict[int, list[Column]] = {}
        self._other_heads: dict[int, set[int]] = {}
        self._partition = partition

    def blocked(self, key: int) -> Iterator[int]:
        """Yield the blocked messages of `key`, oldest first."""
        return (sequence for chunk in self._blocked.get(key, ()) for sequence in chunk)

    def set_head(self, key: int, sequence: int) -> None:
        if key not in self.heads:
            self._count(KEY_BYTES)
        self.heads[key] = sequence

    def add_head(self, key: int, sequence: int) -> None:
        """Record an unblocked message, even if its key already has one."""
        if key in self.heads:
            self._other_heads.setdefault(key, set()).add(sequence)
            self._count(BLOCKED_KEY_BYTES)
        else:
            self.set_head(key, sequence)

    def heads_of(self, key: int) -> set[int]:
        return {self.heads[key], *self._other_heads.get(key, ())}

    def must_wait(self, key: int, head: int) -> bool:
        """Return True if a head whose lease ends must wait for another message of its key."""
        chunks = self._blocked.get(key)
        return key in self._other_heads or (chunks is not None and chunks[0][0] < head)

    def block(self, key: int, sequence: int) -> None:
        chunks = self._blocked.get(key)
        if chunks is None:
            self._blocked[key] = [array("q", (sequence,))]
            self._count(BLOCKED_KEY_BYTES + BLOCKED_BYTES)
            return
        insert_sorted(chunks, sequence)
        self._count(BLOCKED_BYTES)

    def remove_blocked(self, key: int, sequence: int) -> None:
        chunks = self._blocked[key]
        remove_sorted(chunks, sequence)
        if not chunks:
            del self._blocked[key]
        self._count(-BLOCKED_BYTES - (0 if chunks else BLOCKED_KEY_BYTES))

    def advance(self, key: int, head: int) -> int | None:
        """Replace a head of `key` with its oldest blocked message, and return that message.

        Return None if the key has another head. Also forget the key if it has no further message.
        """
        if self._other_heads and (others := self._other_heads.get(key)):
            if head == self.heads[key]:
                self.heads[key] = others.pop()
            else:
                others.remove(head)
            if not others:
                del self._other_heads[key]
            self._count(-BLOCKED_KEY_BYTES)
            return None
        chunks = self._blocked.get(key)
        if chunks is None:
            del self.heads[key]
            self._count(-KEY_BYTES)
            return None
        sequence = self.heads[key] = chunks[0][0]
        self.remove_blocked(key, sequence)
        return sequence

    def clear(self) -> None:
        self.heads, self._blocked, self._other_heads = {}, {}, {}
        self._count(-self.memory)

    def shrink(self) -> None:
        self.heads, self._blocked = shrunk(self.heads), shrunk(self._blocked)

    def _count(self, memory: int) -> None:
        self.memory += memory
        self._partition.memory += memory


def insert_sorted(chunks: list[Column], item: int) -> None:
    """Insert `item` into a sorted sequence that is stored as one or more arrays."""
    if item > chunks[-1][-1] and len(chunks[-1]) < CHUNK_ITEMS:
        chunks[-1].append(item)
        return
    number = bisect_right(chunks, item, 1, key=_first) - 1
    chunk = chunks[number]
    insort(chunk, item)
    if len(chunk) > CHUNK_ITEMS:
        chunks[number : number + 1] = chunk[: CHUNK_ITEMS // 2], chunk[CHUNK_ITEMS // 2 :]


def remove_sorted(chunks: list[Column], item: int) -> None:
    """Remove an item that `insert_sorted` has added, and its array if that is then empty."""
    number = bisect_right(chunks, item, 1, key=_first) - 1
    chunk = chunks[number]
    del chunk[bisect_left(chunk, item)]
    if not chunk:
        del chunks[number]
