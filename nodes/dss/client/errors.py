"""The SDK's own error classes, and the mapping from a node's response to an exception."""

import ipaddress
import os
import re
import socket
import ssl
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp

from dss.base import error_text
from dss.base.errors import (
    Conflict,
    CorruptData,
    DssError,
    Forbidden,
    Indeterminate,
    Invalid,
    NoQuorum,
    NotFound,
    Overloaded,
    TooLarge,
    Unauthenticated,
    Unavailable,
    WrongRole,
)
from dss.base.redaction import MASK, redact
from dss.base.trust import describe_tls_error

_BY_CODE: Final[dict[str, type[DssError]]] = {
    kind.code: kind
    for kind in (
        CorruptData, DssError, Forbidden, Indeterminate, Invalid, NoQuorum, NotFound, Overloaded,
        TooLarge, Unauthenticated, Unavailable, WrongRole,
    )
}  # fmt: skip
_BY_STATUS: Final[dict[int, type[DssError]]] = {
    401: Unauthenticated, 403: Forbidden, 404: NotFound, 413: TooLarge, 421: WrongRole,
    422: Invalid, 429: Overloaded, 502: Unavailable, 503: Unavailable, 504: Indeterminate,
}  # fmt: skip
_ADVICE: Final = {
    error_text.NEW_SESSION_ADVICE: (
        ": acquire them again (with a new session, if you opened this one)"
    ),
    error_text.RAISE_ACK_ADVICE: ": retry when fewer requests are in flight",
    error_text.CREATE_QUEUE_ADVICE: ": create it with client.queue(name).create(), or with PUT ",
}
"""Replacements for the advice in a node's error messages. The node's text is written for HTTP
clients, and the replacement for users of the SDK.
"""
_PROBLEM_MEMBERS: Final = ("type", "title", "status", "detail", "code", "message", "retry_after_ms")


class Closed(DssError):
    """The client was closed, before or during the call.

    Example:
        ended = await connect()
        await ended.aclose()
        try:
            await ended.lock("orders/42").acquire()
        except Closed as closed:
            print(closed)
    """

    code = "client_closed"

    def __init__(self, message: str = "") -> None:
        super().__init__(
            message or "the client is closed: use it inside its `with connect(…) as client` block"
        )


class LockTimeout(Conflict):
    """The lock stayed busy for the whole `wait`.

    The error message names the lock's holder, and the caller's position in the wait queue.

    Example:
        holder = client.lock("busy")
        await holder.acquire()
        try:
            await client.lock("busy", wait=0.1).acquire()
        except LockTimeout as busy:
            print(busy)
        await holder.release()
    """


class DeadlockError(Conflict):
    """Waiting for the lock would deadlock. `cycle` lists the owners involved, the caller first.

    The caller keeps the locks that it holds. Release them and start over. If you retry with the
    same lock handle, the request keeps its earlier position in the wait queue.

    Example:
        async with client.lock("a"):
            try:
                async with client.lock("a"):  # would wait for itself
                    pass
            except DeadlockError as deadlock:
                print([step["name"] for step in deadlock.cycle])
    """

    @property
    def cycle(self) -> list[dict[str, Any]]:
        """The owners in the deadlock, each with the lock that it waits for.

        Each item has `session` (a short id), `owner`, a readable `label`, and the lock's `name`
        (and `names`, for a wait for several locks).
        """
        return list(self.extra.get("cycle", ()))


_CONFLICTS: Final[dict[str, type[Conflict]]] = {
    "lock_timeout": LockTimeout, "deadlock": DeadlockError,
}  # fmt: skip

RETRYABLE: Final = (NoQuorum, Unavailable, Overloaded)
"""The errors that mean that a request had no effect, so that it can be retried safely."""


def unreachable(role: str, reasons: Mapping[str, str], *, reached_before: bool) -> Unavailable:
    """Return the error to raise when no node of `role` (lock, queue or cache) can be reached.

    Args:
        reasons: why each URL failed.
        reached_before: True if the cluster has responded to this client before. The error then does
            not suggest that the endpoints are wrong.
    """
    shown = ", ".join(list(reasons)[:3]) + (", …" if len(reasons) > 3 else "")
    cause = "; ".join(dict.fromkeys(reasons.values())) or "none is known"
    if reached_before:
        advice = "The cluster was reachable before: retry, and check its nodes with: dss status"
    elif all(map(_is_local, reasons)):
        advice = "Start a cluster with: dss up, or name the nodes of one in DSS_ENDPOINTS"
    else:
        advice = "Check the endpoints (DSS_ENDPOINTS), the network, and that the cluster is running"
    return Unavailable(
        f"no {role} node answers{' at ' if shown else ''}{shown} ({cause}). {advice}"
    )


def _is_local(url: str) -> bool:
    try:
        host = urlsplit(url).hostname or ""
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def describe_error(error: BaseException) -> str:
    """Return why a connection failed, in a few words."""
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, aiohttp.ClientResponseError):  # its text may echo the request's headers
        is_loop = isinstance(error, aiohttp.TooManyRedirects)
        return "too many redirects" if is_loop else "the response is not valid HTTP"
    if isinstance(error, aiohttp.ClientSSLError):
        cause = getattr(error, "certificate_error", None) or error.os_error
        return describe_tls_error(cause) if isinstance(cause, ssl.SSLError) else str(cause)
    if not isinstance(error, aiohttp.ClientConnectorError):
        return redact(str(error)) or type(error).__name__
    cause = error.os_error
    if isinstance(cause, socket.gaierror) or isinstance(error, aiohttp.ClientConnectorDNSError):
        return f"host {error.host} is not known"
    if isinstance(cause, ConnectionRefusedError):  # on Windows, its errno has another meaning
        return "connection refused"
    return (os.strerror(cause.errno) if cause.errno else str(cause)).lower()


def _excerpt(body: Any) -> str:
    """Return the start of a proxy's error page, which may echo the request."""
    return redact(re.sub(r"\b(Bearer|Basic) \S+", rf"\1 {MASK}", str(body)[:1_000]))[:200]


def error_of(status: int, body: Any) -> DssError:
    """Return the exception for a response with an error status.

    Args:
        body: an HTTP problem document (RFC 9457), or `{code, message, …}` from the WebSocket. Any
            other body is quoted in the exception's message.
    """
    members = body if isinstance(body, dict) else {"detail": f"HTTP {status}: {_excerpt(body)}"}
    message = str(members.get("detail") or members.get("message") or f"HTTP {status}")
    for http_advice, sdk_advice in _ADVICE.items():
        message = message.replace(http_advice, sdk_advice)
    code = str(members.get("code") or "")
    extra = {key: value for key, value in members.items() if key not in _PROBLEM_MEMBERS}
    retry_after_ms = members.get("retry_after_ms")
    error: DssError
    kind = _BY_CODE.get(code)
    if kind is None and status in (409, 412):
        error = _CONFLICTS.get(code, Conflict)(code or "conflict", message)
    else:
        error = (kind or _BY_STATUS.get(status, DssError))(message)
    error.code = code or error.code
    error.status = status
    error.extra = extra
    error.retry_after_ms = retry_after_ms if isinstance(retry_after_ms, int) else None
    return error
