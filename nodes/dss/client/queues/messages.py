"""Received messages, peeked messages and dead letters, and their decoding from responses."""

import base64
from typing import Any, Final

import msgspec

from dss.base.task_ids import ID_HEADER


class _Content(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that received, peeked and dead messages share."""

    id: str
    """The id that `Queue.send` returned. A task's own id is `task_id`."""
    body: Any = None
    """The JSON value that was sent; None for bytes."""
    body_bytes: bytes | None = None
    """The bytes that were sent; None for a JSON value. It also holds the text of a JSON value that
    Python cannot represent, such as 1e400.
    """
    headers: dict[str, str] = {}
    """The headers that the producer sent."""
    key: str | None = None
    """The ordering key that the producer gave, if any."""
    deliveries: int = 1
    """How often the message has been delivered, starting at 1."""
    tries: int = 1
    """The number of delivery attempts, not counting deliveries that ended with `release` or that a
    worker never started. After `max_deliveries` attempts, the message becomes a dead letter.
    """

    @property
    def task_id(self) -> str | None:
        """The id that the sender of a task has got. None if the message has no task id."""
        return self.headers.get(ID_HEADER)

    @property
    def data(self) -> bytes:
        """The body as bytes: unchanged if it was sent as bytes, and encoded as JSON otherwise."""
        return msgspec.json.encode(self.body) if self.body_bytes is None else self.body_bytes


class Message(_Content, frozen=True, kw_only=True):
    """A received message. Its `receipt` identifies this delivery until the lease expires.

    Example:
        await client.queue("mails").send({"to": "a@example.org"})
        for message in await client.queue("mails").receive(10, wait=1):
            print(message.id, message.body, message.tries)
            await client.queue("mails").ack(message)
    """

    receipt: str
    """Identifies this delivery in an ack, nack, reject, release or extend."""
    token: int | None = None
    """A fencing token that increases with each delivery of this message, and from each message to
    the next with the same key. Store it with the data that you change, and reject smaller ones.
    """
    lost_leases: int | None = None
    """How many of the message's leases have expired without using an attempt. It is None if the
    message comes from `receive`.
    """
    interruptions: int = 0
    """How many attempts in a row have ended without an outcome, as in a crash, up to five. It is 0
    if `lost_leases` is None.
    """


class PeekedMessage(_Content, frozen=True, kw_only=True):
    """A message that `Queue.peek` returned. Peeking does not lease or remove the message.

    Example:
        for message in await client.queue("mails").peek():
            print(message.state, message.age, message.body)
    """

    state: str
    """`ready`, `leased`, `delayed`, or `behind` (waiting for an earlier message with its key)."""
    age: float
    """Seconds since the message was sent, without the cluster's downtime."""
    due: float | None = None
    """Seconds until the message's lease or delay ends."""
    priority: int = 0
    """The priority that the producer gave, from 0 to 9."""
    throttled_by: str | None = None
    """The limit that holds a ready message back now: `max_in_flight`, `rate`, `key_max_in_flight`
    or `key_rate`. `partition` marks a message that was moved in from another queue before the
    limits were set, and that waits until they are removed. The pauses are `timed_pause`,
    `key_paused` and `key_timed_pause`, and `indexing` means that the queue is becoming fair.
    """


class DeadLetter(_Content, frozen=True, kw_only=True):
    """A message that was rejected or has used up its attempts, and is no longer delivered.

    Example:
        async for letter in client.queue("mails").dead_letters():
            print(letter.cause, letter.reason, letter.body)
    """

    cause: str | None = None
    """How the last attempt ended: `nacked`, `expired` (the lease ran out) or `rejected`."""
    reason: str | None = None
    """The reason that the consumer gave with its nack or reject."""
    age: float
    """Seconds since the message was sent, without the cluster's downtime."""
    dead: float | None = None
    """Seconds since the message became a dead letter."""
    priority: int = 0
    """The priority that the producer gave, from 0 to 9."""


class _CompactMessage(msgspec.Struct, array_like=True, gc=False):
    """A message in the compact encoding of a `receive` response."""

    sequence: int
    deliveries: int
    body: bytes
    is_bytes: bool
    headers: dict[str, str] | None
    key: str | None
    tries: int
    token: int
    more: tuple[()]
    """Always empty. It keeps the positions of the later fields."""
    secret: int = 0
    """The last part of the receipt. If it is 0, the delivery count takes its place."""
    on_disk: None = None
    lost_leases: int | None = None
    interruptions: int = 0


class _PartitionMessage(msgspec.Struct, array_like=True, gc=False):
    partition: int
    message: _CompactMessage


_unpack: Final = msgspec.msgpack.Decoder(list[_PartitionMessage]).decode


def messages_of(response: dict[str, Any]) -> list[Message]:
    """Decode the messages of a `receive` response, in the JSON or the compact encoding."""
    if "packed" not in response:
        return [msgspec.convert(_decoded(one), Message) for one in response["messages"]]
    messages: list[Message] = []
    partition, prefix = -1, ""
    number, suffix = -1, ""
    for each in _unpack(response["packed"]):
        if each.partition != partition:
            partition, prefix = each.partition, f"{each.partition}-"
        one = each.message
        name, deliveries = f"{prefix}{one.sequence}", one.deliveries
        if (one.secret or deliveries) != number:
            number = one.secret or deliveries
            suffix = f"-{number}"
        body, body_bytes = (None, one.body) if one.is_bytes else _json_body(one.body)
        messages.append(
            Message(
                id=name,
                body=body,
                body_bytes=body_bytes,
                headers=one.headers or {},
                key=one.key,
                deliveries=deliveries,
                tries=one.tries or deliveries,
                receipt=name + suffix,
                token=one.token or None,
                lost_leases=one.lost_leases,
                interruptions=one.interruptions,
            )
        )
    return messages


def peeked_of(found: dict[str, Any]) -> PeekedMessage:
    """Decode one item of a `peek` response."""
    return msgspec.convert(_in_seconds(_decoded(found)), PeekedMessage)


def dead_letter_of(found: dict[str, Any]) -> DeadLetter:
    """Decode one item of a `dead.list` response."""
    return msgspec.convert(_in_seconds(_decoded(found)), DeadLetter)


def _decoded(found: dict[str, Any]) -> dict[str, Any]:
    text, encoded = found.pop("body_json", None), found.pop("body_base64", None)
    if text is not None:
        found["body"], found["body_bytes"] = _json_body(text)
    elif encoded is not None:
        found["body_bytes"] = base64.b64decode(encoded)
    return found


def _json_body(text: bytes) -> tuple[Any, bytes | None]:
    """Return `(decoded body, None)`, or `(None, text)` if `text` cannot be decoded as JSON."""
    try:
        return msgspec.json.decode(text), None
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None, text


def _in_seconds(found: dict[str, Any]) -> dict[str, Any]:
    for name in ("age", "due", "dead"):
        if found.get(f"{name}_ms") is not None:
            found[name] = found[f"{name}_ms"] / 1_000
    return found
