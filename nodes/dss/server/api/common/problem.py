"""Builds JSON responses and RFC 9457 problem documents, so that all routes report errors alike."""

from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.errors import DssError

JSON_TYPE: Final = "application/json"
PROBLEM_TYPE: Final = "application/problem+json"
CLUSTER: Final = web.AppKey[Callable[[str], dict[str, Any]]]("cluster")
"""Returns the body of `GET /v1/cluster`, with URLs of the given scheme."""

_JSON_HEADERS: Final = {"Content-Type": JSON_TYPE, "Server": "dss"}
_encode = msgspec.json.Encoder().encode


class ErrorReply(DssError):
    """An error that a state machine or another node returned, with its original code and status."""

    def __init__(self, status: int, body: Any) -> None:
        fields = dict(body) if isinstance(body, dict) else {}
        code = fields.pop("code", None)
        message = fields.pop("message", None)
        retry_after_ms = fields.pop("retry_after_ms", None)
        super().__init__(str(message or HTTPStatus(status).phrase), retry_after_ms=retry_after_ms)
        self.extra = fields
        self.status = status
        self.code = str(code or "internal")


def add_home_url(error: DssError, app: web.Application, *, is_tls: bool) -> None:
    """Add the advertised URL of the node that an error names as its `home`."""
    for node in app[CLUSTER]("https" if is_tls else "http").get("nodes", ()):
        if node["id"] == error.extra["home"]:
            error.extra["home_url"] = node["url"]


def problem_response(error: DssError) -> web.Response:
    """Render `error` as a problem document, including its extra fields.

    If the error has `retry_after_ms`, the response also has `Retry-After`, rounded up to seconds.
    """
    document: dict[str, Any] = dict(error.extra)
    document.update(
        type=f"urn:dss:problem:{error.code}",
        title=error.code.replace("_", " ").capitalize(),
        status=error.status,
        detail=error.message,
        code=error.code,
    )
    headers = {"Content-Type": PROBLEM_TYPE, "Server": "dss"}
    if error.retry_after_ms is not None:
        document["retry_after_ms"] = error.retry_after_ms
        headers["Retry-After"] = str(max(1, -(-error.retry_after_ms // 1000)))
    if error.status == 401:
        headers["WWW-Authenticate"] = 'Bearer realm="dss"'
    return web.Response(status=error.status, body=_encode(document), headers=headers)


def result_response(status: int, body: Any) -> web.Response:
    """Render a `(status, body)` result as an HTTP response.

    Below status 400, `body` is encoded as JSON: None becomes `{}`, and a 204 has no body. From 400
    on, `body` is `{code, message, retry_after_ms?, …}` and is rendered as a problem document.
    """
    if status >= 400:
        return problem_response(ErrorReply(status, body))
    if status == 204:
        return web.Response(status=204, headers={"Server": "dss"})
    data = b"{}" if body is None else _encode(body)
    return web.Response(status=status, body=data, headers=_JSON_HEADERS)
