"""Check that `/openapi.json` declares the status of every response that a test receives."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from aiohttp import TraceConfig

from dss.server.api.common.routes import Route
from dss.server.api.http_server import openapi


def check_declared_statuses(routes: Sequence[Route], *, tokens: bool = False) -> TraceConfig:
    """Return an aiohttp trace that fails a request if OpenAPI does not list its response status.

    The OpenAPI document is built from `routes`. Requests that match no route are not checked.
    """
    api = openapi.describe({"any": routes}, tokens=tokens)
    operations = [
        (method.upper(), re.compile(re.sub(r"{\w+}", "[^/]+", path)), set(operation["responses"]))
        for path, methods in api["paths"].items()
        for method, operation in methods.items()
    ]

    async def check_status(session: Any, context: Any, params: Any) -> None:
        path, status = params.url.raw_path, str(params.response.status)
        for method, pattern, statuses in operations:
            if method == params.method and pattern.fullmatch(path):
                assert status in statuses, f"{method} {path}: {status} is not declared"

    trace = TraceConfig()
    trace.on_request_end.append(check_status)
    return trace
