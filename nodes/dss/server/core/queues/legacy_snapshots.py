"""The reader of snapshot formats 1 to 3, which hold one row per message, with its payload.

Earlier releases wrote them below feature level 4. The format's number equals the level.
"""

from typing import Final

import msgspec

from dss.base.levels import BASE_LEVEL
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import Message, QueueSettings, encode_payloads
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
)
from dss.server.core.queues.sizes import metadata_size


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


decode_state = msgspec.msgpack.Decoder(PartitionState).decode
_decode_row = msgspec.msgpack.Decoder(RecordState).decode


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
