"""A blocking WebSocket connection, which carries one request at a time for the calling thread.

It uses the stream's protocol, framing and handshake headers. Its socket comes from `_socket`, which
gevent does not patch, so any thread or greenlet can use it. Only a brief read (brief_read.py) may
block on the socket. Every longer wait is a poll.

A signal handler may raise any exception during a request, including a TimeoutError. An OSError
therefore counts as the connection's failure only if it has an `errno`.
"""

import _socket
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.limits import KIB, STREAM_OUTBOX_BYTES_MAX
from dss.base.overload import CANCEL_OP
from dss.base.sockets import SendProgress
from dss.base.websocket import (
    ABNORMAL_CLOSURE,
    BINARY,
    PING,
    PROGRESS,
    FrameParser,
    accept_key,
    frame,
)
from dss.client.clock import now_s
from dss.client.sync.brief_read import BRIEF_S_MAX, NO_WAIT, brief_reader
from dss.client.sync.concurrency import socket_waiter
from dss.client.transport import health
from dss.client.transport.base import Response
from dss.client.transport.health import CONNECT_S, InFlight, Request, Watchdog
from dss.client.transport.link import ONE_ITEM, decode_responses, encode_request
from dss.client.transport.websocket_handshake import (
    ACCEPT_HEADER,
    KEY_HEADER,
    Target,
    masks,
    new_key,
)

REQUEST_ID: Final = 1
"""The id of every request but probes. A connection is not reused while a request is in flight."""
POLL_S: Final = health.TICK_S / 2
"""How often a waiting request polls its `should_stop` callback."""
_FRESH_S: Final = 0.001
"""A connection that delivered data this recently is reused without checking that it is open."""
_READ_BYTES: Final = 64 * KIB
_HEAD_BYTES_MAX: Final = 64 * KIB


class BrokenError(Exception):
    """The connection has ended, or has not delivered in time, and must not be used again.

    Attributes:
        code: the WebSocket close code.
    """

    def __init__(self, reason: str, code: int = ABNORMAL_CLOSURE) -> None:
        super().__init__(reason)
        self.code = code


class UnresponsiveError(BrokenError):
    """The health policy has given up on the connection's node."""


class BlockingConnection(FrameParser):
    """A WebSocket to `target`, for one thread at a time. Only `shut_down` is thread-safe.

    The socket is closed when this object is garbage-collected. No thread can therefore close it
    while another still uses its file descriptor.

    Args:
        on_push: called with `(kind, body)` for each push message from the node.
        compare: starts to check whether another connection could serve a request with the given
            arguments. It returns a list, to which the result is appended later.

    Attributes:
        used_s: when the connection last received data, on `clock_s()`.
    """

    def __init__(
        self,
        target: Target,
        role: str,
        on_push: Callable[[Any, Any], object],
        compare: Callable[[Any], list[bool]],
    ) -> None:
        self._socket = _socket.socket(target.family, socket.SOCK_STREAM)
        self._messages: list[bytes] = []
        self._next_mask = masks().__next__
        self._request_mask = self._next_mask()
        super().__init__(self._messages.append, self._next_mask, STREAM_OUTBOX_BYTES_MAX)
        self._progress = SendProgress(self._socket)
        self._target = target
        self._role = role
        self._on_push = on_push
        self._compare = compare
        self._last_id = REQUEST_ID
        self._wait_readable = socket_waiter(self._socket.fileno())
        self._wait_writable = socket_waiter(self._socket.fileno(), writing=True)
        self._read_briefly: Callable[[], bytes] | None = None
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._deadline_s = now_s() + CONNECT_S
        self._should_stop: Callable[[], bool] | None = None
        self._close_code = 0
        self.used_s = now_s()

    def __del__(self) -> None:
        with suppress(AttributeError):  # the process had no file descriptor left
            self._socket.close()

    def shut_down(self) -> None:
        """End the connection. A thread that is waiting for a response gets BrokenError."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError as error:
            if error.errno is None:
                raise

    # --- opening ------------------------------------------------------------------------------

    def open(self) -> None:
        """Connect and perform the handshakes. Raises OSError or BrokenError."""
        target = self._target
        self._socket.settimeout(CONNECT_S)
        self._socket.connect(target.address)
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if target.tls is not None:
            self._start_tls(target.tls, (target.url.raw_host or "").rstrip("."))
        key = new_key()
        lines = [f"GET {target.url.raw_path_qs} HTTP/1.1"]
        lines += [f"{k}: {key if k == KEY_HEADER else v}" for k, v in target.headers.items()]
        self._send("\r\n".join([*lines, "", ""]).encode())
        received = b""
        while b"\r\n\r\n" not in received and len(received) < _HEAD_BYTES_MAX:
            self._wait(self._wait_readable, CONNECT_S)
            received += self._receive()
        head, _, frames = received.partition(b"\r\n\r\n")
        status, *lines = head.decode("latin-1").split("\r\n")
        headers = {k.lower(): v.strip() for k, _, v in (line.partition(":") for line in lines)}
        if status.split()[1:2] != ["101"] or headers.get(ACCEPT_HEADER.lower()) != accept_key(key):
            raise BrokenError(f"the WebSocket upgrade was refused: {status!r:.60}")
        self.parse(frames)
        self._read_briefly = brief_reader(self._socket)

    def _start_tls(self, context: ssl.SSLContext, host: str) -> None:
        tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while True:
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                self._send(self._outgoing.read())
            self._wait(self._wait_readable, CONNECT_S)
            self._incoming.write(self._receive())
        self._tls = tls

    # --- requests -----------------------------------------------------------------------------

    def is_quiet(self) -> bool:
        """Return False if the idle connection is stale or has received anything, like its end."""
        idle_s = now_s() - self.used_s
        if self._close_code or idle_s >= health.STALE_S:
            return False
        if idle_s < _FRESH_S:
            return True
        try:
            self._socket.recv(1, _socket.MSG_PEEK | NO_WAIT)
        except BlockingIOError:
            return True
        except OSError as error:
            if error.errno is None:
                raise
        return False

    def request(
        self,
        item: bytes,
        op: str,
        args: Any,
        deadline_s: float,
        should_stop: Callable[[], bool] | None,
    ) -> Response:
        """Send an encoded request with the id REQUEST_ID, and return the response.

        Raises:
            BrokenError: the connection ended, the node is unresponsive, `deadline_s` has passed,
                or `should_stop` has returned True.
        """
        self._deadline_s = deadline_s
        self._should_stop = should_stop
        try:
            self._send(frame(BINARY, ONE_ITEM + item, self._request_mask))
            self._request_mask = self._next_mask()  # while the node is working
            read = self._read_briefly
            if read is not None and deadline_s - now_s() > BRIEF_S_MAX and (data := read()):
                self.parse(self._accept(data))
            elif self._wait(self._wait_readable, health.TICK_S):
                self.parse(self._receive())
            else:
                return self._watch(InFlight(REQUEST_ID, None, item, op, args), ticks_passed=1)
            if (response := self._take_response(None)) is not None:
                return response
            return self._watch(InFlight(REQUEST_ID, None, item, op, args), ticks_passed=0)
        except OSError as error:
            if error.errno is None:
                raise
            raise BrokenError(str(error)) from None

    def undo_receive(self, tag: int) -> None:
        """Have the node requeue the messages of the last request, however far that has come."""
        self._next_mask = masks().__next__  # An exception may have ended the generator.
        with suppress(OSError, BrokenError):  # The visibility timeout then requeues them.
            self._send_probe((CANCEL_OP, {"request": REQUEST_ID, "tag": tag}))

    def _watch(self, request: InFlight, ticks_passed: int) -> Response:
        """Wait for a response that is late or large, and apply the health policy meanwhile."""
        watchdog = Watchdog(self._role, lambda: self._write(PING, b""), self._send_probe)
        requests = {REQUEST_ID: request}
        for _ in range(1 + ticks_passed):
            watchdog.tick(requests)
        comparison: list[bool] | None = None
        pongs: set[bytes] = set()
        self.on_pong = pongs.add
        self._progress.has_advanced()
        while not self._close_code:
            if self._wait(self._wait_readable, health.TICK_S):
                self.parse(self._receive())
                if (response := self._take_response(watchdog)) is not None:
                    return response
                self.report_progress(self.used_s)
                watchdog.on_activity(is_transferring=self.is_in_message or PROGRESS in pongs)
                pongs.clear()
                continue
            if self._progress.has_advanced():
                watchdog.on_activity(is_transferring=True)
            watchdog.tick(requests)
            may_leave = watchdog.is_suspect and comparison == [True]
            if watchdog.is_dead or (may_leave and watchdog.should_abandon(request)):
                raise UnresponsiveError("the node is unresponsive")
            if not watchdog.unresponsive_s:
                comparison = None
            elif comparison in (None, [False]):
                comparison = self._compare(request.args)
        raise BrokenError("the connection was closed", self._close_code)

    def _send_probe(self, probe: Request) -> int:
        self._last_id += 1
        self._write(BINARY, ONE_ITEM + encode_request(self._last_id, *probe))
        return self._last_id

    def _take_response(self, watchdog: Watchdog | None) -> Response | None:
        response = None
        for message in self._messages:
            try:
                responses = decode_responses(message)
            except msgspec.MsgspecError, UnicodeDecodeError:
                raise BrokenError("the response is malformed") from None
            for request_id, status, body in responses:
                if request_id == REQUEST_ID:
                    response = status, body
                elif request_id == 0:
                    self._on_push(status, body)
                elif watchdog is not None:
                    watchdog.on_probe(request_id, status)
        self._messages.clear()
        return response

    # --- the socket ---------------------------------------------------------------------------

    def _wait(self, wait: Callable[[float], object], timeout_s: float) -> bool:
        """Return True once the socket is ready, or False after `timeout_s`."""
        interval_s = timeout_s if self._should_stop is None else POLL_S
        while timeout_s > 0:
            left_s = self._deadline_s - now_s()
            if left_s > 0 and wait(left_s if left_s < interval_s else interval_s):
                return True
            if left_s <= interval_s or (self._should_stop is not None and self._should_stop()):
                raise BrokenError("the time limit has passed")
            timeout_s -= interval_s
        return False

    def _send(self, data: bytes | memoryview) -> None:
        if self._tls is not None:
            self._tls.write(data)
            data = self._outgoing.read()
        while data:
            try:
                sent = self._socket.send(data, NO_WAIT)
            except BlockingIOError:
                has_advanced = self._progress.has_advanced
                has_advanced()
                if not self._wait(self._wait_writable, health.DEAD_S) and not has_advanced():
                    raise BrokenError("the node does not read") from None
                continue
            self._progress.written += sent
            if sent == len(data):
                return
            data = memoryview(data)[sent:]

    def _receive(self) -> bytes:
        """Return the bytes that have arrived, which may be none."""
        try:
            data = self._socket.recv(_READ_BYTES, NO_WAIT)
        except BlockingIOError:
            return b""
        if not data:
            raise BrokenError("the connection was lost")
        return self._accept(data)

    def _accept(self, data: bytes) -> bytes:
        """Record that `data` has arrived, and return it decrypted."""
        self.used_s = now_s()
        if self._tls is None:
            return data
        self._incoming.write(data)
        records = []
        with suppress(ssl.SSLWantReadError):
            while record := self._tls.read(_READ_BYTES):
                records.append(record)
        return b"".join(records)

    # --- FrameParser's hooks ------------------------------------------------------------------

    def close(self, code: int, reason: str = "") -> None:
        self._close_code = code

    def _on_closed(self, code: int) -> None:
        self._close_code = code
        self._ignore_input = True

    def _write(self, opcode: int, payload: bytes) -> None:
        # If the node has already disconnected, the messages that it sent before must not be lost.
        with suppress(ConnectionError):
            self._send(frame(opcode, payload, self._next_mask()))
