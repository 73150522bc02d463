"""Converts outgoing messages and their options to request arguments, and splits large batches."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.client.checks import Duration, check_seconds
from dss.client.json_text import json_text

_BYTES: Final = (bytes, bytearray, memoryview)
_TEXTS: Final = ("key", "dedup_id", "unique_id", "headers")
_FRAME_BYTES: Final = 128
"""An upper bound on the bytes that encoding adds to each message, and once to the whole request."""


class _Body(msgspec.Struct, frozen=True):
    body: Any
    """The message's content: bytes, or any JSON value."""


class NewMessage(_Body, frozen=True, kw_only=True):
    """A message for `send_many`, with the options of `send`.

    Example:
        mails = client.queue("mails")
        await mails.send_many([NewMessage("hello", key="ann"), NewMessage("hello", key="bob")])
    """

    key: str | None = None
    """The ordering key. Messages with the same key go to the same partition, in FIFO order."""
    delay: Duration = 0.0
    """Seconds before the message can be received."""
    at: datetime | float | None = None
    """The earliest delivery time, as a datetime or Unix seconds, instead of `delay`."""
    ttl: Duration | None = None
    """Seconds after which the message expires if it has not been delivered."""
    priority: int = 0
    """From 0 to 9. Messages with a higher priority are delivered first."""
    dedup_id: str | None = None
    """Further messages with this id are ignored within the queue's `dedup_window`."""
    headers: dict[str, str] | None = None
    """Up to 32 string headers, which are delivered with the message."""
    unique_id: str | None = None
    """Further messages with this id are merged into this one until its first delivery."""

    def arguments(self) -> dict[str, Any]:
        """Return the message as request arguments. Raise what `Queue.send` raises for bad input."""
        return message_arguments(
            self.body, self.key, self.delay, self.at, self.ttl, self.priority, self.dedup_id,
            self.headers, self.unique_id,
        )  # fmt: skip


_NOT_JSON: Final = (*_BYTES, NewMessage)


def message_arguments(
    body: Any,
    key: str | None = None,
    delay: Duration = 0.0,
    at: datetime | float | None = None,
    ttl: Duration | None = None,
    priority: int = 0,
    dedup_id: str | None = None,
    headers: dict[str, str] | None = None,
    unique_id: str | None = None,
) -> dict[str, Any]:
    """Return the request arguments for one message. The parameters are `NewMessage`'s fields."""
    args: dict[str, Any]
    if type(body) is dict or not isinstance(body, _NOT_JSON):  # The first test is faster.
        args = {"body_json": json_text(body)}
    elif isinstance(body, NewMessage):
        raise TypeError("a NewMessage is for send_many([…]); send takes the body, and its options")
    else:
        args = {"body_bytes": bytes(body)}
    if delay:
        args["delay_ms"] = check_seconds("delay", delay)
    if at is not None:
        args["at_ms"] = check_seconds("at", at.timestamp() if isinstance(at, datetime) else at)
    if ttl is not None:
        args["ttl_ms"] = check_seconds("ttl", ttl)
    if priority:
        args["priority"] = priority
    if key is not None:
        args["key"] = key
    if dedup_id is not None:
        args["dedup_id"] = dedup_id
    if unique_id is not None:
        args["unique_id"] = unique_id
    if headers is not None:
        # The request is encoded later, and the caller may change its dict in the meantime.
        args["headers"] = headers.copy() if type(headers) is dict else headers
    return args


def listed(messages: Iterable[NewMessage | Any]) -> list[NewMessage | Any]:
    """Return the messages as a list. Raise TypeError for a single string, bytes or mapping."""
    if isinstance(messages, (str, Mapping, *_BYTES)):
        raise TypeError(
            f"send_many takes a list of messages, not one {type(messages).__name__}: put it into "
            "a list, or use send"
        )
    return list(messages)


def arguments_of(items: Sequence[NewMessage | Any]) -> list[dict[str, Any]]:
    """Convert each item to request arguments. If one is invalid, the error gives its index."""
    found = []
    for at, one in enumerate(items):
        try:
            found.append(one.arguments() if isinstance(one, NewMessage) else message_arguments(one))
        except Invalid as error:
            raise Invalid(f"messages[{at}]: {error.message}") from None
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"messages[{at}]: {error}") from None
    return found


def in_batches(messages: Sequence[dict[str, Any]]) -> Iterator[Sequence[dict[str, Any]]]:
    """Split messages, in order, into batches that each fit in one request."""
    begin, size = 0, _FRAME_BYTES
    for at, message in enumerate(messages):
        own = size_of(message)
        if at > begin and (size + own > BODY_BYTES_MAX or at - begin == BATCH_ITEMS_MAX):
            yield messages[begin:at]
            begin, size = at, _FRAME_BYTES
        size += own
    if begin < len(messages):
        yield messages[begin:]


def compact_bodies(items: Sequence[Any]) -> tuple[str, Sequence[bytes]] | None:
    """Encode messages without options compactly, as `(name of the request field, bodies)`.

    The items must be either all bytes or all JSON values, and must fit in one request. Otherwise
    this returns None.
    """
    if not 0 < len(items) <= BATCH_ITEMS_MAX:
        return None
    kinds = set(map(type, items))
    if kinds == {bytes}:
        field, bodies = "bodies_bytes", items
    elif any(issubclass(kind, _NOT_JSON) for kind in kinds):
        return None
    else:
        try:
            field, bodies = "bodies_json", list(map(json_text, items))
        except TypeError, ValueError:  # `arguments_of` raises it again, with the item's index
            return None
    size = (len(items) + 1) * _FRAME_BYTES + 4 * sum(map(len, bodies)) // 3
    return (field, bodies) if size <= BODY_BYTES_MAX else None


def size_of(message: dict[str, Any]) -> int:
    """Return an upper bound for the message's encoded size, allowing for Base64 over HTTP."""
    body = len(message.get("body_json", b"")) + 4 * len(message.get("body_bytes", b"")) // 3
    if len(message) == 1:
        return _FRAME_BYTES + body
    texts = (str(message.get(name, "")) for name in _TEXTS)
    return _FRAME_BYTES + body + 4 * sum(map(len, texts))
