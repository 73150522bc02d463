"""WebSocket framing (RFC 6455) for an established connection, used by clients and servers.

aiohttp performs the opening handshake and owns the transport. After that it passes the bytes it
reads to `feed_data`, which delivers each complete message to a callback before it returns. A
message therefore costs no queue, future, task or event loop iteration.

On a slow link, a ping waits behind a large message. The receiver of such a message therefore sends
unsolicited pongs (RFC 6455 §5.5.3) while bytes arrive, which also pass through proxies.
"""

import asyncio
import base64
import hashlib
import struct
from collections.abc import Callable
from typing import Final

from aiohttp._websocket.helpers import websocket_mask  # implemented in C; not a public API

from dss.base.sockets import SendProgress

TEXT: Final = 0x1
BINARY: Final = 0x2
CLOSE: Final = 0x8
PING: Final = 0x9
PONG: Final = 0xA
_FINAL: Final = 0x80
_RESERVED: Final = 0x70
_FINAL_BINARY: Final = _FINAL | BINARY
_SHORT: Final = struct.Struct("!BB")
_LONG: Final = struct.Struct("!BBH")
_HUGE: Final = struct.Struct("!BBQ")
"""The frame headers for 7-bit, 16-bit and 64-bit payload lengths."""

NO_STATUS_RECEIVED: Final = 1005
"""The close code reported when the peer's close frame contains no code."""
ABNORMAL_CLOSURE: Final = 1006
"""The close code reported when the connection ended without a closing handshake."""
GOING_AWAY: Final = 1001
PROTOCOL_ERROR: Final = 1002
UNSUPPORTED_DATA: Final = 1003
INVALID_DATA: Final = 1007
TOO_BIG: Final = 1009
_VALID_CLOSE_CODES: Final = (1000, 1001, 1002, 1003, *range(1007, 1015))
"""The close codes below 3000 that may appear in a close frame."""

_GUID: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
"""The constant that RFC 6455 §1.3 appends to the client's key to compute the accept key."""
CONTROL_BYTES_MAX: Final = 125
"""The largest payload of a control frame (RFC 6455 §5.5), including a close frame's 2-byte code."""

PROGRESS: Final = b"progress"
"""The payload of a pong which reports that the peer's message is still being received."""
PROGRESS_S: Final = 0.2
"""The interval between those pongs."""

_CONSUMED: Final = (False, b"")
"""The result that aiohttp expects from `feed_data`: no EOF, and no unconsumed bytes."""


def accept_key(key: str) -> str:
    """Return the Sec-WebSocket-Accept value for a Sec-WebSocket-Key (RFC 6455 §4.2.2)."""
    digest = hashlib.sha1(key.encode() + _GUID, usedforsecurity=False).digest()
    return base64.b64encode(digest).decode()


class FrameParser:
    """Turns a WebSocket's incoming bytes into messages, and responds to control frames.

    It does no I/O: a subclass writes the frames. `WebSocketConnection` describes the arguments.
    """

    __slots__ = (
        "_closing",
        "_fragments",
        "_ignore_input",
        "_masks",
        "_message_bytes_max",
        "_needed",
        "_partial_frame",
        "_peer_masks",
        "_progress_due_s",
        "_received",
        "on_pong",
    )

    def __init__(
        self,
        received: Callable[[bytes], None],
        masks: Callable[[], bytes] | None,
        message_bytes_max: int,
    ) -> None:
        self._received = received
        self.on_pong: Callable[[bytes], None] = _ignore
        """Called with the payload of each pong."""
        self._masks = masks
        self._peer_masks = 0 if masks is not None else 1
        self._message_bytes_max = message_bytes_max
        self._partial_frame = bytearray()
        """The bytes of an incomplete frame. Parsing resumes when there are `_needed` of them."""
        self._needed = 0
        self._progress_due_s = 0.0
        self._fragments: bytearray | None = None
        """The fragments received so far of a fragmented message."""
        self._closing = False
        """True once our close frame has been sent. Incoming messages are dropped from then on."""
        self._ignore_input = False
        """True once input is ignored, because the connection ended or a frame was invalid."""

    @property
    def is_in_message(self) -> bool:
        """True if only a part of a message has arrived."""
        return bool(self._needed) or self._fragments is not None

    def report_progress(self, now_s: float) -> None:
        """Send a pong every PROGRESS_S while a message is incomplete. Call this after `parse`."""
        if not self.is_in_message:
            self._progress_due_s = 0.0
        elif now_s >= self._progress_due_s:
            if self._progress_due_s and not self._closing:
                self._write(PONG, PROGRESS)
            self._progress_due_s = now_s + PROGRESS_S

    def deliver_to(self, received: Callable[[bytes], None]) -> None:
        """Pass further messages to another callback."""
        self._received = received

    def parse(self, data: bytes) -> None:
        """Process every frame that `data` completes, and buffer the remaining bytes."""
        if self._ignore_input:
            return
        if self._needed:
            self._partial_frame += data
            if len(self._partial_frame) < self._needed:
                return
            data, self._partial_frame = bytes(self._partial_frame), bytearray()
            self._needed = 0
        position, end, peer_masks = 0, len(data), self._peer_masks
        while end - position >= 2:
            first, second = data[position], data[position + 1]
            size, body = second & 0x7F, position + 2
            if size > CONTROL_BYTES_MAX:
                body += 2 if size == 126 else 8
                if body > end:
                    break
                size = (_LONG if size == 126 else _HUGE).unpack_from(data, position)[2]
            if (
                first != _FINAL_BINARY
                or self._fragments is not None
                or size > self._message_bytes_max
            ):
                violation = self._check_header(first, size)
                if violation is not None:
                    self._fail(*violation)
                    return
            if second >> 7 != peer_masks:
                self._fail(PROTOCOL_ERROR, "client frames must be masked, server frames must not")
                return
            if peer_masks:
                body += 4
            stop = body + size
            if stop > end:
                self._buffer_partial(data[position:], stop - position)
                return
            payload = data[body:stop]
            if peer_masks:
                unmasked = bytearray(payload)
                websocket_mask(data[body - 4 : body], unmasked)
                payload = bytes(unmasked)
            position = stop
            if first != _FINAL_BINARY:
                self._handle_other_frame(first, payload)
            elif not self._closing:
                self._received(payload)
            if self._ignore_input:
                return
        if position < end:
            self._buffer_partial(data[position:], end - position + 1)

    def _buffer_partial(self, data: bytes, needed: int) -> None:
        self._partial_frame = bytearray(data)
        self._needed = needed

    def _check_header(self, first: int, size: int) -> tuple[int, str] | None:
        """Return (close code, reason) if a frame header is invalid (RFC 6455 §5), else None."""
        opcode, fragments = first & 0x0F, self._fragments
        if first & _RESERVED:
            return PROTOCOL_ERROR, "reserved bits are set"
        if opcode >= CLOSE:
            if opcode > PONG or not first & _FINAL or size > CONTROL_BYTES_MAX:
                return PROTOCOL_ERROR, f"invalid control frame: opcode {opcode}, {size} bytes"
        elif opcode > BINARY or (fragments is None) != (opcode > 0):
            return PROTOCOL_ERROR, f"unexpected opcode {opcode}"
        elif size + len(fragments or b"") > self._message_bytes_max:
            return TOO_BIG, f"the message exceeds {self._message_bytes_max} bytes"
        return None

    def _handle_other_frame(self, first: int, payload: bytes) -> None:
        """Handle a frame off the fast path: a control frame, a text message or a fragment."""
        opcode = first & 0x0F
        if opcode == CLOSE:
            self._handle_close_frame(payload)
        elif opcode == PING:
            if not self._closing:
                self._write(PONG, payload)
        elif opcode == TEXT:
            self.close(UNSUPPORTED_DATA, "send binary messages")
        elif opcode == PONG:
            self.on_pong(payload)
        else:
            fragments = self._fragments = (
                bytearray() if self._fragments is None else self._fragments
            )
            fragments += payload
            if first & _FINAL:
                self._fragments = None
                if not self._closing:
                    self._received(bytes(fragments))

    def _handle_close_frame(self, payload: bytes) -> None:
        code = int.from_bytes(payload[:2], "big") if payload else NO_STATUS_RECEIVED
        if payload and (
            len(payload) < 2
            or not (3_000 <= code < 5_000 or code in _VALID_CLOSE_CODES)
            or not _is_utf8(payload[2:])
        ):
            self._fail(PROTOCOL_ERROR, "invalid code or reason in close frame")
            return
        if not self._closing:
            self._write(CLOSE, payload[:2])
        self._on_closed(code)

    def _fail(self, code: int, reason: str) -> None:
        """Send a close frame for a protocol violation, and ignore all further input."""
        self.close(code, reason)
        self._ignore_input = True

    def close(self, code: int, reason: str = "") -> None:
        """Close the connection from this side."""
        raise NotImplementedError

    def _write(self, opcode: int, payload: bytes) -> None:
        """Send one frame."""
        raise NotImplementedError

    def _on_closed(self, code: int) -> None:
        """Handle the end of the closing handshake. `code` is the peer's close code."""
        raise NotImplementedError


class WebSocketConnection(FrameParser):
    """The client or server side of an open WebSocket, on an asyncio transport.

    Pass it to aiohttp's `protocol.set_parser()` to start receiving.

    Args:
        received: called with each binary message. Must not raise.
        masks: returns the 4-byte masking key for each outgoing frame. None on the server side.
        message_bytes_max: a longer incoming message closes the connection with code 1009.
        unread_bytes_max: the connection is aborted when its write buffer exceeds this size.
        heartbeat_s: a ping is sent after the peer has been silent for this many seconds. The
            connection is aborted after 1.5 times this many seconds of silence, unless the peer is
            still taking earlier output. 0 disables both.
        close_s: how long to wait for the peer to complete the closing handshake.

    Attributes:
        loop: the event loop that owns the connection.
        last_read_s: when bytes last arrived, on the event loop's clock.
        left_bytes: the size of the write buffer after the last write.
        on_partial: called after each read with the size so far of an incomplete message.
        closed: resolves to the peer's close code, or ABNORMAL_CLOSURE, when the connection ends.
    """

    __slots__ = (
        "_close_s",
        "_heartbeat_s",
        "_last_ping_s",
        "_progress",
        "_timer",
        "_transport",
        "_unread_bytes_max",
        "closed",
        "last_read_s",
        "left_bytes",
        "loop",
        "on_partial",
        "timed_out",
    )

    def __init__(
        self,
        transport: asyncio.Transport,
        received: Callable[[bytes], None],
        *,
        masks: Callable[[], bytes] | None = None,
        message_bytes_max: int,
        unread_bytes_max: int,
        heartbeat_s: float,
        close_s: float,
    ) -> None:
        super().__init__(received, masks, message_bytes_max)
        self._transport = transport
        self._progress = SendProgress(transport.get_extra_info("socket"))
        self._unread_bytes_max = unread_bytes_max
        self._heartbeat_s = heartbeat_s
        self._close_s = close_s
        self.timed_out = False
        self.left_bytes = 0
        self.on_partial: Callable[[int], None] = _ignore
        self.loop = loop = asyncio.get_running_loop()
        self.last_read_s = self._last_ping_s = loop.time()
        self._timer: asyncio.TimerHandle | None = None
        if heartbeat_s:
            self._set_timer(heartbeat_s, self._check_heartbeat)
        self.closed: asyncio.Future[int] = loop.create_future()

    @property
    def is_open(self) -> bool:
        """True if messages can still be sent."""
        return not (self._closing or self._ignore_input or self._transport.is_closing())

    @property
    def unsent_bytes(self) -> int:
        """The number of bytes waiting in the transport's write buffer."""
        return self._transport.get_write_buffer_size()

    def is_sending(self) -> bool:
        """Return True if the peer has taken output that was waiting at the previous call."""
        return self.is_open and self._progress.has_advanced(self.unsent_bytes)

    # --- receiving ----------------------------------------------------------------------------

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Parse bytes that aiohttp has read from the socket, and deliver the complete messages."""
        self.last_read_s = self.loop.time()
        # The Windows event loop passes another buffer type.
        self.parse(data if type(data) is bytes else bytes(data))
        if self._needed or self._progress_due_s or self._fragments:
            self.report_progress(self.last_read_s)
            self.on_partial(len(self._partial_frame) + len(self._fragments or b""))
        return _CONSUMED

    def feed_eof(self) -> None:
        """Handle the loss of the connection. Called by aiohttp."""
        self._finish(ABNORMAL_CLOSURE)

    # --- sending ------------------------------------------------------------------------------

    def send(self, message: bytes) -> None:
        """Send one binary message. It is dropped if the connection is closing or closed."""
        if not (self._closing or self._ignore_input):
            self._write(BINARY, message)

    def ping(self, payload: bytes) -> None:
        """Send a ping, unless the connection is closing or closed."""
        if self.is_open:
            self._write(PING, payload)

    def close(self, code: int, reason: str = "") -> None:
        """Start the closing handshake and drop further incoming messages.

        Await `closed` to wait for the handshake to finish.
        """
        if self._closing or self._ignore_input:
            return
        truncated = reason.encode()[: CONTROL_BYTES_MAX - 2].decode(errors="ignore").encode()
        self._write(CLOSE, code.to_bytes(2, "big") + truncated)
        self._closing = True
        if not self._ignore_input:
            self._set_timer(self._close_s, self.abort)

    def abort(self) -> None:
        """Close the connection immediately, without a handshake. Does nothing if it has ended."""
        if not self.closed.done():
            self._finish(ABNORMAL_CLOSURE)
            self._transport.abort()

    def _write(self, opcode: int, payload: bytes) -> None:
        transport = self._transport
        if transport.is_closing():  # uvloop raises once it is closed
            return
        data = frame(opcode, payload, self._masks() if self._masks else None)
        self._progress.written += len(data)
        transport.write(data)
        self.left_bytes = transport.get_write_buffer_size()
        if self.left_bytes > self._unread_bytes_max:
            self.abort()

    # --- closing and heartbeats ---------------------------------------------------------------

    def _on_closed(self, code: int) -> None:
        self._finish(code)
        self._transport.close()  # flushes the write buffer first
        if self.unsent_bytes:
            self.loop.call_later(self._close_s, self._transport.abort)

    def _finish(self, code: int) -> None:
        self._ignore_input = True
        self._partial_frame, self._fragments = bytearray(), None
        self._received = self.on_pong = self.on_partial = _ignore  # break reference cycles
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self.closed.done():
            self.closed.set_result(code)

    def _set_timer(self, after_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(after_s, callback)

    def _check_heartbeat(self) -> None:
        now_s = self.loop.time()
        silent_s = now_s - self.last_read_s
        if silent_s < self._heartbeat_s * 0.99:  # timers are not exact
            self._set_timer(self._heartbeat_s - silent_s, self._check_heartbeat)
        # always ping before aborting: our loop may have stalled
        elif self.is_sending() or self._last_ping_s <= self.last_read_s:
            self._last_ping_s = now_s
            self._write(PING, b"")
            if not self._ignore_input:
                self._set_timer(self._heartbeat_s / 2, self._check_heartbeat)
        else:
            self.timed_out = True
            self.abort()


class Pongs:
    """Learns from a connection's pongs how far its peer has read.

    Attributes:
        echoed: the number of the last ping that the peer has read.
        progress_reports: how often the peer has reported that it is reading a long message.
    """

    __slots__ = ("_connection", "_pings", "echoed", "progress_reports")

    def __init__(self, connection: WebSocketConnection) -> None:
        self._connection = connection
        self._pings = self.echoed = self.progress_reports = 0
        connection.on_pong = self._on_pong

    @property
    def timed_out(self) -> bool:
        """True if the connection was aborted because its peer did not respond to a ping."""
        return self._connection.timed_out

    def ping(self) -> int:
        """Send a ping behind all output so far, and return its number."""
        self._pings += 1
        self._connection.ping(b"%d" % self._pings)
        return self._pings

    def _on_pong(self, payload: bytes) -> None:
        if payload == PROGRESS:
            self.progress_reports += 1
        elif payload.isdigit():
            self.echoed = int(payload)


def _ignore(payload: object) -> None:
    """Discard a message. Replaces the receive callback once the connection has ended."""


def frame(opcode: int, payload: bytes, mask: bytes | None = None) -> bytes:
    """Encode one unfragmented frame (RFC 6455 §5.2), masked if `mask` is given."""
    size = len(payload)
    masked = 0 if mask is None else 0x80
    if size < 126:
        head = _SHORT.pack(_FINAL | opcode, masked | size)
    elif size < 65_536:
        head = _LONG.pack(_FINAL | opcode, masked | 126, size)
    else:
        head = _HUGE.pack(_FINAL | opcode, masked | 127, size)
    if mask is None:
        return head + payload
    body = bytearray(payload)
    websocket_mask(mask, body)
    return head + mask + body


def _is_utf8(text: bytes) -> bool:
    try:
        text.decode()
    except UnicodeDecodeError:
        return False
    return True
