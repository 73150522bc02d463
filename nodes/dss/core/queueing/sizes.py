"""Estimates of the memory that a partition's messages occupy, for admission control.

The estimates are not replicated state. No command's result depends on them, so the formulas may
change between releases. tests/unit/core/queueing/test_queue_memory.py compares the estimates with
what CPython allocates.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dss.core.queueing.commands import (
    Message,
    MessageWithOptions,
    Send,
    SendBodies,
    SendWithOptions,
)

MESSAGE_BYTES: Final = 400
"""The memory of a message's record, its index entries, and its timer while leased or delayed."""
OPTIONS_BYTES: Final = 192
"""The extra memory of a message that has a delay, a TTL or a priority."""
DEDUP_ID_BYTES: Final = 320
"""The memory of a remembered `dedup_id` of up to 64 ASCII characters."""
DEAD_LETTER_HEADERS_BYTES: Final = 512
"""The memory of the headers that a message gains in a dead-letter queue, excluding the reason."""
FREE_REASON_BYTES: Final = 64
"""A dead letter's failure reason of up to this many ASCII characters is not counted as extra
memory. It fits in the space that MESSAGE_BYTES allows for a timer, because a dead letter has no
timer.
"""

_STRING_BYTES: Final = 64
_HEADERS_BYTES: Final = 192
"""The fixed overhead of a message's header dict."""
_HEADER_BYTES: Final = 32
"""The overhead of one entry in a message's header dict."""
_ORDERED_KEY_BYTES: Final = 192
"""The overhead of the wait queue that an ordered queue keeps for each key."""


def text_bytes(text: str) -> int:
    """Return the length of `text` in UTF-8."""
    return len(text) if text.isascii() else len(text.encode("utf-8", "surrogatepass"))


def text_memory(text: str) -> int:
    """Estimate the memory of a string.

    A string that is not ASCII takes up to four bytes per character, and caches its UTF-8 form once
    it has been encoded.
    """
    if text.isascii():
        return _STRING_BYTES + len(text) if text else 0
    return 2 * _STRING_BYTES + 4 * len(text) + text_bytes(text)


def reason_memory(reason: str) -> int:
    """Estimate the memory of a dead letter's failure reason, beyond the fixed cost per message."""
    return max(0, text_memory(reason) - _STRING_BYTES - FREE_REASON_BYTES)


def metadata_size(message: Message, *, ordered: bool) -> tuple[int, int]:
    """Return the UTF-8 length of a message's key and headers, and an estimate of their memory."""
    size = memory = 0
    if message.key is not None:
        size = text_bytes(message.key)
        memory = text_memory(message.key) + ordered * _ORDERED_KEY_BYTES
    if message.headers is not None:
        memory += _HEADERS_BYTES
        for name, value in message.headers.items():
            size += text_bytes(name) + text_bytes(value)
            memory += _HEADER_BYTES + text_memory(name) + text_memory(value)
    return size, memory


def bodies_memory(bodies: list[bytes]) -> int:
    """Estimate the memory of messages that consist of only a body: no key, headers or options."""
    return sum(map(len, bodies)) + len(bodies) * MESSAGE_BYTES


def messages_memory(messages: Iterable[Message | MessageWithOptions]) -> int:
    """Estimate the memory that messages would occupy."""
    memory = 0
    for item in messages:
        message = item if isinstance(item, Message) else item.message
        memory += MESSAGE_BYTES + len(message.body) + (0 if item is message else OPTIONS_BYTES)
        if message.key is not None or message.headers is not None:
            memory += metadata_size(message, ordered=False)[1]
    return memory


def send_memory(command: Send | SendBodies | SendWithOptions) -> int:
    """Estimate the memory that a send command would add to a partition."""
    if isinstance(command, SendBodies):
        return bodies_memory(command.bodies)
    return messages_memory(command.messages)


def payload_bytes(item: Message | MessageWithOptions) -> int:
    """Return the bytes of a message's body, key and headers.

    These bytes count towards a queue's size limit, `max_bytes`.
    """
    message = item if isinstance(item, Message) else item.message
    return len(message.body) + metadata_size(message, ordered=False)[0]
