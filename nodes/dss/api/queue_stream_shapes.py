"""What queue requests and messages look like on the stream: bodies are msgpack bytes.

Everything that is no body is as over HTTP (queue_shapes.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec

from dss.api.queue_calls import SETTLEMENTS
from dss.api.queue_shapes import (
    MessageFields,
    ReceiveRequest,
    batch_alone,
    planned,
)
from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX
from dss.core.queueing.commands import Message
from dss.core.queueing.receipts import message_id, receipt
from dss.services.queues.base import AnyMessage, Bodies
from dss.services.queues.leased import Leased, expand_batches

_Bodies = Annotated[list[bytes], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class StreamMessage(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """Exactly one of `body_json` (a JSON text) and `body_bytes`."""

    body_json: bytes | None = None
    body_bytes: bytes | None = None


class SendArgs(StreamMessage, forbid_unknown_fields=True, kw_only=True):
    """One message, or a batch in one of the three lists (and then nothing else)."""

    queue: str
    messages: Annotated[list[StreamMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None
    bodies_json: _Bodies | None = None
    bodies_bytes: _Bodies | None = None
    """Of messages that have nothing but a body."""


class ReceiveArgs(ReceiveRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str


SETTLEMENT_ARGS: Final = {
    op: msgspec.defstruct(
        f"{op.title()}Args", [("queue", str)], bases=(settlement.schema,), kw_only=True
    )
    for op, settlement in SETTLEMENTS.items()
}
"""The args schema of each settlement: its HTTP request body plus the field `queue`."""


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


def messages_of(args: SendArgs) -> tuple[Sequence[AnyMessage], bool]:
    """The messages, and whether it is one by itself. Raises Invalid, naming the field."""
    queue, batch, texts, data = args.queue, args.messages, args.bodies_json, args.bodies_bytes
    if batch is None and texts is None and data is None:
        return [_message(args, "")], True
    if data is not None and args == SendArgs(queue=queue, bodies_bytes=data):
        return Bodies(data, True), False
    if texts is not None and args == SendArgs(queue=queue, bodies_json=texts):
        checked = [_json(one, "bodies_json[{}]", i) for i, one in enumerate(texts)]
        return Bodies(checked, False), False
    if batch is not None and args == SendArgs(queue=queue, messages=batch):
        return [_message(new, f"messages[{i}].") for i, new in enumerate(batch)], False
    if batch is not None:
        raise batch_alone()
    raise batch_alone("bodies_json" if data is None else "bodies_bytes")


def _message(new: StreamMessage, place: str) -> AnyMessage:
    """Raises Invalid, naming the field, unless there is exactly one body, and JSON if so named."""
    if new.body_bytes is not None and new.body_json is None:
        return planned(Message(new.body_bytes, True, new.headers, new.key), new, place)
    if new.body_json is None or new.body_bytes is not None:
        field = f"{place}body_json"
        raise Invalid(
            f"field {field!r}: a message has either 'body_json' (a JSON text) or 'body_bytes'",
            field=field,
        )
    body = _json(new.body_json, "{}body_json", place)
    return planned(Message(body, False, new.headers, new.key), new, place)


def _json(text: bytes, field: str, place: str | int) -> bytes:
    """Without the space around it. Raises Invalid, naming `field` with `place` in it."""
    try:
        return bytes(_check_json(text))
    except (msgspec.DecodeError, RecursionError) as error:
        field = field.format(place)
        raise Invalid(f"field {field!r} is not JSON: {error}", field=field) from error


def body_of(body: bytes, base64: bool) -> dict[str, Any]:
    """The member that shows a message's body."""
    return {"body_bytes" if base64 else "body_json": body}


def received(taken: Sequence[Leased]) -> StreamReceivedMessages:
    """As `receive` answers them."""
    messages = []
    for each in expand_batches(taken):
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
