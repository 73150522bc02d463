"""Encodes and decodes the snapshots of a queue partition, in the current and older formats."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import repeat, takewhile
from typing import Any, Final, TypeVar

import msgspec

from dss.base.levels import BASE_LEVEL
from dss.base.limits import SNAPSHOT_PIECE_BYTES, SNAPSHOT_PIECE_ROWS
from dss.core.machine import SnapshotData, array_header
from dss.core.queueing.commands import Message, QueueSettings
from dss.core.queueing.records import (
    DEAD,
    QUEUES_LEVEL,
    Counters,
    DeadLetter,
    DeliveryOptions,
    Queue,
    Record,
    RecordBatch,
    options_for,
)

FORMAT: Final = 3
"""The newest snapshot format. All formats from 1 up to this one can be read."""
_OLD_COUNTERS: Final = 7
"""The number of `Counters` fields in snapshot formats 1 and 2."""


class RecordState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message or dead letter in a snapshot. Only dead letters use the last three fields."""

    sequence: int
    message: Message
    sent_ms: int
    state: int
    due_ms: int
    deliveries: int
    tries: int | None = None
    """The number of processing attempts. Snapshot formats 1 and 2 omit it; `deliveries` is used
    instead.
    """
    options: DeliveryOptions | None = None
    died_ms: int = 0
    cause: int = 0
    reason: str = ""


class QueueState(msgspec.Struct, frozen=True, array_like=True):
    name: str
    incarnation: int
    version: int
    settings: QueueSettings
    counters: Counters
    records: list[msgspec.Raw]
    """The messages, as encoded `RecordState` items. They are decoded one by one, so that the
    restoring thread neither holds the GIL for long nor keeps a second object per message."""
    dead: list[msgspec.Raw]
    ids: list[tuple[str, int, int]] = []
    """The unexpired deduplication ids, as (dedup_id, message's sequence number, send time)."""


class PartitionState(msgspec.Struct, frozen=True, array_like=True):
    """The top-level structure of a partition snapshot, in the current snapshot format (3).

    Structs are encoded as arrays, so a new field must go last and have a default. Older formats
    have shorter arrays. Format 2 omits these fields and all that follow them:

    * `RecordState.tries`
    * `Counters.released`
    * `QueueState.ids`
    * `PartitionState.token`

    Format 1 also omits `PartitionState.level`.
    """

    format: int
    sequence: int
    queues: list[QueueState]
    level: int = BASE_LEVEL
    token: int = 0


_Stored = TypeVar("_Stored", Record, DeadLetter)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(PartitionState).decode
_decode_row = msgspec.msgpack.Decoder(RecordState).decode


def state_pieces(
    sequence: int, queues: Collection[Queue], level: int, token: int, log_ms: int
) -> Iterator[bytes]:
    """Yield an encoded `PartitionState` in chunks of bounded size.

    `sequence` and `token` are the partition's newest message sequence number and delivery fencing
    token. `level` is its feature level (state machine version). The snapshot uses the newest format
    that every node at that level can read.
    """
    tail: tuple[int, ...]
    if level >= QUEUES_LEVEL:
        number, tail = FORMAT, (level, token)
    else:
        number, tail = (1, ()) if level == BASE_LEVEL else (2, (level,))
    yield _begin((number, sequence), 1 + len(tail)) + array_header(len(queues))
    for queue in queues:
        yield from _queue_pieces(queue, log_ms) if number == FORMAT else _old_queue_pieces(queue)
    yield b"".join(map(_encode, tail))


def decode_state(data: SnapshotData) -> PartitionState:
    """Decode a snapshot. Raise ValueError if it has the format of a newer release."""
    state = _decode(data)
    if not 1 <= state.format <= FORMAT:
        raise ValueError(
            f"queue snapshot of format {state.format}; this version reads up to {FORMAT}"
        )
    return state


def _begin(fields: Collection[Any], more: int) -> bytes:
    """Encode the header and the first items (`fields`) of a msgpack array.

    `more` is the number of further items, which the caller must append.
    """
    return array_header(len(fields) + more) + b"".join(map(_encode, fields))


def _items(rows: Collection[Any]) -> bytes:
    return _encode(rows)[len(array_header(len(rows))) :]


def _messages(
    count: int, items: Iterable[_Stored | RecordBatch], row_of: Callable[[_Stored], Any]
) -> Iterator[bytes]:
    yield array_header(count)
    rows: list[Any] = []
    size = 0
    for each in items:
        if isinstance(each, RecordBatch):
            rows += _batch_rows(each)
            size += each.size
        else:
            rows.append(row_of(each))
            size += len(each.message.body)
        if len(rows) >= SNAPSHOT_PIECE_ROWS or size >= SNAPSHOT_PIECE_BYTES:
            yield _items(rows)
            rows, size = [], 0
    if rows:
        yield _items(rows)


def _queue_pieces(queue: Queue, log_ms: int) -> Iterator[bytes]:
    """Encode a queue for a snapshot, as a `QueueState`, and yield the bytes in chunks."""
    yield _begin((queue.name, queue.incarnation, queue.version, queue.settings, queue.counters), 3)
    yield from _messages(len(queue.records), queue.distinct(), _record_row)
    yield from _messages(len(queue.dead), queue.dead.values(), _letter_row)
    since_ms = log_ms - queue.settings.dedup_window_ms
    newest = takewhile(lambda one: one[1][1] > since_ms, reversed(queue.dedup_ids.items()))
    ids = [(dedup_id, *sent) for dedup_id, sent in newest][::-1]
    yield array_header(len(ids))
    for start in range(0, len(ids), SNAPSHOT_PIECE_ROWS):
        yield _items(ids[start : start + SNAPSHOT_PIECE_ROWS])


def _record_row(record: Record) -> tuple[Any, ...]:
    """Return the `RecordState` fields of a message as a tuple."""
    row = _old_record_row(record)
    return (*row, record.tries) if record.options is None else (*row, record.tries, record.options)


def _batch_rows(batch: RecordBatch) -> Iterator[tuple[Any, ...]]:
    """Return one snapshot row per message of the batch, as if each were stored individually."""
    messages = map(Message, batch.bodies, repeat(batch.base64))
    same = (batch.sent_ms, batch.state, batch.due_ms, batch.deliveries, batch.deliveries)
    return zip(batch.sequences(), messages, *map(repeat, same), strict=False)


def _letter_row(letter: DeadLetter) -> tuple[Any, ...]:
    """Return the `RecordState` fields of a dead letter as a tuple."""
    options = options_for(letter.priority, letter.moved)
    died = (letter.died_ms, letter.cause, letter.reason)
    return *_old_letter_row(letter), letter.tries, options, *died


def _old_queue_pieces(queue: Queue) -> Iterator[bytes]:
    counters = msgspec.structs.astuple(queue.counters)[:_OLD_COUNTERS]
    yield _begin((queue.name, queue.incarnation, queue.version, queue.settings, counters), 2)
    yield from _messages(len(queue.records), queue.expanded(), _old_record_row)
    letters = [queue.dead[sequence] for sequence in sorted(queue.dead)]
    yield from _messages(len(letters), letters, _old_letter_row)


def _old_record_row(record: Record) -> tuple[Any, ...]:
    return (
        record.sequence,
        record.message,
        record.sent_ms,
        record.state,
        record.due_ms,
        record.deliveries,
    )


def _old_letter_row(letter: DeadLetter) -> tuple[Any, ...]:
    return letter.sequence, letter.message, letter.sent_ms, DEAD, 0, letter.deliveries


def restore_queue(saved: QueueState) -> Queue:
    """Rebuild a queue and its indexes from a snapshot. The caller restores the timers."""
    queue = Queue(saved.name, saved.incarnation, saved.version, saved.settings)
    queue.counters = saved.counters
    queue.dedup_ids = {dedup_id: (sequence, at_ms) for dedup_id, sequence, at_ms in saved.ids}
    for item in map(_decode_row, saved.dead):
        letter = queue.dead[item.sequence] = _letter(item)
        queue.count_metadata(letter, 1)
        queue.bytes += len(item.message.body)
    for item in map(_decode_row, saved.records):
        record = queue.records[item.sequence] = _record(item)
        if record.options is not None and record.options.moved:
            queue.index_moved(record)
        queue.bytes += len(item.message.body)
        queue.count_metadata(record, 1)
        queue.counts[item.state] += 1
    queue.rebuild_indexes()
    return queue


def _record(item: RecordState) -> Record:
    return Record(
        item.sequence,
        item.message,
        item.sent_ms,
        item.state,
        item.due_ms,
        item.deliveries,
        item.deliveries if item.tries is None else item.tries,
        item.options,
    )


def _letter(item: RecordState) -> DeadLetter:
    return DeadLetter(
        item.sequence,
        item.message,
        item.sent_ms,
        item.deliveries,
        item.deliveries if item.tries is None else item.tries,
        item.options.priority if item.options is not None else 0,
        item.died_ms,
        item.cause,
        item.reason,
        item.options is not None and item.options.moved,
    )
