"""The messages between nodes. A frame is a msgpack array of them, prefixed by a u32 length.

Raft messages have tags 1-9 (core/raft/messages.py). Every other message is a Call, its Return, or a
one-way Cast. The service that registers a method defines the format of its bodies. New fields must
go last, for compatibility with older releases.
"""

from __future__ import annotations

from typing import final

import msgspec

from dss.core.raft.messages import GroupMessage


@final
class Call(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """An RPC request. The peer responds with one Return that has the same `call_id`."""

    call_id: int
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


Message = GroupMessage | Call | Return | Cast
