"""The format of an outbox's rows: their ids, and the messages that they hold."""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final, NamedTuple

import msgspec
from msgspec import Meta

from dss.base.errors import Invalid, TooLarge
from dss.base.limits import (
    BODY_BYTES_MAX,
    DEDUP_ID_CHARS_MAX,
    DELAY_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    MESSAGE_PRIORITY_MAX,
    NAME_BYTES_MAX,
)
from dss.base.names import has_dot_segment, size_if_too_long
from dss.base.task_formats import DJANGO_HEADER, OUTBOX_HEADER, OUTBOX_SETTINGS_HEADER
from dss.base.task_ids import (
    ID_HEADER,
    KIND_HEADER,
    OUTBOX_ORIGIN,
    TaskKind,
    fitting_name,
    new_task_id,
)
from dss.client.worker.prepared_calls import task_message

PENDING: Final = "pending"
SENT: Final = "sent"
CANCELLED: Final = "cancelled"
EXPIRED: Final = "expired"
"""The states of a row. The last two are for a row that has never reached its queue."""

MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX - 4 * NAME_BYTES_MAX
"""This leaves space for the rest of the request that sends the message."""
_ID_TIME_DIGITS: Final = 12

_HeaderText = Annotated[str, Meta(max_length=HEADER_CHARS_MAX)]
_DedupId = Annotated[str, Meta(min_length=1, max_length=DEDUP_ID_CHARS_MAX)]


class StoredMessage(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The JSON in a row's `message` column. The names are those of the HTTP API.

    A relay refuses an unknown field, so that a row of a later release waits for a newer worker.
    """

    body: msgspec.Raw
    dedup_id: _DedupId
    headers: Annotated[dict[_HeaderText, _HeaderText], Meta(max_length=HEADERS_MAX + 1)]
    """With `OUTBOX_SETTINGS_HEADER`, which is not sent. 0.4.0 would refuse a field for it."""
    key: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] | None = None
    delay_ms: Annotated[int, Meta(ge=0, le=DELAY_MS_MAX)] = 0
    at_ms: Annotated[int, Meta(ge=0, le=2**62)] | None = None
    ttl_ms: Annotated[int, Meta(ge=1, le=DELAY_MS_MAX)] | None = None
    priority: Annotated[int, Meta(ge=0, le=MESSAGE_PRIORITY_MAX)] = 0
    unique_id: _DedupId | None = None

    def wait_ms(self, created_ms: int) -> int:
        """Return how long after its row's creation the message becomes due."""
        return self.delay_ms if self.at_ms is None else max(0, self.at_ms - created_ms)

    def has_expired(self, age_ms: int) -> bool:
        return self.ttl_ms is not None and self.ttl_ms <= age_ms

    def with_task_id(self, row_id: str) -> StoredMessage:
        """Give a message that 0.4.0 has written its row's id as its task id."""
        if ID_HEADER in self.headers or (name := self.task_name()) is None:
            return self
        kind = TaskKind(
            "django" if DJANGO_HEADER in self.headers else "worker", 0, fitting_name(name)
        )
        headers = {**self.headers, ID_HEADER: row_id, KIND_HEADER: kind.header}
        return msgspec.structs.replace(self, headers=headers)

    def task_name(self) -> str | None:
        with suppress(msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError):
            return str(msgspec.json.decode(self.body)["task"])
        return None

    def queue_settings(self) -> dict[str, Any] | None:
        """Return the sender's entry of `queue_settings` for the row's queue, if it has one."""
        text = self.headers.get(OUTBOX_SETTINGS_HEADER)
        return None if text is None else msgspec.json.decode(text, type=dict[str, Any])

    def arguments(self, age_ms: int) -> dict[str, Any]:
        """Return the request's arguments. The delay and the TTL began when the row was created."""
        headers = self.headers.copy()
        headers.pop(OUTBOX_SETTINGS_HEADER, None)
        arguments = {
            "body_json": bytes(self.body),
            "dedup_id": self.dedup_id,
            "headers": headers,
            "key": self.key,
            "delay_ms": max(0, self.delay_ms - age_ms) or None,
            "at_ms": self.at_ms,
            "ttl_ms": None if self.ttl_ms is None else self.ttl_ms - age_ms,
            "priority": self.priority or None,
            "unique_id": self.unique_id,
        }
        return {name: value for name, value in arguments.items() if value is not None}


decode_message: Final = msgspec.json.Decoder(StoredMessage).decode


class Call(NamedTuple):
    """A call of a task that is to be sent."""

    name: str
    queue: str
    body: bytes
    options: Mapping[str, Any]
    """The options of `Queue.send`."""
    kind: str
    """The `header` of the task's `TaskKind`."""
    settings: Mapping[str, Any] | None
    """The entry of `queue_settings` with which a relay creates the queue if it is missing."""
    id_suffix: str = ""
    """What follows the row's id in the task's id."""


class NewRow(NamedTuple):
    """The columns that a send sets."""

    id: str
    queue: str
    message: bytes
    created_ms: int
    keep_ms: int
    """How long the row stays after it has been relayed."""
    message_id: str | None = None
    """For a signal, the id of its run."""


class Row(NamedTuple):
    """A row that was read from the table."""

    seq: int
    id: str
    queue: str
    state: str
    created_ms: int
    message_id: str | None
    error: str | None
    message: bytes | None
    """None once the row has been relayed, except for a Django task that 0.4.0 has relayed."""

    @staticmethod
    def of(values: Sequence[Any]) -> Row:
        """Convert a driver's row, whose message may be a memoryview."""
        *others, message = values
        return Row._make([*others, None if message is None else bytes(message)])

    def age_ms(self) -> int:
        return max(0, now_ms() - self.created_ms)


def now_ms() -> int:
    return int(1_000 * time.time())


def new_id() -> str:
    """Return the id of a row, which is also that of its task."""
    return new_task_id(OUTBOX_ORIGIN)


def id_age_s(row_id: str) -> float:
    """Return how long ago an id was created. Clocks differ, so a time ahead counts the same."""
    return abs(now_ms() - int(row_id[:_ID_TIME_DIGITS], 16)) / 1_000


def new_row(row_id: str, call: Call, keep_s: float) -> NewRow:
    """Encode a call. Refuse what every queue would refuse.

    Args:
        keep_s: how long the row stays after its task has become due.
    """
    task, queue = f"task {call.name!r}", call.queue
    if not isinstance(queue, str) or size_if_too_long(queue) or has_dot_segment(queue):
        raise Invalid(
            f"{task}: a queue's name has 1 to {NAME_BYTES_MAX} bytes, and no empty, '.' or '..' "
            f"segment; not {queue!r:.60}"
        )
    data = encode_message(row_id, call)
    if len(data) > MESSAGE_BYTES_MAX:
        raise TooLarge(
            f"{task}: its message has {len(data):,} bytes, and at most {MESSAGE_BYTES_MAX:,} are "
            "allowed. Store the arguments elsewhere, and pass a reference",
            limit=MESSAGE_BYTES_MAX,
        )
    try:
        message = decode_message(data)
    except msgspec.ValidationError as error:
        raise Invalid(f"{task} has an invalid option: {error}") from None
    if len(message.headers) - bool(call.settings) > HEADERS_MAX:
        raise Invalid(f"{task} has too many headers: with those of DSS, at most {HEADERS_MAX}")
    created_ms = now_ms()
    wait_ms = message.wait_ms(created_ms)
    if message.delay_ms and message.at_ms is not None:
        raise Invalid(f"{task}: give either `at` or `delay`")
    if wait_ms > DELAY_MS_MAX:
        raise Invalid(f"{task}: `at` is at most {DELAY_MS_MAX // 86_400_000} days ahead")
    if message.has_expired(wait_ms):
        raise Invalid(f"{task} would expire before its delay ends: raise its `ttl`")
    return NewRow(row_id, queue, data, created_ms, wait_ms + round(1_000 * keep_s))


def encode_message(row_id: str, call: Call) -> bytes:
    """Return the JSON of a `StoredMessage`, which is not validated yet."""
    options = {"dedup_id": row_id} | _without_none(call.options)
    fields = task_message(call.body, row_id + call.id_suffix, call.kind, options)
    fields["body"] = msgspec.Raw(fields.pop("body_json"))
    fields["headers"][OUTBOX_HEADER] = row_id
    if call.settings:
        fields["headers"][OUTBOX_SETTINGS_HEADER] = msgspec.json.encode(call.settings).decode()
    return msgspec.json.encode(fields)


def _without_none(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}
