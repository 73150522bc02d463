"""One TCP connection between two nodes: a handshake, followed by frames.

A frame is `u32 length | msgpack array of messages`. All messages sent in one event loop iteration
are batched into one frame, unless the link is congested (multiplexer.py). The kernel detects
half-open connections through TCP keepalive and TCP_USER_TIMEOUT, so this layer sends no pings. An
empty frame is the last one on a connection that has been renewed.
"""

import asyncio
import hmac
import socket
import ssl
from typing import TYPE_CHECKING, Final
from typing import cast as typed

import msgspec

from dss.base.trust import describe_tls_error
from dss.server.common import internal_limits
from dss.server.core.machine import DECODE_ERRORS
from dss.server.transport.handshake import (
    HANDSHAKE_BYTES_MAX,
    Acceptor,
    Dialer,
    HandshakeRefused,
    Hello,
    Welcome,
    reject,
)
from dss.server.transport.multiplexer import Multiplexer
from dss.server.transport.peer_access import allowed_methods
from dss.server.transport.ports import Peer
from dss.server.transport.wire import LENGTH, Call, Cast, Message, Return

if TYPE_CHECKING:
    from dss.server.transport.links import Links


HANDSHAKE_TIMEOUT_S: Final = 3.0
TAKE_OVER_TIMEOUT_S: Final = 10.0
"""How long a renewed link waits for the last frame on its predecessor."""
TIE_BREAK_POLL_S: Final = 0.01
TIE_BREAK_POLLS_MAX: Final = 200
"""Limits how long a node waits for a peer's connection when both dial each other at once.

The node with the lower id polls up to this many times for the incoming connection to finish its
handshake. After that, it uses the connection that it dialed itself. The limit counts polls rather
than seconds, so that a node whose event loop stalled still reads pending data before it gives up.
Without a limit, an unauthenticated client could claim a node's id and so keep the link to that node
down.
"""

_EMPTY_FRAME: Final = msgspec.msgpack.encode([])


class Link(asyncio.Protocol):
    """A TCP connection to a peer, which performs the handshake and then exchanges frames.

    Args:
        dial_to: the id of the node that was dialed, or None for an incoming connection.
        renews: the established link that this connection is to take over.
    """

    def __init__(self, links: Links, dial_to: str | None, renews: Link | None = None) -> None:
        self.links = links
        self.dialer: Dialer | None = None
        self.acceptor: Acceptor | None = None
        self.peer: Peer | None = None
        self.transport: asyncio.Transport | None = None
        self.outbox: list[Message] = []
        self.multiplexer = Multiplexer(self._write, links.loop.time, links.election_ms)
        self.buffer = bytearray()
        self._needed = 0
        """The size of the incomplete frame in `buffer`, or 0 if it is unknown."""
        self.node_id = dial_to or ""
        """The id of the node that was dialed, or the id that an incoming connection claims."""
        self.welcomed = False
        """True once the handshake's second message (Welcome) has been sent or received."""
        self.frames = 0
        self.established: asyncio.Future[None] = links.loop.create_future()
        self.closed: asyncio.Future[None] = links.loop.create_future()
        self.reason = "connection closed"
        self.deadline: asyncio.TimerHandle | None = None
        self.allowed_methods: frozenset[str] | None = None
        """The only methods that the peer may call, or None if it may send any message."""
        self.link_id = b""
        self.secret = b""
        """The cluster secret that authenticated the link."""
        self.offered_secret = b""
        """The cluster secret that was this node's current one during the handshake."""
        self.tls_context: ssl.SSLContext | None = None
        self.peer_certificate = b""
        self.withdrawn_checks = 0
        self.predecessor = renews
        """The link that this one renews, until the peer's last frame has arrived on it."""
        self.successor: Link | None = None
        self.drained = False
        """True once the peer has sent its last frame, because it has moved to a successor."""

    # --- asyncio.Protocol ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = stream = typed(asyncio.Transport, transport)  # uvloop's is not a subclass
        _set_socket_options(transport.get_extra_info("socket"))
        stream.set_write_buffer_limits(high=internal_limits.PEER_OUTBOX_BYTES_MAX)
        self.links.connections[self] = None
        self.deadline = self.links.loop.call_later(
            HANDSHAKE_TIMEOUT_S, self.close, "handshake timed out"
        )
        # Read the identity here, not in __init__. A change of identity closes only the links in
        # `connections`, so a link that had read it earlier would announce the old boot id.
        identity = self.links.identity
        self.offered_secret = identity.secret
        self.tls_context = transport.get_extra_info("sslcontext")
        if self.node_id:
            renews = self.predecessor.link_id if self.predecessor else b""
            self.dialer = Dialer(identity, self.node_id, renews, self.links.introduce(self.node_id))
            self._write_one(self.dialer.hello())
        else:
            self.acceptor = Acceptor(identity, self.links.known, self._admit, self.links.introduce)

    def connection_lost(self, exc: Exception | None) -> None:
        if exc is not None:
            self.reason = describe_error(exc)
            if self.peer is not None and getattr(exc, "reason", "") == "RECORD_LAYER_FAILURE":
                # Newer versions of OpenSSL use this reason for a plaintext peer too.
                self.reason = "TLS failed: a record was damaged on the network"
            if isinstance(exc, ssl.SSLError) and not self.node_id:
                self.links.refused(self.reason, dialed=False)
        if self.deadline:
            self.deadline.cancel()
        self.links.connections.pop(self, None)
        if not self.established.done():
            self.established.set_exception(ConnectionError(self.reason))
            self.established.exception()  # mark as retrieved: the dialer may have given up
        if not self.closed.done():
            self.closed.set_result(None)
        if self.successor is not None and not self.drained:
            self.successor.close(self.reason)  # the peer's last messages may be lost
        if self.peer is not None and self.predecessor is not None:
            self.predecessor.close(self.reason)
        self.links.link_lost(self)

    def data_received(self, data: bytes) -> None:
        read_bytes = len(data)
        if self.buffer:  # Usually a read contains only complete frames, so the buffer stays empty.
            data = self._take_buffer(data)
        position, end = 0, len(data)
        while end - position >= 4 and self.transport is not None:
            if self.predecessor is not None and self.peer is not None:
                break  # earlier messages are still arriving on the predecessor
            (size,) = LENGTH.unpack_from(data, position)
            bound = HANDSHAKE_BYTES_MAX if self.peer is None else internal_limits.FRAME_BYTES_MAX
            if size > bound:
                self.close(f"frame of {size} bytes exceeds the limit of {bound}")
                break
            if end - position - 4 < size:
                self._needed = 4 + size
                break
            body = data[position + 4 : position + 4 + size]
            position += 4 + size
            if self.peer is not None:
                self.links.is_read_complete = position == end
                self._on_frame(body)
            else:
                self._handshake(body)
        if position < end and self.transport is not None:
            self.buffer += data[position:]
        if self.peer is not None and read_bytes:
            self.multiplexer.on_read(read_bytes, is_mid_frame=bool(self.buffer))

    def _take_buffer(self, data: bytes) -> bytes:
        """Add `data` to the buffer, and take all of it unless its first frame is incomplete."""
        self.buffer += data
        if len(self.buffer) < self._needed:
            return b""  # copying a large frame after each read would take quadratic time
        data, self._needed = bytes(self.buffer), 0
        self.buffer.clear()
        return data

    # --- sending ---

    def flush(self) -> None:
        messages = self.outbox
        if not messages:
            return
        self.outbox = []
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if (
            transport.get_write_buffer_size() + self.multiplexer.queued_bytes
            > internal_limits.PEER_OUTBOX_BYTES_MAX
        ):
            self.links.dropped += len(messages)
            if any(isinstance(message, Call | Return | Cast) for message in messages):
                # Raft retransmits its messages, but calls and casts are sent only once. Close the
                # link so that their senders learn of the loss.
                unsent = internal_limits.PEER_OUTBOX_BYTES_MAX
                self.close(f"the peer is not reading: {unsent} bytes are unsent")
            return
        self.multiplexer.send(messages)

    def close(self, reason: str) -> None:
        self.reason = reason
        if self.transport is not None:
            self.transport.abort()
            self.transport = None

    def _write_one(self, body: bytes) -> None:
        self._write(LENGTH.pack(len(body)) + body)

    def _write(self, data: bytes) -> None:
        """Write to the socket. If the connection is gone, close this link instead of raising.

        asyncio silently discards writes to a closed transport, but uvloop raises. Such a uvloop
        transport may neither report that it is closing nor call `connection_lost`.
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
                welcome, proof = self.dialer.on_welcome(body)
                self._check_certificate(self.node_id, welcome.role)
                if self.predecessor is not None and not welcome.renews:
                    self.close(f"{self.node_id} cannot renew the link")
                    return
                self.welcomed = True
                greater = self.links.identity.node_id > self.node_id
                self._send_proof(proof, _peer(welcome), 0 if greater else TIE_BREAK_POLLS_MAX)
                return
            assert self.acceptor is not None
            if self.welcomed:
                self._establish(_peer(self.acceptor.on_proof(body)))
                return
            welcome_bytes = self.acceptor.on_hello(body)
            self.node_id, boot_id = self.acceptor.caller
            if self.predecessor is None and self.links.has_just_dialed(self.node_id, boot_id):
                self.close("duplicate connection: this node dialed first")
            else:
                self.welcomed = True
                self._write_one(welcome_bytes)
        except HandshakeRefused as error:
            if self.acceptor is not None:
                self._write_one(reject(str(error)))
            self.links.refused(str(error), dialed=self.dialer is not None)
            self._close_after_writes(str(error))

    def _close_after_writes(self, reason: str) -> None:
        self.reason = reason
        if self.transport is not None:
            self.transport.close()
            self.transport = None

    def _admit(self, hello: Hello) -> bool:
        """Check an incoming connection's certificate, and return True if it renews a link."""
        self._check_certificate(hello.node_id, hello.role)
        current = self.links.up.get(hello.node_id)
        if current is not None and hmac.compare_digest(hello.renews, current.link_id):
            self.predecessor = current
        return self.predecessor is not None

    def _check_certificate(self, node_id: str, role: str) -> None:
        assert self.transport is not None
        if self.tls_context is not None:
            session = self.transport.get_extra_info("ssl_object")
            self.peer_certificate = session.getpeercert(binary_form=True)
            names = session.getpeercert().get("subjectAltName", ())
            if problem := self.links.identity_problem(names, node_id, role):
                raise HandshakeRefused(f"the certificate of {node_id[:64]!r} {problem}")
        elif self.links.tls is not None and self.links.tls.required:
            raise HandshakeRefused("TLS=require refuses plaintext: set TLS on every node")

    def _send_proof(self, proof: bytes, peer: Peer, polls_left: int) -> None:
        """Send the last handshake message (Proof), unless the peer connected to this node first.

        When two nodes dial each other at once, the second connection would replace the first, and
        the messages sent on the first would be lost. To prevent that, the node with the lower id
        breaks the tie. While an incoming connection from the peer is mid-handshake, that node
        delays its Proof and checks again, at most `polls_left` times. If the incoming connection
        completes in that time, the node closes this outgoing one.
        """
        if self.transport is None or self.closed.done():
            return
        if self.links.up.get(self.node_id) is not self.predecessor:
            self.close(f"duplicate connection: {self.node_id} dialed first")
        elif polls_left and self.links.awaits_proof(self.node_id):
            self.links.loop.call_later(
                TIE_BREAK_POLL_S, self._send_proof, proof, peer, polls_left - 1
            )
        else:
            self._write_one(proof)
            self._establish(peer)

    def _establish(self, peer: Peer) -> None:
        if reason := self.links.refusal(peer):
            self._close_after_writes(reason)  # With the proof, the peer finds the reason too.
            return
        old = self.predecessor
        if old is not None and (self.links.up.get(self.node_id) is not old or old.predecessor):
            self.close("the link changed during its renewal")
            return
        handshake = self.dialer or self.acceptor
        assert handshake is not None
        self.link_id, self.secret = handshake.link_id, handshake.secret
        self.peer = peer
        self.allowed_methods = allowed_methods(peer.role, self.links.identity.role)
        if self.deadline:
            self.deadline.cancel()
            self.deadline = None
        if not self.established.done():
            self.established.set_result(None)
        if old is None:
            self.links.link_made(self)
        else:
            self._take_over(old)

    def _take_over(self, old: Link) -> None:
        """Replace `old` without the services noticing.

        Each side ends the old connection with an empty frame, and sends on the new one from then
        on. It reads from the new one only after the other side's empty frame has arrived, so the
        messages stay in order. If either connection breaks before that, the link is down.
        """
        assert self.transport is not None
        old.flush()
        old._write_one(_EMPTY_FRAME)
        self.multiplexer = old.multiplexer
        self.multiplexer.write = self._write
        old.successor = self
        self.peer, self.frames, self.allowed_methods = old.peer, old.frames, old.allowed_methods
        self.links.link_renewed(self)
        if old.drained:
            self._retire_predecessor()
        else:
            self.transport.pause_reading()
            self.deadline = self.links.loop.call_later(
                TAKE_OVER_TIMEOUT_S, self.close, "renewal timed out"
            )

    def _retire_predecessor(self) -> None:
        old, self.predecessor = self.predecessor, None
        if old is not None and old.transport is not None:
            old.transport.close()  # flushes the write buffer first
        if self.deadline is not None and self.transport is not None:
            self.deadline.cancel()
            self.deadline = None
            if not self.transport.is_closing():
                self.transport.resume_reading()
            self.data_received(b"")

    def _on_frame(self, body: bytes) -> None:
        try:
            messages = self.multiplexer.on_frame(body)
        except (ValueError, *DECODE_ERRORS) as error:
            self.close(f"undecodable frame: {error}")
            return
        if messages:
            self.links.received(self, messages)
        elif body == _EMPTY_FRAME:
            self.drained = True
            if self.successor is not None:
                self.successor._retire_predecessor()


def _peer(message: Hello | Welcome) -> Peer:
    return Peer(
        message.node_id,
        message.incarnation,
        message.boot_id,
        message.feature_level,
        message.role,
        message.cache_list,
        message.lineage,
    )


def describe_error(error: BaseException) -> str:
    """Return a readable message, such as `connection refused` without `[Errno 111]`."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, ssl.SSLError):
        return describe_tls_error(error, "TLS_CA_FILE")
    if isinstance(error, OSError) and error.strerror:
        return error.strerror[0].lower() + error.strerror[1:]
    return str(error) or type(error).__name__


def _set_socket_options(sock: socket.socket | None) -> None:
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
        if option is not None:  # Linux has all of these; other systems keep their defaults
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
