"""Limits the connections to a node's HTTP port, and handles requests that are not valid HTTP.

A connection is in one of three states: serving a request, idle between requests, or awaiting a
request head (the request line and headers). At the connection limit, the connection that has
awaited its head longest is closed first, and then the one that has been idle longest. A connection
that is serving a request (a long poll, an event stream, a WebSocket, a slow upload) is never
evicted. The timeouts for request bodies are in common/requests.py.

The buffers of a TLS connection grow with its largest read and response, and never shrink. Idle
connections with grown buffers therefore share a memory budget as well.

Once the connections that serve a request use up `Resources.connection_budget`, further requests
that would keep their connection get 429. Short requests, such as releases and acks, are still
served.
"""

import asyncio
import contextlib
import logging
import os
import re
import socket
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from dss.base.errors import DssError
from dss.base.limits import (
    HEAD_MS_MAX,
    IDLE_CONNECTIONS_MAX,
    IDLE_TLS_BUFFER_BYTES_MAX,
    IDLE_TLS_CONNECTIONS_MAX,
    KIB,
)
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.common.problem import problem_response
from dss.server.api.http_server.http_screen import Screen
from dss.server.observe.logs import event
from dss.server.observe.resources import Resources
from dss.server.transport.accept import (
    ACCEPT_RETRY_S,
    EVICTION_DELAY_S,
    EVICTION_GRACE_S,
    TcpListener,
    connections_max,
    has_hung_up,
    listen,
)

CONNECTION_BYTES: Final = 24 * KIB
TLS_CONNECTION_BYTES: Final = 64 * KIB
"""The memory that a node accounts for an open connection of a client."""
_LOG_INTERVAL_S: Final = 1.0
"""Malformed requests are logged at most once per this interval, with their count."""
_READ_BUFFER_BYTES: Final = 32 * KIB
"""aiohttp stops reading a request body once twice this much is waiting for its handler."""
_KEEP_EVERY: Final = 4
"""One in this many refused new connections stays open. Setting it up costs more than a request, but
its further refusals cost much less than those of new connections.
"""
_STALL_S: Final = 1.0
"""After a longer stall, the node gets this long to read the heads that have arrived meanwhile."""
_SMALL_BYTES_MAX: Final = 16 * KIB
"""Reads and responses up to this size fit into the buffers that every TLS connection has."""
_LASTING: Final = re.compile(
    r"(:(stream|events|claim|wait)|[/:]acquire|/upgrade|/receive|/tasks/cancel(-many)?)($|\?)"
    r"|/tasks/(status|result)\?(.*&)?wait_ms=[1-9]"
)
"""Matches the URLs of the requests that can keep their connection for long."""
_TOO_LONG: Final = "a line or a header of the request's head is longer than 8,190 bytes"
_MALFORMED: Final = (
    "the request's head is not HTTP/1.1. Check for a control character in a header, such as the "
    "carriage return that a file with Windows line ends leaves behind a token"
)

_log = logging.getLogger("dss.http")


class _Malformed(DssError):
    """The error for a request that the HTTP parser rejected.

    It omits the parser's message, which could quote a bearer token.
    """

    code = "malformed_request"
    status = 400


class Connections:
    """Tracks the state of all connections to one application, and enforces their limits.

    Args:
        open_max: the maximum number of connections. By default it is derived from the process's
            limit on open files.
        plaintext: screens the requests that arrive without TLS. None if TLS is off.
    """

    def __init__(
        self,
        server: web.Server,
        keep_alive_s: float,
        open_max: int = 0,
        plaintext: PlaintextClients | None = None,
        resources: Resources | None = None,
    ) -> None:
        self.listener: TcpListener | None = None
        self.screen = Screen()
        self._refusals = 0
        self._is_next_idle = False
        """True if the connection that is being accepted has had its first response."""
        self._plaintext = plaintext
        self._server = server
        self._resources = resources or Resources(2**62)
        self._affordable = 2**62
        """How many connections fitted into memory when the last one was accepted."""
        self._keep_alive_s = keep_alive_s
        self._open_max = open_max or connections_max()
        self._idle_max = IDLE_CONNECTIONS_MAX if plaintext is None else IDLE_TLS_CONNECTIONS_MAX
        self._loop = asyncio.get_running_loop()
        self._open: set[_Connection] = set()
        self._awaiting_head: dict[_Connection, float] = {}
        """The connections that wait for a request head (the request line and headers), each with
        the time at which it began to wait, oldest first.
        """
        self._idle: dict[_Connection, None] = {}
        """The connections that are idle between requests, longest idle first."""
        self._grown: dict[_Connection, int] = {}
        """The size of the buffers of each idle TLS connection whose buffers have grown."""
        self._grown_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._malformed_count = 0
        self._malformed_logged_at = -_LOG_INTERVAL_S
        handler = server.request_handler
        server.request_handler = self._tracked(plaintext.screen(handler) if plaintext else handler)

    def _tracked(
        self, handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
    ) -> Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]:
        awaiting_head, idle, grown = self._awaiting_head, self._idle, self._grown

        def handle(request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
            connection = request.protocol
            if awaiting_head.pop(connection, None) is None:  # type: ignore[call-overload]
                idle.pop(connection, None)  # type: ignore[call-overload]
            if grown:
                self._grown_bytes -= grown.pop(connection, 0)  # type: ignore[call-overload]
            connection.idle = False  # type: ignore[attr-defined]
            is_full = len(self._open) - len(idle) - len(awaiting_head) > self._affordable
            if is_full and _LASTING.search(request.raw_path):
                return self._refuse_lasting()
            return handler(request)

        return handle

    async def _refuse_lasting(self) -> web.StreamResponse:
        advice = f"The node has {len(self._open):,} of them. Share one client per process"
        response = problem_response(self._resources.full("connections", advice))
        response.force_close()
        return response

    def create_protocol(self) -> asyncio.Protocol:
        """Create and register the protocol object for a new connection."""
        connection = _Connection(
            self._server,
            loop=self._loop,
            access_log=None,
            read_bufsize=_READ_BUFFER_BYTES,
            keepalive_timeout=self._keep_alive_s,
        )
        connection.tracker = self
        self._open.add(connection)
        connection.idle, self._is_next_idle = self._is_next_idle, False
        (self.mark_idle if connection.idle else self.mark_awaiting_head)(connection)
        return connection

    def refuses(self, accepted: socket.socket) -> bool:
        """Shed a new connection's request if possible. Return True to close the connection."""
        is_abandoned = has_hung_up(accepted)
        if not is_abandoned and not self.screen.services:
            return False
        with contextlib.suppress(OSError):
            data = accepted.recv(_SMALL_BYTES_MAX, socket.MSG_PEEK)
            if is_abandoned:
                is_handshake = b":stream HTTP/" in data.partition(b"\r")[0]
                return is_handshake or self.screen.service_of(data) is not None
            closes = self._refusals % _KEEP_EVERY > 0 or b"close" in data.lower()
            if self._plaintext is None and (refusal := self.screen.refusal(data, closes=closes)):
                self._refusals += 1
                self._is_next_idle = not closes
                with contextlib.suppress(OSError):
                    accepted.recv(len(data))  # Closing with unread data would reset the connection.
                    accepted.send(refusal)
                return closes
        return False

    def reserve_capacity(self) -> float:
        """Return 0 if another connection can be accepted, or else the seconds to wait.

        If a connection limit is reached, try to make space by closing one connection that is not
        serving a request.
        """
        without_request = len(self._awaiting_head) + len(self._idle)
        each_bytes = CONNECTION_BYTES if self._plaintext is None else TLS_CONNECTION_BYTES
        self._affordable = self._resources.connection_budget // each_bytes
        # A few connections beyond the budget serve the short requests.
        fits = len(self._open) < self._affordable or without_request <= self._affordable // 8
        if fits and len(self._open) < self._open_max and without_request < self._idle_max:
            return 0.0
        victim = next(iter(self._awaiting_head), None)
        if victim is None or self._awaiting_head[victim] + EVICTION_GRACE_S > self._loop.time():
            victim = next(iter(self._idle), None)
        if victim is None:
            return ACCEPT_RETRY_S
        self._close(victim)
        return EVICTION_DELAY_S

    def mark_awaiting_head(self, connection: _Connection) -> None:
        """Start the timeout within which a connection must send its request line and headers.

        This applies to a new connection, and to an idle one that has begun to send a request.
        """
        self._forget(connection)
        now = self._awaiting_head[connection] = self._loop.time()
        if self._timer is None:
            self._close_overdue_at(now + HEAD_MS_MAX / 1_000)

    def mark_idle(self, connection: _Connection) -> None:
        """Record that a connection is idle, or that its buffers have grown while it was idle."""
        if connection not in self._open:
            return
        self._idle[connection] = None
        size = connection.largest_read + connection.largest_response
        if size <= _SMALL_BYTES_MAX or connection.tls_transport is None:
            return
        self._grown_bytes += size - self._grown.get(connection, 0)
        self._grown[connection] = size
        while self._grown_bytes > IDLE_TLS_BUFFER_BYTES_MAX and len(self._grown) > 1:
            self._close(next(each for each in self._grown if each is not connection))

    def remove(self, connection: _Connection) -> None:
        self._open.discard(connection)
        if self._plaintext is not None:
            self._plaintext.on_disconnect(connection)
        self._forget(connection)

    def descriptors(self) -> list[int]:
        """Return the file descriptors of the open connections. Any thread may call this."""
        return [connection.descriptor for connection in list(self._open)]

    def log_malformed(self, remote: str | None, reason: str) -> None:
        """Log a malformed request, with rate limiting and without any of the request's content."""
        self._malformed_count += 1
        now = self._loop.time()
        if now - self._malformed_logged_at >= _LOG_INTERVAL_S:
            event(
                _log, "malformed_request", level=logging.WARNING,
                remote=remote, reason=reason, count=self._malformed_count,
            )  # fmt: skip
            self._malformed_count, self._malformed_logged_at = 0, now

    def _close_overdue_at(self, due_s: float) -> None:
        self._timer = self._loop.call_at(due_s, self._close_overdue, due_s)

    def _close_overdue(self, due_s: float) -> None:
        self._timer = None
        if self._loop.time() - due_s > _STALL_S:
            self._close_overdue_at(self._loop.time() + _STALL_S)
            return
        cutoff = self._loop.time() - HEAD_MS_MAX / 1_000
        for connection, since in list(self._awaiting_head.items()):
            if since > cutoff:
                self._close_overdue_at(since + HEAD_MS_MAX / 1_000)
                return
            self._close(connection)

    def _forget(self, connection: _Connection) -> None:
        self._awaiting_head.pop(connection, None)
        self._idle.pop(connection, None)
        self._grown_bytes -= self._grown.pop(connection, 0)

    def _close(self, connection: _Connection) -> None:
        self._forget(connection)
        if connection.tls_transport is not None:
            # An orderly shutdown would keep the buffers until the client confirms it.
            connection.tls_transport.abort()
        connection.is_dropped = True
        connection.force_close()
        if self.listener is not None:
            self.listener.abandon(connection)


class _Connection(web.RequestHandler):
    """An aiohttp connection handler that reports its state changes to `Connections`."""

    __slots__ = (
        "descriptor",
        "idle",
        "is_dropped",
        "largest_read",
        "largest_response",
        "tls_transport",
        "tracker",
        "unread_body",
    )

    tracker: Connections
    idle: bool
    """True while the connection is between two requests."""
    unread_body: Any
    """The previous request's body stream, if it was still incomplete when the response was sent."""

    def __init__(self, server: web.Server, **options: Any) -> None:
        super().__init__(server, **options)
        self.idle = False
        self.is_dropped = False
        self.descriptor = -1
        self.unread_body = None
        self.tls_transport: asyncio.Transport | None = None
        self.largest_read = self.largest_response = 0

    def connection_made(self, transport: Any) -> None:
        if transport.get_extra_info("ssl_object") is not None:
            self.tls_transport = transport
        if (sock := transport.get_extra_info("socket")) is not None:
            self.descriptor = sock.fileno()
        super().connection_made(transport)
        if self.is_dropped:  # before it had a transport to close
            self.force_close()

    def connection_lost(self, exc: BaseException | None) -> None:
        self.tracker.remove(self)
        self.tls_transport = None
        super().connection_lost(exc)

    def _refuse_early(self, data: bytes) -> bool:
        # aiohttp has a pending waiter only while it has no pipelined request to respond to.
        waiter, transport = getattr(self, "_waiter", None), self.transport
        if waiter is None or waiter.done() or not self.idle or self.unread_body is not None:
            return False
        if transport is None or transport.get_write_buffer_size():
            return False
        if (refusal := self.tracker.screen.refusal(data, closes=False)) is not None:
            transport.write(refusal)
        return refusal is not None

    def data_received(self, data: bytes) -> None:
        if self.tracker.screen.services and self._refuse_early(data):
            return
        if self.idle and (self.unread_body is None or self.unread_body.is_eof()):
            self.idle = False
            self.tracker.mark_awaiting_head(self)
        if len(data) > self.largest_read:
            self.largest_read = len(data)
            if self.idle:  # the rest of a rejected request's body
                self.tracker.mark_idle(self)
        super().data_received(data)

    def log_access(
        self, request: web.BaseRequest, response: web.StreamResponse, time: float | None
    ) -> None:
        """Mark the connection as idle. aiohttp calls this hook after it has sent a response."""
        self.unread_body = None if request.content.is_eof() else request.content
        self.largest_response = max(self.largest_response, response.body_length)
        if response.body_length > _SMALL_BYTES_MAX and isinstance(response, web.Response):
            response.body = None  # aiohttp keeps the response until the connection's next one.
        self.idle = True
        self.tracker.mark_idle(self)

    def log_exception(self, *args: Any, **options: Any) -> None:
        """Log an exception, except a malformed-body error, whose text would reveal the body."""
        if not isinstance(options.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **options)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a request that is not valid HTTP.

        aiohttp also calls this method for errors in request handlers. app.py handles those itself
        unless the client has disconnected, so this method sends no response for them.
        """
        if not isinstance(exc, HttpProcessingError):
            raise ConnectionResetError("the client has disconnected") from exc
        kind = type(exc).__name__
        self.tracker.log_malformed(request.remote, kind)
        response = problem_response(_Malformed(_TOO_LONG if kind == "LineTooLong" else _MALFORMED))
        response.force_close()
        return response


class Site(web.BaseSite):
    """An aiohttp listening site that limits the number of open HTTP connections."""

    def __init__(
        self,
        runner: web.AppRunner,
        host: str,
        port: int,
        keep_alive_s: float,
        plaintext: PlaintextClients | None = None,
        resources: Resources | None = None,
    ) -> None:
        super().__init__(runner)
        self._resources = resources
        self._plaintext = plaintext
        self._address = (host, port)
        self._keep_alive_s = keep_alive_s

    @property
    def name(self) -> str:
        return "http://{}:{}".format(*self._address)

    async def start(self) -> None:
        await super().start()
        server = self._runner.server
        assert server is not None
        connections = Connections(
            server, self._keep_alive_s, plaintext=self._plaintext, resources=self._resources
        )
        tls = self._plaintext.tls if self._plaintext else None
        self._server: TcpListener | None = await listen(  # type: ignore[assignment]
            *self._address,
            connections.reserve_capacity,
            connections.create_protocol,
            None if tls is None else lambda: tls.certificates.http_server,
        )
        connections.listener = self._server
        self._server.refuses = connections.refuses
        self._connections = connections

    @property
    def sockets(self) -> tuple[socket.socket, ...]:
        """The listening sockets."""
        return self._server.sockets if self._server is not None else ()

    def shut_down_connections(self) -> None:
        """End all connections from another thread. The event loop closes them when it next runs."""
        for descriptor in self._connections.descriptors():
            with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
                stack.callback(os.close, copy := os.dup(descriptor))
                sock = socket.socket(fileno=copy)
                stack.callback(sock.detach)
                # The event loop may have resumed, and reused the descriptor for something else.
                if sock.getsockname()[1:2] == self._address[1:]:
                    sock.shutdown(socket.SHUT_RDWR)

    async def stop(self) -> None:
        acceptor = self._server
        await super().stop()
        if acceptor is not None:
            await acceptor.wait_closed()
