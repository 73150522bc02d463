"""The description of an HTTP route. Each service's API module gives app.py a list of routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.server.config.tokens import ADMIN, CLIENT, VIEWER

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

CLIENT_PREFIXES: Final = ("/v1/sessions", "/v1/locks", "/v1/queues", "/v1/cache")
"""The routes whose requests count as client traffic, unlike probes and cluster administration."""


class Route(msgspec.Struct, frozen=True, kw_only=True):
    """One operation of the HTTP API, which is also one entry of `/openapi.json`.

    `path` uses OpenAPI syntax: `/v1/locks/{name}/acquire`. A parameter never spans a slash, so
    slashes in names are percent-encoded. The handler raises DssError for every failure.
    The `reference` package has the operation's id, the types of its query parameters, its longer
    description and its examples. A test fails if any of them is missing.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    request: Any = None
    """The struct type of the JSON request body, `bytes` for a raw body, or None for no body."""
    response: Any = None
    """The struct type of the JSON response body, `bytes` for a raw body, or None for no body."""
    status: int = 200
    also: dict[int, Any] = {}
    """Additional success responses, as a map from status to body type."""
    errors: tuple[int, ...] = ()
    """The error statuses to document. The generic ones are added automatically: 500, those for
    invalid bodies and parameters (400, 404, 413, 422), and those for access checks (401, 403).
    """
    admin: bool = False
    """True if the route requires an admin token when authentication is enabled."""
    action: str | None = None
    """The action that a scoped token needs, or ANY_TOKEN. None denies the route to scoped tokens.

    The action is checked for the path parameter `name` or `key`. The handler must authorize names
    from the query or the body, and must filter listings (see permissions.py).
    """
    any_name: bool = False
    """True if a scoped token may have `action` on any name, instead of on the name in the path."""
    waits: bool = False
    """True if a request can wait for other clients, so that its duration is not a latency."""
    query: dict[str, str] = {}
    """The query parameters, each with a one-line description."""
    headers: dict[str, str] = {}
    """The request headers that the handler reads, each with a one-line description."""

    @property
    def writes(self) -> bool:
        """True if the route changes state, or opens a WebSocket whose requests can change state."""
        return self.method not in ("GET", "HEAD") or self.path.endswith(":stream")

    @property
    def role(self) -> str:
        """The lowest role of a token that may use the route."""
        return ADMIN if self.admin else CLIENT if self.writes else VIEWER
