"""Snapshot format 4: the compressed blocks of the index, and only the payloads not yet in files.

A snapshot does not name the payload files, because they differ between replicas. It states only the
sequence number up to which payloads are in files.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final

import msgspec

from dss.base.limits import MIB
from dss.server.common.internal_limits import SNAPSHOT_PIECE_ROWS
from dss.server.core.machine import SnapshotData, array_header, check_snapshot_level
from dss.server.core.payloads import PayloadBuffer, Payloads
from dss.server.core.queues import legacy_snapshots, task_snapshots
from dss.server.core.queues.blocks import (
    METADATA_SIZE,
    ROW_OVERHEAD_BYTES,
    SEQUENCE,
    SIZE,
    PackedBlock,
)
from dss.server.core.queues.buckets import MeterState, pack
from dss.server.core.queues.commands import Configure, QueueSettings
from dss.server.core.queues.dedup import decode_chunk
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.marks import Mark
from dss.server.core.queues.overrides import SavedOverride
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RecordStore
from dss.server.core.queues.records import Counters, Failure
from dss.server.core.queues.refunds import SavedCredit
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.schedule_store import SchedulesState, ScheduleStore
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.task_snapshots import RecordPayloads, TasksState
from dss.server.core.queues.turns import SavedTurn, Turns
from dss.server.core.queues.unix_clock import Offsets
from dss.server.core.queues.workflows import snapshots as workflow_snapshots
from dss.server.core.queues.workflows.snapshots import EntryPayloads, WorkflowsState
from dss.server.core.queues.workflows.store import WorkflowStore

FORMAT: Final = 4
"""The newest snapshot format. All formats from 1 up to this one can be read."""
SNAPSHOT_PIECE_BYTES: Final = 1 * MIB
"""A snapshot encoding step ends early once it contains this many bytes of message bodies."""
_CHUNK_ITEMS: Final = 2_000


class _SavedFailure(msgspec.Struct, frozen=True, array_like=True):
    failure: Failure
    messages: int
    report: FailureReport | int | None = None
    """The failure's report, or its number among the distinct reports that precede it in this index.
    Omitted if there is none.
    """


class IndexState(msgspec.Struct, frozen=True, array_like=True):
    failures: list[msgspec.Raw]
    """Each item is an encoded `_SavedFailure`."""
    blocks: list[PackedBlock]
    kinds: list[tuple[int, str, int]] = []
    """See `TaskRows.save`. Omitted if no row has a task id."""


class FlowState(msgspec.Struct, frozen=True, array_like=True):
    """The part of a queue's flow control that cannot be derived from its messages."""

    log_ms: int
    is_home: bool
    meter: MeterState
    bucket: bytes
    key_meter: MeterState | None
    key_buckets: list[msgspec.Raw]
    """Encoded lists of the items of `KeyBuckets.save`."""
    key_order: list[msgspec.Raw]
    """Encoded lists of the items of `FairKeys.order`."""
    credits: list[SavedCredit] = []
    """From here on, the fields are omitted below feature level 6."""
    overrides: list[SavedOverride] = []
    unindexed: tuple[int, int] = (0, 0)
    turn_counters: tuple[int, int, int] | None = None
    turns: list[msgspec.Raw] = []
    """Encoded lists of `SavedTurn`."""


class QueueState(msgspec.Struct, frozen=True, array_like=True):
    name: str
    incarnation: int
    version: int
    settings: QueueSettings
    counters: Counters
    ids_expired_ms: int
    """See `DedupIds.expired_ms`."""
    messages: IndexState
    dead: IndexState
    ids: list[msgspec.Raw]
    """The deduplication ids, as encoded lists of `DedupEntry`."""
    unique_ids: list[msgspec.Raw] = []
    """Encoded lists of (sequence number, hash). From here on, unused last fields are omitted."""
    flow: FlowState | None = None
    restores: dict[str, int] = {}
    paused_until_ms: int = 0
    history: IndexState | None = None

    @property
    def needs_tables(self) -> bool:
        """True if the queue must be allocated before it is loaded."""
        contents = self.messages.blocks or self.dead.blocks or self.ids or self.restores
        has_key_meter = self.flow is not None and self.flow.key_meter is not None
        was_used = self.ids_expired_ms >= 0 or self.counters != Counters()
        return bool(contents or self.history) or has_key_meter or was_used


class MarkState(msgspec.Struct, frozen=True, array_like=True):
    """A running backup's mark. See `Mark`."""

    backup: str
    began_ms: int
    until_ms: int
    through: int
    before_seal: int
    pinned: list[tuple[Configure, IndexState]]


class PartitionState(msgspec.Struct, frozen=True, array_like=True):
    """The top-level structure of a snapshot. A new field must go last and have a default."""

    format: int
    sequence: int
    level: int
    token: int
    spilled: int
    """The payloads of all messages up to this sequence number are in files."""
    queues: list[QueueState]
    payloads: list[msgspec.Raw]
    """The payloads of the newer messages, as encoded (sequence number, payload) pairs."""
    wall_clock: tuple[int, bool] = (0, False)
    """Unix time minus log time, and whether new delays use it. Omitted below feature level 5."""
    drops: tuple[int, int] = (0, 0)
    """The number of `Drop`s, and their highest incarnation. Omitted if there were none."""
    clock_offsets: Offsets = []
    """See `UnixClock`. Omitted below feature level 7."""
    marks: list[MarkState] = []
    """Omitted if no backup is running."""
    tasks: TasksState | None = None
    """Omitted until the partition's first ended record, alias, tombstone or hold."""
    schedules: SchedulesState | None = None
    """Omitted until the partition's first stored schedule."""
    workflows: WorkflowsState | None = None
    """Omitted until the partition's first run or child."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(PartitionState).decode
_decode_failure = msgspec.msgpack.Decoder(_SavedFailure).decode
_decode_pairs = msgspec.msgpack.Decoder(list[tuple[int, bytes]]).decode
_decode_keys = msgspec.msgpack.Decoder(list[int]).decode
_decode_turns = msgspec.msgpack.Decoder(list[SavedTurn]).decode
_decode_payload = msgspec.msgpack.Decoder(tuple[int, bytes]).decode


def state_pieces(
    sequence: int,
    queues: Collection[Queue],
    level: int,
    token: int,
    payloads: PayloadBuffer,
    log_ms: int,
    wall_clock: tuple[int, bool],
    drops: tuple[int, int],
    clock_offsets: Offsets,
    marks: Mapping[str, Mark],
    schedules: ScheduleStore,
    records: RecordStore,
    workflows: WorkflowStore,
) -> Iterator[bytes]:
    """Return an encoded `PartitionState` in chunks of bounded size, which a thread may produce."""
    check_snapshot_level(level)
    # Read the buffer's state now: a spill may end while the thread runs.
    spilled, buffered = payloads.spilled, array_pieces(len(payloads), payloads.items())
    tail = [msgspec.msgpack.encode(wall_clock)]
    optional_fields: list[Iterator[bytes] | None] = [
        task_snapshots.pieces(records, queues)
        if task_snapshots.is_needed(records, queues)
        else None,
        schedules.pieces() if schedules.version else None,
        workflow_snapshots.pieces(workflows) if workflow_snapshots.is_needed(workflows) else None,
    ]
    while optional_fields and optional_fields[-1] is None:
        del optional_fields[-1]
    last_fields = 1 + len(optional_fields) if optional_fields or marks else 0
    tail += [msgspec.msgpack.encode(drops)] if any(drops) or clock_offsets or last_fields else []
    tail += [msgspec.msgpack.encode(clock_offsets)] if clock_offsets or last_fields else []

    def pieces() -> Iterator[bytes]:
        yield begin_array((FORMAT, sequence, level, token, spilled), 2 + len(tail) + last_fields)
        yield array_header(len(queues))
        for queue in queues:
            head = (queue.name, queue.incarnation, queue.version, queue.settings, queue.counters)
            has_ids = bool(queue.unique_ids.sequences)
            optional = 3 if queue.restores else 2 if queue.flow else int(has_ids)
            optional = 4 if queue.paused_until_ms else optional
            optional = 5 if queue.history else optional
            yield begin_array((*head, queue.dedup_ids.expired_ms), 3 + optional)
            yield from _index_pieces(queue.messages)
            yield from _index_pieces(queue.dead)
            yield from array_pieces(queue.dedup_ids.chunk_count, queue.dedup_ids.chunks(), bytes)
            if optional:
                yield from _chunked(len(queue.unique_ids.sequences), queue.unique_ids.save())
            if optional >= 2:
                yield from _flow_pieces(queue, log_ms)
                last = (queue.restores, queue.paused_until_ms)
                yield from map(msgspec.msgpack.encode, last[: optional - 2])
            if queue.history:
                yield from _index_pieces(queue.history)
        yield from buffered
        yield from tail
        if last_fields:
            yield from _mark_pieces(marks)
        for field in optional_fields:
            yield from field or [_encode(None)]

    return pieces()


def begin_array(fields: Collection[Any], more: int) -> bytes:
    """Encode the start of an array: its header and `fields`. `more` items will follow."""
    return array_header(len(fields) + more) + b"".join(map(_encode, fields))


def array_pieces(
    count: int, items: Iterable[Any], encode: Callable[[Any], bytes] = _encode
) -> Iterator[bytes]:
    """Yield an encoded array of `count` items, in chunks of bounded size."""
    chunk, size = [array_header(count)], 0
    for encoded in map(encode, items):
        chunk.append(encoded)
        size += len(encoded)
        if len(chunk) >= SNAPSHOT_PIECE_ROWS or size >= SNAPSHOT_PIECE_BYTES:
            yield b"".join(chunk)
            chunk, size = [], 0
    yield b"".join(chunk)


def _mark_pieces(marks: Mapping[str, Mark]) -> Iterator[bytes]:
    yield array_header(len(marks))
    for backup, mark in marks.items():
        yield begin_array((backup, mark.began_ms, mark.until_ms, mark.through, mark.before_seal), 1)
        yield array_header(len(mark.pinned))
        for index in mark.pinned:
            yield begin_array((index.definition,), 1)
            yield from _index_pieces(index)


def _chunked(count: int, items: Iterator[object]) -> Iterator[bytes]:
    """Yield `count` items as an array of lists, so that each list can be decoded on its own."""
    starts = range(0, count, _CHUNK_ITEMS)
    yield array_header(len(starts))
    for _ in starts:
        yield msgspec.msgpack.encode(list(islice(items, _CHUNK_ITEMS)))


def _flow_pieces(queue: Queue, log_ms: int) -> Iterator[bytes]:
    flow, fair = queue.flow, queue.messages.fair
    if flow is None:
        yield msgspec.msgpack.encode(None)
        return
    head = (log_ms, flow.is_home, flow.meter.save(), pack(flow.bucket))
    credits = array_pieces(len(queue.refunds.leases), queue.refunds.save())
    if fair is None:
        yield begin_array((*head, None, [], []), 1)
        yield from credits
        return
    yield begin_array((*head, fair.buckets.meter.save()), 7)
    yield from _chunked(len(fair.buckets), fair.buckets.save())
    yield from _chunked(fair.candidate_count, fair.order())
    yield from credits
    yield from array_pieces(len(fair.overrides), fair.overrides.save())
    turns = fair.turns or Turns()
    yield msgspec.msgpack.encode((fair.unindexed.start, fair.unindexed.stop))
    yield msgspec.msgpack.encode(fair.turns and (turns.clock, turns.serial, turns.refunds))
    yield from _chunked(len(turns.of), turns.save())


def _index_pieces(index: MessageIndex) -> Iterator[bytes]:
    yield array_header(3 if index.tasks.count else 2)
    yield from array_pieces(len(index.failures), _saved_failures(index))
    yield from array_pieces(len(index.blocks), (_fields(block.pack()) for block in index.blocks))
    if index.tasks.count:
        yield from array_pieces(len(index.tasks.kinds), index.tasks.save())


def _saved_failures(index: MessageIndex) -> Iterator[tuple[object, ...]]:
    numbers: dict[FailureReport, int] = {}
    for failure, count in index.failures.counted():
        if failure.report is None:
            yield failure.stored_fields, count
        else:
            yield failure.stored_fields, count, numbers.get(failure.report, failure.report)
            numbers.setdefault(failure.report, len(numbers))


def _fields(block: PackedBlock) -> tuple[object, ...]:
    """Return the fields to store, without the last one if it is unused."""
    fields = msgspec.structs.astuple(block)
    return fields if block.earliest_visible else fields[:-1]


def decode_state(data: SnapshotData) -> PartitionState | legacy_snapshots.PartitionState:
    """Decode a snapshot. Raise ValueError if it has the format of a newer release."""
    number = _format_of(data)
    if not 1 <= number <= FORMAT:
        raise ValueError(f"queue snapshot of format {number}; this version reads up to {FORMAT}")
    return _decode(data) if number == FORMAT else legacy_snapshots.decode_state(data)


def _format_of(data: SnapshotData) -> int:
    """Return the format number, which is the byte after the header of the top-level array."""
    return data[1] if len(data) > 1 else 0


def load_queue(queue: Queue, saved: QueueState) -> None:
    """Fill an empty queue from a snapshot."""
    queue.paused_until_ms = saved.paused_until_ms
    if saved.flow is not None:
        _load_buckets(queue, saved.flow)
    if not queue.is_allocated:
        return
    load_index(queue.messages, saved.messages)
    load_index(queue.dead, saved.dead)
    queue.restores = saved.restores
    queue.dedup_ids.expired_ms = saved.ids_expired_ms
    for chunk in saved.ids:
        queue.dedup_ids.add(decode_chunk(chunk))
    for sequence, digest in chain.from_iterable(map(_decode_pairs, saved.unique_ids)):
        queue.unique_ids.add(sequence, digest)
    if saved.flow is not None and (fair := queue.messages.fair) is not None:
        fair.restore_order(chain.from_iterable(map(_decode_keys, saved.flow.key_order)))
        if saved.flow.turn_counters is not None:
            fair.turns = Turns(*saved.flow.turn_counters)
            for turn in chain.from_iterable(map(_decode_turns, saved.flow.turns)):
                fair.turns.load(turn, fair.keys[turn[2]].rank_number)
            fair.count_memory()


def load_index(index: MessageIndex, saved: IndexState) -> None:
    """Fill an empty index from a snapshot."""
    reports: list[FailureReport] = []
    for one in map(_decode_failure, saved.failures):
        if isinstance(one.report, FailureReport):
            reports.append(one.report)
        report = reports[one.report] if isinstance(one.report, int) else one.report
        index.failures.add(msgspec.structs.replace(one.failure, report=report), 1, one.messages)
    index.tasks.load(saved.kinds)
    for block in saved.blocks:
        index.load(block)


def _load_buckets(queue: Queue, saved: FlowState) -> None:
    flow, fair = queue.configure_flow(saved.is_home, saved.log_ms), queue.messages.fair
    assert flow is not None
    flow.meter.load(saved.meter)
    flow.bucket = int.from_bytes(saved.bucket)
    queue.refunds.load(saved.credits)
    if fair is not None and saved.key_meter is not None:
        fair.unindexed = range(*saved.unindexed)
        fair.overrides.load(saved.overrides)
        fair.buckets.meter.load(saved.key_meter)
        for key, bucket in chain.from_iterable(map(_decode_pairs, saved.key_buckets)):
            fair.buckets.load(key, bucket)
        fair.count_memory()


def load_marks(state: PartitionState, totals: Totals) -> dict[str, Mark]:
    marks = {}
    for saved in state.marks:
        mark = marks[saved.backup] = Mark(totals, saved.began_ms, saved.until_ms, saved.through)
        for definition, rows in saved.pinned[: saved.before_seal]:
            load_index(mark.add_index(definition), rows)
        mark.seal(saved.through)
        for definition, rows in saved.pinned[saved.before_seal :]:
            load_index(mark.add_index(definition), rows)
    return marks


def load_payloads(state: PartitionState) -> Payloads:
    return dict(map(_decode_payload, state.payloads))


class LiveBlocks:
    """The payloads of a snapshot that are in files. Implements `LivePayloads`.

    A payload counts once for each row and each record that needs it.
    """

    def __init__(
        self,
        through: int,
        blocks: Iterable[PackedBlock],
        records: Iterable[RecordPayloads | EntryPayloads] = (),
    ) -> None:
        self.through = through
        self._records = list(records)
        self._blocks = [block for block in blocks if block.first <= through]

    @classmethod
    def of_snapshot(cls, data: SnapshotData) -> LiveBlocks:
        if _format_of(data) != FORMAT:
            return cls(0, ())
        state = _decode(data)
        parts = ((queue.messages, queue.dead, queue.history) for queue in state.queues)
        pinned = (rows for mark in state.marks for _, rows in mark.pinned)
        indexes = filter(None, chain(*parts, pinned))
        records = task_snapshots.saved_payloads(state.tasks) if state.tasks else ()
        entries = workflow_snapshots.saved_payloads(state.workflows) if state.workflows else ()
        blocks = (block for index in indexes for block in index.blocks)
        return cls(state.spilled, blocks, [*records, *entries])

    def sequences(self, after: int, through: int) -> list[int]:
        through = min(through, self.through)
        found: list[int] = []
        for block in self._blocks:
            if block.last > after and block.first <= through:
                column = block.unpack()[SEQUENCE]
                found += column[bisect_right(column, after) : bisect_right(column, through)]
        for part in self._records:
            if part.may_overlap(after, through):
                found += [sequence for sequence, _ in part.sizes() if after < sequence <= through]
        return sorted(set(found)) if self._records else sorted(found)

    def usage(self, bounds: Sequence[int]) -> list[tuple[int, int]]:
        bounds = [min(bound, self.through) for bound in bounds]
        counts, sizes = [0] * len(bounds), [0] * len(bounds)
        for block in self._blocks:
            for number, count, size in _split(block, bounds):
                counts[number] += count
                sizes[number] += size + count * ROW_OVERHEAD_BYTES
        for sequence, size in chain.from_iterable(part.sizes() for part in self._records):
            if (number := bisect_left(bounds, sequence)) < len(bounds):
                counts[number] += 1
                sizes[number] += size
        return list(zip(counts, sizes, strict=True))


def _split(block: PackedBlock, bounds: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """Yield (index in `bounds`, messages, bytes) for each range that has rows of `block`."""
    number = bisect_left(bounds, block.first)
    if number == len(bounds):
        return
    if block.last <= bounds[number]:
        yield number, len(block.states), block.size + block.metadata_size
        return
    columns, start = block.unpack(), 0
    sequences = columns[SEQUENCE]
    while start < len(sequences) and sequences[start] <= bounds[-1]:
        number = bisect_left(bounds, sequences[start])
        end = bisect_right(sequences, bounds[number])
        size = sum(columns[SIZE][start:end]) + sum(columns[METADATA_SIZE][start:end])
        yield number, end - start, size
        start = end
