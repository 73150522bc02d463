"""Converts between kombu's messages and DSS messages.

The DSS message's body is one line of JSON with kombu's headers and properties, followed by the
unchanged kombu body. Unlike kombu's usual envelope, this needs no Base64, so a task's arguments can
use almost all of the size limit.
"""

import time
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final, NamedTuple
from uuid import uuid4

import kombu
import msgspec
from kombu.utils import json

from dss.base.errors import Invalid
from dss.base.heartbeats import SNOOZED_HEADER
from dss.base.limits import DELAY_MS_MAX, HEADER_CHARS_MAX, MESSAGE_PRIORITY_MAX
from dss.base.task_ids import RETRY_HEADER, TaskKind, fitting_id, fitting_name
from dss.celery import dedup_ids
from dss.celery.dedup_ids import DEDUP_HEADER
from dss.client.queues.task_headers import task_headers
from dss.client.queues.task_options import UniqueSend, id_text, unique_id_text, warn_not_unique

KEY_HEADER: Final = "dss_key"
"""The task header that holds the key. Celery copies headers to a retry, but not properties."""
INHERITED_KEY: Final = "dss_inherited_key"
"""The send option and the task header that hold the key of an earlier step (keys.py)."""
SNOOZED: Final = "dss_snoozed"
"""The send option of a task that is sent again, because it snoozed after its acknowledgement."""
_SEND_ID: Final = "dss_send_id"
"""The property that holds the deduplication id that the queues get."""
_DELAYED: Final = "dss_delayed"
"""The property that marks a task whose queue delays it for the whole time until its ETA."""
_DELAY_S_MAX: Final = DELAY_MS_MAX / 1_000 - 3_600
"""The hour allows for a node whose clock is behind."""
_NEVER_MERGED: Final = (
    "callbacks", "chord", "errbacks", "group", "replaced_task_nesting", "retries", "taskset",
)  # fmt: skip
"""The fields of a retry, and of a task that other tasks wait for."""


class Envelope(NamedTuple):
    """A kombu message. The fields are named like the arguments of `kombu.Message`."""

    content_type: str | None
    content_encoding: str | None
    headers: dict[str, Any]
    properties: dict[str, Any]
    delivery_info: dict[str, Any]
    body: bytes

    @property
    def task_id(self) -> str | None:
        """The id of the Celery task, or None if the message is not a task."""
        task_id = self.headers.get("id") if "task" in self.headers else None
        return task_id if isinstance(task_id, str) else None

    @property
    def is_task(self) -> bool:
        """True for a task in either of Celery's protocols."""
        return self.identity is not None

    @property
    def identity(self) -> tuple[str, str] | None:
        """The id and the name of a task in either of Celery's protocols, or None."""
        fields: dict[str, Any] | None = self.headers
        if "task" not in self.headers:
            # Protocol 1 has no headers. Events and results lack `reply_to`, and are not decoded.
            fields = _task_fields(self) if "reply_to" in self.properties else None
        if fields is None or fields.get("id") is None:
            return None
        return str(fields["id"]), str(fields["task"])  # An application may choose a UUID as id.

    @property
    def is_transient(self) -> bool:
        """True if the producer accepts that the message is lost."""
        return self.properties.get("delivery_mode") == 1


class Outgoing(NamedTuple):
    """An encoded message with the options of `Queue.send`."""

    body: bytes
    at: float | None
    ttl: float | None
    priority: int
    dedup_id: str
    headers: dict[str, str] | None
    task_id: str | None
    stubs: dict[str, bytes]
    """For a large message, the stub that each queue may have received. A retry reuses it."""
    key: str | None = None
    unique: UniqueSend | None = None
    shares_dedup_id: bool = False
    """True if the sender chose `dedup_id`, so that a message with another key may have it too."""
    inherited_key: str | None = None
    """Replaces a missing `key` in the queues that accept an inherited one."""
    duplicates: list[bool] | None = None
    """If set, collects whether each queue has dropped the message for an earlier send's id."""

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments of `Queue.send`."""
        return {
            "at": self.at, "ttl": self.ttl, "priority": self.priority, "dedup_id": self.dedup_id,
            "headers": self.headers, "key": self.key,
        }  # fmt: skip


def encode(envelope: Envelope, *, may_merge: bool = True, sender_id: object = None) -> Outgoing:
    """Encode a message, and derive its delay, TTL, priority, key and ids.

    Args:
        sender_id: the id of the running task that sends the message, if any.
    """
    # kombu passes the same properties when it retries a publish, so the retry keeps its id. The id
    # is not sent along, or a consumer that republishes the message would have it dropped.
    chosen_id = envelope.properties.get("dedup_id")
    is_shared = chosen_id is not None
    is_retry = _SEND_ID in envelope.properties
    if not is_retry:
        send_id = _scoped_id(envelope, chosen_id) if is_shared else uuid4().hex
        envelope.properties[_SEND_ID] = send_id
    dedup_id = envelope.properties[_SEND_ID]
    if isinstance(chosen_id, str) and dedup_id != chosen_id:
        envelope = envelope._replace(headers={**envelope.headers, DEDUP_HEADER: chosen_id})
    # Celery passes unknown options on as properties. RabbitMQ ignores those, so applications may
    # pass objects that have no JSON form.
    properties = {
        name: value
        for name, value in envelope.properties.items()
        if name not in ("dedup_id", _SEND_ID, _DELAYED) and _has_json_form(value)
    }
    key = id_text(properties.get("key")) or id_text(properties.get("MessageGroupId"))
    if key is None:
        key = id_text(envelope.headers.get(KEY_HEADER))
    inherited = None
    if key is not None:
        envelope = envelope._replace(headers={**envelope.headers, KEY_HEADER: key})
    elif option := properties.pop(INHERITED_KEY, None) or envelope.headers.get(INHERITED_KEY):
        inherited = id_text(option)
        envelope = envelope._replace(headers={**envelope.headers, INHERITED_KEY: inherited})
    unique, unique_id = None, unique_id_text(properties.get("unique_id"))
    if may_merge and unique_id is not None and (task := _independent_task(envelope)):
        unique = UniqueSend(task, unique_id, may_be_resent=is_shared or is_retry)
    priority = min(max(int(properties.get("priority") or 0), 0), MESSAGE_PRIORITY_MAX)
    at = ttl = headers = None
    if "task" in envelope.headers:
        # An expired task is still delivered, so that a worker marks it as revoked.
        if (eta := _future_time(envelope.headers.get("eta"))) is not None:
            at = min(eta, time.time() + _DELAY_S_MAX)
            if at == eta:
                properties[_DELAYED] = True
        headers = {"task": str(envelope.headers["task"])[:HEADER_CHARS_MAX]}
        if at is not None and properties.pop(SNOOZED, False):
            headers[SNOOZED_HEADER] = "true"
    elif properties.get("expiration") is not None:
        ttl = message_ttl(int(properties["expiration"]) / 1_000)
    task_id = None
    if (identity := envelope.identity) is not None:
        task_id, name = identity
        headers = task_headers(fitting_id(task_id), _kind(name), headers)
        if sender_id is not None and str(sender_id) == task_id:
            headers[RETRY_HEADER] = "1"
    duplicates: list[bool] | None = [] if is_shared and not is_retry else None
    head = json.dumps(envelope._replace(properties=properties)[:-1])
    body = b"%b\n%b" % (head.encode(), envelope.body)
    return Outgoing(
        body, at, ttl, priority, dedup_id, headers, task_id, {}, key, unique, is_shared,
        inherited, duplicates,
    )  # fmt: skip


@lru_cache(maxsize=4_096)
def _kind(name: str) -> str:
    return TaskKind("celery", 0, fitting_name(name)).header  # Celery's backend has the result.


def _scoped_id(envelope: Envelope, dedup_id: Any) -> Any:
    """Return the id that the queues get. A kombu message that is no task keeps its plain id."""
    name = envelope.headers.get("task")
    if name is not None and name not in dedup_ids.MAP_TASKS:
        return dedup_ids.scope(dedup_id, envelope.headers)
    if (fields := _task_fields(envelope)) is not None:
        return dedup_ids.scope(dedup_id, fields)
    if name is not None:
        raise Invalid(f"the sender cannot decode which task {name} calls: remove its dedup_id")
    return dedup_id


def _task_fields(envelope: Envelope) -> dict[str, Any] | None:
    """Return the headers, keyword arguments and workflow of a task, if it can be decoded."""
    try:
        body = kombu.Message(accept={envelope.content_type}, **envelope._asdict()).decode()
    except Exception:  # A serializer can raise anything, as when only workers can decrypt.
        body = None
    match body:
        case [_, kwargs, dict(workflow)] if "task" in envelope.headers:
            return {**envelope.headers, **workflow, "kwargs": kwargs}
        case {"task": _, "id": _, "args": _}:  # Celery's protocol 1
            return dict(body)
    return None


def _independent_task(envelope: Envelope) -> str | None:
    """Return the name of a task that may be merged, or None for any other message."""
    if (fields := _task_fields(envelope)) is None:
        warn_not_unique(f"the sender cannot decode a task from {envelope.content_type!r:.100}")
        return None
    # The last step of a chain has an empty list of further steps.
    if fields.get("chain") is not None or any(map(fields.get, _NEVER_MERGED)):
        return None
    return str(fields["task"])


def _has_json_form(value: object) -> bool:
    if not isinstance(value, str | int | None):
        try:
            json.dumps(value)
        except TypeError, ValueError, RecursionError:
            return False
    return True


def message_ttl(seconds: float) -> float:
    """Return the nearest TTL that a queue accepts."""
    return min(max(seconds, 0.001), DELAY_MS_MAX / 1_000)


def _future_time(eta: object) -> float | None:
    """Return a task's ETA in Unix seconds, or None if the task should be delivered now.

    The worker checks the ETA again. It reports an invalid one, and waits for the part of a delay
    that exceeds the queue's limit.
    """
    if not isinstance(eta, str):
        return None
    try:
        moment = datetime.fromisoformat(eta)
    except ValueError:
        return None
    at = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
    return at if at > time.time() else None


def early_eta(envelope: Envelope) -> float | None:
    """Return the ETA of a received task if its queue's delay has ended early by the local clock."""
    is_delayed = envelope.properties.pop(_DELAYED, False)
    return _future_time(envelope.headers.get("eta")) if is_delayed else None


def _parse_json(text: bytes) -> Any:
    """Parse JSON as kombu does. Its slower parser is needed only for its extensions of JSON."""
    if b"__type__" not in text:  # kombu's mark for a date or another registered type
        try:
            return msgspec.json.decode(text)
        except msgspec.DecodeError, ValueError:  # such as NaN, or a lone surrogate
            pass
    return json.loads(text)


def decode(data: bytes) -> Envelope:
    """Decode the body of a DSS message, or raise ValueError."""
    head, _, body = data.partition(b"\n")
    try:
        fields = _parse_json(head)
    except Exception as error:  # kombu's decoders for dates and other types raise anything
        raise ValueError(f"its first line is not JSON: {error}") from None
    match fields:
        case [str() | None, str() | None, dict(), dict(), dict()]:
            return Envelope._make([*fields, body])
    raise ValueError("its first line does not have kombu's headers and properties")
