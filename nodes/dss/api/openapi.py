"""`/openapi.json` (OpenAPI 3.1) out of the routes, and `/docs`, one page that renders it.

The page is self-contained: no CDN, nothing but this node.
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
    """RFC 9457. `code` is stable; further members depend on it."""

    type: str
    title: str
    status: int
    detail: str
    """One line for a person: what happened, where, what to do next."""
    code: str
    retry_after_ms: int | None = None
    """Repeating the same request after this time may help."""


def document(routes: Sequence[Route], role: str, *, tokens: bool = False) -> bytes:
    """The OpenAPI document of one node, encoded.

    Args:
        tokens: routes below /v1 want a bearer token.
    """
    kinds = [
        kind for route in routes for kind in (route.request, route.response, *route.also.values())
    ]
    kinds = [kind for kind in [*kinds, Problem] if kind is not None and kind is not bytes]
    # Schemas once per type; two routes may share one.
    unique = list(dict.fromkeys(kinds))
    schemas, components = msgspec.json.schema_components(unique, ref_template=_REF)
    by_kind = dict(zip(unique, schemas, strict=True))
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, by_kind, tokens)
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
                        "content": {PROBLEM_TYPE: {"schema": by_kind[Problem]}},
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
        {"name": name, "in": place, "description": text, "schema": {"type": "string"}}
        for place, described in (("query", route.query), ("header", route.headers))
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
        errors.add(404)  # a name whose slashes are not encoded is another path
    if route.request is not None:
        errors |= {413, 422}
    if tokens and route.path.startswith(GUARDED_PREFIX):
        operation["security"] = [{"token": []}]
        errors |= {401, 403} if route.admin else {401}
    elif route.writes and route.path.startswith(GUARDED_PREFIX):
        errors.add(403)
    successes = {route.status: route.response} | route.also
    operation["responses"] = {
        str(status): _success(status, kind, schemas) for status, kind in successes.items()
    } | {str(status): problem for status in sorted(errors)}
    return operation


def _success(status: int, kind: Any, schemas: dict[Any, dict[str, Any]]) -> dict[str, Any]:
    success: dict[str, Any] = {"description": HTTPStatus(status).phrase}
    if kind is not None:
        success["content"] = _content(kind, schemas, "*/*")
    return success


def _content(kind: Any, schemas: dict[Any, dict[str, Any]], raw: str) -> dict[str, Any]:
    """`bytes` stands for a raw body, of the content type `raw`. (A request's Content-Type is no
    header parameter in OpenAPI: it stands here.)"""
    if kind is bytes:
        return {raw: {}}
    return {JSON_TYPE: {"schema": schemas[kind]}}


def operation_id(route: Route) -> str:
    """`post_v1_locks_name_acquire`: unique, since method and path are."""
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
