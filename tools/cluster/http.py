"""Send HTTP requests to real processes. For https:// URLs, DSS_CA_FILE names the CA."""

import base64
import json
import ssl
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import Any, NamedTuple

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
    context: ssl.SSLContext | None = None,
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
            request, timeout=timeout_s, context=context or client_context()
        ) as response:
            return HttpResponse(response.status, response.read(), dict(response.headers))
    except urllib.error.HTTPError as error:
        with error:
            return HttpResponse(error.code, error.read(), dict(error.headers))


class Reply(NamedTuple):
    """An HTTP response. If the request failed, `status` is 0 and `body` is the error message."""

    status: int
    body: Any
    headers: dict[str, str]


def request(
    method: str,
    url: str,
    body: Any = None,
    *,
    raw: bytes | None = None,
    headers: dict[str, str] | None = None,
    timeout: float = 40,
) -> Reply:
    """Send an HTTP request with `body` as JSON, or with the bytes `raw`. Decode a JSON response."""
    sent = raw if raw is not None else body
    try:
        response = http(method, url, sent, headers=headers, timeout_s=timeout)
    except OSError as error:
        return Reply(0, str(error), {})
    found = {name.lower(): value for name, value in response.headers.items()}
    is_json = response.body and "json" in found.get("content-type", "")
    return Reply(response.status, response.json if is_json else response.body, found)


def metric(url: str, name: str) -> float:
    """Return the sum of the samples of the Prometheus metric `name`, from the server at `url`."""
    lines = http("GET", f"{url}/metrics").body.decode().splitlines()
    samples = [line for line in lines if line.startswith((name + " ", name + "{"))]
    assert samples, f"{url} has no metric {name}"
    return sum(float(line.rpartition(" ")[2]) for line in samples)
