"""Generates `/openapi.json` (OpenAPI 3.1) from the routes, and the HTML page at `/docs`.

Every node serves the same document, with the routes of lock, queue and cache nodes alike. The page
(docs.html) embeds it and makes no further requests, so it works behind any proxy and without a
token. The longer descriptions and the examples come from the `reference` package.

The functions here read source files and import modules, so call them off the event loop.
"""

import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from importlib.resources import files
from typing import Any, Final

import msgspec

from dss import __version__
from dss.server.api.common.auth import GUARDED_PREFIX
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import JSON_TYPE, PROBLEM_TYPE
from dss.server.api.common.routes import ANY_MEDIA_TYPE, Route
from dss.server.api.http_server.http_admission import is_controlled
from dss.server.api.http_server.reference import cache, cluster, locks, queues, schedules, workers
from dss.server.api.http_server.reference.catalog import routes_by_role
from dss.server.api.http_server.reference.json_schemas import Schema, body_schemas, parameter_schema
from dss.server.api.http_server.reference.model import (
    ADMIN_NOTE,
    ERRORS,
    INTRODUCTION,
    PATH_PARAMETERS,
    RESPONSE_HEADERS,
    OperationDoc,
    Reply,
)
from dss.server.config.tokens import VIEWER

OPERATIONS: Final = (
    locks.OPERATIONS
    | queues.OPERATIONS
    | workers.OPERATIONS
    | schedules.OPERATIONS
    | cache.OPERATIONS
    | cluster.OPERATIONS
)
"""The description of each operation, by method and path, such as `GET /v1/locks`."""

_UNDESCRIBED: Final = OperationDoc("", {})
_PARAMETER: Final = re.compile(r"([^/]*/{(\w+)})")
"""Matches a path parameter and the segment before it, such as `locks/{name}`. The second capture
group is the parameter's name.
"""
_BINARY: Final = {"type": "string", "format": "binary"}
_DOCUMENT_PLACEHOLDER: Final = b"{{document}}"


class Problem(msgspec.Struct, kw_only=True):
    """An error response (RFC 9457). `code` is stable, and determines any additional fields."""

    type: str
    """A URI for the kind of error: `urn:dss:problem:` followed by `code`."""
    title: str
    """A short, human-readable form of `code`."""
    status: int
    """The HTTP status of the response."""
    detail: str
    """A human-readable message: what happened, where, and what to do next."""
    code: str
    """The stable error code for programs to check, such as `lock_timeout`."""
    retry_after_ms: int | None = None
    """If present, retrying the same request after this many ms may succeed."""


_PROBLEM_EXAMPLE: Final = {
    "type": "urn:dss:problem:unknown_queue",
    "title": "Unknown queue",
    "status": 404,
    "detail": "queue 'emails' does not exist: create it with PUT /v1/queues/emails",
    "code": "unknown_queue",
}


def document(node_routes: Sequence[Route], *, tokens: bool = False) -> bytes:
    """Return the OpenAPI document as JSON.

    Args:
        node_routes: the routes that app.py adds on every node.
        tokens: True if the routes under /v1 require a bearer token.
    """
    return msgspec.json.encode(describe(routes_by_role(node_routes), tokens=tokens))


def docs_page(node_routes: Sequence[Route], *, tokens: bool = False) -> bytes:
    """Return the HTML of the `/docs` page. The arguments are those of `document`."""
    # Escape "<", so that no text in the document can close the script element that holds it.
    embedded = document(node_routes, tokens=tokens).replace(b"<", rb"\u003c")
    page = files("dss.server.api.http_server").joinpath("docs.html").read_bytes()
    return page.replace(_DOCUMENT_PLACEHOLDER, embedded)


def describe(by_role: Mapping[str, Sequence[Route]], *, tokens: bool) -> dict[str, Any]:
    """Return an OpenAPI document in which each operation's `x-roles` lists the roles serving it."""
    routes: dict[str, Route] = {}
    roles: dict[str, list[str]] = {}
    for role, served in by_role.items():
        for route in served:
            name = f"{route.method} {route.path}"
            routes[name] = route
            roles.setdefault(name, []).append(role)
    requests = [route.request for route in routes.values()]
    responses = [
        body for route in routes.values() for body in (route.response, *route.also.values())
    ]
    schemas, components = body_schemas(_json_types(requests), _json_types([*responses, Problem]))
    paths: dict[str, dict[str, Any]] = {}
    for name, route in routes.items():
        operation = _operation(route, roles[name], schemas, tokens)
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    problem = {"schema": schemas[Problem], "example": _PROBLEM_EXAMPLE}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "DSS API",
            "version": __version__,
            "description": INTRODUCTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "responses": {
                "Problem": {
                    "description": "An error; `code` says which.",
                    "headers": _headers(["Retry-After"]),
                    "content": {PROBLEM_TYPE: problem},
                }
            },
        },
    }


def _json_types(body_types: Sequence[Any]) -> list[Any]:
    return [body_type for body_type in body_types if body_type not in (None, bytes)]


def _operation(
    route: Route, roles: list[str], schemas: dict[Any, Schema], tokens: bool
) -> dict[str, Any]:
    name = f"{route.method} {route.path}"
    doc = OPERATIONS.get(name, _UNDESCRIBED)

    def content(body_type: Any, example: Any, raw_types: Sequence[str]) -> dict[str, Any]:
        media = {} if example is None else {"example": example}
        if body_type not in (None, bytes):
            return {JSON_TYPE: {"schema": schemas[body_type], **media}}
        return {
            kind: {"schema": {"type": "string"} if kind.startswith("text/") else _BINARY, **media}
            for kind in raw_types
        }

    operation: dict[str, Any] = {
        "operationId": route.id,
        "summary": route.summary,
        "description": " ".join([doc.description, *_access_notes(route)]),
        "tags": [_tag(route.path)],
        "x-roles": roles,
    }
    if parameters := _parameters(route):
        operation["parameters"] = parameters
    if route.request is not None:
        operation["requestBody"] = {
            "required": route.needs_body and route.request is not bytes,
            "content": content(route.request, doc.request, ANY_MEDIA_TYPE),
        }
    if tokens and route.path.startswith(GUARDED_PREFIX):
        operation["security"] = [{"token": []}]
    responses = operation["responses"] = {}
    for status, body_type in ({route.status: route.response} | route.also).items():
        reply = doc.replies.get(status) or Reply(HTTPStatus(status).phrase)
        response = responses[str(status)] = dict[str, Any](description=reply.description)
        if route.response_headers:
            response["headers"] = _headers(route.response_headers)
        body = content(body_type, reply.example, route.media_types)
        if body and status != HTTPStatus.NOT_MODIFIED:
            response["content"] = body
    for status in sorted(_error_statuses(route, roles, tokens)):
        responses[str(status)] = {
            "$ref": "#/components/responses/Problem",
            "description": (ERRORS | doc.errors).get(status, HTTPStatus(status).phrase),
        }
    return operation


def _error_statuses(route: Route, roles: list[str], tokens: bool) -> set[int]:
    errors = {500, *route.errors}
    if _PARAMETER.search(route.path):
        errors |= {404, 422}  # a name with unencoded slashes matches no route
    if route.query or route.headers:
        errors |= {400, 422}
    if route.request is not None:
        errors |= {413, 422}
    if is_controlled(route):
        errors.add(429)
    if len(roles) == 1:
        errors.add(421)
    if tokens and route.path.startswith(GUARDED_PREFIX):
        errors |= {401} if route.permission is ANY_TOKEN and route.role == VIEWER else {401, 403}
    elif route.writes and route.path.startswith(GUARDED_PREFIX):
        errors.add(403)
    return errors


def _access_notes(route: Route) -> list[str]:
    notes = [ADMIN_NOTE] if route.permission.admin else []
    if route.permission.action is not None:
        notes.append(f"A scoped token needs `{route.permission.action}`.")
    return notes


def _parameters(route: Route) -> list[dict[str, Any]]:
    in_path = {
        name: PATH_PARAMETERS.get(segments, "") for segments, name in _PARAMETER.findall(route.path)
    }
    return [
        {
            "name": name,
            "in": location,
            "description": text,
            "required": location == "path",
            "schema": parameter_schema(types.get(name, str)),
        }
        for location, texts, types in (
            ("path", in_path, {"group_id": int}),
            ("query", route.query, query_types(route)),
            ("header", route.headers, {}),
        )
        for name, text in texts.items()
    ]


def query_types(route: Route) -> dict[str, Any]:
    """Return the type of each of a route's query parameters, by name."""
    if isinstance(route.query_types, dict):
        return route.query_types
    return {field.encode_name: field.type for field in msgspec.structs.fields(route.query_types)}


def _headers(names: Sequence[str]) -> dict[str, Any]:
    return {
        name: {"description": text, "schema": parameter_schema(kind)}
        for name, (kind, text) in RESPONSE_HEADERS.items()
        if name in names
    }


def _tag(path: str) -> str:
    parts = re.findall(r"\w+", path)
    return parts[1] if len(parts) > 1 and parts[0] == "v1" else "node"
