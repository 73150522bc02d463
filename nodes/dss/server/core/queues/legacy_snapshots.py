"""Snapshot formats 1 to 3, which hold one row per message, with its payload.

A partition writes them below feature level 4, so that older releases can read its snapshots.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, Final

import msgspec

from dss.base.levels import BASE_LEVEL, QUEUES_LEVEL
from dss.base.limits import MIB
from dss.server.common.internal_limits import SNAPSHOT_PIECE_ROWS
from dss.server.core.machine import array_header
from dss.server.core.payloads import PayloadBuffer, Payloads
from dss.server.core.queues.commands import Message, QueueSettings, decode_payload, encode_payloads
from dss.server.core.queues.dedup import DedupEntry
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import (
    DEAD,
    LEASED,
    UNKNOWN_MS,
    Counters,
    Failure,
    Record,
    dead_headers_of,
    key_hash,
    with_dead_headers,
)
from dss.server.core.queues.sizes import metadata_size

SNAPSHOT_PIECE_BYTES: Final = 1 * MIB
"""A snapshot encoding step ends early once it contains this many bytes of message bodies."""
_OLD_COUNTERS: Final = 7
"""The number of `Counters` fields in snapshot formats 1 and 2."""
_OLD_FIELDS: Final = 6
"""The number of `RecordState` fields in snapshot formats 1 and 2."""


class Options(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The optional attributes of a message. See `Record` and `Failure`."""

    not_before_ms: int = 0
    expires_ms: int = 0
    priority: int = 0
    moved: bool = False


_NO_OPTIONS: Final = Options()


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
    options: Options | None = None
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
    ids: list[DedupEntry] = []
    """The unexpired deduplication ids."""


class PartitionState(msgspec.Struct, frozen=True, array_like=True):
    """The top-level structure of a snapshot in format 3.

    Structs are encoded as arrays, and older formats omit trailing fields. Format 2 omits a record's
    fields from `tries` on, the counters from `released` on, a queue's fields from `ids` on, and
    this struct's fields from `token` on. Format 1 also omits `level`.
    """

    format: int
    sequence: int
    queues: list[QueueState]
    level: int = BASE_LEVEL
    token: int = 0


_encode = msgspec.msgpack.Encoder().encode
decode_state = msgspec.msgpack.Decoder(PartitionState).decode
_decode_row = msgspec.msgpack.Decoder(RecordState).decode


def state_pieces(
    sequence: int,
    queues: Collection[Queue],
    level: int,
    token: int,
    payloads: PayloadBuffer,
    log_ms: int,
) -> Iterator[bytes]:
    """Yield an encoded `PartitionState` in chunks of bounded size. Its format number is `level`."""
    tail = (level, token)[: level - BASE_LEVEL]
    yield begin_array((level, sequence), 1 + len(tail)) + array_header(len(queues))
    for queue in queues:
        yield from _queue_pieces(queue, level, payloads, log_ms)
    yield b"".join(map(_encode, tail))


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


def _queue_pieces(
    queue: Queue, level: int, payloads: PayloadBuffer, log_ms: int
) -> Iterator[bytes]:
    def encode_row(record: Record) -> bytes:
        row = _row(record, payloads)
        return _encode(row if level >= QUEUES_LEVEL else row[:_OLD_FIELDS])

    head = (queue.name, queue.incarnation, queue.version, queue.settings)
    if level >= QUEUES_LEVEL:
        yield begin_array((*head, queue.counters), 3)
        letters = queue.dead.all_in_order()
    else:
        yield begin_array((*head, msgspec.structs.astuple(queue.counters)[:_OLD_COUNTERS]), 2)
        letters = queue.dead.records()
    yield from array_pieces(len(queue.messages), queue.messages.all_in_order(), encode_row)
    yield from array_pieces(len(queue.dead), letters, encode_row)
    if level >= QUEUES_LEVEL:
        ids = list(queue.dedup_ids.entries(log_ms - queue.settings.dedup_window_ms))
        yield from array_pieces(len(ids), ids)


def _row(record: Record, payloads: PayloadBuffer) -> tuple[Any, ...]:
    """Return the `RecordState` fields of a message or dead letter as a tuple."""
    [payload], failure = payloads.get((record.sequence,)), record.failure
    assert payload is not None, f"message {record.sequence} was spilled below feature level 4"
    message: Message | msgspec.Raw = msgspec.Raw(payload)
    if failure.headers is not None:
        message = with_dead_headers(decode_payload(payload), failure.headers)
    options = Options(record.not_before_ms, record.expires_ms, record.priority, failure.moved)
    start = (record.sequence, message, record.sent_ms, record.state)
    if record.state == DEAD:
        died = (record.died_ms, failure.cause, failure.reason)
        optional = None if options == _NO_OPTIONS else options
        return *start, 0, record.deliveries, record.tries, optional, *died
    row = (*start, record.due_ms, record.deliveries, record.tries)
    return row if options == _NO_OPTIONS else (*row, options)


def load_queue(queue: Queue, saved: QueueState, payloads: Payloads) -> None:
    """Fill an empty queue from a snapshot, and add its messages' payloads to `payloads`."""
    queue.dedup_ids.add(saved.ids)

    def load(row: msgspec.Raw) -> Record:
        item = _decode_row(row)
        [payloads[item.sequence]] = encode_payloads([item.message])
        return _record(item)

    queue.messages.extend(map(load, saved.records))
    queue.dead.extend(map(load, saved.dead))


def _record(item: RecordState) -> Record:
    message, options = item.message, item.options or _NO_OPTIONS
    tries = item.deliveries if item.tries is None else item.tries
    return Record(
        item.sequence,
        item.sent_ms,
        len(message.body),
        metadata_size(message),
        item.died_ms or UNKNOWN_MS if item.state == DEAD else item.due_ms,
        item.deliveries if item.state == LEASED else 0,
        tries,
        options.priority,
        options.not_before_ms,
        options.expires_ms,
        key_hash(message.key),
        uncounted=item.deliveries - tries,
        state=item.state,
        failure=Failure(item.cause, item.reason, options.moved, dead_headers_of(message)),
    )
