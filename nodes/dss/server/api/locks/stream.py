"""The server side of one client's `locks:stream` WebSocket."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import Forbidden, Unauthenticated
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.routes import Route, stream_table
from dss.server.api.common.stream import StreamConnection, session_handler
from dss.server.api.common.stream_admission import Request
from dss.server.api.locks import events, operations
from dss.server.api.locks import scopes as lock_scopes
from dss.server.config.scopes import LOCK_READ
from dss.server.core.locks.commands import CLIENT_CODEC
from dss.server.services.locks.disconnects import Waiting
from dss.server.services.locks.service import LockService

HINT_EVERY_MESSAGES: Final = 64
"""How often a node checks whether a connection needs a leader hint. Clients with little traffic
thus move late, and do not all reconnect to a leader that has just been elected.
"""
OPERATIONS: Final = stream_table(
    *operations.ROUTES, operations.WATCH_SESSION, events.FOLLOW, events.UNFOLLOW
)


class LockStream:
    """Passes one WebSocket's requests to the lock service, and sends responses and notifications.

    It tracks the requests that are waiting for a lock, so that they can be cancelled on disconnect.
    Implements `api.stream.StreamSession` and `services.locks.service.LockSink`.
    """

    __slots__ = (
        "_connection", "_decode", "_ended", "_hinted", "_messages", "_service", "_waits", "flush",
    )  # fmt: skip

    def __init__(self, service: LockService, connection: StreamConnection) -> None:
        self._service = service
        self._connection = connection
        self.flush = connection.flush
        self._waits: dict[int, Waiting] = {}
        self._ended = False
        self._messages = 0
        self._hinted: str | None = None
        # A token that gains a scope loses its connections, so other tokens never need the check.
        self._decode: Callable[[str, msgspec.Raw], Any] = CLIENT_CODEC.decode_args
        if connection.caller.scope is not None:
            self._decode = partial(_decode_and_authorize, connection)

    def submit(self, requests: Sequence[Request], payload: bytes | None) -> None:
        """Pass the client's requests to the lock service."""
        process = self._connection.identity[2]
        self._service.submit_stream(self, requests, payload, self._decode, process)
        if requests[0][0] in self._waits:
            self._connection.skip_timing(requests[0][0])
        self._messages += 1
        if not self._messages % HINT_EVERY_MESSAGES and self._connection.wants_hints:
            self._hint_leader()

    def _hint_leader(self) -> None:
        """Notify the client, once for each leader, that this node forwards its requests."""
        leader = self._service.remote_leader()
        if leader is not None and leader != self._hinted:
            self._connection.push({"event": "leader_hint", "leader": leader})
        self._hinted = leader

    def end(self) -> None:
        """Handle the client's disconnect.

        If the client was waiting for locks, it has a grace period to reconnect and resume waiting.
        After that, its waits are cancelled.
        """
        self._ended = True
        self._service.stream_ended(self, self._waits)

    def track_wait(self, request_id: int, command: Waiting) -> None:
        """Record a request that may wait for a lock, so that a disconnect can cancel the wait."""
        self._waits[request_id] = command

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Queue a response for the client.

        If the response grants a lock but the client has disconnected, the lock service releases the
        lock after a grace period. The exception is a request with a deduplication number (`seq`):
        its lock stays held, because the client's retry will receive the same grant.
        """
        if self._waits:
            wait = self._waits.pop(request_id, None)
            if self._ended and wait is not None and status == 200:
                self._service.disconnects.on_undelivered_grant(wait, body)
        if status == 409:
            status, body = lock_scopes.redact((status, body), self._connection.caller)
        self._connection.respond(request_id, status, body)

    @property
    def unread_bytes(self) -> int:
        """The number of bytes buffered for the client that it has not read yet."""
        return self._connection.unread_bytes

    def readable_prefixes(self) -> tuple[str, ...]:
        """Return the prefixes of the lock names that the client's token may currently read."""
        return self._connection.caller.prefixes(LOCK_READ)

    def push(self, body: Any) -> None:
        """Queue a push notification for the client."""
        self._connection.push(body)


def _decode_and_authorize(connection: StreamConnection, op: str, args: bytes | msgspec.Raw) -> Any:
    command, caller = CLIENT_CODEC.decode_args(op, args), connection.caller
    try:
        caller.authorize(OPERATIONS.get(op), command)
    except (Forbidden, Unauthenticated) as error:
        caller.audit_denial(op, error)
        raise
    return lock_scopes.restrict(command, caller)


def stream_route(service: LockService) -> Route:
    """Return the route that opens a WebSocket for lock requests."""
    return Route(
        id="open_lock_stream",
        method="GET",
        path="/v1/locks:stream",
        handler=session_handler(partial(LockStream, service), OPERATIONS.values()),
        status=101,
        errors=(400, 503),
        permission=ANY_TOKEN,
        summary="Open a WebSocket for batched msgpack requests: [request_id, op, args]",
    )
