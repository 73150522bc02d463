"""The operations on sessions and locks: their records, and their HTTP handlers.

Each handler parses the request, calls the service and renders the result. Names in paths are
percent-encoded. A client that disconnects while waiting loses its position in the wait queue after
a grace period.

The stream (stream.py) has no handler for each operation. It passes the commands to the service,
which decodes them with `CLIENT_CODEC`.
"""

import asyncio
from hashlib import blake2b
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.client_identity import PROCESS_HEADER, parse_identity
from dss.base.errors import DssError, Invalid, Unavailable
from dss.base.limits import LABEL_CHARS_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import Permission, on_any_name, on_name, on_names, on_prefix
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import is_disconnected, path_name, read_json
from dss.server.api.common.routes import Operation, Route
from dss.server.api.locks import schemas
from dss.server.api.locks import scopes as lock_scopes
from dss.server.api.locks.schemas import read_command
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


class Handlers:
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

    async def create_session(self, route: Route, request: web.Request) -> web.Response:
        command = await read_command(request, SessionCreate)
        _, _, process = parse_identity(request.headers)
        return await self._write(request, self._service.new_session(command, process))

    async def get_session(self, route: Route, request: web.Request) -> web.Response:
        return await self._read(GetSession(path_name(request, "session")))

    async def keepalive(self, route: Route, request: web.Request) -> web.Response:
        command = SessionKeepalive(path_name(request, "session"))
        return await self._write(request, command, valid=False)

    async def end_session(self, route: Route, request: web.Request) -> web.Response:
        command = SessionEnd(path_name(request, "session"))
        return await self._write(request, command, valid=False)

    # --- acquiring and releasing --------------------------------------------------------

    async def acquire(self, route: Route, request: web.Request) -> Any:
        return await self._wait(request, await read_command(request, Acquire))

    async def acquire_many(self, route: Route, request: web.Request) -> Any:
        command = await read_command(request, AcquireMany)
        caller_of(request).authorize(route, command)
        return await self._wait(request, command)

    async def release(self, route: Route, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Release))

    async def upgrade(self, route: Route, request: web.Request) -> Any:
        return await self._wait(request, await read_command(request, Upgrade))

    async def downgrade(self, route: Route, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Downgrade))

    async def confirm(self, route: Route, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Confirm))

    async def cancel(self, route: Route, request: web.Request) -> web.Response:
        return await self._write(request, await read_command(request, Cancel))

    async def break_lock(self, route: Route, request: web.Request) -> web.Response:
        name = path_name(request)
        if "token" in request.query or "tokens" in request.query:
            raise Invalid(
                "this route releases the lock from all of its holders, so nothing was done. To "
                'name the holder, use POST /v1/locks/{name}/break with {"tokens": [TOKEN]}'
            )
        reason = request.query.get("reason", "")
        if len(reason) > LABEL_CHARS_MAX:
            raise Invalid(f"reason has at most {LABEL_CHARS_MAX} characters")
        return await self._break(route, request, name, reason)

    async def break_holders(self, route: Route, request: web.Request) -> web.Response:
        """Force-release a lock from the given holders only."""
        name, body = path_name(request), await read_json(request, schemas.BreakRequest)
        return await self._break(route, request, name, body.reason, tuple(body.tokens))

    async def _break(
        self,
        route: Route,
        request: web.Request,
        name: str,
        reason: str,
        tokens: tuple[int, ...] = (),
    ) -> web.Response:
        """Force-release a lock. The audit log and the lock's history record the caller."""
        caller = caller_of(request)
        command, key = Break(name, caller.name, reason, tokens), idempotency_key(request)
        try:
            status, body = await self._service.write(command, key)
        except DssError as error:  # after a 504, the lock may still have been released
            status, body = error.status, error.body()
        broken = body.get("broken", [])
        caller.audit(route.audit_event, lock=name, reason=reason, status=status, broken=broken)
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

    async def get_lock(self, route: Route, request: web.Request) -> web.Response:
        return await self._read_lock(request, GetLock(path_name(request)))

    async def explain(self, route: Route, request: web.Request) -> web.Response:
        return await self._read_lock(request, ExplainLock(path_name(request)))

    async def history(self, route: Route, request: web.Request) -> web.Response:
        return await self._read(LockHistory(path_name(request)))

    async def verify(self, route: Route, request: web.Request) -> web.Response:
        return await self._read(await read_command(request, VerifyToken))

    async def list_locks(self, route: Route, request: web.Request) -> web.Response:
        try:
            query = msgspec.convert(dict(request.query), ListLocks, strict=False)
        except msgspec.ValidationError as error:
            raise Invalid(f"query: {error}") from error
        caller = caller_of(request)
        caller.authorize(route, query)
        return await self._read(lock_scopes.restrict(query, caller))

    async def list_waits(self, route: Route, request: web.Request) -> web.Response:
        return await self._read(lock_scopes.restrict(ListWaits(), caller_of(request)))


LIST_QUERY: Final = {
    "prefix": "Only list locks whose names start with this prefix.",
    "limit": "The page size, from 1 to 1,000. The default is 100.",
    "cursor": "The `next` value of the previous page.",
    "waiting": "If `true`, only list locks that have waiters.",
}


_ON_SESSION: Final = on_any_name(LOCK_ACQUIRE)
"""A session has no name. Its id is a secret, which protects it from other tokens."""
_ON_OWN_LOCK: Final = on_any_name(LOCK_ACQUIRE)
"""For the operations that affect only the session's own locks and waits, like `session.end`. If
they needed the name, a token that has lost it could not release its lock, and keepalives would keep
the lock held.
"""
_BREAK: Final = Permission(LOCK_BREAK, admin=True)

_SESSION_ROUTES: Final = (
    Route(
        name="session.create", id="create_session", method="POST", path="/v1/sessions",
        handler=Handlers.create_session, permission=_ON_SESSION,
        request=schemas.REQUESTS[SessionCreate], headers=KEY_HEADERS | _PROCESS_HEADERS,
        status=201, response=schemas.SessionAnswer, errors=_WRITE_ERRORS,
        summary="Create a session, which holds locks until it ends or its TTL expires",
    ),
    Route(
        name="session.get", id="get_session", method="GET", path="/v1/sessions/{session}",
        handler=Handlers.get_session, permission=_ON_SESSION, urgent=True,
        response=schemas.SessionDetail, errors=(404, 503),
        summary="Get a session and the locks that it holds",
    ),
    Route(
        name="session.keepalive", id="keep_session_alive",
        method="POST", path="/v1/sessions/{session}/keepalive",
        handler=Handlers.keepalive, permission=_ON_SESSION, urgent=True,
        headers=KEY_HEADERS, response=schemas.KeepaliveAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Keep a session alive by restarting its TTL",
    ),
    Route(
        name="session.end", id="end_session", method="DELETE", path="/v1/sessions/{session}",
        handler=Handlers.end_session, permission=_ON_SESSION, urgent=True,
        headers=KEY_HEADERS, response=schemas.Empty, errors=_SESSION_WRITE_ERRORS,
        summary="End a session and release its locks",
    ),
)  # fmt: skip
WATCH_SESSION: Final = Operation(name="session.watch", permission=_ON_SESSION)

_WRITE_ROUTES: Final = (
    Route(
        name="acquire", id="acquire_lock", method="POST", path="/v1/locks/{name}/acquire",
        handler=Handlers.acquire, permission=on_name(LOCK_ACQUIRE, "name"), waits=True,
        request=schemas.REQUESTS[Acquire], headers=KEY_HEADERS,
        response=schemas.AcquireAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Acquire a lock, waiting for up to wait_ms",
    ),
    Route(
        name="acquire_many", id="acquire_locks", method="POST", path="/v1/locks:acquire",
        handler=Handlers.acquire_many, permission=on_names(LOCK_ACQUIRE, "locks"), waits=True,
        request=schemas.REQUESTS[AcquireMany], headers=KEY_HEADERS,
        response=schemas.AcquireManyAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Acquire several locks atomically",
    ),
    Route(
        name="release", id="release_lock", method="POST", path="/v1/locks/{name}/release",
        handler=Handlers.release, permission=_ON_OWN_LOCK, urgent=True,
        request=schemas.REQUESTS[Release], headers=KEY_HEADERS,
        response=schemas.Empty, errors=_SESSION_WRITE_ERRORS,
        summary="Release a lock",
    ),
    Route(
        name="upgrade", id="upgrade_lock", method="POST", path="/v1/locks/{name}/upgrade",
        handler=Handlers.upgrade, permission=on_name(LOCK_ACQUIRE, "name"), waits=True,
        request=schemas.REQUESTS[Upgrade], headers=KEY_HEADERS,
        response=schemas.AcquireAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Upgrade a shared lock to exclusive, with a new fencing token",
    ),
    Route(
        name="downgrade", id="downgrade_lock", method="POST", path="/v1/locks/{name}/downgrade",
        handler=Handlers.downgrade, permission=on_name(LOCK_ACQUIRE, "name"), urgent=True,
        request=schemas.REQUESTS[Downgrade], headers=KEY_HEADERS,
        response=schemas.AcquireAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Downgrade an exclusive lock to shared",
    ),
    Route(
        name="confirm", id="confirm_grant", method="POST", path="/v1/locks/{name}/confirm",
        handler=Handlers.confirm, permission=on_name(LOCK_ACQUIRE, "name"), urgent=True,
        request=schemas.REQUESTS[Confirm], headers=KEY_HEADERS,
        response=schemas.AcquireAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Confirm a grant that was requested with confirm_ms",
    ),
    Route(
        name="cancel", id="cancel_lock_wait", method="POST", path="/v1/locks/{name}/cancel",
        handler=Handlers.cancel, permission=_ON_OWN_LOCK, urgent=True,
        request=schemas.REQUESTS[Cancel], headers=KEY_HEADERS,
        response=schemas.CancelAnswer, errors=_SESSION_WRITE_ERRORS,
        summary="Cancel a wait for a lock",
    ),
    Route(
        id="force_release_lock", method="DELETE", path="/v1/locks/{name}",
        handler=Handlers.break_lock, permission=_BREAK, audit_event="lock_broken",
        query={"reason": "Recorded in the lock's history."}, query_types={"reason": str},
        headers=KEY_HEADERS, response=schemas.BreakAnswer, errors=(404, *_WRITE_ERRORS),
        summary="Force-release a lock from all of its holders (audited)",
    ),
    Route(
        id="force_release_holders", method="POST", path="/v1/locks/{name}/break",
        handler=Handlers.break_holders, permission=_BREAK, audit_event="lock_broken", urgent=True,
        request=schemas.BreakRequest, headers=KEY_HEADERS,
        response=schemas.BreakAnswer, errors=(409, *_WRITE_ERRORS),
        summary="Force-release a lock from the holders with the given fencing tokens (audited)",
    ),
)  # fmt: skip

_READ_ROUTES: Final = (
    Route(
        name="get", id="get_lock", method="GET", path="/v1/locks/{name}",
        handler=Handlers.get_lock, permission=on_name(LOCK_READ, "name"),
        response=schemas.LockDetail, errors=(503,),
        summary="Get a lock's holders and waiters",
    ),
    Route(
        name="explain", id="explain_lock", method="GET", path="/v1/locks/{name}/explain",
        handler=Handlers.explain, permission=on_name(LOCK_READ, "name"),
        response=schemas.LockExplanation, errors=(503,),
        summary="Explain what blocks a lock's waiters",
    ),
    Route(
        name="history", id="get_lock_history", method="GET", path="/v1/locks/{name}/history",
        handler=Handlers.history, permission=on_name(LOCK_READ, "name"),
        response=schemas.LockHistoryAnswer, errors=(503,),
        summary="List a lock's recent holders and their fencing tokens",
    ),
    Route(
        name="verify", id="verify_fencing_token", method="POST", path="/v1/locks/{name}/verify",
        handler=Handlers.verify, permission=on_name(LOCK_READ, "name"),
        request=schemas.REQUESTS[VerifyToken], response=schemas.VerifyAnswer, errors=(503,),
        summary="Check whether a fencing token is currently valid",
    ),
    Route(
        name="list", id="list_locks", method="GET", path="/v1/locks",
        handler=Handlers.list_locks, permission=on_prefix(LOCK_READ),
        query=LIST_QUERY, query_types=ListLocks, response=schemas.LockPage, errors=(409, 503),
        summary="List held locks in name order",
    ),
    Route(
        name="waits", id="get_wait_graph", method="GET", path="/v1/locks:waits",
        handler=Handlers.list_waits, permission=on_any_name(LOCK_READ),
        response=schemas.WaitGraph, errors=(409, 503),
        summary="Get the wait-for graph: who waits for which lock, and who holds it",
    ),
)  # fmt: skip

ROUTES: Final = (*_SESSION_ROUTES, *_WRITE_ROUTES, *_READ_ROUTES)
