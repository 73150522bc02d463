"""The stream protocol: multiplexed requests over a WebSocket (RFC 6455).

A client message is a msgpack array of `[request_id, op, args]`. The node responds with arrays of
`[request_id, status, result]`, and batches several responses into one WebSocket message. Request id
0 marks an unsolicited message from the node (a push). This layer is the same for the lock, queue
and cache services. Each service implements its operations in a StreamSession.

Close codes:

* 1001: the node is shutting down, is cut off from the cluster, has a stalled disk, or has joined
  another installation. Requests without a response were not accepted.
* 1002: a violation of RFC 6455.
* 1003: a text message.
* 1007: a message that does not follow this protocol.
* 1008: the client's token has expired, or was removed or narrowed. Requests without a response may
  have been executed.
* 1009: a message larger than STREAM_MESSAGE_BYTES_MAX.
* 1011: an internal error.
* 1012: the node is shutting down. Requests without a response may have been executed.

Requests start when the admission control allows it (stream_admission.py).
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from time import perf_counter
from typing import Any, Final, Protocol, cast
from weakref import WeakSet

import msgspec
from aiohttp import web

from dss.base.client_identity import parse_identity
from dss.base.compact_encoding import (
    COMPACT_ENCODING,
    ENCODING_HEADER,
    HINTS_HEADER,
    SECRETS_HEADER,
)
from dss.base.errors import DssError, Indeterminate, Invalid
from dss.base.installation import INSTALLATION_HEADER, differ
from dss.base.limits import STREAM_HEARTBEAT_S, STREAM_MESSAGE_BYTES_MAX, STREAM_OUTBOX_BYTES_MAX
from dss.base.overload import BACKLOG_OP
from dss.base.websocket import GOING_AWAY, INVALID_DATA, Pongs, WebSocketConnection
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.routes import Handler, Operation
from dss.server.api.common.stream_admission import Request, StreamFlow, urgent_names
from dss.server.api.common.websocket_handshake import upgrade
from dss.server.common.internal_limits import SMALL_REQUEST_BYTES
from dss.server.core.machine import DECODE_ERRORS
from dss.server.observe.logs import log_unexpected
from dss.server.observe.metrics import Registry
from dss.server.observe.traffic import ERROR_STATUS_MIN, StreamMetrics
from dss.server.services.admission.control import AdmissionControl

STREAM_CLOSE_S: Final = 2.0
"""How long a closing stream waits for the client's half of the closing handshake."""


class StreamSession(Protocol):
    """A service's handler for the requests of one WebSocket connection."""

    def submit(self, requests: Sequence[Request], payload: bytes | None) -> None:
        """Execute admitted requests. Each gets exactly one response, now or later.

        Args:
            payload: the encoded requests, if they are a whole message.
        """

    def end(self) -> None:
        """Clean up after the connection has closed. Called once; later responses are discarded.

        The session must break its reference cycles: see `StreamConnection.end`.
        """


POLICY_VIOLATION: Final = 1008
SERVICE_RESTART: Final = 1012
INTERNAL_ERROR: Final = 1011
_SHUTDOWN_REASON: Final = "this node is shutting down"
ISOLATED_REASON: Final = "this node is cut off from the other nodes"
_REVOKED_REASON: Final = "the token has expired, or was removed or narrowed"
ISOLATION_GRACE_S: Final = 0.1
"""How long a node that is cut off from the cluster lets accepted requests finish. After that, the
node reports their outcome as unknown. Most requests fail within this time with a definite "not
executed" error.
"""
ADMISSION_CHECK: Final = web.AppKey[Callable[[], DssError | None]]("refusal")
"""The aiohttp application key for a function that decides whether to accept a new WebSocket. It
returns the error to reject the connection with, or None to accept it.
"""
ADMISSION: Final = web.AppKey("admission", AdmissionControl)
"""The aiohttp application key for the node's admission control."""
INSTALLATION_ID: Final = web.AppKey[Callable[[], str]]("installation_id")
"""The aiohttp application key for a function that returns the node's installation id, or ""."""
STREAM_METRICS: Final = web.AppKey("stream_metrics", StreamMetrics)
"""The aiohttp application key for the metrics that all its WebSockets update."""

_log = logging.getLogger("dss.http")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Request]).decode
_Response = tuple[int, int, Any]
_Submit = Callable[[Sequence[Request], bytes | None], None]


class StreamConnection:
    """One client's WebSocket connection. It implements engine.ports.Sink.

    It reads from and writes to the asyncio transport directly, so that neither receiving nor
    sending a message needs a task or an await.
    """

    __slots__ = (
        "__weakref__",
        "_admission",
        "_arrivals_s",
        "_flush_scheduled",
        "_metrics",
        "_pending",
        "_responses",
        "_submit",
        "_websocket",
        "app",
        "caller",
        "compact",
        "draining",
        "flow",
        "identity",
        "installation",
        "reads_secrets",
        "transport",
        "wants_hints",
    )

    def __init__(
        self,
        app: web.Application,
        transport: asyncio.Transport,
        caller: Caller,
        urgent_ops: frozenset[str],
    ) -> None:
        self.app = app
        self.caller = caller
        self.transport = transport
        self.identity = ("", "", "")
        """The id, name and process in the client's handshake, each "" if it sent none."""
        self.installation = ""
        """The installation id that either side named in the handshake, or ""."""
        self._websocket = WebSocketConnection(
            transport,
            self._on_message,
            message_bytes_max=STREAM_MESSAGE_BYTES_MAX,
            unread_bytes_max=STREAM_OUTBOX_BYTES_MAX,
            heartbeat_s=STREAM_HEARTBEAT_S,
            close_s=STREAM_CLOSE_S,
        )
        self._submit: _Submit | None = None
        self._metrics = app.get(STREAM_METRICS) or StreamMetrics(Registry())
        self._admission = app.get(ADMISSION) or AdmissionControl()
        self.flow = StreamFlow(self._admission, transport, self._websocket, self, urgent_ops)
        self._pending = self.flow.pending
        self._arrivals_s: dict[int, float] = {}
        """When the first request of each message arrived. Timing all would cost too much."""
        self._flush_scheduled = False
        self._responses: list[_Response] = []
        self.compact = False
        """True if the client requested the compact format for responses to batched queue
        operations.
        """
        self.reads_secrets = False
        """True if the client sent SECRETS_HEADER."""
        self.wants_hints = False
        self.draining = False
        """True once the connection ignores new requests and only finishes the accepted ones."""

    async def serve(self, request: web.Request, submit: _Submit) -> None:
        """Pass incoming messages to `submit` until the connection closes."""
        self._submit = submit
        # aiohttp only calls feed_data and feed_eof on a parser.
        request.protocol.set_parser(cast(Any, self._websocket))
        await asyncio.shield(self._websocket.closed)

    def _on_message(self, payload: bytes) -> None:
        if self.flow.upload_bytes:
            self._admission.memory.end_upload(self.flow)
        if self.draining:
            return
        try:
            requests = _decode(payload)
        except DECODE_ERRORS as error:
            self.close(INVALID_DATA, f"a message must be [[request_id, op, args], …]: {error}")
            return
        if not requests:
            return
        first, op, _ = requests[0]
        self._metrics.requests.value += len(requests)
        self._arrivals_s[first] = perf_counter()
        is_alone = len(requests) == 1 and not self._pending and len(payload) <= SMALL_REQUEST_BYTES
        if is_alone and self._admission.free_passes and first and op != BACKLOG_OP:
            self._admission.free_passes -= 1
            self._pending[first] = self.flow.free_pass
            self.execute(requests, payload)
            return
        try:
            self.flow.submit(requests, payload)
        except Invalid as error:
            self.close(INVALID_DATA, error.message)

    def execute(self, requests: Sequence[Request], payload: bytes | None) -> None:
        """Pass admitted requests to the session."""
        assert self._submit is not None
        try:
            self._submit(requests, payload)
        except Exception as bug:
            log_unexpected(_log, "stream", bug)
            self.close(INTERNAL_ERROR, "internal error; the node's log has the cause")

    @property
    def in_flight(self) -> int:
        return len(self._pending)

    @property
    def is_open(self) -> bool:
        """True if a response can still be sent."""
        return self._websocket.is_open

    @property
    def unread_bytes(self) -> int:
        """The number of bytes that are buffered because the client has not read them yet."""
        return self._websocket.unsent_bytes

    @property
    def is_congested(self) -> bool:
        """True if the client must read its responses before it gets any more."""
        return self._admission.memory.is_congested(self.flow)

    def skip_timing(self, request_id: int) -> None:
        """Omit a request from the latency metric, because it can wait for other clients."""
        self._arrivals_s.pop(request_id, None)

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Queue a response for the next flush. After the connection has closed, it is discarded."""
        job = self._pending.pop(request_id, None)
        if job is None:
            return
        left = job.left = job.left - 1
        if not left:
            self._admission.finish(job)
        elif left == 1 and job.size > SMALL_REQUEST_BYTES:  # The last one may be a long poll.
            self._admission.memory.release(job, job.size - SMALL_REQUEST_BYTES)
        if request_id in self._arrivals_s:
            self._metrics.latency.observe(perf_counter() - self._arrivals_s.pop(request_id))
        if status >= ERROR_STATUS_MIN:
            self._metrics.error_counter(status).inc()
        self._responses.append((request_id, status, body))

    def push(self, body: Any) -> None:
        """Queue an unsolicited message, with request id 0, for the next flush."""
        self._responses.append((0, 200, body))

    def flush(self) -> None:
        """Send all queued responses as one message, or as several if they exceed the size limit."""
        if self._responses:
            self._send_responses()
            if self.draining:
                self._close_if_idle()

    def flush_soon(self) -> None:
        """Flush in the next event loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._websocket.loop.call_soon(self._flush_now)

    def _flush_now(self) -> None:
        self._flush_scheduled = False
        self.flush()

    def _send_responses(self) -> None:
        responses = self._responses
        if responses:
            self._responses = []
            self._send(responses)

    def watch_pongs(self) -> Pongs:
        return Pongs(self._websocket)

    def drain(self) -> None:
        """Stop accepting requests, and close as soon as all accepted ones have their response."""
        self.draining = True
        self.flow.withdraw_waiting()
        self._close_if_idle()

    def _close_if_idle(self) -> None:
        if not self._pending:
            self._send_responses()  # or the client would resend completed requests to another node
            self.close(GOING_AWAY, _SHUTDOWN_REASON)

    async def stop(self) -> None:
        """Close immediately for a node shutdown, and wait until the close completes."""
        if self.draining:  # Only GOING_AWAY lets the client resend the requests that were ignored.
            self.evict(_SHUTDOWN_REASON)
        else:
            self._send_responses()
            self.close(SERVICE_RESTART if self._pending else GOING_AWAY, _SHUTDOWN_REASON)
        await asyncio.shield(self._websocket.closed)

    def evict(self, reason: str) -> None:
        """Close the connection because this node cannot serve it.

        Requests in flight fail with 504, which means that their outcome is unknown.
        """
        unknown_outcome = Indeterminate(
            f"{reason}: the request may or may not have been executed"
        ).body()
        self.flow.withdraw_waiting()
        for request_id in list(self._pending):
            self.respond(request_id, Indeterminate.status, unknown_outcome)
        self._send_responses()
        self.close(GOING_AWAY, reason)

    def _discard_pending(self) -> None:
        """Forget all in-flight requests and queued responses, because the connection is closing."""
        self.flow.close()
        self._responses.clear()

    def abort(self) -> None:
        """Drop the connection without a closing handshake."""
        self._discard_pending()
        self._websocket.abort()

    def end(self) -> None:
        """Abort the connection, and break its reference cycles. Call this when `serve` has ended.

        Only a full garbage collection frees the cycles of a connection that has lived long. A node
        runs those so rarely that the closed connections could occupy hundreds of MiB.
        """
        self.abort()
        self._submit = None
        self.flow.detach()

    def close(self, code: int, reason: str) -> None:
        """Start the closing handshake. A client that ignores it is dropped after STREAM_CLOSE_S."""
        self._discard_pending()
        self._websocket.close(code, reason)

    def _send(self, responses: list[_Response]) -> None:
        message = _encode(responses)
        if len(message) > STREAM_MESSAGE_BYTES_MAX and len(responses) > 1:
            middle = len(responses) // 2
            self._send(responses[:middle])
            self._send(responses[middle:])
            return
        self._websocket.send(message)
        if self._websocket.closed.done():
            self._discard_pending()
        elif self.flow.unread_bytes or self._websocket.left_bytes:
            self.flow.note_sent()


_connections: WeakSet[StreamConnection] = WeakSet()
_stopping_apps: WeakSet[web.Application] = WeakSet()


def drain_streams_permanently(app: web.Application) -> None:
    """Drain the WebSockets, and also each one that a client still opens on a kept connection."""
    _stopping_apps.add(app)
    drain_streams(app)


def drain_streams(app: web.Application) -> None:
    """Start a graceful shutdown of all WebSocket connections. Each one closes once it is idle."""
    for connection in _connections_of(app):
        connection.drain()


def evict_streams(app: web.Application, reason: str) -> None:
    """Close all WebSockets because this node cannot serve them, so that clients go elsewhere.

    Requests in flight get ISOLATION_GRACE_S to finish. Any that remain fail with 504 (outcome
    unknown).
    """
    drain_streams(app)

    def close_remaining() -> None:
        for connection in _connections_of(app):
            if connection.draining:
                connection.evict(reason)

    asyncio.get_running_loop().call_later(ISOLATION_GRACE_S, close_remaining)


def evict_foreign_streams(app: web.Application) -> None:
    """Close the WebSockets that were opened to another installation than the node's current one."""
    own = app[INSTALLATION_ID]()
    for connection in _connections_of(app):
        if differ(own, connection.installation):
            connection.draining = True
            connection.evict(f"this node has joined installation {own}")


async def close_streams(app: web.Application) -> None:
    """Close all remaining WebSockets immediately. Register this in `app.on_shutdown`."""
    await asyncio.gather(*(connection.stop() for connection in _connections_of(app)))


def _connections_of(app: web.Application) -> list[StreamConnection]:
    return [connection for connection in _connections if connection.app is app]


def session_handler(
    create_session: Callable[[StreamConnection], StreamSession],
    operations: Iterable[Operation],
) -> Handler:
    """Return the handler of a WebSocket route, which creates one StreamSession per connection.

    Args:
        operations: the records of the stream's operations, which say which of them are urgent.
    """
    urgent_ops = urgent_names(operations)

    async def handle(request: web.Request) -> web.StreamResponse:
        admission_check = request.app.get(ADMISSION_CHECK)
        if admission_check is not None and (error := admission_check()) is not None:
            raise error
        installation = request.app.get(INSTALLATION_ID, str)()
        response = await upgrade(request, installation)
        transport = request.transport
        if transport is None or transport.is_closing():  # it closed during the handshake
            return response
        caller = caller_of(request)
        connection = StreamConnection(request.app, transport, caller, urgent_ops)
        if caller.token is not None:  # app.py removes the entry when this handler returns
            revoke = partial(connection.close, POLICY_VIOLATION, _REVOKED_REASON)
            caller.token.connections[transport] = revoke
        connection.compact = request.headers.get(ENCODING_HEADER) == COMPACT_ENCODING
        connection.reads_secrets = SECRETS_HEADER in request.headers
        connection.wants_hints = HINTS_HEADER in request.headers
        connection.identity = parse_identity(request.headers)
        connection.installation = installation or request.headers.get(INSTALLATION_HEADER, "")
        _connections.add(connection)
        session = create_session(connection)
        try:
            if request.app in _stopping_apps:
                connection.drain()
            await connection.serve(request, session.submit)
        finally:
            connection.end()
            session.end()
            _connections.discard(connection)
        return response

    return handle
