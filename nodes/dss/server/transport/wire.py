"""The messages between nodes. A frame is a msgpack array of them, prefixed by a u32 length.

Raft messages have tags 1-9 (core/raft/messages.py). Every other message is a Call, its Return, or a
one-way Cast. The service that registers a method defines the format of its bodies. New fields must
go last, for compatibility with the previous release.

A frame can instead hold one msgpack map, a Credit or a Fragment, for multiplexer.py.
"""

import logging
import struct
from collections.abc import Callable
from typing import Final, final

import msgspec

from dss.server.common import internal_limits
from dss.server.core.raft import messages as raft

log = logging.getLogger("dss.transport")

LENGTH: Final = struct.Struct("!I")
CALLS: Final = -1
"""The stream of all calls, returns and casts. The stream of a Raft group has the group's id."""
PAYLOADS: Final = -2
URGENT_METHODS: Final = frozenset({"hb", "link.echo", "link.reach", "node.health", "node.leaving"})
"""The calls and casts that may overtake other messages.

The cache's ownership checks are not among them. Their delay is what makes a cache node send its
clients to a key's home, instead of queueing more requests on a congested link.
"""
_URGENT_TYPES: Final = (raft.Heartbeat, raft.VoteRequest, *raft.RESPONSES)
"""Nothing may overtake an acknowledgement, which is false once its sender has left the group."""


@final
class Call(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """An RPC request. The peer responds with one Return that has the same `call_id`."""

    call_id: int
    """Negative if the method is urgent, which makes the Return urgent too."""
    method: str
    body: bytes


@final
class Return(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """An RPC response. Unless `status` is 200, `body` is a msgpack error: `{code, message}`."""

    call_id: int
    status: int
    body: bytes


@final
class Cast(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """A one-way message without a response. It may be lost if the link breaks."""

    method: str
    body: bytes


Message = raft.GroupMessage | Call | Return | Cast


class Credit(msgspec.Struct, frozen=True, tag=1, gc=False):
    """Lets the peer send `window` bytes beyond the `received` ones."""

    received: int
    window: int


class Fragment(msgspec.Struct, frozen=True, tag=2, gc=False):
    """The next bytes of a stream, which itself consists of frames."""

    stream: int
    data: memoryview


_Frame = list[Message] | Credit | Fragment
_encode: Final = msgspec.msgpack.Encoder().encode
decode_frame: Final[Callable[[bytes], _Frame]] = msgspec.msgpack.Decoder(_Frame).decode
decode_messages: Final = msgspec.msgpack.Decoder(list[Message]).decode


def stream_of(message: Message) -> int | None:
    """Return the stream within which a message keeps its order, or None if it is urgent."""
    if isinstance(message, Cast):
        return None if message.method in URGENT_METHODS else CALLS
    if isinstance(message, Call | Return):
        return None if message.call_id < 0 else CALLS
    if isinstance(message, raft.PayloadMessage):
        return PAYLOADS
    return None if isinstance(message, _URGENT_TYPES) else message.group


def encode_frame(content: Credit | Fragment) -> bytes:
    body = _encode(content)
    return LENGTH.pack(len(body)) + body


def encode_frames(messages: list[Message]) -> bytes:
    """Encode `messages` as length-prefixed frames of at most FRAME_BYTES_MAX, usually just one.

    A single message above the limit is a bug in its sender. It is logged and dropped.
    """
    body = _encode(messages)
    if len(body) <= internal_limits.FRAME_BYTES_MAX:
        return LENGTH.pack(len(body)) + body
    if len(messages) == 1:
        log.error("a %s of %d bytes exceeds the frame limit", type(messages[0]), len(body))
        return b""
    half = len(messages) // 2
    return encode_frames(messages[:half]) + encode_frames(messages[half:])
