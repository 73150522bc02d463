"""The index of a queue's messages, dead letters or history: one row per message, in blocks."""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from itertools import compress, filterfalse, islice
from operator import add
from typing import Final

import msgspec

from dss.base.task_ids import TaskKind
from dss.server.core.queues import sizes, task_rows
from dss.server.core.queues.blocks import (
    CODES,
    DUE,
    EXPIRES,
    FAILURE,
    INTERRUPTIONS,
    KEY,
    KIND,
    LATE_RECEIPT,
    LEASE_KIND,
    LOST_LEASES,
    METADATA_SIZE,
    NOT_BEFORE,
    PRIORITY,
    READY_CODE,
    RECEIPT,
    SENT,
    SEQUENCE,
    SIZE,
    TRIES,
    TYPECODES,
    UNCOUNTED,
    VISIBLE_AT,
    Block,
    Column,
    PackedBlock,
    state_code,
)
from dss.server.core.queues.failures import Failures
from dss.server.core.queues.fairness import FairKeys
from dss.server.core.queues.records import COUNTED, LEASED, Failure, Record
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.task_rows import TaskRows
from dss.server.core.queues.timers import Timers

BLOCK_ROWS: Final = 512
"""The most rows in a block. Changing one row moves and, at the next snapshot, compresses this many.
"""
_OPTIONAL_COLUMNS: Final = (PRIORITY, NOT_BEFORE, EXPIRES, KEY)
_NOWHERE: Final = 2**63
_NOT_LEASED: Final = re.compile(b"([^%c])\\1*" % LEASED)
"""Matches adjacent rows of `Block.states` that have the same state, unless that is LEASED."""


class Span(msgspec.Struct, frozen=True, gc=False):
    """Adjacent rows of one block. It is valid only until a row is added or removed."""

    number: int
    block: Block
    start: int
    end: int

    def values(self, column: int) -> Column:
        return self.block.values(column, self.start, self.end)

    def has(self, column: int) -> bool:
        """Return False if `column` is known to be 0 in all rows."""
        return self.block.has(column)

    def deliveries(self, tries: Sequence[int]) -> Sequence[int]:
        """Return the delivery count of each row, given the values of the TRIES column."""
        if self.block.columns[UNCOUNTED]:
            return list(map(add, tries, self.values(UNCOUNTED), strict=False))
        return tries

    def head(self, count: int) -> Span:
        return Span(self.number, self.block, self.start, self.start + count)

    def consecutive(self) -> list[Span]:
        """Divide the rows into spans without gaps in their sequence numbers.

        `MessageIndex.insert` needs those, because the index may have rows that belong in a gap.
        """
        sequences, start, end = self.block.columns[SEQUENCE], self.start, self.end
        if sequences[end - 1] - sequences[start] < end - start:
            return [self]
        return [Span(self.number, self.block, row, row + 1) for row in range(start, end)]


class MessageIndex:
    """Message rows in sequence order. The index keeps its counts and timers up to date.

    Args:
        queue: the name of the queue.
        partition: the totals of the whole partition, which include this index.
        timers: None for dead letters and the history, which have no timers.
        track_arrival: remember the order in which rows were added. Below feature level 4, some
            commands process messages in that order.

    Attributes:
        counts: the number of rows for each byte value of `Block.states`.
        tasks: the kinds and the keys of the rows that have a task id.
        fair: the keys of a `FairIndex`, to which the index reports each change.
    """

    def __init__(
        self, queue: str, partition: Totals, timers: Timers | None, *, track_arrival: bool
    ) -> None:
        self.blocks: list[Block] = []
        self.block_rows = BLOCK_ROWS
        self.counts = [0] * CODES
        self.totals = Totals()
        self.fair: FairKeys | None = None
        self.failures = Failures(dead=timers is None)
        self.tasks = TaskRows()
        self.arrival: dict[int, None] | None = {} if track_arrival else None
        self._firsts: list[int] = []
        """Each block's `first`, so that a search reads no blocks."""
        self._queue = queue
        self._partition = partition
        self._timers = timers
        self._optional = 0
        """A bit mask of the optional columns that have been used since the index was empty."""
        self._row_bytes = sizes.ROW_BYTES
        self._ready_from = [_NOWHERE] * CODES
        """For each priority's state byte, a sequence number below which no row has that byte."""

    def __len__(self) -> int:
        return self.totals.messages

    # --- reading -------------------------------------------------------------------------

    @property
    def ready(self) -> int:
        return sum(self.counts[READY_CODE:])

    @property
    def top_priority(self) -> int:
        """The highest priority of any visible message, or 0."""
        counts, code = self.counts, CODES - 1
        if not any(counts[READY_CODE + 1 :]):
            return 0
        while not counts[code]:
            code -= 1
        return code - READY_CODE

    def find(self, sequence: int, count: int = 1) -> Span | None:
        """Return the row of `sequence` and the following ones of its block, up to `count` rows."""
        number = bisect_right(self._firsts, sequence) - 1
        if number < 0:
            return None
        block = self.blocks[number]
        start, length = block.position(sequence), len(block.states)
        if start == length or block.columns[SEQUENCE][start] != sequence:
            return None
        return Span(number, block, start, min(length, start + count))

    def row(self, sequence: int) -> Span:
        """Return the row of a message that is known to be in the index."""
        span = self.find(sequence)
        assert span is not None, f"queue {self._queue!r} has no message {sequence}"
        return span

    def get(self, sequence: int) -> Record | None:
        span = self.find(sequence)
        return None if span is None else self.record(span.block, span.start)

    def __getitem__(self, sequence: int) -> Record:
        span = self.row(sequence)
        return self.record(span.block, span.start)

    def record(self, block: Block, position: int) -> Record:
        return self._completed(block.record(position))

    def records_at(self, block: Block, positions: Sequence[int]) -> list[Record]:
        """Return the rows at ascending `positions`. Adjacent rows are copied column by column."""
        if len(positions) > 1 and positions[-1] - positions[0] < len(positions):
            return list(map(self._completed, block.records(positions[0], positions[-1] + 1)))
        return [self.record(block, position) for position in positions]

    def _completed(self, record: Record) -> Record:
        if record.failure_id:
            record.failure = self.failures[record.failure_id]
        if record.kind_number:
            record.kind = self.tasks.kinds[record.kind_number]
        return record

    def with_key(self, key: bytes, *, reverse: bool = False) -> Iterator[Record]:
        """Yield the rows of a task's key in order. The caller may remove rows meanwhile."""
        if not self.tasks.count:
            return
        sequences = self.tasks.candidates(key, self.blocks_after(self.tasks.hashed_through + 1))
        for record in map(self.get, reversed(sequences) if reverse else sequences):
            if record is not None and record.task_key == key:
                yield record

    def blocks_after(self, sequence: int) -> list[Block]:
        """Return the blocks that may have sequence numbers above `sequence`."""
        return self.blocks[max(0, bisect_right(self._firsts, sequence) - 1) :]

    def blocks_before(self, sequence: int) -> list[Block]:
        """Return the blocks that have sequence numbers below `sequence`, or all if that is 0."""
        return self.blocks[: bisect_right(self._firsts, (sequence or _NOWHERE) - 1)]

    def records(self, after: int = 0, blocks: Iterable[Block] | None = None) -> Iterator[Record]:
        """Yield the rows above sequence number `after`, in order, by default from all blocks."""
        for block in self.blocks_after(after) if blocks is None else blocks:
            yield from map(self._completed, block.records(block.position(after + 1)))

    def matching(
        self,
        column: int,
        wanted: Callable[[int], bool],
        blocks: Iterable[Block],
        skipped: Callable[[MessageIndex, Block], Container[int]] | None = None,
    ) -> Iterator[Record]:
        """Yield the rows of `blocks` whose value in `column` is wanted, without copying others.

        Args:
            skipped: returns the positions of a block's rows that are never wanted.
        """
        for block in blocks:
            values = block.values(column, 0, len(block))
            if found := set(filter(wanted, dict.fromkeys(values))):
                positions = compress(range(len(block)), map(found.__contains__, values))
                unwanted = skipped(self, block) if skipped else ()
                for position in filterfalse(unwanted.__contains__, positions):
                    yield self.record(block, position)

    def in_order(self, *, reverse: bool = False) -> Iterator[Record]:
        """Iterate over the rows in order of arrival if that is tracked, else in sequence order."""
        if self.arrival is not None:
            return map(self.__getitem__, reversed(self.arrival) if reverse else self.arrival)
        return (
            self.record(block, position)
            for block in (reversed(self.blocks) if reverse else self.blocks)
            for position in range(len(block))[:: -1 if reverse else 1]
        )

    def next_not_leased(self, start: int, through: int, count: int) -> Span | None:
        """Return the first rows that are not leased, up to sequence number `through`.

        The span has at most `count` rows, all in the same state. The search starts in block number
        `start`.
        """
        for number in range(start, len(self.blocks)):
            block = self.blocks[number]
            if block.first > through:
                break
            if run := _NOT_LEASED.search(block.states):
                end = min(run.end(), run.start() + count, block.position(through + 1))
                return Span(number, block, run.start(), end) if run.start() < end else None
        return None

    def next_ready(self, count: int) -> Span | None:
        """Return the next message to deliver, and adjacent ones of the same priority after it.

        The span has at most `count` rows. Return None if no message is visible.
        """
        code = READY_CODE + self.top_priority
        if not self.counts[code]:
            return None
        number, start = self._first_ready(code)
        block = self.blocks[number]
        states = block.states[start : start + count]
        return Span(number, block, start, start + len(states) - len(states.lstrip(bytes((code,)))))

    def _first_ready(self, code: int) -> tuple[int, int]:
        """Return the block number and position of the first row with a priority's state byte."""
        blocks = self.blocks
        number = max(0, bisect_right(self._firsts, self._ready_from[code]) - 1)
        while (start := blocks[number].states.find(code)) < 0:
            number += 1
        self._ready_from[code] = blocks[number].first
        return number, start

    def oldest_ready(self) -> tuple[int, int] | None:
        """Return (sequence number, time of sending) of the oldest visible message, or None."""
        oldest = None
        for code in compress(range(READY_CODE, CODES), self.counts[READY_CODE:]):
            number, position = self._first_ready(code)
            columns = self.blocks[number].columns
            first = columns[SEQUENCE][position], columns[SENT][position] if columns[SENT] else 0
            oldest = min(oldest or first, first)
        return oldest

    def newest_ready(self) -> int:
        """Return the highest sequence number of any visible message, or 0."""
        codes = list(compress(range(READY_CODE, CODES), self.counts[READY_CODE:]))
        for block in reversed(self.blocks):
            if (position := max(map(block.states.rfind, codes), default=-1)) >= 0:
                return block.columns[SEQUENCE][position]
        return 0

    # --- adding --------------------------------------------------------------------------

    def append(self, states: bytes, values: Mapping[int, Sequence[int]]) -> None:
        """Add rows whose sequence numbers are higher than all others.

        `values` holds the new rows' columns, except those that are all 0.
        """
        blocks, done = self.blocks, 0
        while done < len(states):
            if not blocks or len(blocks[-1].states) >= self.block_rows:
                self._add_block(len(blocks), Block())
            rows = len(blocks[-1].states)
            end = done + self.block_rows - rows
            if not done and end >= len(states):
                self._insert(-1, rows, states, values)
            else:
                part = {column: each[done:end] for column, each in values.items()}
                self._insert(-1, rows, states[done:end], part)
            done = end

    def extend(self, records: Iterable[Record]) -> None:
        """Add rows in order of arrival. Rows that arrive in sequence order are added in bulk."""
        run: list[Record] = []
        last = self.blocks[-1].columns[SEQUENCE][-1] if self.blocks else 0
        for record in records:
            if record.sequence < last or len(run) == self.block_rows:
                self._append_records(run)
                run = []
            if record.sequence < last:
                self.add(record)
            else:
                record.failure_id = self.failures.add(record.failure, record.sequence)
                record.kind_number = self.tasks.number_of(record.kind) if record.kind else 0
                run.append(record)
                last = record.sequence
        self._append_records(run)

    def _append_records(self, records: Sequence[Record]) -> None:
        columns = islice(zip(*map(msgspec.structs.astuple, records), strict=True), len(TYPECODES))
        states = bytes(state_code(record.state, record.priority) for record in records)
        self.append(states, {number: each for number, each in enumerate(columns) if any(each)})

    def add(self, record: Record) -> None:
        """Add one row at its place in the sequence order."""
        if record.state != LEASED:
            record.receipt_number, record.lease_kind = 0, COUNTED
        record.failure_id = self.failures.add(record.failure, record.sequence)
        record.kind_number = self.tasks.number_of(record.kind) if record.kind else 0
        if not self.blocks:
            self._add_block(0, Block())
        number = max(0, bisect_right(self._firsts, record.sequence) - 1)
        block = self.blocks[number]
        fields = msgspec.structs.astuple(record)[: len(TYPECODES)]
        values = {column: (value,) for column, value in enumerate(fields) if value}
        state = bytes((state_code(record.state, record.priority),))
        position = block.position(record.sequence)
        self._insert(number, position, state, values)
        if len(block) > self.block_rows:
            # Rows usually arrive in ascending order, and a split at the new row keeps blocks full.
            following = Block()
            self._move_rows(block, max(position, self.block_rows // 2), following)
            self._add_block(number + 1, following)

    def insert(self, states: bytes, values: Mapping[int, Sequence[int]]) -> None:
        """Do as `append` for rows that have consecutive sequence numbers, but may be older."""
        first = values[SEQUENCE][0]
        if not self.blocks or first > self.blocks[-1].columns[SEQUENCE][-1]:
            self.append(states, values)
            return
        number = max(0, bisect_right(self._firsts, first) - 1)
        block = self.blocks[number]
        self._insert(number, block.position(first), states, values)
        while len(block) > self.block_rows:
            following = Block()
            start = max(len(block) - self.block_rows, self.block_rows * 7 // 8)
            self._move_rows(block, start, following)
            self._add_block(number + 1, following)

    def _insert(
        self, number: int, position: int, states: bytes, values: Mapping[int, Sequence[int]]
    ) -> None:
        block = self.blocks[number]
        block.insert(position, states, values)
        self._firsts[number] = block.first
        sequences = values[SEQUENCE]
        if self.arrival is not None:
            self.arrival.update(dict.fromkeys(sequences))
        for heap in self._timers or ():
            if heap.column in values:
                rows = zip(values[heap.column], sequences, strict=True)
                heap.watch(block, self._queue, min((row for row in rows if row[0]), default=None))
        if not values.keys().isdisjoint(_OPTIONAL_COLUMNS):
            self._use_columns(sum(1 << column for column in _OPTIONAL_COLUMNS if column in values))
        if KIND in values:
            self.tasks.count_rows(values[KIND], 1)
            if sequences[0] <= self.tasks.hashed_through:
                end = min(position + len(states), block.position(self.tasks.hashed_through + 1))
                self.tasks.add_keys(block.columns, position, end)
        if self.tasks.count and len(self.blocks) > task_rows.SCANNED_BLOCKS:
            self._hash_keys()
        self._count_states(states, 1, sequences[0])
        self._count(len(states), sum(values.get(SIZE, ())), sum(values.get(METADATA_SIZE, ())))

    def _hash_keys(self) -> None:
        """Add the keys of all but the newest blocks to the hash table."""
        after = self.tasks.hashed_through
        through = self._firsts[-task_rows.SCANNED_BLOCKS] - 1
        if through <= after:
            return
        for block in self.blocks_after(after + 1)[: -task_rows.SCANNED_BLOCKS]:
            if block.has(KIND):
                columns = block.transient_columns()
                self.tasks.add_keys(columns, bisect_right(columns[SEQUENCE], after), len(block))
        self.tasks.hashed_through = through

    def load(self, packed: PackedBlock) -> None:
        """Add a block from a snapshot, after all other rows. Load the failures and kinds first."""
        block = Block(packed)
        self._add_block(len(self.blocks), block)
        if self.tasks.count and len(self.blocks) > task_rows.SCANNED_BLOCKS:
            self._hash_keys()
        self._watch(block)
        self._use_columns(packed.present & sum(1 << column for column in _OPTIONAL_COLUMNS))
        self._count_states(packed.states, 1, packed.first)
        self._count(len(packed.states), packed.size, packed.metadata_size)

    # --- changing and removing -----------------------------------------------------------

    def update(self, record: Record) -> None:
        """Store the state, deadlines and delivery counts of an existing row.

        If the row is no longer leased, its receipt number and lease kind are erased.
        """
        span = self.row(record.sequence)
        if record.state != LEASED:
            span.block.set(RECEIPT, span.start, 0)
            record.lease_kind = COUNTED
        span.block.set(LEASE_KIND, span.start, record.lease_kind)
        span.block.set(LOST_LEASES, span.start, record.lost_leases)
        span.block.set(INTERRUPTIONS, span.start, record.interruptions)
        span.block.set(LATE_RECEIPT, span.start, record.late_receipt)
        span.block.set(TRIES, span.start, record.tries)
        span.block.set(UNCOUNTED, span.start, record.uncounted)
        span.block.set(NOT_BEFORE, span.start, record.not_before_ms)
        span.block.set(DUE, span.start, record.due_ms)
        span.block.set(VISIBLE_AT, span.start, record.visible_at_ms)
        if record.visible_at_ms and self._timers is not None:
            deadline = (record.visible_at_ms, record.sequence)
            self._timers.wall.watch(span.block, self._queue, deadline)
        code = state_code(record.state, record.priority)
        if self.fair is not None:
            self.fair.change(record.key, record.sequence, span.block.states[span.start], code)
        self._set_states(span, code, record.due_ms)

    def extend_lease(self, row: Span, until_ms: int, kind: int) -> None:
        """Set the end and the kind of one row's lease."""
        block, position = row.block, row.start
        columns = block.columns
        block.set(DUE, position, until_ms)
        block.set(LEASE_KIND, position, kind)
        if columns[LATE_RECEIPT]:  # It belongs to an earlier delivery.
            block.set(LATE_RECEIPT, position, 0)
        sequence = columns[SEQUENCE][position]
        if self.fair is not None:
            self.fair.change(row.values(KEY)[0], sequence, LEASED, LEASED)
        if until_ms and self._timers is not None:
            self._timers.log.watch(block, self._queue, (until_ms, sequence))

    def set_column(self, sequence: int, column: int, value: int) -> None:
        """Set a value of a row that `update` does not store."""
        span = self.row(sequence)
        span.block.set(column, span.start, value)

    def set_kind(self, sequence: int, kind: TaskKind) -> None:
        """Replace the kind of a row that has a task id."""
        span = self.row(sequence)
        previous, number = span.values(KIND), self.tasks.number_of(kind)
        self.tasks.count_rows((number,), 1)
        self.tasks.count_rows(previous, -1)
        span.block.set(KIND, span.start, number)
        self._count(0, 0, 0)

    def set_failure(self, sequence: int, failure: Failure) -> None:
        """Replace the failure of a row."""
        span = self.row(sequence)
        [previous] = span.values(FAILURE)
        span.block.set(FAILURE, span.start, self.failures.add(failure, sequence))
        if previous:
            self.failures.remove(previous)
        self._count(0, 0, 0)

    def lease(self, span: Span, until_ms: int, secret: int, kind: int = COUNTED) -> None:
        """Lease visible messages that have the same priority, and count a delivery and attempt.

        Each message's receipt number is `secret`, or its delivery count if `secret` is 0.
        """
        block, start, end = span.block, span.start, span.end
        block.assign(TRIES, start, [value + 1 for value in block.values(TRIES, start, end)])
        block.fill(DUE, start, end, until_ms)
        if kind:
            block.fill(LEASE_KIND, start, end, kind)
        if secret:
            block.fill(RECEIPT, start, end, secret)
        else:
            block.assign(RECEIPT, start, span.deliveries(span.values(TRIES)))
        self._set_states(span, LEASED, until_ms)

    def _set_states(self, span: Span, code: int, due_ms: int) -> None:
        block, count = span.block, span.end - span.start
        sequence = block.columns[SEQUENCE][span.start]
        self.counts[block.states[span.start]] -= count
        block.set_states(span.start, span.end, code)
        self._count_code(code, count, sequence)
        if due_ms and self._timers is not None:
            self._timers.log.watch(block, self._queue, (due_ms, sequence))

    def remove(self, span: Span) -> None:
        block, start, end = span.block, span.start, span.end
        columns = block.columns
        if columns[FAILURE]:
            for failure_id in filter(None, columns[FAILURE][start:end]):
                self.failures.remove(failure_id)
        if columns[KIND]:
            self.tasks.remove_rows(block, start, end)
        if self.arrival is not None:
            for sequence in columns[SEQUENCE][start:end]:
                del self.arrival[sequence]
        states = block.states[start:end]
        if self.fair is not None:
            self.fair.remove(span.values(KEY), span.values(SEQUENCE), states)
        self._count_states(states, -1, _NOWHERE)
        size, metadata_size = sum(columns[SIZE][start:end]), sum(columns[METADATA_SIZE][start:end])
        block.delete(slice(start, end))
        self._count(start - end, -size, -metadata_size)
        self._after_delete(span.number)

    def _after_delete(self, number: int) -> None:
        """Drop block `number` if it is empty, or merge it with a neighbour if both are small."""
        blocks = self.blocks
        self._firsts[number] = blocks[number].first
        if rows := len(blocks[number].states):
            spare = self.block_rows // 2 - rows
            if spare <= 0:
                return
            if not number or len(blocks[number - 1].states) > spare:
                number += 1
                if number == len(blocks) or len(blocks[number].states) > spare:
                    return
            self._move_rows(blocks[number], 0, blocks[number - 1])
        blocks.pop(number).clear()
        del self._firsts[number]

    def _add_block(self, number: int, block: Block) -> None:
        self.blocks.insert(number, block)
        self._firsts.insert(number, block.first)

    def _move_rows(self, source: Block, start: int, target: Block) -> None:
        target.take_rows(source, start)
        self._watch(target)

    def _watch(self, block: Block) -> None:
        for heap in self._timers or ():
            heap.watch(block, self._queue, block.earliest(heap.column))

    def clear(self) -> None:
        """Remove all rows."""
        for block in self.blocks:
            block.clear()
        self.blocks, self._firsts, self.counts = [], [], [0] * CODES
        self.failures = Failures(dead=self.failures.dead)
        self.tasks = TaskRows()
        self._count(-self.totals.messages, -self.totals.bytes, -self.totals.metadata_bytes)

    def forget_arrival(self) -> None:
        """Stop tracking the order of arrival."""
        self.arrival = None
        self._count(0, 0, 0)

    def shrink(self) -> None:
        """Free the memory that the index does not need at the moment. No row changes."""
        for block in self.blocks:
            block.shrink()
        self.failures.shrink()
        self.tasks.shrink()
        if self.arrival is not None:
            self.arrival = sizes.shrunk(self.arrival)

    # --- counts --------------------------------------------------------------------------

    def _count_states(self, states: bytes | bytearray, sign: int, first: int) -> None:
        if states.count(states[0]) == len(states):
            self._count_code(states[0], sign * len(states), first)
        else:
            for code, count in Counter(states).items():
                self._count_code(code, sign * count, first)

    def _count_code(self, code: int, count: int, first: int) -> None:
        if first < self._ready_from[code] or not self.counts[code]:
            self._ready_from[code] = first
        self.counts[code] += count

    def _use_columns(self, optional: int) -> None:
        if optional & ~self._optional:
            self._optional |= optional
            self._row_bytes = sizes.ROW_BYTES + self._optional.bit_count() * sizes.OPTION_BYTES

    def _count(self, messages: int, size: int, metadata_size: int) -> None:
        count = self.totals.messages + messages
        if not count:
            self._optional, self._row_bytes = 0, sizes.ROW_BYTES
        row_bytes = self._row_bytes + (0 if self.arrival is None else sizes.ARRIVAL_BYTES)
        memory = count * row_bytes + self.failures.memory + self.tasks.memory - self.totals.memory
        tasks = self.tasks.count - self.totals.tasks
        for totals in (self.totals, self._partition):
            totals.messages += messages
            totals.bytes += size
            totals.metadata_bytes += metadata_size
            totals.memory += memory
            totals.tasks += tasks
