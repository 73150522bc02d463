"""One TCP connection between two nodes: the handshake first, then frames.

A frame is `u32 length | msgpack array of messages`; all that was sent in one loop iteration leaves
as one frame. Half-open connections are found by TCP keepalive and TCP_USER_TIMEOUT (the kernel's
work, no application pings).
"""

from __future__ import annotations

import asyncio
import logging
import socket
from typing import TYPE_CHECKING, Final
from typing import cast as typed

import msgspec

from dss.base import limits
from dss.base.levels import BASE_LEVEL
from dss.core.machine import UNREADABLE
from dss.transport.handshake import (
    HANDSHAKE_BYTES_MAX,
    Acceptor,
    Dialer,
    HandshakeRefused,
    Hello,
    Welcome,
    reject,
)
from dss.transport.ports import Peer
from dss.transport.wire import Call, Cast, Message, Return

if TYPE_CHECKING:
    from dss.transport.links import Links

log = logging.getLogger("dss.transport")

HANDSHAKE_TIMEOUT_S: Final = 3.0
CROSSING_TURN_S: Final = 0.01
CROSSING_TURNS: Final = 200
"""For how long the lesser of two nodes that dial each other waits for the greater one's connection.
Turns, not seconds: a loop that stood still reads what has come before it gives up. Without a bound,
a stranger who says a node's name could keep that node's link down."""

_encode = msgspec.msgpack.Encoder().encode
_frames: msgspec.msgpack.Decoder[list[Message]] = msgspec.msgpack.Decoder(list[Message])


def encode_frames(messages: list[Message]) -> bytes:
    """Length-prefixed frames of at most FRAME_BYTES_MAX each; usually one.

    A single message beyond the limit is dropped with an error line: no sender may make one.
    """
    body = _encode(messages)
    if len(body) <= limits.FRAME_BYTES_MAX:
        return len(body).to_bytes(4, "big") + body
    if len(messages) == 1:
        log.error("a %s of %d bytes is beyond the frame limit", type(messages[0]), len(body))
        return b""
    half = len(messages) // 2
    return encode_frames(messages[:half]) + encode_frames(messages[half:])


class Link(asyncio.Protocol):
    """One TCP connection: handshake first, then frames."""

    def __init__(self, links: Links, dial_to: str | None) -> None:
        self.links = links
        self.dialer: Dialer | None = None
        self.acceptor: Acceptor | None = None
        self.peer: Peer | None = None
        self.transport: asyncio.Transport | None = None
        self.outbox: list[Message] = []
        self.buffer = bytearray()
        self.node_id = dial_to or ""
        """Whom this is to, or who the other end says it is."""
        self.welcomed = False
        """The welcome was said or heard: only the dialer's proof is missing."""
        self.frames = 0
        self.established: asyncio.Future[None] = links.loop.create_future()
        self.closed: asyncio.Future[None] = links.loop.create_future()
        self.reason = "connection closed"
        self.deadline: asyncio.TimerHandle | None = None

    # --- asyncio.Protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = stream = typed(asyncio.Transport, transport)  # uvloop's is no subclass
        _tune(transport.get_extra_info("socket"))
        stream.set_write_buffer_limits(high=limits.PEER_OUTBOX_BYTES_MAX)
        self.links.connections[self] = None
        self.deadline = self.links.loop.call_later(
            HANDSHAKE_TIMEOUT_S, self.close, "handshake timed out"
        )
        # Read the identity here, not in __init__. A change of identity closes only the links in
        # `connections`, so a link that had read it earlier would announce the old boot id.
        if self.node_id:
            self.dialer = Dialer(self.links.identity, self.node_id)
            self._write_one(self.dialer.hello())
        else:
            self.acceptor = Acceptor(self.links.identity, self.links.known)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self.reason = in_words(exc)
        if self.deadline:
            self.deadline.cancel()
        self.links.connections.pop(self, None)
        if not self.established.done():
            self.established.set_exception(ConnectionError(self.reason))
            self.established.exception()  # the dialer may have given up: not "never retrieved"
        if not self.closed.done():
            self.closed.set_result(None)
        self.links.link_lost(self)

    def data_received(self, data: bytes) -> None:
        # The common case is one or a few whole frames in one read: no copy then.
        if self.buffer:
            self.buffer += data
            data = bytes(self.buffer)
            self.buffer.clear()
        view = memoryview(data)
        position, end = 0, len(data)
        while end - position >= 4 and self.transport is not None:
            size = int.from_bytes(view[position : position + 4], "big")
            bound = limits.FRAME_BYTES_MAX if self.peer else HANDSHAKE_BYTES_MAX
            if size > bound:
                self.close(f"frame of {size} bytes is beyond the limit of {bound}")
                return
            if end - position - 4 < size:
                break
            body = view[position + 4 : position + 4 + size]
            position += 4 + size
            if self.peer is not None:
                self._frame(body)
            else:
                self._handshake(bytes(body))
        if position < end and self.transport is not None:
            self.buffer += view[position:]

    # --- sending ---

    def flush(self) -> None:
        messages = self.outbox
        if not messages:
            return
        self.outbox = []
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if transport.get_write_buffer_size() > limits.PEER_OUTBOX_BYTES_MAX:
            self.links.dropped += len(messages)
            if any(isinstance(message, Call | Return | Cast) for message in messages):
                # Raft repeats itself, nobody repeats these: whoever waits must hear of it.
                self.close(f"it does not read: {limits.PEER_OUTBOX_BYTES_MAX} bytes are unsent")
            return
        self._write(encode_frames(messages))

    def close(self, reason: str) -> None:
        self.reason = reason
        if self.transport is not None:
            self.transport.abort()
            self.transport = None

    def _write_one(self, body: bytes) -> None:
        self._write(len(body).to_bytes(4, "big") + body)

    def _write(self, data: bytes) -> None:
        """All that leaves. A connection that is gone ends this link, never its sender.

        asyncio takes what is written to a closed transport in silence. uvloop raises, and such a
        transport may neither say that it is closing nor tell its protocol that it was lost.
        """
        transport = self.transport
        if transport is None:
            return
        try:
            transport.write(data)
        except RuntimeError as error:
            self.transport = None
            self.links.loop.call_soon(self.connection_lost, ConnectionError(str(error)))

    # --- receiving ---

    def _handshake(self, body: bytes) -> None:
        try:
            if self.dialer:
                if self.welcomed:
                    raise HandshakeRefused(f"{self.node_id} did not wait for the proof")
                welcome, proof = self.dialer.welcomed(body)
                self.welcomed = True
                greater = self.links.identity.node_id > self.node_id
                self._prove(proof, _peer(welcome), 0 if greater else CROSSING_TURNS)
                return
            assert self.acceptor is not None
            if self.welcomed:
                self._establish(_peer(self.acceptor.proved(body)))
                return
            answer = self.acceptor.greeted(body)
            self.node_id, boot_id = self.acceptor.caller
            if self.links.has_just_dialed(self.node_id, boot_id):
                self.close("this node has dialed it already")
            else:
                self.welcomed = True
                self._write_one(answer)
        except HandshakeRefused as error:
            if self.acceptor is not None:
                self._write_one(reject(str(error)))
            self.links.refused(str(error), dialed=self.dialer is not None)
            self.reason = str(error)
            if self.transport is not None:
                self.transport.close()
                self.transport = None

    def _prove(self, proof: bytes, peer: Peer, turns: int) -> None:
        """Make this the link, unless the other node's connection becomes it.

        Two would replace each other, and what was sent on the first would be lost. Of two nodes
        that dial each other, the lesser one decides: it gives no proof while it has welcomed the
        other, and no welcome when it has given its proof.
        """
        if self.transport is None or self.closed.done():
            return
        if self.links.peer(self.node_id) is not None:
            self.close(f"{self.node_id} has dialed this node meanwhile")
        elif turns and self.links.awaits_proof(self.node_id):
            self.links.loop.call_later(CROSSING_TURN_S, self._prove, proof, peer, turns - 1)
        else:
            self._write_one(proof)
            self._establish(peer)

    def _establish(self, peer: Peer) -> None:
        self.peer = peer
        if self.deadline:
            self.deadline.cancel()
            self.deadline = None
        if not self.established.done():
            self.established.set_result(None)
        self.links.link_made(self)

    def _frame(self, body: memoryview) -> None:
        try:
            messages = _frames.decode(body)
        except UNREADABLE as error:
            self.close(f"undecodable frame: {error}")
            return
        self.links.received(self, messages)


def _peer(said: Hello | Welcome) -> Peer:
    level = max(said.feature_level, BASE_LEVEL)
    return Peer(said.node_id, said.incarnation, said.boot_id, level, said.role, said.cache_list)


def in_words(error: BaseException) -> str:
    """For people: `connection refused`, not `[Errno 111] Connection refused`."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror[0].lower() + error.strerror[1:]
    return str(error) or type(error).__name__


def _tune(sock: socket.socket | None) -> None:
    if sock is None:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (
        ("TCP_KEEPIDLE", 2),
        ("TCP_KEEPALIVE", 2),  # the same option on macOS
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
        ("TCP_USER_TIMEOUT", 5_000),
    ):
        option = getattr(socket, name, None)
        if option is not None:  # Linux has them all; elsewhere the defaults must do
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
