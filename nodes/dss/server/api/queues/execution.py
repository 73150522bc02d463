"""What the records of queue operations share, and the execution of a request on either transport.

Most operations have one implementation, `execute(service, queue, args, render_body)`, which returns
the status and the body. Their records have `serve` as the HTTP handler, and the stream offers them
without further code. Send, receive and the settlements are the hot path, so each transport has its
own handlers for them.
"""

from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.client_identity import parse_identity
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Permission, Requirement
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json, read_query
from dss.server.api.common.routes import NoArgs, Operation, Route
from dss.server.config.scopes import QUEUE_SEND
from dss.server.core.machine import Result
from dss.server.services.queues.receive.consumers import Client
from dss.server.services.queues.service import QueueService

QUEUE_PATH: Final = "/v1/queues/{name}"
READ_ERRORS: Final = (404, 503)
WRITE_ERRORS: Final = (404, 409, 429, 503, 504)

BodyRenderer = Callable[[bytes, bool], dict[str, Any]]
"""The type of `render_body(body, is_binary)`, which returns the response field that holds a
message's body. HTTP and the WebSocket stream each have their own implementation.
"""


def on_queue(action: str) -> Permission:
    """Require `action` on the queue of an operation with `execute`.

    The arguments of such an operation are still an unvalidated dict when they are authorized.
    """
    return Permission(action, lambda args: (Requirement(action, str(args.get("queue", ""))),))


def destination(queue: object) -> Iterator[Requirement]:
    """Require `queue.send` on a queue to which another queue's messages will move, if any."""
    if queue is not None:
        yield Requirement(QUEUE_SEND, str(queue))


def run(
    operation: Operation,
    service: QueueService,
    queue: str,
    args: Any,
    render_body: BodyRenderer,
    caller: Caller,
) -> Awaitable[Result]:
    """Return the pending result of an authorized request, which writes the audit line, if any."""
    assert operation.execute is not None
    work = operation.execute(
        service, queue, args, caller if operation.takes_caller else render_body
    )
    if operation.redact is not None:
        work = _redacted(work, operation.redact, caller, queue)
    if not operation.audit_event or not caller.is_audited(operation.audit_event):
        return work
    fields = {
        "id_kind" if name == "by" else name: value  # In an audit line, `by` names the token.
        for name, value in msgspec.to_builtins(args).items()
        if (value and name != "cutoff") or name == "paused"
    }
    return caller.audit_outcome(operation.audit_event, work, queue=queue, **fields)


async def _redacted(
    work: Awaitable[Result], redact: Callable[[Any, Caller, str], Any], caller: Caller, queue: str
) -> Result:
    status, body = await work
    return status, redact(body, caller, queue)


async def serve(service: QueueService, route: Route, request: web.Request) -> web.Response:
    """Serve an operation with `execute` over HTTP. A GET has its arguments in the query string."""
    name = path_name(request)
    schema = route.schema
    if schema is NoArgs:
        args = NoArgs()
    elif request.method == "GET":
        args = read_query(request, schema)
    else:
        args = await read_json(request, schema)
    caller = caller_of(request)
    caller.authorize(route, {"queue": name, **msgspec.structs.asdict(args)})
    return result_response(*await run(route, service, name, args, _render_http_body, caller))


def client_of(request: web.Request) -> Client:
    """Return the consumer that has sent an HTTP request."""
    return Client.of(request.transport, "http", *parse_identity(request.headers))


def _render_http_body(body: bytes, base64: bool) -> dict[str, Any]:
    return {"body_base64": b64encode(body).decode()} if base64 else {"body": msgspec.Raw(body)}
