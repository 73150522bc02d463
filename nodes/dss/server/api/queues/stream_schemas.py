"""The queue schemas for the WebSocket stream, where message bodies are msgpack bytes.

Everything except the bodies is the same as over HTTP (schemas.py).
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Annotated, Any, Final

import msgspec

from dss.base.errors import Invalid, TooLarge
from dss.base.heartbeats import Heartbeat
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, QUEUES_MAX
from dss.server.api.common.requests import check_name
from dss.server.api.queues.schemas import (
    MessageFields,
    ReceiveRequest,
    ResultFields,
    check_result_count,
    mixed_batch_error,
    stored_result,
    with_options,
)
from dss.server.core.queues.commands import Message, Results
from dss.server.core.queues.receipts import message_id, receipt
from dss.server.services.queues.types import AnyMessage, Leased

_Bodies = Annotated[list[bytes], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
_check_json: Final = msgspec.json.Decoder(msgspec.Raw).decode

check_queue_name: Final = lru_cache(maxsize=QUEUES_MAX)(check_name)
"""Does as `check_name`, but remembers the valid names."""


class StreamMessage(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """A message to send, with either `body_json` (JSON text) or `body_bytes`."""

    body_json: bytes | None = None
    body_bytes: bytes | None = None


class SendArgs(StreamMessage, forbid_unknown_fields=True, kw_only=True):
    """The arguments of a send over the WebSocket stream: one message, or a batch.

    A batch uses exactly one of `messages`, `bodies_json` and `bodies_bytes`.
    """

    queue: str
    messages: Annotated[list[StreamMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None
    bodies_json: _Bodies | None = None
    bodies_bytes: _Bodies | None = None
    """`bodies_json` and `bodies_bytes` each hold a batch of bare message bodies, which have no
    options such as headers or a delay.
    """


class ReceiveArgs(ReceiveRequest, forbid_unknown_fields=True, kw_only=True):
    queue: str
    tag: int = 0
    """If not 0, a `cancel` with this tag requeues the messages even after the response."""


class StreamResult(ResultFields, forbid_unknown_fields=True, kw_only=True, gc=False):
    """The result of a task, as JSON text."""

    value_json: bytes


StreamResults = Annotated[list[StreamResult | None], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]


class HeartbeatArgs(Heartbeat, kw_only=True):
    queue: str


class SettingsArgs(msgspec.Struct, forbid_unknown_fields=True):
    queue: str
    settings: dict[str, Any] = {}


class CancelArgs(msgspec.Struct, forbid_unknown_fields=True):
    request: int
    tag: int = 0


class StreamReceived(msgspec.Struct, omit_defaults=True, gc=False):
    """A received message on the WebSocket stream, like queue_schemas.ReceivedMessage over HTTP."""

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
    lost_leases: int | None = None
    interruptions: int = 0


class StreamReceivedMessages(msgspec.Struct, omit_defaults=True):
    messages: list[StreamReceived]
    waited_ms: int = 0
    """How long a provisional receive has waited at least before it leased the messages."""


def check_large_send(args: SendArgs, size: int) -> None:
    """Raise TooLarge unless a large request is a single message whose body is within the limit.

    The headers and options of a single message have their own limits, so they do not count.
    """
    limit = BODY_BYTES_MAX
    bodies = args.bodies_json or args.bodies_bytes
    if not bodies:
        bodies = [new.body_json or new.body_bytes or b"" for new in args.messages or [args]]
    if len(bodies) > 1:
        raise TooLarge(
            f"the batch of {len(bodies):,} messages has {size:,} bytes, and at most {limit:,} are "
            "allowed. Send smaller batches",
            limit=limit,
        )
    if len(bodies[0]) > limit:
        raise TooLarge(
            f"the message's body has {len(bodies[0]):,} bytes, and at most {limit:,} are allowed. "
            "Store the data elsewhere, and send a reference",
            limit=limit,
        )


def parse_messages(args: SendArgs, unix_ms: Callable[[], int]) -> tuple[Sequence[AnyMessage], bool]:
    """Return the messages of a send request, and a flag that is True if it is not a batch request.

    Raises:
        Invalid: a field is invalid, or the request mixes a batch with other fields.
    """
    queue, batch, texts, data = args.queue, args.messages, args.bodies_json, args.bodies_bytes
    if batch is None and texts is None and data is None:
        return [_parse_message(args, "", unix_ms)], True
    if data is not None and args == SendArgs(queue=queue, bodies_bytes=data):
        return [Message(body, True) for body in data], False
    if texts is not None and args == SendArgs(queue=queue, bodies_json=texts):
        return [Message(body) for body in _validated_texts(texts)], False
    if batch is not None and args == SendArgs(queue=queue, messages=batch):
        return [
            _parse_message(new, f"messages[{i}].", unix_ms) for i, new in enumerate(batch)
        ], False
    if batch is not None:
        raise mixed_batch_error()
    raise mixed_batch_error("bodies_json" if data is None else "bodies_bytes")


def _parse_message(new: StreamMessage, field_prefix: str, unix_ms: Callable[[], int]) -> AnyMessage:
    """Convert one message. Raise Invalid unless it has exactly one body, which must be valid."""
    if new.body_bytes is not None and new.body_json is None:
        return with_options(
            Message(new.body_bytes, True, new.headers, new.key), new, field_prefix, unix_ms
        )
    if new.body_json is None or new.body_bytes is not None:
        field = f"{field_prefix}body_json"
        raise Invalid(
            f"field {field!r}: a message has either 'body_json' (a JSON text) or 'body_bytes'",
            field=field,
        )
    body = _validated_json(new.body_json, "{}body_json", field_prefix)
    return with_options(Message(body, False, new.headers, new.key), new, field_prefix, unix_ms)


def _validated_texts(texts: list[bytes]) -> list[bytes]:
    """Validate the texts of `bodies_json`, and return them without surrounding whitespace."""
    try:
        for text in texts:
            _check_json(text)
    except msgspec.DecodeError, RecursionError:
        return [_validated_json(one, "bodies_json[{}]", i) for i, one in enumerate(texts)]
    return list(map(bytes.strip, texts))


def _validated_json(text: bytes, field: str, argument: str | int) -> bytes:
    """Validate JSON text and return it without surrounding whitespace.

    An error names the invalid field as `field.format(argument)`, such as `bodies_json[3]`. The two
    parts are passed separately, so that valid input costs no string formatting.
    """
    try:
        _check_json(text)
    except (msgspec.DecodeError, RecursionError) as error:
        field = field.format(argument)
        raise Invalid(f"field {field!r} is not JSON: {error}", field=field) from error
    return text.strip()


def parse_results(items: Sequence[StreamResult | None], receipts: int) -> Results | None:
    """Return the results of an ack or a reject, or None if it has none.

    Raises:
        Invalid: a result is not JSON, or their number is wrong.
        TooLarge: the results are too large.
    """
    check_result_count(len(items), receipts)
    values = [item.value_json for item in items if item is not None]
    if (size := sum(map(len, values))) > BODY_BYTES_MAX:
        raise TooLarge(
            f"the results have {size:,} bytes, and at most {BODY_BYTES_MAX:,} are allowed in one "
            "request. Store a larger result elsewhere, and return a reference",
            limit=BODY_BYTES_MAX,
        )
    try:
        for value in values:
            _check_json(value)
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"field 'results': a value is not JSON: {error}", field="results") from error
    if not values:
        return None
    return tuple([stored_result(item.value_json, item) if item else None for item in items])


def render_stream_body(body: bytes, base64: bool) -> dict[str, Any]:
    """Return the field that holds a message's body in a WebSocket response.

    The field is `body_bytes` for a binary body (`base64` is True), and otherwise `body_json`.
    """
    return {"body_bytes" if base64 else "body_json": body}


def render_received(taken: Sequence[Leased], waited_ms: int = 0) -> StreamReceivedMessages:
    """Build the response to a `receive` for a client that did not request the compact format."""
    messages = []
    for each in taken:
        one = each.delivered
        deliveries = one.deliveries
        messages.append(
            StreamReceived(
                message_id(each.partition, one.sequence),
                receipt(each.partition, one.sequence, one.receipt_number),
                deliveries,
                deliveries > 1,
                one.tries or deliveries,
                one.token or None,
                None if one.base64 else one.body,
                one.body if one.base64 else None,
                one.headers,
                one.key,
                one.lost_leases,
                one.interruptions,
            )
        )
    return StreamReceivedMessages(messages, waited_ms)
