"""The index of a fair queue, whose receives and acks touch scattered rows instead of spans.

CPU cache misses dominate the cost of such rows. A command therefore visits its rows in sequence
order, so that it reads each block once, and updates the keys in a separate pass.
"""

from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from itertools import compress, repeat
from operator import add
from typing import Final

import msgspec

from dss.server.core.queues.blocks import (
    DUE,
    FAILURE,
    KEY,
    KIND,
    LEASE_KIND,
    METADATA_SIZE,
    RECEIPT,
    SEQUENCE,
    SIZE,
    TRIES,
    UNCOUNTED,
    Column,
    Lease,
    PackedBlock,
)
from dss.server.core.queues.fairness import NO_KEY, FairKeys
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.records import LEASED
from dss.server.core.queues.refunds import Refunds
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.timers import Timers

BLOCK_FACTOR: Final = 2
"""A fair queue has larger blocks, so that more of a command's rows share one. A queue that
stops being fair keeps those blocks.
"""


class Rows(msgspec.Struct, frozen=True, gc=False):
    """Scattered rows that can be read like a `Span`, in the order of `sequences`."""

    sequences: list[int]
    blocks: list[tuple[list[Column], list[int]]]
    """In sequence order, each block's columns and the positions of its rows."""

    def values(self, column: int) -> list[int]:
        if column == SEQUENCE:
            return self.sequences
        if not self.has(column):
            return [0] * len(self.sequences)
        values = [
            columns[column][at] if columns[column] else 0
            for columns, positions in self.blocks
            for at in positions
        ]
        if values.count(values[0]) == len(values):
            return values
        by_sequence = dict(zip(sorted(self.sequences), values, strict=True))
        return list(map(by_sequence.__getitem__, self.sequences))

    def has(self, column: int) -> bool:
        return any(columns[column] for columns, _ in self.blocks)

    def deliveries(self, tries: Sequence[int]) -> Sequence[int]:
        return (
            list(map(add, tries, self.values(UNCOUNTED), strict=False))
            if self.has(UNCOUNTED)
            else tries
        )


class FairIndex(MessageIndex):
    """An index that reports each change to the queue's keys.

    Attributes:
        largest: an upper bound of any message's body, key and headers, in bytes. Not replicated.
    """

    fair: FairKeys
    _timers: Timers

    def __init__(self, queue: str, partition: Totals, timers: Timers) -> None:
        super().__init__(queue, partition, timers, track_arrival=False)
        self._track_keys()

    def _track_keys(self) -> None:
        self.fair = FairKeys(self._partition)
        if self.blocks:
            self.fair.unindexed = range(self.blocks[-1].columns[SEQUENCE][-1] + 1)
        self.largest = 1
        self.block_rows *= BLOCK_FACTOR

    @classmethod
    def convert(cls, index: MessageIndex) -> None:
        """Make an index fair, or a fair one plain. It changes in place, so no row is copied."""
        if (fair := index.fair) is not None:
            fair.clear()
            index.__class__, index.fair = MessageIndex, None
            index.block_rows //= BLOCK_FACTOR
            return
        index.__class__ = cls
        assert isinstance(index, cls)
        index._track_keys()

    def index_backlog(self, limit: int) -> int:
        """Add up to `limit` of the `FairKeys.unindexed` messages, and return their number."""
        fair, count = self.fair, 0
        first = max(0, bisect_right(self._firsts, fair.unindexed.start) - 1)
        for number in range(first, len(self.blocks)):
            block, left = self.blocks[number], fair.unindexed
            if block.first >= left.stop:
                break
            start, stop = block.position(left.start), block.position(left.stop)
            end = min(stop, start + limit - count)
            if start < end:
                columns = (SEQUENCE, KEY, SIZE, METADATA_SIZE)
                values = {column: block.values(column, start, end) for column in columns}
                fair.unindexed = range(values[SEQUENCE][-1] + 1, left.stop)
                self._add_keys(bytes(block.states[start:end]), values)
                count += end - start
            block.shrink()
            if end < stop:
                return count
        fair.unindexed = range(0)
        return count

    def _insert(
        self, number: int, position: int, states: bytes, values: Mapping[int, Sequence[int]]
    ) -> None:
        self._add_keys(states, values)
        super()._insert(number, position, states, values)

    def load(self, packed: PackedBlock) -> None:
        self._add_keys(packed.states, dict(enumerate(packed.unpack())))
        super().load(packed)

    def _add_keys(self, states: bytes, values: Mapping[int, Sequence[int]]) -> None:
        size = max(values.get(SIZE) or (0,)) + max(values.get(METADATA_SIZE) or (0,))
        self.largest = max(size, self.largest if self.totals.messages else 1)
        keys, sequences = values.get(KEY) or [NO_KEY] * len(states), values[SEQUENCE]
        if unindexed := self.fair.unindexed:
            known = [sequence not in unindexed for sequence in sequences]
            keys, sequences = list(compress(keys, known)), list(compress(sequences, known))
            states = bytes(compress(states, known))
        if states:
            self.fair.add(keys, sequences, states)

    def lease_next(self, count: int, lease: Lease, now_ms: int, refunds: Refunds | None) -> Rows:
        """Lease up to `count` messages in fair order. See `MessageIndex.lease`."""
        until_ms, secret, kind = lease
        rows, counts, last = Rows(self.fair.lease(count, now_ms, refunds), []), self.counts, 0
        written = (TRIES, DUE, RECEIPT, LEASE_KIND) if kind else (TRIES, DUE, RECEIPT)
        for sequence in sorted(rows.sequences):
            if sequence > last:
                block = self.blocks[bisect_right(self._firsts, sequence) - 1]
                block.make_writable(written)
                columns, states = block.columns, block.states
                last = columns[SEQUENCE][-1]
                positions: list[int] = []
                rows.blocks.append((columns, positions))
                self._timers.log.watch(block, self._queue, (until_ms, sequence))
            at = bisect_right(columns[SEQUENCE], sequence) - 1
            positions.append(at)
            counts[states[at]] -= 1
            states[at] = LEASED
            columns[TRIES][at] += 1
            columns[DUE][at] = until_ms
            columns[RECEIPT][at] = secret or block.record(at).deliveries
            if kind:
                columns[LEASE_KIND][at] = kind
        counts[LEASED] += len(rows.sequences)
        return rows

    def remove_leased(
        self, deliveries: Sequence[tuple[int, int]], before: Callable[[Span], None] | None
    ) -> list[int] | None:
        """Remove rows by (sequence number, receipt number), and return their sequence numbers.

        Change nothing and return None if any pair matches no lease, or a message appears twice.
        Otherwise, first call `before` with each row, in sequence order.
        """
        receipts = dict(deliveries)
        if len(receipts) < len(deliveries) or not all(receipts.values()):
            return None  # 0 is the receipt number of a row that is not leased.
        ascending, keys, failure_ids = sorted(receipts), receipts.copy(), []
        found: dict[int, list[int]] = {}
        size, metadata_size, last = 0, 0, -1
        for sequence in ascending:
            if sequence > last:
                number = bisect_right(self._firsts, sequence) - 1
                if number < 0 or not (columns := self.blocks[number].columns)[RECEIPT]:
                    return None
                last, positions = columns[SEQUENCE][-1], found.setdefault(number, [])
            at = bisect_right(columns[SEQUENCE], sequence) - 1
            if columns[SEQUENCE][at] != sequence or columns[RECEIPT][at] != receipts[sequence]:
                return None
            positions.append(at)
            keys[sequence] = columns[KEY][at] if columns[KEY] else NO_KEY
            size += columns[SIZE][at] if columns[SIZE] else 0
            metadata_size += columns[METADATA_SIZE][at] if columns[METADATA_SIZE] else 0
            if columns[FAILURE]:
                failure_ids.append(columns[FAILURE][at])
        for number, positions in found.items() if before else ():
            for at in positions:
                before(Span(number, self.blocks[number], at, at + 1))  # type: ignore[misc]
        for failure_id in filter(None, failure_ids):
            self.failures.remove(failure_id)
        # A merge appends to the earlier block, so the positions that are yet to come stay valid.
        for number, positions in reversed(found.items()):
            block = self.blocks[number]
            for at in positions if block.has(KIND) else ():
                self.tasks.remove_rows(block, at, at + 1)
            block.delete(*reversed(positions))
            self._after_delete(number)
        self.fair.remove(keys.values(), list(keys), repeat(LEASED))
        self.counts[LEASED] -= len(keys)
        self._count(-len(keys), -size, -metadata_size)
        return ascending
