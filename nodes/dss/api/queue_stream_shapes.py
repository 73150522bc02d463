"""What queue requests and messages look like on the stream: bodies are msgpack bytes.

Everything that is no body is as over HTTP (queue_shapes.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from dss.api.queue_shapes import (
    AckRequest,
    ExtendRequest,
    MessageFields,
    NackRequest,
    ReceiveRequest,
    RejectRequest,
    ReleaseRequest,
    batch_alone,
    planned,
)
from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX
from dss.core.queueing.commands import Message, message_id, receipt
from dss.services.queues.receiver import Taken
from dss.services.queues.sender import AnyMessage

_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class StreamMessage(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """Exactly one of `body_json` (a JSON text) and `body_bytes`."""

    body_json: bytes | None = None
    body_bytes: bytes | None = None


class SendArgs(StreamMessage, forbid_unknown_fields=True, kw_only=True):
    """One message, or a batch in `messages` (and then nothing else)."""

    queue: str
    messages: Annotated[list[StreamMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None


class ReceiveArgs(ReceiveRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class AckArgs(AckRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class ReleaseArgs(ReleaseRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class NackArgs(NackRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class RejectArgs(RejectRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class ExtendArgs(ExtendRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


class SettingsArgs(msgspec.Struct, forbid_unknown_fields=True):
    queue: str
    settings: dict[str, Any] = {}


class CancelArgs(msgspec.Struct, forbid_unknown_fields=True):
    request: int


class StreamReceived(msgspec.Struct, omit_defaults=True, gc=False):
    """A received message; see queue_shapes.ReceivedMessage."""

    id: str
    receipt: str
    deliveries: int
    redelivered: bool
    tries: int
    token: int | None = None
    body_json: bytes | None = None
    body_bytes: bytes | None = None
    headers: dict[str, str] | None = None
    key: str | None = None


class StreamReceivedMessages(msgspec.Struct):
    messages: list[StreamReceived]


def messages_of(args: SendArgs) -> list[AnyMessage]:
    """The one message, or those of the batch. Raises Invalid, naming the field."""
    if args.messages is None:
        return [_plain(args) or _message(args, "")]
    if args != SendArgs(queue=args.queue, messages=args.messages):
        raise batch_alone()
    return [_plain(new) or _message(new, f"messages[{i}].") for i, new in enumerate(args.messages)]


def _plain(new: StreamMessage) -> Message | None:
    """Most messages: a good body, a key perhaps, and nothing else."""
    if new.headers or new.delay_ms or new.ttl_ms or new.priority or new.dedup_id:
        return None
    if new.at_ms is not None:
        return None
    data, text = new.body_bytes, new.body_json
    if text is None:
        return None if data is None else Message(data, True, new.headers, new.key)
    try:
        body = bytes(_check_json(text))
    except (msgspec.DecodeError, RecursionError):
        return None
    return Message(body, False, new.headers, new.key) if data is None else None


def _message(new: StreamMessage, place: str) -> AnyMessage:
    """Raises Invalid, naming the field, unless there is exactly one body, and JSON if so named."""
    if new.body_bytes is not None and new.body_json is None:
        return planned(Message(new.body_bytes, True, new.headers, new.key), new, place)
    field = f"{place}body_json"
    if new.body_json is None or new.body_bytes is not None:
        raise Invalid(
            f"field {field!r}: a message has either 'body_json' (a JSON text) or 'body_bytes'",
            field=field,
        )
    try:
        body = bytes(_check_json(new.body_json))
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"field {field!r} is not JSON: {error}", field=field) from error
    return planned(Message(body, False, new.headers, new.key), new, place)


def body_of(body: bytes, base64: bool) -> dict[str, Any]:
    """The member that shows a message's body."""
    return {"body_bytes" if base64 else "body_json": body}


def received(taken: Sequence[Taken]) -> StreamReceivedMessages:
    """As `receive` answers them."""
    messages = []
    for each in taken:
        one = each.delivered
        deliveries = one.deliveries
        messages.append(
            StreamReceived(
                message_id(each.partition, one.sequence),
                receipt(each.partition, one.sequence, deliveries),
                deliveries,
                deliveries > 1,
                one.tries or deliveries,
                one.token or None,
                None if one.base64 else one.body,
                one.body if one.base64 else None,
                one.headers,
                one.key,
            )
        )
    return StreamReceivedMessages(messages)
