"""Forwards the console's requests, so that one address reaches the whole cluster.

`/ui/api/TARGET/v1/…` is sent on as `/v1/…`. TARGET is `nodes/ID` for one member, `roles/ROLE` for
any member with that role, or `roles/any`. The destination always comes from the cluster's
membership, never from the request. The node adds no credentials: the destination authorizes the
request by the viewer's own token.
"""

import re
from functools import partial
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp import hdrs, web
from yarl import URL

from dss.base.errors import Indeterminate, Invalid, NotFound, Overloaded, Unavailable
from dss.base.limits import KIB, SWEEP_WAIT_MS
from dss.base.trust import describe_tls_error
from dss.server.api.cluster.routes import ClusterLookup
from dss.server.api.common.requests import read_body
from dss.server.api.http_server.console_replays import KEY_HEADER, Replays, Reply, digest_of
from dss.server.transport.tls import Tls

CONSOLE_REQUESTS_MAX: Final = 100
"""How many requests a node forwards for the web console at once. An open page has up to six."""
CONSOLE_READ_MS_MAX: Final = 3_000
"""How long a node waits for another node's response to a read of the web console. After that, the
console shows the node as unreachable.
"""
PATH: Final = r"/ui/api/{kind:nodes|roles}/{target}/v1/{rest:[\s\S]*}"
METHODS: Final = ("GET", "POST", "PUT", "PATCH", "DELETE")
CONSOLE_HEADER: Final = "DSS-Console"
"""Marks a request from the console. The metrics list these under the route `console`, so that an
open console does not look like client traffic.
"""

_FORWARDED: Final = re.compile(
    r"(locks|queues|cache)(/.*|:(?!stream$|events$)[a-z-]+)?"
    r"|cluster|node|ring|partitions|raft/events",
    re.DOTALL,
)
"""The routes under `/v1/` that the console uses. An Ingress that exposes `/ui` must not expose
membership changes and backups with it.
"""
_CONNECT_S: Final = 1.0
_READ_TIMEOUT: Final = aiohttp.ClientTimeout(
    connect=_CONNECT_S, sock_read=CONSOLE_READ_MS_MAX / 1_000
)
_WRITE_TIMEOUT: Final = aiohttp.ClientTimeout(connect=_CONNECT_S, sock_read=SWEEP_WAIT_MS / 1_000)
"""A purge or redrive of a large backlog takes minutes."""
_CHUNK_BYTES: Final = 64 * KIB
_REPLY_BYTES_MAX: Final = 256 * KIB
"""The largest response to a write with an `Idempotency-Key`, which is read into memory."""
_OUTCOME_UNKNOWN: Final = (
    "so the request may or may not have taken effect. Check the result before you retry"
)
_REQUEST_HEADERS: Final = (hdrs.AUTHORIZATION, hdrs.CONTENT_TYPE, hdrs.IF_MATCH, hdrs.IF_NONE_MATCH)
_RESPONSE_HEADERS: Final = (
    hdrs.CONTENT_TYPE,
    hdrs.CONTENT_LENGTH,
    hdrs.ETAG,
    hdrs.RETRY_AFTER,
    "DSS-TTL-MS",
)
_FIXED_HEADERS: Final = {
    "Server": "dss",
    "Cache-Control": "no-store",
    # A cached value can have any content type. It must never run as a page of this origin.
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
}

_Member = dict[str, Any]
"""A `NodeView` of `GET /v1/cluster`."""


class ConsoleProxy:
    """Forwards requests to members of the cluster, and streams their responses back.

    Args:
        cluster: returns the body of `GET /v1/cluster`.
        tls: verifies the members. A request that arrives over TLS is forwarded over TLS.
    """

    def __init__(self, cluster: ClusterLookup, tls: Tls | None) -> None:
        self._tls = tls
        self._cluster = cluster
        self._session: aiohttp.ClientSession | None = None
        self._in_flight = 0
        self._replays = Replays()

    async def forward(self, request: web.Request) -> web.StreamResponse:
        if not _FORWARDED.fullmatch(request.match_info["rest"]):
            raise Invalid(
                "the console does not forward streams or administration routes: connect to the node"
            )
        members = self._members(request)
        if self._in_flight >= CONSOLE_REQUESTS_MAX:
            raise Overloaded(
                f"this node already forwards {CONSOLE_REQUESTS_MAX} console requests. Retry, or "
                "open the console on another node",
                retry_after_ms=1_000,
            )
        self._in_flight += 1
        try:
            body = await read_body(request)
            if request.method != "GET" and KEY_HEADER in request.headers:
                write = partial(self._write, request, body, members)
                reply = await self._replays.once(digest_of(request, body), write)
                return web.Response(status=reply.status, headers=reply.headers, body=reply.body)
            async with await self._send(request, body, members) as upstream:
                return await _relay(request, upstream)
        finally:
            self._in_flight -= 1

    async def _write(self, request: web.Request, body: bytes, members: list[_Member]) -> Reply:
        async with await self._send(request, body, members) as upstream:
            try:
                return Reply(upstream.status, _headers_of(upstream), await _whole_body(upstream))
            except aiohttp.ClientError, TimeoutError:
                raise Indeterminate(f"the response was cut off, {_OUTCOME_UNKNOWN}") from None

    async def close(self, app: web.Application) -> None:
        if self._session is not None:
            await self._session.close()

    def _members(self, request: web.Request) -> list[_Member]:
        """Return the members that the path names: this node first, then the connected ones."""
        kind, target = request.match_info["kind"], request.match_info["target"]
        view = self._cluster(request.scheme)
        field = "id" if kind == "nodes" else "role"
        everyone = (kind, target) == ("roles", "any")
        members = [node for node in view["nodes"] if everyone or node[field] == target]
        if not members:
            raise NotFound(f"this cluster has no node with the {field} {target[:100]!r}")
        return sorted(members, key=lambda node: (node["id"] != view["node_id"], not node["up"]))

    async def _send(
        self, request: web.Request, body: bytes, members: list[_Member]
    ) -> aiohttp.ClientResponse:
        """Return the response of the first member that serves the request.

        A write goes to the next member only if the previous one cannot have received it.
        """
        is_read = request.method == "GET"
        path = "/" + request.raw_path.split("/", 5)[5]
        headers = {name: value for name in _REQUEST_HEADERS if (value := request.headers.get(name))}
        failures = []
        reasons: dict[str, str] = {}  # the first member that gave each reason for a 503
        for member in members:
            try:
                response = await self._client().request(
                    request.method,
                    URL(member["url"] + path, encoded=True),
                    headers=headers,
                    data=body or None,
                    allow_redirects=False,
                    ssl=self._tls.certificates.client if self._tls else True,
                    timeout=_READ_TIMEOUT if is_read else _WRITE_TIMEOUT,
                )
            except aiohttp.ClientConnectorCertificateError as error:
                reason = describe_tls_error(error.certificate_error, "TLS_CA_FILE")
                failures.append(f"{member['id']}: {reason}")
            except aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError:
                failures.append(f"{member['id']} does not accept connections")
            except aiohttp.ClientError, TimeoutError:
                failures.append(f"{member['id']} does not respond")
                if not is_read:
                    raise Indeterminate(f"{failures[-1]}, {_OUTCOME_UNKNOWN}") from None
            else:
                if not is_read or response.status != Unavailable.status or member is members[-1]:
                    return response
                reasons.setdefault(await _reason(response), member["id"])
        causes = [f"{node}: {reason}" for reason, node in reasons.items()]
        raise _Unreachable("; ".join(causes + failures), retry_after_ms=1_000)

    def _client(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                # A restarted pod has a new address, so host names are resolved for each connection.
                connector=aiohttp.TCPConnector(use_dns_cache=False),
                cookie_jar=aiohttp.DummyCookieJar(),
                headers={CONSOLE_HEADER: "1"},
                auto_decompress=False,
                skip_auto_headers=[hdrs.ACCEPT_ENCODING],
            )
        return self._session


class _Problem(msgspec.Struct):
    detail: str


class _Unreachable(Unavailable):
    code = "node_unreachable"


async def _reason(response: aiohttp.ClientResponse) -> str:
    """Return the cause that a member gives for its 503 response, and release the response."""
    async with response:
        try:
            problem = msgspec.json.decode(await response.content.read(_CHUNK_BYTES), type=_Problem)
        except aiohttp.ClientError, TimeoutError, ValueError, msgspec.DecodeError:
            return "it is not available"
    return problem.detail.rstrip(".")


async def _whole_body(upstream: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in upstream.content.iter_chunked(_CHUNK_BYTES):
        body += chunk
        if len(body) > _REPLY_BYTES_MAX:
            raise Indeterminate(f"the response is too large to forward, {_OUTCOME_UNKNOWN}")
    return bytes(body)


def _headers_of(upstream: aiohttp.ClientResponse) -> dict[str, str]:
    own = {name: value for name in _RESPONSE_HEADERS if (value := upstream.headers.get(name))}
    return _FIXED_HEADERS | own


async def _relay(request: web.Request, upstream: aiohttp.ClientResponse) -> web.StreamResponse:
    """Copy a response in chunks, so that a large one needs little memory."""
    response = web.StreamResponse(status=upstream.status, headers=_headers_of(upstream))
    try:
        await response.prepare(request)
        async for chunk in upstream.content.iter_chunked(_CHUNK_BYTES):
            await response.write(chunk)
    except aiohttp.ClientError, OSError:
        # The status has been sent, so only a broken connection can report the failure.
        if request.transport is not None:
            request.transport.abort()
    return response
