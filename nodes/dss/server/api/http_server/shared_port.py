"""Serves several nodes of one process on one HTTP port, for `dss serve`.

A request goes to the node whose role serves its path. The routes that every node has, such as
`/v1/node`, go to the node named by the prefix `/nodes/ID`, or else to the first node. Each node
advertises that prefix as its URL, so clients need no special support.

Without a prefix, `/readyz` and `/metrics` cover all nodes.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

import msgspec
from aiohttp import hdrs, web
from yarl import URL

from dss.base.errors import Unavailable
from dss.base.limits import BODY_BYTES_MAX
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.common.problem import problem_response
from dss.server.api.http_server import app as web_app
from dss.server.api.http_server.connections import Site
from dss.server.config.nodes import NodeConfig
from dss.server.observe.metrics import CONTENT_TYPE as METRICS_TYPE
from dss.server.observe.metrics import Registry, scrape_nodes
from dss.server.observe.resources import Resources

NODE_PREFIX: Final = "/nodes/"
_STARTING: Final = "the node is starting"

RequestHandler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Member(Protocol):
    """A node behind the shared port."""

    config: NodeConfig
    registry: Registry
    handler: RequestHandler | None
    """Serves the node's HTTP API. None until the node has started."""

    def readiness(self) -> str | None: ...

    def has_all_features(self) -> bool: ...

    def has_all_links(self) -> bool: ...

    def installation_id(self) -> str: ...

    def scraped_queues(self, authorization: str | None) -> tuple[str, ...]: ...


class SharedPort:
    """Listens on one port, and passes each request to a node's handler."""

    def __init__(self, members: Sequence[Member], plaintext: PlaintextClients | None) -> None:
        self._members = members
        self._plaintext = plaintext
        self._by_id = {member.config.node_id: member for member in members}
        by_role = {member.config.role: member for member in members}
        self._by_resource = {name: by_role[role] for name, role in web_app.ROLE_OF_PREFIX.items()}
        self._starting = set(members)
        """The nodes that have never been ready. They may still lack features that clients use."""
        self._has_connected = False
        app = web.Application(client_max_size=BODY_BYTES_MAX)
        self._runner = web.AppRunner(app, access_log=None, shutdown_timeout=web_app.SHUTDOWN_S)

    async def start(self, host: str, port: int, resources: Resources | None = None) -> int:
        """Start listening, and return the port. Raises OSError if the address is not available."""
        await self._runner.setup()
        assert self._runner.server is not None
        self._runner.server.request_handler = self._dispatch
        site = Site(self._runner, host, port, web_app.KEEP_ALIVE_S, self._plaintext, resources)
        await site.start()
        return int(site.sockets[0].getsockname()[1])

    async def stop_accepting(self) -> None:
        await web_app.stop_accepting(self._runner)

    async def drain(self) -> None:
        """Wait briefly for the open connections to close."""
        await web_app.drain(self._runner)

    async def close(self) -> None:
        await self._runner.cleanup()

    def readiness(self) -> str | None:
        """Return None if all nodes are ready, or else why each of the others is not."""
        reasons = [
            f"{member.config.node_id}: {reason}"
            for member in self._members
            if (reason := self._startup_reason(member) or member.readiness())
        ]
        if not reasons and not self._are_connected():
            return "the nodes are connecting to each other"
        return "; ".join(reasons) or None

    def _are_connected(self) -> bool:
        """Return True once the nodes have had all their links, and the lock node's installation id.

        Each node is ready a moment earlier. Until then, it would accept the clients of another
        installation, and the cache node would miss the tokens that it must record in the store.
        """
        if not self._has_connected:
            installation = self._members[0].installation_id()
            self._has_connected = all(
                member.has_all_links() and installation in ("", member.installation_id())
                for member in self._members
            )
        return self._has_connected

    def _startup_reason(self, member: Member) -> str | None:
        """Return why a node has not finished its startup, or None if it has."""
        if member in self._starting:
            if not member.has_all_features():
                return (member.readiness() if member.handler else None) or _STARTING
            self._starting.remove(member)
        return None

    def _dispatch(self, request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
        path, member = request.rel_url.raw_path, self._members[0]
        if path.startswith(NODE_PREFIX):
            node_id, _, rest = path.removeprefix(NODE_PREFIX).partition("/")
            if node_id in self._by_id:
                path, member = f"/{rest}", self._by_id[node_id]
                query = request.rel_url.raw_query_string
                request = request.clone(
                    rel_url=URL.build(path=path, query_string=query, encoded=True)
                )
        elif request.method == "GET":
            if path == "/readyz" and (reason := self.readiness()):
                return _refuse(reason)
            if path == "/metrics":
                return self._metrics(request)
        if path.startswith("/v1/"):
            resource = path[4:].partition("/")[0].partition(":")[0]
            owner = self._by_resource.get(resource)
            # The store's routes repair what keeps a cache node from finishing its startup.
            if (
                owner is not None
                and resource != "store"
                and (reason := self._startup_reason(owner))
            ):
                return _refuse(f"{owner.config.node_id}: {reason}")
            member = owner or member
        if member.handler is None:
            return _refuse(f"{member.config.node_id}: {_STARTING}")
        if path == "/v1/cluster":
            return _with_client_urls(request, member.handler)
        return member.handler(request)

    async def _metrics(self, request: web.BaseRequest) -> web.Response:
        registries = {member.config.node_id: member.registry for member in self._members}
        queues = self._by_resource["queues"].scraped_queues(request.headers.get(hdrs.AUTHORIZATION))
        body = await scrape_nodes(registries, queues)
        return web.Response(body=body, headers={"Content-Type": METRICS_TYPE, "Server": "dss"})


async def _refuse(reason: str) -> web.Response:
    return problem_response(Unavailable(reason, retry_after_ms=200, ready=False))


async def _with_client_urls(
    request: web.BaseRequest, handler: RequestHandler
) -> web.StreamResponse:
    """Serve `GET /v1/cluster`, with URLs that are based on the address which the client has used.

    No configured address would suit all clients: a container has one name on its network, and
    another name and port on its host. Only the sender of the headers receives these URLs.
    """
    response = await handler(request)
    if response.status == 200 and isinstance(response, web.Response):
        assert isinstance(response.body, bytes)
        view: dict[str, Any] = msgspec.json.decode(response.body)
        is_secure = request.secure or request.headers.get(hdrs.X_FORWARDED_PROTO) == "https"
        host = request.headers.get(hdrs.HOST, "localhost").encode(errors="replace").decode()
        for node in view["nodes"]:
            node["url"] = f"{'https' if is_secure else 'http'}://{host}{NODE_PREFIX}{node['id']}"
        response.body = msgspec.json.encode(view)
    return response
