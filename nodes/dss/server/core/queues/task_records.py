"""The record of an ended task, and the encoding of a page of them. See docs/internals/tasks.md."""

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Final

import msgspec

from dss.base.limits import BODY_BYTES_MAX, DELAY_MS_MAX, REASON_CHARS_MAX
from dss.base.task_ids import NAME_CHARS_MAX
from dss.server.core.queues.endings import MOVED, SUCCEEDED
from dss.server.core.queues.reports import FailureReport

KEY_HALVES: Final = struct.Struct(">QQ")
"""Converts between a task's key and the two integers that rows and records store."""
ALIAS: Final = -1
"""The `outcome` of a record that only leads from a merged send to the surviving message."""
TIMELINE: Final = "timeline"
"""The `framework` of a record whose result is the timeline of an ended run."""
RETENTION_MS_MIN: Final = 600_000
"""How long a record is kept at least. This is a replicated rule of feature level 8."""

_Half = Annotated[int, msgspec.Meta(ge=0)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_Name = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]


class RecordHead(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leading fields of a `TaskRecord`, from which its page is indexed."""

    key_high: _Half
    key_low: _Half
    sequence: _Number
    """The message's sequence number. In an alias, that of the surviving message."""
    framework: Annotated[str, msgspec.Meta(max_length=16)]
    """The framework of the task's kind, or "" if the message had no task id, and so has no key.

    An alias has "alias".
    """
    outcome: Annotated[int, msgspec.Meta(ge=ALIAS, le=MOVED)]
    """A code of endings.py."""
    expires_at_ms: _Number
    payload_bytes: _Number
    """The size of the message's payload if the record keeps it under `sequence`, or else 0."""

    @property
    def key(self) -> bytes | None:
        """The task's key, or None if its message had no task id."""
        return KEY_HALVES.pack(self.key_high, self.key_low) if self.framework else None


class TaskRecord(RecordHead, frozen=True, array_like=True, gc=False):
    """How one message has ended. Times are Unix times. The field order is a disk format."""

    number: _Number
    """Orders the records of a partition."""
    name: _Name
    """The name in the task's kind, or else in its result, or else ""."""
    attempts: _Number
    """How many attempts have started."""
    uncounted: _Number
    """The further deliveries."""
    sent_at_ms: _Number
    started_at_ms: _Number
    """When the last attempt has started, or 0 if none has."""
    ended_at_ms: _Number
    cause: Annotated[int, msgspec.Meta(ge=0, le=4)] = 0
    """An index into `CAUSES`. This and `reason` describe the last error, even after a success."""
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""
    report: FailureReport | None = None
    """The worker of the last attempt, and the traceback of the last error."""
    result: Annotated[bytes, msgspec.Meta(max_length=BODY_BYTES_MAX)] | None = None
    result_ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)] = 0
    """The TTL of the result that the consumer has sent, or 0 if it has sent none."""
    moved_to: _Name = ""
    """The queue to which a dead letter was redriven."""
    survivor: Annotated[bytes, msgspec.Meta(max_length=KEY_HALVES.size)] = b""
    """In an alias, the key of the surviving message, if that is known."""
    is_restored: bool = False
    """True if `dss queue restore` has added the record. Its message then has another id."""
    ttl_ms: _Number = 0
    """The TTL from which the record has its retention, or 0 if its task stores no results."""

    @property
    def deliveries(self) -> int:
        return self.attempts + self.uncounted

    @property
    def is_result_refused(self) -> bool:
        """True if the result was not stored, because the budget for records was full."""
        return self.result is None and self.result_ttl_ms > 0

    def is_result_expired(self, now_ms: int) -> bool:
        """Return True if the result's TTL has passed. A record can outlive its result."""
        return 0 < self.result_ttl_ms <= now_ms - self.ended_at_ms


def alias_record(
    key: bytes, sequence: int, survivor: bytes, now_ms: int, expires_at_ms: int
) -> TaskRecord:
    """Return the record that leads from a merged send's key to the surviving message."""
    high, low = KEY_HALVES.unpack(key)
    return TaskRecord(
        high, low, sequence, "alias", ALIAS, expires_at_ms, payload_bytes=0, number=0, name="",
        attempts=0, uncounted=0, sent_at_ms=now_ms, started_at_ms=0, ended_at_ms=now_ms,
        survivor=survivor,
    )  # fmt: skip


def timeline_record(
    key: bytes, sequence: int, timeline: bytes, now_ms: int, keep_ms: int
) -> TaskRecord:
    high, low = KEY_HALVES.unpack(key)
    return TaskRecord(
        high, low, sequence, TIMELINE, SUCCEEDED, now_ms + keep_ms, payload_bytes=0, number=0,
        name="", attempts=0, uncounted=0, sent_at_ms=now_ms, started_at_ms=0, ended_at_ms=now_ms,
        result=timeline,
    )  # fmt: skip


encode: Final = msgspec.msgpack.Encoder().encode
decode_head: Final = msgspec.msgpack.Decoder(RecordHead).decode
decode_record: Final = msgspec.msgpack.Decoder(TaskRecord).decode
decode_page: Final = msgspec.msgpack.Decoder(list[bytes]).decode
"""A page is an array of byte strings, so that a lookup decodes only the records that may match."""


def records_in(page: Sequence[bytes], wanted: bytes | int) -> Iterator[TaskRecord]:
    """Yield the records of a key, or the endings of a sequence number, newest first."""
    numbers = (wanted,) if isinstance(wanted, int) else KEY_HALVES.unpack(wanted)
    needle = b"".join(map(encode, numbers))
    for encoded in reversed(page):
        if needle in encoded:
            record = decode_record(encoded)
            if record.key == wanted or (record.sequence == wanted and record.outcome != ALIAS):
                yield record
