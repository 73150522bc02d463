"""Send HTTP requests to real processes. For https:// URLs, DSS_CA_FILE names the CA."""

from __future__ import annotations

import base64
import json
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import Any

from dss.base.trust import client_context


@dataclass
class HttpResponse:
    status: int
    body: bytes
    headers: dict[str, str]

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def http(
    method: str,
    url: str,
    body: object = None,
    *,
    host: str = "",
    token: str = "",
    login: tuple[str, str] | None = None,
    headers: dict[str, str] | None = None,
    timeout_s: float = 40.0,
) -> HttpResponse:
    """Send one request and return the response, whatever its status.

    `body` is encoded as JSON unless it is bytes. The default timeout allows for a long poll. Raise
    OSError if the server does not respond.
    """
    data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data=data, method=method)
    if data is not None:
        raw = isinstance(body, bytes)
        request.add_header("Content-Type", "text/plain" if raw else "application/json")
    if host:
        request.add_header("Host", host)
    if token:
        request.add_header("Authorization", f"Bearer {token}")
    if login is not None:
        credentials = base64.b64encode(":".join(login).encode()).decode()
        request.add_header("Authorization", f"Basic {credentials}")
    for name, value in (headers or {}).items():
        request.add_header(name, value)
    try:
        with urllib.request.urlopen(
            request, timeout=timeout_s, context=client_context()
        ) as response:
            return HttpResponse(response.status, response.read(), dict(response.headers))
    except urllib.error.HTTPError as error:
        with error:
            return HttpResponse(error.code, error.read(), dict(error.headers))
