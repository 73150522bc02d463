"""What the records of cache operations share, and the execution of a request on either transport.

`execute(service, args)` validates a request and starts the work in services/cache/. For a plain
write, it returns a future rather than a coroutine, so that the stream need not create a task.
`render(args, result)` then builds the response. A transport only decodes the request and encodes
the response: `serve` does so for JSON over HTTP, and the stream needs no further code.

`get` is the hot path, so each transport has its own handler for it.
"""

import time
from collections.abc import Awaitable
from typing import Any, Final

from aiohttp import web

from dss.base.errors import Conflict
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Requirement
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_json
from dss.server.api.common.routes import Operation, Route
from dss.server.config.scopes import CACHE_WRITE
from dss.server.core.mesi.agent import ID_EXPIRED
from dss.server.core.mesi.messages import RequestId
from dss.server.services.cache.service import CacheService

CACHE_ID_AHEAD_MS: Final = 1_000
"""A cache node refuses a request id whose time is further ahead of the node's clock."""

Response = tuple[int, Any]
"""A status code and a response body that has not been encoded yet."""
TRANSIENT_ERRORS: Final = (429, 503, 504)
"""The HTTP statuses of transient failures: too many requests for one key (429), the key's home node
or the backing store is unavailable (503), and the outcome is unknown (504).
"""


def to_store(*items: Any) -> list[Requirement]:
    """Require `cache.write` on keys and on their tags, because all clients share the tags."""
    return [Requirement(CACHE_WRITE, name) for item in items for name in (item.key, *item.tags)]


async def serve(service: CacheService, route: Route, request: web.Request) -> web.Response:
    """Serve an operation whose request and response are plain JSON."""
    args = await read_json(request, route.request)
    return result_response(*await run(route, service, request, args))


def run(
    operation: Operation, service: CacheService, request: web.Request, args: Any
) -> Awaitable[Response]:
    """Authorize, validate and start an HTTP request, and return its pending response."""
    caller = caller_of(request)
    caller.authorize(operation, args)
    assert operation.execute is not None
    started = operation.execute(service, args)
    if operation.audit_event and caller.is_audited(operation.audit_event):
        return finish_audited(operation, args, started, caller)
    return _finish(operation, args, started)


def finish_audited(
    operation: Operation, args: Any, started: Awaitable[Any], caller: Caller
) -> Awaitable[Response]:
    """Return the pending response of a started request, which writes an audit line."""
    names = {field: getattr(args, field, None) for field in ("key", "keys", "prefix", "tags")}
    return caller.audit_outcome(operation.audit_event, _finish(operation, args, started), **names)


async def _finish(operation: Operation, args: Any, started: Awaitable[Any]) -> Response:
    assert operation.render is not None
    return operation.render(args, await started)


def parse_request_id(uuid: str) -> RequestId:
    """Return the time and the random bits of a UUID of version 7, or raise Conflict."""
    number = int(uuid.replace("-", ""), 16)
    time_ms = number >> 80
    if time_ms > time.time_ns() // 1_000_000 + CACHE_ID_AHEAD_MS:
        raise Conflict(
            ID_EXPIRED,
            "the time in request_id is ahead of this node's clock, so nothing was done: correct "
            "the clock, or send the request without request_id",
        )
    return time_ms, (number ^ (number >> 64)) % 2**64
