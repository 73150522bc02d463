"""A table of runs or links, which keeps the small ones encoded, and counts their memory."""

from collections.abc import Iterator
from typing import Final

import msgspec

from dss.server.core.queues import sizes
from dss.server.core.queues.workflows.runs import Journal, Link, Run

PACKED_BYTES_MAX: Final = 2_048
"""An item that takes more memory as an object stays decoded, so that a change costs O(1)."""

encode: Final = msgspec.msgpack.Encoder().encode


class Usage(msgspec.Struct, gc=False):
    memory: int = 0
    disk: int = 0
    journals: int = 0
    """The part of `disk` that counts towards `max_bytes`. Links do not, because their results could
    hold back the other children of their gather. Nor do ended runs, which could hold back the
    messages that are to continue them.
    """


class Usages:
    """What the runs and links of a partition take, in total and by queue."""

    def __init__(self) -> None:
        self.total = Usage()
        self.queues: dict[str, Usage] = {}

    def of(self, queue: str) -> Usage:
        return self.queues.get(queue) or Usage()

    def count(self, item: Journal, memory: int, sign: int) -> None:
        queue = item.queue
        own = self.queues.get(queue) or self.queues.setdefault(queue, Usage())
        for usage in (self.total, own):
            usage.memory += sign * memory
            usage.disk += sign * item.size
            if isinstance(item, Run) and not item.ended_at_ms:
                usage.journals += sign * item.size
        if not own.memory:
            del self.queues[queue]


class Table[Key: (int, bytes), Item: (Run, Link)]:
    """Items by key. An item may be changed only between `edit` and the next `flush`.

    Attributes:
        items: the items, of which the small ones are encoded. Their order is replicated state.
    """

    def __init__(self, kind: type[Item], usages: Usages) -> None:
        self.items: dict[Key, Item | bytes] = {}
        self._decoder: msgspec.msgpack.Decoder[Item] = msgspec.msgpack.Decoder(kind)
        self._usages = usages
        self._edited: dict[Key, Item] = {}

    def decode(self, encoded: bytes) -> Item:
        return self._decoder.decode(encoded)

    def get(self, key: Key) -> Item | None:
        """Return an item for reading only."""
        item = self.items.get(key)
        return self.decode(item) if isinstance(item, bytes) else item

    def encoded(self, key: Key) -> bytes | None:
        item = self.items.get(key)
        return item if item is None or isinstance(item, bytes) else encode(item)

    def pairs(self) -> Iterator[tuple[Key, Item]]:
        for key, item in self.items.items():
            yield key, self.decode(item) if isinstance(item, bytes) else item

    def edit(self, key: Key) -> Item:
        if key in self._edited:
            return self._edited[key]
        stored = self.items[key]
        item = self.decode(stored) if isinstance(stored, bytes) else stored
        self._usages.count(item, _memory(stored), -1)
        self.add(key, item)
        return item

    def add(self, key: Key, item: Item) -> None:
        """Add an item with a new key, and start to edit it."""
        self.items[key] = self._edited[key] = item

    def pop(self, key: Key) -> Item:
        self.edit(key)
        del self.items[key]
        return self._edited.pop(key)

    def flush(self) -> None:
        for key, item in self._edited.items():
            stored: Item | bytes = item
            if _memory(item) <= PACKED_BYTES_MAX:
                # The copy frees the encoder's spare capacity.
                stored = self.items[key] = bytes(memoryview(encode(item)))
            self._usages.count(item, _memory(stored), 1)
        self._edited.clear()

    def recount(self) -> Usage:
        """Return the usage of all items, to check the running totals."""
        memory = sum(map(_memory, self.items.values()))
        return Usage(memory, sum([item.size for _, item in self.pairs()]))

    def shrink(self) -> None:
        self.items = sizes.shrunk(self.items)


def _memory(item: Journal | bytes) -> int:
    if isinstance(item, bytes):
        return sizes.PACKED_RUN_BYTES + len(item)
    memory = sizes.RUN_BYTES + 2 * len(item.entries)
    if isinstance(item, Run):
        gathers = len(item.gathers) * sizes.GATHER_BYTES + 2 * item.children
        return memory + gathers + item.parts * sizes.PART_BYTES + len(item.signal_ids)
    assert isinstance(item, Link)
    return memory + 2 * len(item.states) + len(item.ended_runs) * sizes.ENDED_RUN_BYTES
