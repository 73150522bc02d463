"""What a producer says of a message, in seconds, and how it travels."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.client.checks import check_seconds
from dss.client.json_text import json_text

_BYTES: Final = (bytes, bytearray, memoryview)
_TEXTS: Final = ("key", "dedup_id", "headers")
_FRAME_BYTES: Final = 128
"""Names of fields and numbers, rounded up: of a message, and of the request around all."""


class _Body(msgspec.Struct, frozen=True):
    body: Any


class NewMessage(_Body, frozen=True, kw_only=True):
    """One of `send_many`, with what `send` takes.

    Example:
        mails = client.queue("mails")
        await mails.send_many([NewMessage("hello", key="ann"), NewMessage("hello", key="bob")])
    """

    key: str | None = None
    delay: float = 0.0
    at: datetime | float | None = None
    ttl: float | None = None
    priority: int = 0
    dedup_id: str | None = None
    headers: dict[str, str] | None = None

    def arguments(self) -> dict[str, Any]:
        """As the stream takes them. Raises Invalid, ValueError, TypeError: see `Queue.send`."""
        args = body_arguments(self.body)
        if self.delay:
            args["delay_ms"] = check_seconds("delay", self.delay)
        if self.at is not None:
            at_s = self.at.timestamp() if isinstance(self.at, datetime) else self.at
            args["at_ms"] = check_seconds("at", at_s)
        if self.ttl is not None:
            args["ttl_ms"] = check_seconds("ttl", self.ttl)
        if self.priority:
            args["priority"] = self.priority
        for name in _TEXTS:
            given = getattr(self, name)
            if given is not None:
                args[name] = given
        return args


def body_arguments(body: Any) -> dict[str, Any]:
    """Of a message that has nothing else. Raises as `NewMessage.arguments`."""
    if isinstance(body, _BYTES):
        return {"body_bytes": bytes(body)}
    if isinstance(body, NewMessage):
        raise TypeError("a NewMessage is for send_many([…]); send takes the body, and its options")
    return {"body_json": json_text(body)}


def listed(messages: Iterable[NewMessage | Any]) -> list[NewMessage | Any]:
    """Raises TypeError for one body, which would go as its letters, numbers or keys."""
    if isinstance(messages, (str, Mapping, *_BYTES)):
        raise TypeError(
            f"send_many takes a list of messages, not one {type(messages).__name__}: put it into "
            "a list, or use send"
        )
    return list(messages)


def arguments_of(items: Sequence[NewMessage | Any]) -> list[dict[str, Any]]:
    """Of each, which may also be a mere body. Raises as `NewMessage.arguments`, with the place."""
    found = []
    for at, one in enumerate(items):
        try:
            found.append(one.arguments() if isinstance(one, NewMessage) else body_arguments(one))
        except Invalid as error:
            raise Invalid(f"messages[{at}]: {error.message}") from None
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"messages[{at}]: {error}") from None
    return found


def in_batches(messages: Sequence[dict[str, Any]]) -> Iterator[Sequence[dict[str, Any]]]:
    """Their arguments, in order, in as many requests as they need."""
    begin, size = 0, _FRAME_BYTES
    for at, message in enumerate(messages):
        own = _size(message)
        if at > begin and (size + own > BODY_BYTES_MAX or at - begin == BATCH_ITEMS_MAX):
            yield messages[begin:at]
            begin, size = at, _FRAME_BYTES
        size += own
    if begin < len(messages):
        yield messages[begin:]


def bare_bodies(items: Sequence[Any]) -> tuple[str, Sequence[bytes]] | None:
    """(field, bodies), where these are good bodies of one form that one request has room for."""
    if not 0 < len(items) <= BATCH_ITEMS_MAX:
        return None
    kinds = set(map(type, items))
    if kinds == {bytes}:
        field, bodies = "bodies_bytes", items
    elif any(issubclass(kind, (NewMessage, *_BYTES)) for kind in kinds):
        return None
    else:
        try:
            field, bodies = "bodies_json", list(map(json_text, items))
        except (TypeError, ValueError):  # `arguments_of` says which
            return None
    size = (len(items) + 1) * _FRAME_BYTES + 4 * sum(map(len, bodies)) // 3
    return (field, bodies) if size <= BODY_BYTES_MAX else None


def _size(message: dict[str, Any]) -> int:
    """At most so many bytes, also over HTTP, where bytes are Base64."""
    body = len(message.get("body_json", b"")) + 4 * len(message.get("body_bytes", b"")) // 3
    if len(message) == 1:
        return _FRAME_BYTES + body
    texts = (str(message.get(name, "")) for name in _TEXTS)
    return _FRAME_BYTES + body + 4 * sum(map(len, texts))
