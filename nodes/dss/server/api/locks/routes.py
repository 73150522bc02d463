"""The HTTP routes for sessions and locks.

Each handler parses the request, calls the service and renders the result. Names in paths are
percent-encoded. A client that disconnects while waiting loses its position in the wait queue after
a grace period.
"""

from __future__ import annotations

import asyncio
from hashlib import blake2b
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.client_identity import PROCESS_HEADER, parse_identity
from dss.base.errors import DssError, Invalid, Unavailable
from dss.base.limits import LABEL_CHARS_MAX
from dss.server.api.common import permissions
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import is_disconnected, path_name, read_json
from dss.server.api.common.routes import Route
from dss.server.api.common.stream import session_handler
from dss.server.api.locks import events as lock_events
from dss.server.api.locks import schemas
from dss.server.api.locks import scopes as lock_scopes
from dss.server.api.locks.schemas import read_command
from dss.server.api.locks.stream import LockStream
from dss.server.config.scopes import LOCK_ACQUIRE, LOCK_BREAK, LOCK_READ
from dss.server.config.tokens import ADMIN
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Break,
    Cancel,
    Confirm,
    Downgrade,
    ExplainLock,
    GetLock,
    GetSession,
    ListLocks,
    ListWaits,
    LockHistory,
    Release,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
    Upgrade,
    VerifyToken,
    Write,
)
from dss.server.services.locks.disconnects import Waiting
from dss.server.services.locks.service import LockService

KEY_HEADER: Final = "Idempotency-Key"
KEY_HEADERS: Final = {
    KEY_HEADER: "Makes the request safe to retry: for 10 minutes, a retry with the same key gets "
    "the original response and is not executed again."
}
_PROCESS_HEADERS: Final = {
    PROCESS_HEADER: "The client's `host:pid`, percent-encoded, for the console and the CLI."
}
_WRITE_ERRORS: Final = (429, 503, 504)
"""The error statuses of any write: overloaded, no quorum, and outcome unknown."""
_SESSION_WRITE_ERRORS: Final = (409, *_WRITE_ERRORS)
"""The HTTP error statuses of a write within a lock session. 409 reports conflicts such as an
expired session or a lock timeout.
"""
DISCONNECT_POLL_INTERVAL_S: Final = 1.0
"""How often a handler that waits for a lock checks whether its client is still connected."""
CLIENT_CLOSED_REQUEST: Final = 499
"""The status, known from nginx, that the metrics show for a wait that its client abandoned. No
client receives it. A 503 would count as a server error.
"""


def idempotency_key(request: web.Request) -> str:
    """Return the Idempotency-Key header, or "" if absent. Raise Invalid if it is malformed.

    Each scoped token has keys of its own. Otherwise it could repeat another client's key, and
    receive that client's session id.
    """
    key = request.headers.get(KEY_HEADER, "")
    if not key:
        return key
    if len(key) > LABEL_CHARS_MAX or not key.isascii() or not key.isprintable():
        raise Invalid(f"{KEY_HEADER} has at most {LABEL_CHARS_MAX} printable ASCII characters")
    caller = caller_of(request)
    if caller.scope is None:
        return key
    key = f"{caller.name}\t{key}"  # No client's own key can contain a tab.
    return key if len(key) <= LABEL_CHARS_MAX else blake2b(key.encode(), digest_size=32).hexdigest()


def _key_of(request: web.Request, command: Write) -> str:
    """Return the request's Idempotency-Key header, or "" if it has none.

    The command's sequence number (`seq`) is another way to deduplicate retries. Raise Invalid if
    the request uses both.
    """
    key = idempotency_key(request)
    sequenced: int = getattr(command, "seq", 0)
    if key and sequenced:
        raise Invalid(f"use either {KEY_HEADER} or seq to deduplicate a request, not both")
    return key


class _Handlers:
    """The request handlers of the lock API, one method per route."""

    def __init__(self, service: LockService) -> None:
        self._service = service

    async def _write(
        self, request: web.Request, command: Write, *, valid: bool = True
    ) -> web.Response:
        """Propose a lock command through Raft, and return its result as an HTTP response.

        Args:
            valid: True if `read_command` has already validated the command.
        """
        key = _key_of(request, command)
        return result_response(*await self._service.write(command, key, valid=valid))

    async def _wait(self, request: web.Request, command: Waiting) -> Any:
        """Execute a command that may wait for a lock, and return the HTTP response.

        If the client disconnects first, the lock service cleans up after a grace period: it cancels
        the wait, and releases a lock that was granted meanwhile unless a retry can still receive
        it.
        """
        key = _key_of(request, command)
        pending = asyncio.ensure_future(self._service.write(command, key, valid=True))
        disconnected = False
        if command.wait_ms > DISCONNECT_POLL_INTERVAL_S * 1_000:
            while not pending.done() and not disconnected:
                await asyncio.wait((pending,), timeout=DISCONNECT_POLL_INTERVAL_S)
                disconnected = is_disconnected(request)
            if disconnected:
                self._service.disconnects.on_http_disconnect(command, pending, bool(key))
        result = await pending
        if not disconnected and is_disconnected(request):
            self._service.disconnects.on_http_disconnect(command, pending, bool(key))
        if disconnected and result[0] == Unavailable.status:
            return web.Response(status=CLIENT_CLOSED_REQUEST)
        return result_response(*lock_scopes.redact(result, caller_of(request)))

    # --- sessions -----------------------------------------------------------------------

    async def create_session(self, request: web.Request) -> web.Response:
        command = await read_command(request, SessionCreate)
        _, _, process = parse_identity(request.headers)
        return await self._write(request, self._service.new_session(command, process))

    async def get_session(self, request: web.Request) -> web.Response:
        return await self._read(GetSession(path_name(request, "session")))

    async def keepalive(self, request: web.Request) -> web.Response:
        command = SessionKeepalive(path_name(request, "session"))
        return await self._write(request, command, valid=False)

    async def end_session(self, request: web.Request) -> web.Response:
        command = SessionEnd(path_name(request, "session"))
        return await self._write(request, command, valid=False)

    # --- acquiring and releasing --------------------------------------------------------

    async def acquire(self, request: web.Request) -> Any:
        command = await read_command(request, Acquire)
        response = await self._wait(request, command)
        if not command.owner:
            self._service.warn_if_reentered(command)
        return response

    async def acquire_many(self, request: web.Request) -> Any:
        command = await read_command(request, AcquireMany)
        caller_of(request).authorize(permissions.LOCKS["acquire_many"], command)
        return await self._wait(request, command)

    async def release(self, request: web.Request) -> web.Response:
        command = await read_command(request, Release)
        if not command.owner:  # A follower may have responded to the acquire before applying it.
            self._service.warn_if_reentered(command)
        return await self._write(request, command)

    async def upgrade(self, request: web.Request) -> Any:
        return await self._wait(request, await read_command(request, Upgrade))

    async def downgrade(self, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Downgrade))

    async def confirm(self, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Confirm))

    async def cancel(self, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Cancel))

    async def break_lock(self, request: web.Request) -> web.Response:
        name = path_name(request)
        if "token" in request.query or "tokens" in request.query:
            raise Invalid(
                "this route releases the lock from all of its holders, so nothing was done. To "
                'name the holder, use POST /v1/locks/{name}/break with {"tokens": [TOKEN]}'
            )
        reason = request.query.get("reason", "")
        if len(reason) > LABEL_CHARS_MAX:
            raise Invalid(f"reason has at most {LABEL_CHARS_MAX} characters")
        return await self._break(request, name, reason)

    async def break_holders(self, request: web.Request) -> web.Response:
        """Force-release a lock from the given holders only.

        This is a route of its own, because an older node would ignore a condition on the DELETE
        route, and release the lock from whichever client holds it.
        """
        name, body = path_name(request), await read_json(request, schemas.BreakRequest)
        return await self._break(request, name, body.reason, tuple(body.tokens))

    async def _break(
        self, request: web.Request, name: str, reason: str, tokens: tuple[int, ...] = ()
    ) -> web.Response:
        """Force-release a lock. The audit log and the lock's history record the caller."""
        caller = caller_of(request)
        command, key = Break(name, caller.name, reason, tokens), idempotency_key(request)
        try:
            status, body = await self._service.write(command, key)
        except DssError as error:  # after a 504, the lock may still have been released
            status, body = error.status, error.body()
        broken = body.get("broken", [])
        caller.audit("lock_broken", lock=name, reason=reason, status=status, broken=broken)
        return result_response(status, body)

    # --- reads --------------------------------------------------------------------------

    async def _read(self, query: Any) -> web.Response:
        return result_response(*await self._service.read(query))

    async def _read_lock(self, request: web.Request, query: GetLock) -> web.Response:
        """Read one lock. Session ids are redacted unless the caller is an unscoped administrator.

        A session's id gives access to all its locks, including those outside a token's scope.
        """
        caller = caller_of(request)
        unredacted = caller.token is not None and caller.token.role == ADMIN and not caller.scope
        query = lock_scopes.restrict(query, caller)
        return result_response(*await self._service.read(query, unredacted=unredacted))

    async def get_lock(self, request: web.Request) -> web.Response:
        return await self._read_lock(request, GetLock(path_name(request)))

    async def explain(self, request: web.Request) -> web.Response:
        return await self._read_lock(request, ExplainLock(path_name(request)))

    async def history(self, request: web.Request) -> web.Response:
        return await self._read(LockHistory(path_name(request)))

    async def verify(self, request: web.Request) -> web.Response:
        return await self._read(await read_command(request, VerifyToken))

    async def list_locks(self, request: web.Request) -> web.Response:
        try:
            query = msgspec.convert(dict(request.query), ListLocks, strict=False)
        except msgspec.ValidationError as error:
            raise Invalid(f"query: {error}") from error
        caller = caller_of(request)
        caller.authorize(permissions.LOCKS["list"], query)
        return await self._read(lock_scopes.restrict(query, caller))

    async def list_waits(self, request: web.Request) -> web.Response:
        return await self._read(lock_scopes.restrict(ListWaits(), caller_of(request)))


LIST_QUERY: Final = {
    "prefix": "Only list locks whose names start with this prefix.",
    "limit": "The page size, from 1 to 1,000. The default is 100.",
    "cursor": "The `next` value of the previous page.",
    "waiting": "If `true`, only list locks that have waiters.",
}


def routes(service: LockService) -> list[Route]:
    """Return all routes of the lock service, including its WebSocket stream and event stream."""
    handlers = _Handlers(service)
    return [
        *_session_routes(handlers),
        *_lock_routes(handlers),
        *_read_routes(handlers, service),
        *lock_events.routes(service.events),
    ]


def _session_routes(handlers: _Handlers) -> list[Route]:
    return [
        Route(
            method="POST", path="/v1/sessions", handler=handlers.create_session, status=201,
            request=schemas.REQUESTS[SessionCreate], response=schemas.SessionAnswer,
            errors=_WRITE_ERRORS, headers=KEY_HEADERS | _PROCESS_HEADERS, action=LOCK_ACQUIRE,
            summary="Create a session, which holds locks until it ends or its TTL expires",
        ),
        Route(
            method="GET", path="/v1/sessions/{session}", handler=handlers.get_session,
            response=schemas.SessionDetail, errors=(404, 503), action=LOCK_ACQUIRE,
            summary="Get a session and the locks that it holds",
        ),
        Route(
            method="POST", path="/v1/sessions/{session}/keepalive", handler=handlers.keepalive,
            response=schemas.KeepaliveAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE,
            summary="Keep a session alive by restarting its TTL",
        ),
        Route(
            method="DELETE", path="/v1/sessions/{session}", handler=handlers.end_session,
            response=schemas.Empty,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE,
            summary="End a session and release its locks",
        ),
    ]  # fmt: skip


def _lock_routes(handlers: _Handlers) -> list[Route]:
    return [
        Route(
            method="POST", path="/v1/locks/{name}/acquire", handler=handlers.acquire,
            request=schemas.REQUESTS[Acquire], response=schemas.AcquireAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, waits=True, action=LOCK_ACQUIRE,
            summary="Acquire a lock, waiting for up to wait_ms",
        ),
        Route(
            method="POST", path="/v1/locks:acquire", handler=handlers.acquire_many,
            request=schemas.REQUESTS[AcquireMany], response=schemas.AcquireManyAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, waits=True, action=LOCK_ACQUIRE,
            summary="Acquire several locks atomically",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/release", handler=handlers.release,
            request=schemas.REQUESTS[Release], response=schemas.Empty,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE, any_name=True,
            summary="Release a lock",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/upgrade", handler=handlers.upgrade,
            request=schemas.REQUESTS[Upgrade], response=schemas.AcquireAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, waits=True, action=LOCK_ACQUIRE,
            summary="Upgrade a shared lock to exclusive, with a new fencing token",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/downgrade", handler=handlers.downgrade,
            request=schemas.REQUESTS[Downgrade], response=schemas.AcquireAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE,
            summary="Downgrade an exclusive lock to shared",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/confirm", handler=handlers.confirm,
            request=schemas.REQUESTS[Confirm], response=schemas.AcquireAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE,
            summary="Confirm a grant that was requested with confirm_ms",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/cancel", handler=handlers.cancel,
            request=schemas.REQUESTS[Cancel], response=schemas.CancelAnswer,
            errors=_SESSION_WRITE_ERRORS, headers=KEY_HEADERS, action=LOCK_ACQUIRE, any_name=True,
            summary="Cancel a wait for a lock",
        ),
        Route(
            method="DELETE", path="/v1/locks/{name}", handler=handlers.break_lock, admin=True,
            response=schemas.BreakAnswer,
            query={"reason": "Recorded in the lock's history."},
            errors=(404, *_WRITE_ERRORS), headers=KEY_HEADERS, action=LOCK_BREAK,
            summary="Force-release a lock from all of its holders (audited)",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/break", handler=handlers.break_holders,
            admin=True, request=schemas.BreakRequest, response=schemas.BreakAnswer,
            errors=(409, *_WRITE_ERRORS), headers=KEY_HEADERS, action=LOCK_BREAK,
            summary="Force-release a lock from the holders with the given fencing tokens (audited)",
        ),
    ]  # fmt: skip


def _read_routes(handlers: _Handlers, service: LockService) -> list[Route]:
    return [
        Route(
            method="GET", path="/v1/locks/{name}", handler=handlers.get_lock,
            response=schemas.LockDetail, errors=(503,), action=LOCK_READ,
            summary="Get a lock's holders and waiters",
        ),
        Route(
            method="GET", path="/v1/locks/{name}/explain", handler=handlers.explain,
            response=schemas.LockExplanation, errors=(503,), action=LOCK_READ,
            summary="Explain what blocks a lock's waiters",
        ),
        Route(
            method="GET", path="/v1/locks/{name}/history", handler=handlers.history,
            response=schemas.LockHistoryAnswer, errors=(503,), action=LOCK_READ,
            summary="List a lock's recent holders and their fencing tokens",
        ),
        Route(
            method="POST", path="/v1/locks/{name}/verify", handler=handlers.verify,
            request=schemas.REQUESTS[VerifyToken], response=schemas.VerifyAnswer, errors=(503,),
            action=LOCK_READ,
            summary="Check whether a fencing token is currently valid",
        ),
        Route(
            method="GET", path="/v1/locks", handler=handlers.list_locks, response=schemas.LockPage,
            query=LIST_QUERY, errors=(409, 503), action=LOCK_READ,
            summary="List held locks in name order",
        ),
        Route(
            method="GET", path="/v1/locks:waits", handler=handlers.list_waits,
            response=schemas.WaitGraph, errors=(409, 503), action=LOCK_READ,
            summary="Get the wait-for graph: who waits for which lock, and who holds it",
        ),
        Route(
            method="GET", path="/v1/locks:stream", status=101, errors=(400, 503),
            handler=session_handler(lambda connection: LockStream(service, connection)),
            action=ANY_TOKEN,
            summary="Open a WebSocket for batched msgpack requests: [request_id, op, args]",
        ),
    ]  # fmt: skip
