"""The HTTP transport, used where no WebSocket can be opened. It tries each node once."""

import asyncio
import copy
import functools
import ssl
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from yarl import URL

from dss.base import error_text
from dss.base.errors import (
    DssError,
    Indeterminate,
    Invalid,
    NoQuorum,
    Overloaded,
    Unavailable,
    WrongRole,
)
from dss.base.installation import WrongInstallation
from dss.base.trust import system_context
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, Closed, describe_error, error_of, unreachable
from dss.client.transport import health
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.discovery import Nodes
from dss.client.transport.hedging import note_connected
from dss.client.transport.http_codecs import JSON, Parts, Reply
from dss.client.transport.http_watch import HttpWatch
from dss.client.transport.operations import OPERATIONS
from dss.client.transport.throttle import SLOW_S

RESPONSE_TIMEOUT_S: Final = 10.0
"""How long a response may stall, or take to begin after the upload and the request's `wait_ms`."""
CONNECT_S: Final = 2.0
CONGESTED_REQUESTS: Final = 16
"""A slow response beside this many other requests is a sign of overload. The client must not wait
for a refusal, because opening a connection for each further request can take all of a node's CPU.
"""
_NOT_SENT: Final = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
_NODE_REFUSALS: Final = (401, WrongRole.status, Unavailable.status)
"""The statuses with which one node may refuse a request that another node would accept."""
_system_context: Final = functools.cache(system_context)


async def default_context(endpoints: Iterable[str]) -> ssl.SSLContext | None:
    """Return the context of a client without a CA file, or None if no endpoint uses TLS.

    aiohttp's own context is not used, because its rules depend on the version of Python.
    """
    if any(url.startswith("https://") for url in endpoints):
        return await asyncio.to_thread(_system_context)
    return None


def http_session(
    headers: Mapping[str, str], tls: ssl.SSLContext | None = None
) -> aiohttp.ClientSession:
    """Return the session for all HTTP requests of one client. `tls` overrides the system's CAs."""
    # No connection limit: each request has its own timeout, and long polls must not block others.
    connector = aiohttp.TCPConnector(limit=0, ssl=tls or True)
    session = aiohttp.ClientSession(headers=headers, connector=connector, response_class=_Response)
    # Sentry adds a tracer to every session. It records URLs, which may contain a session id.
    session.trace_configs.clear()
    return session


def leave_refusing_node(response: aiohttp.ClientResponse) -> None:
    """Keep a refusal's connection from being reused. Call it as soon as the response has begun.

    A TCP load balancer chooses a node for each connection, so every retry over the same connection
    would reach the node that has refused.
    """
    if response.status in _NODE_REFUSALS and isinstance(response, _Response):
        response.prevent_reuse()


class _Response(aiohttp.ClientResponse):
    """Keeps aiohttp from resending a write that the node may already have applied.

    aiohttp resends a PUT or DELETE after ClientOSError or ServerDisconnectedError, and has no
    public option to turn that off. This class replaces those two errors with their common base
    class, which aiohttp does not retry.
    """

    _handler: ResponseHandler | None = None

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        note_connected()
        self._handler = connection.protocol
        try:
            return await super().start(connection)
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            if self.method == "GET":
                raise
            raise aiohttp.ClientConnectionError(describe_error(error)) from error

    def prevent_reuse(self) -> None:
        """End the connection once the body has arrived."""
        if (handler := self._handler) is not None:
            handler.force_close()
            # If the body came with the headers, aiohttp has already put the connection in its pool.
            if self.connection is None and handler.transport is not None:
                handler.transport.abort()

    def close(self) -> None:
        """Close the connection without waiting for the node to confirm a TLS shutdown.

        The event loop may end before the confirmation arrives, which would leave the socket open.
        """
        transport = self.connection.transport if self.connection else None
        if transport is not None and transport.get_extra_info("ssl_object") is not None:
            transport.abort()
        super().close()


class HttpTransport:
    """Sends requests to the lock, queue or cache nodes over HTTP. Many tasks may use it at once."""

    def __init__(self, role: str, http: aiohttp.ClientSession, nodes: Nodes) -> None:
        self._role = role
        self._http = http
        self._nodes = nodes
        self._health = nodes.health[role]
        self._watch = HttpWatch(role, nodes)
        self._failed = False
        """True if the last request failed, so the node list is refreshed before the next one."""
        self._node_id = ""
        self._in_flight = 0
        self.on_congested: Callable[[], None] = lambda: None

    def to_node(self, node_id: str) -> HttpTransport:
        """Return a transport that sends its requests to this node only."""
        pinned = copy.copy(self)
        pinned._node_id, pinned._failed = node_id, False
        return pinned

    async def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Response:
        """Send one request over HTTP without retries, and return its status and body.

        `on_late_response` is never called, because cancelling a request closes its connection.
        """
        operation = OPERATIONS[self._role][op]
        rest = dict(args)
        path = operation.path_of(rest)
        try:
            has_no_body = operation.method in ("GET", "DELETE") and operation.codec is JSON
            parts = Parts() if has_no_body else operation.codec.encode(rest)
        except (TypeError, ValueError, OverflowError) as error:
            raise Invalid(
                f"{operation.method} {path}: the request cannot be encoded: {error}"
            ) from error
        sent_s = clock_s()
        self._in_flight += 1
        try:
            reply = await self._send(operation.method, path, parts, (op, args))
        finally:
            self._in_flight -= 1
        is_slow = clock_s() - sent_s > SLOW_S + health.wait_s(self._role, op, args)
        if is_slow and self._in_flight >= CONGESTED_REQUESTS:
            self.on_congested()
        return reply.status, operation.codec.decode(reply) if reply.status < 300 else _document(
            reply
        )

    async def _send(self, method: str, path: str, parts: Parts, request: health.Request) -> Reply:
        """Try each node in order of preference, and return the first result.

        Args:
            path: the percent-encoded path.
        """
        role = self._role
        if self._failed:
            self._failed = False
            await self._nodes.refresh()
        if parts.query:
            path += ("&" if "?" in path else "?") + parts.query
        reasons: dict[str, str] = {}
        refusal = None
        for url in await self._urls():
            if self._http.closed:
                raise Closed
            try:
                reply = await self._exchange(url, method, path, parts, request)
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                if type(error) is not TimeoutError:  # `HttpWatch` judges a late response
                    self._health.avoid(url)
                if method != "GET" and not isinstance(error, _NOT_SENT):
                    raise Indeterminate(
                        f"{method} {path}: {url} did not respond ({describe_error(error)}); "
                        "whether the request was executed is unknown"
                    ) from error
                reasons[url] = describe_error(error)
                continue
            if reply.status < 300 or _is_negative_result(reply):
                self._nodes.prefer(role, url)
                return reply
            if reply.status == Overloaded.status and "reason" in (_document(reply) or ()):
                return reply
            if reply.status == 404 and _document(reply) is None:
                reasons[url] = "HTTP 404 from a server that is not a DSS node"
                continue
            problem = _problem(reply)
            if problem.code == "unknown_route" and not self._nodes.were_reached():
                raise Invalid(f"endpoint {url} is not the base URL of a node: {problem.message}")
            if problem.code == WrongInstallation.code:
                self._health.avoid(url)
                self._failed, reasons[url] = True, problem.message
                continue
            home = problem.extra.get("home")
            if home and home != self._node_id:
                raise problem  # The node is healthy, and serves its own keys.
            if home or isinstance(problem, WrongRole):  # A proxy may choose better next time.
                continue
            if reply.status == 401:
                self._health.avoid(url)
                refusal = problem
                continue
            from_proxy = reply.status >= 500 and _document(reply) is None
            self._failed = from_proxy or isinstance(problem, RETRYABLE)
            if from_proxy or isinstance(problem, NoQuorum | Unavailable):
                self._health.avoid(url)
            if from_proxy and method != "GET":
                # A proxy also sends 502 or 503 when the node died after it had applied the write.
                raise Indeterminate(
                    f"{method} {path}: {url} responded with HTTP {reply.status} from a proxy, not "
                    "from a node; whether the request was executed is unknown"
                )
            raise problem
        if refusal is not None:
            raise await self._nodes.judge_refusal(refusal)
        self._failed = True
        reasons |= self._nodes.skipped(role)
        raise unreachable(role, reasons, reached_before=self._nodes.were_reached())

    async def _urls(self) -> list[str]:
        if self._node_id:
            return await self._nodes.attempts_at(self._node_id, self._role)
        return await self._nodes.of_role(self._role)

    async def _exchange(
        self, url: str, method: str, path: str, parts: Parts, request: health.Request
    ) -> Reply:
        """Send the request to one URL. Raise TimeoutError if its node is unresponsive."""
        target = URL(url + path, encoded=True)
        size, clock = len(parts.data or b""), asyncio.get_running_loop().time
        begin_s = health.upload_s(size) + health.wait_s(self._role, *request) + RESPONSE_TIMEOUT_S
        limits = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S)

        async def send(on_headers: Callable[[], object]) -> Reply:
            async with (
                asyncio.timeout(begin_s) as limit,
                self._http.request(
                    method, target, data=parts.data, headers=parts.headers, timeout=limits
                ) as response,
            ):
                if self._nodes.may_be_proxy(url):
                    leave_refusing_node(response)
                on_headers()
                chunks = []
                while not response.content.is_eof():
                    limit.reschedule(clock() + RESPONSE_TIMEOUT_S)
                    chunks.append(await response.content.readany())
                chunks.append(await response.read())
                return Reply(response.status, response.headers, b"".join(chunks))

        try:
            return await self._watch.run(url, request, size, send)
        except (aiohttp.ClientResponseError, aiohttp.InvalidURL) as error:
            reason = describe_error(error)
        # These errors hold the request's URL and headers, so they must not become the context.
        raise aiohttp.ClientError(reason)


def _is_negative_result(reply: Reply) -> bool:
    """Return True if a node reports a missing key or queue, or a failed precondition.

    Callers may treat these as normal results, such as a cache miss. This function returns False for
    a 404 about an unknown URL path, which is a real error.
    """
    document = _document(reply) if reply.status in (404, 412) else None
    if document is None or document["code"] == "unknown_route":
        return False
    return not error_text.is_unknown_route(str(document["detail"]))


def _document(reply: Reply) -> dict[str, Any] | None:
    """Return the decoded body if it is a DSS node's JSON error (a problem document), else None.

    Being JSON is not enough, because a proxy may send JSON errors of its own.
    """
    try:
        body = msgspec.json.decode(reply.data, type=dict[str, Any])
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    return body if isinstance(body.get("code"), str) and "detail" in body else None


def _problem(reply: Reply) -> DssError:
    return error_of(reply.status, _document(reply) or reply.data.decode("utf-8", "replace"))
