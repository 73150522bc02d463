"""Generates `/openapi.json` (OpenAPI 3.1) from the routes, and loads the page that renders it.

The page, docs.html, is self-contained: it loads nothing from a CDN or any other host.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cache
from http import HTTPStatus
from importlib.resources import files
from typing import Any, Final

import msgspec

from dss import __version__
from dss.api.auth import GUARDED_PREFIX
from dss.api.problem import JSON_TYPE, PROBLEM_TYPE
from dss.api.routes import Route

_PARAMETER: Final = re.compile(r"{(\w+)}")
_REF: Final = "#/components/schemas/{name}"


class Problem(msgspec.Struct, kw_only=True):
    """An error response (RFC 9457). `code` is stable, and determines any additional fields."""

    type: str
    title: str
    status: int
    detail: str
    """A human-readable message: what happened, where, and what to do next."""
    code: str
    retry_after_ms: int | None = None
    """If present, retrying the same request after this time may succeed."""


def document(routes: Sequence[Route], role: str, *, tokens: bool = False) -> bytes:
    """Return a node's OpenAPI document as JSON.

    Args:
        tokens: True if the routes under /v1 require a bearer token.
    """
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
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(
            route, schema_by_type, tokens
        )
    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {
                "title": f"DSS {role} node",
                "version": __version__,
                "description": "Names in paths are percent-encoded (a slash is %2F).",
                "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
            },
            "paths": paths,
            "components": {
                "schemas": components,
                "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
                "responses": {
                    "Problem": {
                        "description": "An error; `code` says which.",
                        "content": {PROBLEM_TYPE: {"schema": schema_by_type[Problem]}},
                    }
                },
            },
        }
    )


def _operation(route: Route, schemas: dict[Any, dict[str, Any]], tokens: bool) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": operation_id(route),
        "summary": route.summary,
        "tags": [_tag(route.path)],
    }
    parameters = [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in _PARAMETER.findall(route.path)
    ]
    parameters += [
        {"name": name, "in": location, "description": text, "schema": {"type": "string"}}
        for location, described in (("query", route.query), ("header", route.headers))
        for name, text in described.items()
    ]
    if parameters:
        operation["parameters"] = parameters
    if route.request is not None:
        operation["requestBody"] = {
            "required": route.request is not bytes,
            "content": _content(route.request, schemas, "*/*"),
        }
    problem = {"$ref": "#/components/responses/Problem"}
    errors = {500, *route.errors}
    if parameters:
        errors.add(422)
    if _PARAMETER.search(route.path):
        errors.add(404)  # a name with unencoded slashes matches no route
    if route.request is not None:
        errors |= {413, 422}
    if tokens and route.path.startswith(GUARDED_PREFIX):
        operation["security"] = [{"token": []}]
        errors |= {401, 403} if route.admin else {401}
    elif route.writes and route.path.startswith(GUARDED_PREFIX):
        errors.add(403)
    successes = {route.status: route.response} | route.also
    operation["responses"] = {
        str(status): _success(status, body_type, schemas) for status, body_type in successes.items()
    } | {str(status): problem for status in sorted(errors)}
    return operation


def _success(status: int, body_type: Any, schemas: dict[Any, dict[str, Any]]) -> dict[str, Any]:
    success: dict[str, Any] = {"description": HTTPStatus(status).phrase}
    if body_type is not None:
        success["content"] = _content(body_type, schemas, "*/*")
    return success


def _content(body_type: Any, schemas: dict[Any, dict[str, Any]], raw: str) -> dict[str, Any]:
    """Return the OpenAPI content map for a body. `bytes` is a raw body of the media type `raw`.

    OpenAPI declares a request's Content-Type here, not as a header parameter.
    """
    if body_type is bytes:
        return {raw: {}}
    return {JSON_TYPE: {"schema": schemas[body_type]}}


def operation_id(route: Route) -> str:
    """Derive a unique id from a route's method and path, such as `post_v1_locks_name_acquire`."""
    words = re.findall(r"\w+", route.path)
    return "_".join([route.method.lower(), *words])


def _tag(path: str) -> str:
    parts = re.findall(r"\w+", path)
    return parts[1] if len(parts) > 1 and parts[0] == "v1" else "node"


DOCS_HEADERS: Final = {
    "Content-Type": "text/html; charset=utf-8",
    "Server": "dss",
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
        "connect-src 'self'; frame-ancestors 'none'"
    ),
}


@cache
def docs_page() -> bytes:
    """Return the HTML of `/docs`."""
    return files("dss.api").joinpath("docs.html").read_bytes()
