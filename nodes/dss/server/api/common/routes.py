"""The record that declares an operation, once for HTTP and streams.

An operation's record is in the same module as its handler. It is a `Route`, or a plain `Operation`
if it has no HTTP route of its own. The router, the streams' dispatch tables, authorization,
admission, the audit log and `/openapi.json` all read these records. Only the longer descriptions
and the examples are elsewhere, in http_server/reference/, so that a node loads them on demand.
"""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.server.api.common.permissions import Permission
from dss.server.config.tokens import ADMIN, CLIENT, VIEWER

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

CLIENT_PREFIXES: Final = ("/v1/sessions", "/v1/locks", "/v1/queues", "/v1/cache")
"""The routes whose requests count as client traffic, unlike probes and cluster administration."""
OCTETS: Final = "application/octet-stream"
ANY_MEDIA_TYPE: Final = (OCTETS, "*/*")
"""The media types of a raw body. Client generators skip an operation that has only the wildcard."""


class NoArgs(msgspec.Struct, forbid_unknown_fields=True):
    pass


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """One operation of a node's API."""

    name: str = ""
    """The operation's name in the stream protocol, or "" if no stream offers it."""
    permission: Permission
    args: Any = None
    """The struct type of the arguments. A route needs it only if it differs from the type of the
    body or the query. Read it through `schema`.
    """
    execute: Callable[..., Awaitable[Any]] | None = None
    """The implementation that both transports share, or None if each has its own handler. The
    service's execution.py gives its signature.
    """
    render: Callable[[Any, Any], tuple[int, Any]] | None = None
    """Builds the status and the body from the arguments and the result of a cache operation's
    `execute`, or raises the result's error.
    """
    redact: Callable[[Any, Any, str], Any] | None = None
    """Takes the body from a queue operation's `execute`, the caller and the queue's name, and
    returns the part of the body that the caller's scope allows.
    """
    takes_caller: bool = False
    """True if a queue operation's `execute` gets the `Caller` as its last argument."""
    urgent: bool = False
    """True if overload must not delay or refuse a request, because it keeps or ends a lease, or is
    a probe by which a client tells a busy node from a faulty one.
    """
    waits: bool = False
    """True if a request can wait for other clients, so that its duration is not a latency."""
    bulk_read: bool = False
    """True for a read that returns many message bodies or values. If its response does not fit into
    memory, the node discards the response and repeats the read later.
    """
    audit_event: str = ""
    """The operation's event in the audit log, or "" if it is not audited. The service's
    execution.py writes it for an operation with `execute`. Any other handler must write it itself.
    """

    def __post_init__(self) -> None:
        # A stream checks the token's role only at the handshake, where a client token is enough.
        assert not (self.name and self.permission.admin), f"{self.name} cannot be on a stream"

    @property
    def schema(self) -> Any:
        """The struct type of the arguments."""
        return self.args or NoArgs


class Route(Operation, frozen=True, kw_only=True):
    """An operation with an HTTP route, which is also one entry of `/openapi.json`.

    `path` uses OpenAPI syntax: `/v1/locks/{name}/acquire`. A parameter never spans a slash, so
    slashes in names are percent-encoded. A test fails if a route lacks its id, the type of a query
    parameter, or its description and examples.
    """

    id: str = ""
    """The OpenAPI operation id: a verb and its object. Generated clients use it as a method name,
    so it must never change.
    """
    method: str
    path: str
    handler: Callable[..., Awaitable[web.StreamResponse]]
    """Serves a request, and raises DssError for every failure. app.py calls it with the request
    alone, so a handler that takes more needs `bind`.
    """
    summary: str
    request: Any = None
    """The struct type of the JSON request body, `bytes` for a raw body, or None for no body."""
    needs_body: bool = True
    """False if `/openapi.json` marks the JSON body as optional."""
    query: dict[str, str] = {}
    """The query parameters, each with a one-line description."""
    query_types: type[msgspec.Struct] | dict[str, Any] = {}
    """The struct that the handler parses the query with, or else each parameter's type by name."""
    headers: dict[str, str] = {}
    """The request headers that the handler reads, each with a one-line description."""
    status: int = 200
    response: Any = None
    """The struct type of the JSON response body, `bytes` for a raw body, or None for no body."""
    also: dict[int, Any] = {}
    """Additional success responses, as a map from status to body type."""
    response_headers: tuple[str, ...] = ()
    """The headers of a success response. http_server/reference/model.py describes each."""
    media_types: tuple[str, ...] = ()
    """The media types of a response that is not JSON. Client generators use the first."""
    errors: tuple[int, ...] = ()
    """The error statuses to document. The generic ones are added automatically: 500, those for
    invalid bodies and parameters (400, 404, 413, 422), and those for access checks (401, 403).
    """
    variants: dict[str, Operation] = {}
    """The other operations that the route serves, by the query parameter that selects them."""

    def bind(self, *context: object) -> Route:
        """Return a copy whose handler is called as `handler(*context, route, request)`."""
        return msgspec.structs.replace(self, handler=partial(self.handler, *context, self))

    @property
    def schema(self) -> Any:
        return self.args or self.request or self.query_types or NoArgs

    @property
    def path_pattern(self) -> str:
        """A regular expression for the paths that the route serves."""
        return re.sub(r"{\w+}", "[^/]+", self.path)

    @property
    def writes(self) -> bool:
        """True if the route changes state, or opens a WebSocket whose requests can change state."""
        return self.method not in ("GET", "HEAD") or self.path.endswith(":stream")

    @property
    def stays_open(self) -> bool:
        """True if the route opens a WebSocket or a stream of server-sent events."""
        return self.path.endswith((":stream", ":events"))

    @property
    def role(self) -> str:
        """The lowest role of a token that may use the route."""
        return ADMIN if self.permission.admin else CLIENT if self.writes else VIEWER


def stream_table(*operations: Operation) -> dict[str, Operation]:
    """Return those of `operations` that a stream offers, by name."""
    table: dict[str, Operation] = {}
    for operation in operations:
        if operation.name:
            assert operation.name not in table, f"{operation.name} is declared twice"
            table[operation.name] = operation
    return table
