"""Check that `/openapi.json` declares the status of every response that a test receives."""

import re
from collections.abc import Sequence
from typing import Any

from aiohttp import TraceConfig
from msgspec.structs import replace

from dss.server.api.common.routes import Route
from dss.server.api.http_server import openapi

Operation = tuple[str, re.Pattern[str], set[str]]
"""A method, the pattern of a path, and the declared statuses."""

_operations: dict[str, list[Operation]] = {}


def _declared_operations(routes: Sequence[Route], tokens: bool) -> list[Operation]:
    api = openapi.describe({"any": routes}, tokens=tokens)
    return [
        (method.upper(), re.compile(re.sub(r"{\w+}", "[^/]+", path)), set(operation["responses"]))
        for path, methods in api["paths"].items()
        for method, operation in methods.items()
    ]


def check_declared_statuses(routes: Sequence[Route], *, tokens: bool = False) -> TraceConfig:
    """Return an aiohttp trace that fails a request if OpenAPI does not list its response status.

    The OpenAPI document is built from `routes`. Requests that match no route are not checked.
    """
    # Each test has new handlers, but they do not affect the document, which is slow to build.
    key = repr(([replace(route, handler=None) for route in routes], tokens))
    if key not in _operations:
        _operations[key] = _declared_operations(routes, tokens)
    operations = _operations[key]

    async def check_status(session: Any, context: Any, params: Any) -> None:
        path, status = params.url.raw_path, str(params.response.status)
        for method, pattern, statuses in operations:
            if method == params.method and pattern.fullmatch(path):
                assert status in statuses, f"{method} {path}: {status} is not declared"

    trace = TraceConfig()
    trace.on_request_end.append(check_status)
    return trace
