"""The connections of a node's HTTP port: how many, how long one may be silent, what is not HTTP.

A connection is in a request, between two, or it owes a request's head. Those without a request
make room for others, the one that owes a head first, then the one that has been idle longest; a
request (a long poll, an event stream, a WebSocket, a slow upload) never does. A body's own times
are problem.py's.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from dss.api.problem import problem_response
from dss.base.errors import DssError
from dss.base.limits import HEAD_MS_MAX, IDLE_CONNECTIONS_MAX
from dss.observe.logs import event
from dss.transport.accept import (
    ACCEPT_RETRY_S,
    EVICTION_DELAY_S,
    EVICTION_GRACE_S,
    TcpListener,
    connections_max,
    listen,
)

_QUIET_S: Final = 1.0
"""Malformed requests leave one line in so long, with their number."""
_TOO_LONG: Final = "a line or a header of the request's head is longer than 8,190 bytes"
_MALFORMED: Final = (
    "the request's head is not HTTP/1.1. Look for a control character in a header, such as the "
    "carriage return that a file with Windows line ends leaves behind a token"
)

_log = logging.getLogger("dss.http")


class _Malformed(DssError):
    """What the parser refused. Its own words quote the request, with the token in it."""

    code = "malformed_request"
    status = 400


class Connections:
    """All connections of one application.

    Args:
        open_max: how many there may be; default: what the process's limit of open files leaves.
    """

    def __init__(self, server: web.Server, keep_alive_s: float, open_max: int = 0) -> None:
        self._server = server
        self._keep_alive_s = keep_alive_s
        self._open_max = open_max or connections_max()
        self._loop = asyncio.get_running_loop()
        self._open: set[_Connection] = set()
        self._heads: dict[_Connection, float] = {}
        """Those that owe a head, and since when; the oldest first."""
        self._idle: dict[_Connection, None] = {}
        """Those between two requests, the longest first."""
        self._timer: asyncio.TimerHandle | None = None
        self._malformed = 0
        self._malformed_at = -_QUIET_S
        server.request_handler = self._counted(server.request_handler)

    def _counted(
        self, handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]
    ) -> Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]:
        heads, idle = self._heads, self._idle

        def handle(request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
            connection = request.protocol
            if heads.pop(connection, None) is None:  # type: ignore[call-overload]
                idle.pop(connection, None)  # type: ignore[call-overload]
            connection.waits = False  # type: ignore[attr-defined]
            return handler(request)

        return handle

    def make(self) -> asyncio.Protocol:
        """The protocol of one more."""
        connection = _Connection(
            self._server,
            loop=self._loop,
            access_log=None,
            keepalive_timeout=self._keep_alive_s,
        )
        connection.all = self
        self._open.add(connection)
        self.owes_head(connection)
        return connection

    def room(self) -> float:
        """See transport.accept.Room."""
        without_request = len(self._heads) + len(self._idle)
        if len(self._open) < self._open_max and without_request < IDLE_CONNECTIONS_MAX:
            return 0.0
        leaver = next(iter(self._heads), None)
        if leaver is None or self._heads[leaver] + EVICTION_GRACE_S > self._loop.time():
            leaver = next(iter(self._idle), None)
        if leaver is None:
            return ACCEPT_RETRY_S
        self._close(leaver)
        return EVICTION_DELAY_S

    def owes_head(self, connection: _Connection) -> None:
        """It is new, or has begun to ask for something."""
        self._idle.pop(connection, None)
        now = self._heads[connection] = self._loop.time()
        if self._timer is None:
            self._timer = self._loop.call_at(now + HEAD_MS_MAX / 1_000, self._close_late)

    def is_idle(self, connection: _Connection) -> None:
        """Its request has been answered."""
        self._idle[connection] = None

    def lost(self, connection: _Connection) -> None:
        self._open.discard(connection)
        self._heads.pop(connection, None)
        self._idle.pop(connection, None)

    def malformed(self, remote: str | None, reason: str) -> None:
        """Say so, without a word of the request; not for each one of a flood."""
        self._malformed += 1
        now = self._loop.time()
        if now - self._malformed_at >= _QUIET_S:
            event(
                _log, "malformed_request", level=logging.WARNING,
                remote=remote, reason=reason, count=self._malformed,
            )  # fmt: skip
            self._malformed, self._malformed_at = 0, now

    def _close_late(self) -> None:
        self._timer = None
        late = self._loop.time() - HEAD_MS_MAX / 1_000
        for connection, since in list(self._heads.items()):
            if since > late:
                self._timer = self._loop.call_at(since + HEAD_MS_MAX / 1_000, self._close_late)
                return
            self._close(connection)

    def _close(self, connection: _Connection) -> None:
        self._heads.pop(connection, None)
        self._idle.pop(connection, None)
        connection.force_close()


class _Connection(web.RequestHandler):
    """aiohttp's, which tells `Connections` where it stands."""

    __slots__ = ("all", "rest", "waits")

    all: Connections
    waits: bool
    """Between two requests."""
    rest: Any
    """What was not there yet of the last request's body when it was answered."""

    def __init__(self, server: web.Server, **options: Any) -> None:
        super().__init__(server, **options)
        self.waits = False
        self.rest = None

    def connection_lost(self, exc: BaseException | None) -> None:
        self.all.lost(self)
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self.waits and (self.rest is None or self.rest.is_eof()):
            self.waits = False
            self.all.owes_head(self)
        super().data_received(data)

    def log_access(
        self, request: web.BaseRequest, response: web.StreamResponse, time: float | None
    ) -> None:
        """Called when an answer has left."""
        self.rest = None if request.content.is_eof() else request.content
        self.waits = True
        self.all.is_idle(self)

    def log_exception(self, *args: Any, **options: Any) -> None:
        """Not what is wrong with a body whose request has been answered: the words quote it."""
        if not isinstance(options.get("exc_info"), web.RequestPayloadError):
            super().log_exception(*args, **options)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answer what is not HTTP. The rest has been answered and logged in app.py, unless nobody
        could hear it: its client has gone."""
        if not isinstance(exc, HttpProcessingError):
            raise ConnectionResetError("nobody is there to be answered") from exc
        kind = type(exc).__name__
        self.all.malformed(request.remote, kind)
        response = problem_response(_Malformed(_TOO_LONG if kind == "LineTooLong" else _MALFORMED))
        response.force_close()
        return response


class Site(web.BaseSite):
    """A runner's port whose connections are bounded."""

    def __init__(self, runner: web.AppRunner, host: str, port: int, keep_alive_s: float) -> None:
        super().__init__(runner)
        self._at = (host, port)
        self._keep_alive_s = keep_alive_s

    @property
    def name(self) -> str:
        return "http://{}:{}".format(*self._at)

    async def start(self) -> None:
        await super().start()
        server = self._runner.server
        assert server is not None
        connections = Connections(server, self._keep_alive_s)
        self._server: TcpListener | None = await listen(
            *self._at, connections.room, connections.make
        )

    async def stop(self) -> None:
        acceptor = self._server
        await super().stop()
        if acceptor is not None:
            await acceptor.wait_closed()
