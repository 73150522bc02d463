"""Two real cache nodes in this process, each with an open WebSocket stream."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from hashlib import sha256
from pathlib import Path

import aiohttp

from dss.server.api.cache import routes as cache_api
from dss.server.api.cache.stream import PATH
from dss.server.api.common.auth import Guard
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import TokenSpec
from dss.server.observe.metrics import Registry
from helpers.clients.raw_stream import RawStream
from helpers.in_process.cache_cluster import Cluster, cluster
from helpers.waiting import run

GUARD = Guard([TokenSpec("app", sha256(b"secret").hexdigest(), "client")])
TOKEN = {"Authorization": "Bearer secret"}


class Setting:
    """Two cache nodes with their HTTP servers, and an authenticated client session for them."""

    def __init__(
        self,
        made: Cluster,
        http: aiohttp.ClientSession,
        urls: list[str],
        registries: list[Registry],
    ) -> None:
        self.made = made
        self.registries = registries
        self.http = http
        self.urls = urls

    async def stream(self, node: int) -> RawStream:
        return RawStream(await self.http.ws_connect(self.urls[node - 1] + PATH))


def run_with_cache_streams(
    folder: Path, scenario: Callable[[Setting, RawStream, RawStream], Awaitable[None]]
) -> None:
    async def main() -> None:
        async with cluster(folder) as made, AsyncExitStack() as stack:
            urls = []
            registries = [Registry() for _ in made.nodes]
            for registry, (name, node) in zip(registries, made.nodes.items(), strict=True):
                app = build_app(
                    config=made.configs[name],
                    routes=cache_api.routes(node.service),
                    readiness=node.service.readiness,
                    registry=registry,
                    cluster=lambda scheme: {},
                    guard=GUARD,
                )
                runner = await serve(app, "127.0.0.1", 0)
                stack.push_async_callback(runner.cleanup)
                urls.append(f"http://127.0.0.1:{runner.addresses[0][1]}")
            http = await stack.enter_async_context(aiohttp.ClientSession(headers=TOKEN))
            setting = Setting(made, http, urls, registries)
            one, two = await setting.stream(1), await setting.stream(2)
            await scenario(setting, one, two)

    run(main())
