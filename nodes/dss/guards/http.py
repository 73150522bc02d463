"""Guards for HTTP services: a request that modifies a resource must have a valid fencing token.

The service decides which lock protects each path, and the client sends only its token. The check
runs before the handler, so a handler may still be working for an old holder when a new holder's
request arrives. Writes that must not interleave need a second check in the data store (SqlGuard).
"""

import inspect
import json
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any, Final

lazy from aiohttp import web
lazy from aiohttp.typedefs import Handler, Middleware

from dss.guards.tokens import StaleToken

TOKEN_HEADER: Final = "DSS-Lock-Token"  # noqa: S105 (a header's name)
SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})
"""The read-only HTTP methods. They need no token, except GET and HEAD with `readers=True`."""
READS: Final = frozenset({"GET", "HEAD"})

Check = Callable[..., Awaitable[None] | None]
"""A function `check(name, token)` that records the token or raises StaleToken.

It may be async. `MemoryFences().check` is an example. With `readers=True` it is called as
`check(name, token, mode)`.
"""
NameOf = Callable[[str], str | None]
"""A function that returns the name of the lock protecting a path, or None if it is unprotected."""
Message = MutableMapping[str, Any]
Scope = MutableMapping[str, Any]
AsgiApp = Callable[
    [Scope, Callable[[], Awaitable[Message]], Callable[[Message], Awaitable[None]]],
    Awaitable[None],
]


async def _check_request(
    check: Check, lock: str | NameOf, readers: bool, method: str, path: str, header: str | None
) -> tuple[int, str, str] | None:
    """Check a request's fencing token. Return (status, code, detail) to reject it, else None."""
    name = lock if isinstance(lock, str) else lock(path)
    if name is None or (method in SAFE_METHODS and not (readers and method in READS)):
        return None
    if header is None:
        return 428, "token_required", f"{method} needs lock {name!r}: send {TOKEN_HEADER}"
    if not (header.isascii() and header.isdigit() and len(header) <= 19 and int(header) > 0):
        return 400, "invalid", f"{TOKEN_HEADER} is a number, the token of lock {name!r}"
    try:
        mode = ("shared" if method in READS else "exclusive",) if readers else ()
        outcome = check(name, int(header), *mode)
        if inspect.isawaitable(outcome):
            await outcome
    except StaleToken as stale:
        return 412, stale.code, stale.message
    return None


def _problem(status: int, code: str, detail: str) -> bytes:
    return json.dumps({"status": status, "code": code, "detail": detail}).encode()


def aiohttp_guard(check: Check, lock: str | NameOf, *, readers: bool = False) -> Middleware:
    """Return an aiohttp middleware that rejects requests without a valid fencing token.

    It responds with 428 if the token is missing, and with 412 `stale_token` if a newer token has
    been seen.

    Args:
        check: records a token or raises StaleToken, like `MemoryFences().check`.
        lock: the lock's name, or a function that maps a request path to a lock name.
        readers: if True, GET and HEAD also need a token, from a shared or exclusive holder of the
            lock. Methods that modify the resource need a token from an exclusive holder.

    Example:
        app = web.Application(middlewares=[aiohttp_guard(MemoryFences().check, "orders")])
        headers = {TOKEN_HEADER: "7"}  # what the client sends
    """

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        header = request.headers.get(TOKEN_HEADER)
        rejection = await _check_request(check, lock, readers, request.method, request.path, header)
        if rejection is None:
            return await handler(request)
        return web.Response(
            status=rejection[0], body=_problem(*rejection), content_type="application/problem+json"
        )

    return guard


class AsgiGuard:
    """ASGI middleware that rejects HTTP requests without a valid fencing token.

    The arguments and responses are those of `aiohttp_guard`. WebSocket connections are not checked.

    Example:
        app = AsgiGuard(asgi_app, MemoryFences().check, "orders")
    """

    def __init__(
        self, app: AsgiApp, check: Check, lock: str | NameOf, *, readers: bool = False
    ) -> None:
        self._app = app
        self._check = check
        self._lock = lock
        self._readers = readers

    async def __call__(
        self,
        scope: Scope,
        receive: Callable[[], Awaitable[Message]],
        send: Callable[[Message], Awaitable[None]],
    ) -> None:
        rejection = None
        if scope["type"] == "http":
            wanted = TOKEN_HEADER.lower().encode()
            found = [value for key, value in scope["headers"] if key.lower() == wanted]
            header = found[0].decode("latin-1") if found else None
            method, path = scope["method"], scope["path"]
            rejection = await _check_request(
                self._check, self._lock, self._readers, method, path, header
            )
        if rejection is None:
            await self._app(scope, receive, send)
            return
        body = _problem(*rejection)
        headers = [
            (b"content-type", b"application/problem+json"),
            (b"content-length", str(len(body)).encode()),
        ]
        await send({"type": "http.response.start", "status": rejection[0], "headers": headers})
        await send({"type": "http.response.body", "body": body})
