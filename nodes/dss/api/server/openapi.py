"""Generates `/openapi.json` (OpenAPI 3.1) from the routes, and the HTML page at `/docs`.

`/openapi.json` lists the node's own routes. The `/docs` page (docs.html) embeds a second OpenAPI
document, with the routes of lock, queue and cache nodes alike. The page makes no further requests,
so it works behind any proxy and without a token. The descriptions and examples come from the
`reference` package.

The functions here read source files and import modules, so call them off the event loop.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from http import HTTPStatus
from importlib.resources import files
from typing import Any, Final

import msgspec

from dss import __version__
from dss.api.common.auth import GUARDED_PREFIX
from dss.api.common.permissions import ANY_TOKEN
from dss.api.common.problem import JSON_TYPE, PROBLEM_TYPE
from dss.api.common.routes import Route
from dss.api.server.reference import cache, cluster, locks, queues
from dss.api.server.reference.docstrings import describe_schemas
from dss.api.server.reference.model import (
    ADMIN_NOTE,
    ERRORS,
    INTRODUCTION,
    PATH_PARAMETERS,
    OperationDoc,
    Reply,
)
from dss.config.tokens import VIEWER

OPERATIONS: Final = locks.OPERATIONS | queues.OPERATIONS | cache.OPERATIONS | cluster.OPERATIONS
"""The description of each operation, by method and path, such as `GET /v1/locks`."""

_UNDESCRIBED: Final = OperationDoc("", {})
_PARAMETER: Final = re.compile(r"([^/]*/{(\w+)})")
"""Matches a path parameter and the segment before it, such as `locks/{name}`. The second capture
group is the parameter's name.
"""
_REF: Final = "#/components/schemas/{name}"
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


def document(routes: Sequence[Route], role: str, *, tokens: bool = False) -> bytes:
    """Return a node's OpenAPI document as JSON.

    Args:
        tokens: True if the routes under /v1 require a bearer token.
    """
    return msgspec.json.encode(_document(routes, f"DSS {role} node", tokens))


def docs_page(node_routes: Sequence[Route], *, tokens: bool = False) -> bytes:
    """Return the HTML of the `/docs` page, which embeds an OpenAPI document for all node roles.

    In that document, each operation's `x-roles` lists the node roles (lock, queue, cache) that
    serve it.

    Args:
        node_routes: the routes that app.py adds on every node.
        tokens: True if the routes under /v1 require a bearer token.
    """
    # Only this page needs the code of the other roles, so `/openapi.json` does not import it.
    from dss.api.server.reference.catalog import routes_by_role

    by_role = routes_by_role(node_routes)
    api = _document([route for routes in by_role.values() for route in routes], "DSS API", tokens)
    for role, routes in by_role.items():
        for route in routes:
            api["paths"][route.path][route.method.lower()].setdefault("x-roles", []).append(role)
    # Escape "<", so that no text in the document can close the script element that holds it.
    embedded = msgspec.json.encode(api).replace(b"<", rb"\u003c")
    page = files("dss.api.server").joinpath("docs.html").read_bytes()
    return page.replace(_DOCUMENT_PLACEHOLDER, embedded)


def _document(routes: Sequence[Route], title: str, tokens: bool) -> dict[str, Any]:
    body_types = [
        body_type
        for route in routes
        for body_type in (route.request, route.response, *route.also.values())
    ]
    body_types = [
        body_type
        for body_type in [*body_types, Problem]
        if body_type is not None and body_type is not bytes
    ]
    # Generate each type's schema once, because routes can share a type.
    unique = list(dict.fromkeys(body_types))
    schemas, components = msgspec.json.schema_components(unique, ref_template=_REF)
    schema_by_type = dict(zip(unique, schemas, strict=True))
    describe_schemas(unique, components)
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(
            route, schema_by_type, tokens
        )
    problem = {"schema": schema_by_type[Problem], "example": _PROBLEM_EXAMPLE}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": title,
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
                    "content": {PROBLEM_TYPE: problem},
                }
            },
        },
    }


def _operation(route: Route, schemas: dict[Any, dict[str, Any]], tokens: bool) -> dict[str, Any]:
    doc = OPERATIONS.get(f"{route.method} {route.path}", _UNDESCRIBED)
    operation: dict[str, Any] = {
        "operationId": operation_id(route),
        "summary": route.summary,
        "description": " ".join([doc.description, *_access_notes(route)]),
        "tags": [_tag(route.path)],
    }
    if parameters := _parameters(route):
        operation["parameters"] = parameters
    if route.request is not None:
        operation["requestBody"] = {
            "required": route.request is not bytes,
            "content": _content(route.request, schemas, doc.request),
        }
    errors = {500, *route.errors}
    if parameters:
        errors.add(422)
    if _PARAMETER.search(route.path):
        errors.add(404)  # a name with unencoded slashes matches no route
    if route.request is not None:
        errors |= {413, 422}
    if tokens and route.path.startswith(GUARDED_PREFIX):
        operation["security"] = [{"token": []}]
        errors |= {401} if route.action == ANY_TOKEN and route.role == VIEWER else {401, 403}
    elif route.writes and route.path.startswith(GUARDED_PREFIX):
        errors.add(403)
    responses = operation["responses"] = {}
    for status, body_type in ({route.status: route.response} | route.also).items():
        reply = doc.replies.get(status) or Reply(HTTPStatus(status).phrase)
        responses[str(status)] = {"description": reply.description}
        if body_type is not None:
            responses[str(status)]["content"] = _content(body_type, schemas, reply.example)
    for status in sorted(errors):
        responses[str(status)] = {
            "$ref": "#/components/responses/Problem",
            "description": (ERRORS | doc.errors).get(status, HTTPStatus(status).phrase),
        }
    return operation


def _access_notes(route: Route) -> list[str]:
    notes = [ADMIN_NOTE] if route.admin else []
    if route.action not in (None, ANY_TOKEN):
        notes.append(f"A scoped token needs `{route.action}`.")
    return notes


def _parameters(route: Route) -> list[dict[str, Any]]:
    in_path = {
        name: PATH_PARAMETERS.get(segments, "") for segments, name in _PARAMETER.findall(route.path)
    }
    return [
        {"name": name, "in": location, "description": text, "schema": {"type": "string"}}
        | ({"required": True} if location == "path" else {})
        for location, texts in (
            ("path", in_path),
            ("query", route.query),
            ("header", route.headers),
        )
        for name, text in texts.items()
    ]


def _content(body_type: Any, schemas: dict[Any, dict[str, Any]], example: Any) -> dict[str, Any]:
    """Return the OpenAPI content map for a body. `bytes` is a raw body of any media type.

    OpenAPI declares a request's Content-Type here, not as a header parameter.
    """
    media = {} if example is None else {"example": example}
    if body_type is bytes:
        return {"*/*": media}
    return {JSON_TYPE: {"schema": schemas[body_type], **media}}


def operation_id(route: Route) -> str:
    """Derive a unique id from a route's method and path, such as `post_v1_locks_name_acquire`."""
    words = re.findall(r"\w+", route.path)
    return "_".join([route.method.lower(), *words])


def _tag(path: str) -> str:
    parts = re.findall(r"\w+", path)
    return parts[1] if len(parts) > 1 and parts[0] == "v1" else "node"
