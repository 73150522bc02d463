"""One HTTP request to some node of a role: each is tried once, until one has answered."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp.connector import Connection
from yarl import URL

from dss.base import error_text
from dss.base.errors import DssError, Indeterminate, Invalid, NoQuorum, Unavailable, WrongRole
from dss.client.errors import REPEATABLE, Closed, error_of, plain, unreachable
from dss.client.http_shapes import Parts, Reply
from dss.client.nodes import Nodes

ANSWER_S: Final = 10.0
"""For an answer, on top of what the request itself may wait: beyond, its outcome is unknown."""
CONNECT_S: Final = 2.0


def http_session(headers: Mapping[str, str]) -> aiohttp.ClientSession:
    """Return the session for all HTTP requests of one client."""
    # No connection limit: each request has its own timeout, and long polls must not block others.
    connector = aiohttp.TCPConnector(limit=0)
    return aiohttp.ClientSession(headers=headers, connector=connector, response_class=_Response)


class _Response(aiohttp.ClientResponse):
    """Keeps aiohttp from resending a write.

    aiohttp resends a PUT or DELETE after the two errors below, although the node may have applied
    the first one. It has no public option for this, but does not resend after their base class.
    """

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        try:
            return await super().start(connection)
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
            if self.method == "GET":
                raise
            raise aiohttp.ClientConnectionError(plain(error)) from error


class Requests:
    """Sends requests to nodes of a role; safe to use from many tasks."""

    def __init__(self, http: aiohttp.ClientSession, nodes: Nodes) -> None:
        self._http = http
        self._nodes = nodes
        self._failed = False
        """The last request: the nodes may be others by now."""

    async def send(
        self,
        role: str,
        method: str,
        path: str,
        parts: Parts,
        *,
        wait_ms: int = 0,
        accept: Container[int] = (),
    ) -> Reply:
        """Ask the nodes of `role`, best first, until one answers.

        Args:
            path: percent-encoded already.
            wait_ms: how long the node may hold the answer back on purpose.
            accept: statuses from 300 on that are an answer to the caller, not an error.

        Raises:
            DssError: of the answer's class and code; Unavailable when nobody could be reached;
                Indeterminate when a write was sent and no node's response came back.
        """
        if self._failed:
            self._failed = False
            await self._nodes.refresh()
        if parts.query:
            path += ("&" if "?" in path else "?") + parts.query
        limits = aiohttp.ClientTimeout(
            total=wait_ms / 1_000 + ANSWER_S, sock_connect=CONNECT_S, connect=None
        )
        reasons: dict[str, str] = {}
        for url in list(await self._nodes.of_role(role)):
            if self._http.closed:
                raise Closed
            target = URL(url + path, encoded=True)
            try:
                async with self._http.request(
                    method, target, data=parts.data, headers=parts.headers, timeout=limits
                ) as response:
                    reply = Reply(response.status, response.headers, await response.read())
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                reasons[url] = plain(error)
                continue
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                if method != "GET":
                    raise Indeterminate(
                        f"{method} {path}: {url} did not answer ({plain(error)}); whether it was "
                        "carried out is unknown"
                    ) from error
                reasons[url] = plain(error)
                continue
            is_accepted = reply.status in accept and not _is_wrong_route(reply, method, path)
            if reply.status < 300 or is_accepted:
                self._nodes.worked(role, url)
                return reply
            if reply.status == 404 and _document(reply) is None:
                reasons[url] = "HTTP 404 from a server that is not a DSS node"
                continue
            problem = _problem(reply)
            if problem.code == "unknown_route" and not self._nodes.were_reached():
                raise Invalid(f"endpoint {url} is not the base URL of a node: {problem.message}")
            if isinstance(problem, WrongRole):
                continue
            from_proxy = reply.status >= 500 and _document(reply) is None
            self._failed = from_proxy or isinstance(problem, REPEATABLE)
            if from_proxy or isinstance(problem, NoQuorum | Unavailable):
                self._nodes.refused(role, url)
            if from_proxy and method != "GET":
                # A proxy also sends 502 or 503 when the node died after it had applied the write.
                raise Indeterminate(
                    f"{method} {path}: {url} responded with HTTP {reply.status} from a proxy, not "
                    "from a node; whether the request was executed is unknown"
                )
            raise problem
        self._failed = True
        reasons |= self._nodes.passed_over(role)
        raise unreachable(role, reasons, reached_before=self._nodes.were_reached())


def _is_wrong_route(reply: Reply, method: str, path: str) -> bool:
    """Return True for a 404 that is about the path, and so says nothing about a key or queue."""
    if reply.status != 404:
        return False
    document = _document(reply)
    if document is None or document["code"] == "unknown_route":
        return True
    # The first release has no route for keys such as URLs, and so it cannot have their values.
    is_read_by_query = method == "GET" and path.startswith("/v1/cache:value?")
    return error_text.is_unknown_route(str(document["detail"])) and not is_read_by_query


def _document(reply: Reply) -> dict[str, Any] | None:
    """Return the body if it is a node's problem document. A proxy may send JSON of its own."""
    try:
        body = msgspec.json.decode(reply.data, type=dict[str, Any])
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None
    return body if isinstance(body.get("code"), str) and "detail" in body else None


def _problem(reply: Reply) -> DssError:
    return error_of(reply.status, _document(reply) or reply.data.decode("utf-8", "replace"))
