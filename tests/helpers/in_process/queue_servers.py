"""The three queue nodes of queue_services.py, each with a real HTTP server."""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import aiohttp
from aiohttp import web

from dss.server.api.common.auth import Guard
from dss.server.api.common.stream import close_streams
from dss.server.api.http_server.app import build_app, serve
from dss.server.api.queues.routes import routes
from dss.server.api.queues.stream import PATH
from dss.server.observe.metrics import Registry
from dss.server.services.queues.service import QueueService
from helpers.clients.raw_stream import RawStream, Response
from helpers.in_process.queue_services import World
from helpers.waiting import run

LONG_MS = 20_000
"""A visibility timeout or wait time that is longer than any test."""


class Setting:
    """Three queue nodes with their HTTP servers, and a client session for them."""

    def __init__(
        self,
        world: World,
        services: list[QueueService],
        runners: list[web.AppRunner],
        registries: list[Registry],
    ) -> None:
        self.world = world
        self.services = services
        self.runners = runners
        self.registries = registries
        self.urls = [f"http://127.0.0.1:{runner.addresses[0][1]}" for runner in runners]
        self.http = aiohttp.ClientSession()

    async def stream(self, node: int = 1) -> RawStream:
        return RawStream(await self.http.ws_connect(self.urls[node - 1] + PATH))

    async def post(self, path: str, json: Any, node: int = 1) -> Response:
        url = f"{self.urls[node - 1]}/v1/queues/{path}"
        async with self.http.post(url, json=json) as response:
            return response.status, await response.json()

    async def get(self, path: str, node: int = 1) -> Response:
        async with self.http.get(f"{self.urls[node - 1]}/v1/queues/{path}") as response:
            return response.status, await response.json()

    def routes_used(self) -> bool:
        """Return True if a client has sent an HTTP POST or PUT instead of using a WebSocket."""
        seen = b"".join(registry.render() for registry in self.registries)
        return b'method="POST"' in seen or b'method="PUT"' in seen

    def entries(self) -> int:
        """Return the total number of log entries in all partitions."""
        return sum(self.world.groups[number].index for number in self.world.queue_groups())


def run_with_queue_servers(
    scenario: Callable[[Setting], Awaitable[None]],
    guard: Guard | None = None,
    **settings: Any,
) -> None:
    async def whole() -> None:
        async with AsyncExitStack() as stack:
            world = World(**settings)
            stack.push_async_callback(world.stop)
            services = await world.start()
            runners = []
            registries = [Registry() for _ in services]
            numbered = zip(services, registries, strict=True)
            for number, (service, registry) in enumerate(numbered, 1):
                app = build_app(
                    config=world.configs[f"queue-{number}"],
                    routes=routes(service),
                    readiness=service.readiness,
                    registry=registry,
                    cluster=lambda scheme: {},
                    guard=guard,
                    admission=service.requests,
                )
                app.on_shutdown.append(close_streams)
                runner = await serve(app, "127.0.0.1", 0)
                stack.push_async_callback(runner.cleanup)
                runners.append(runner)
            setting = Setting(world, services, runners, registries)
            stack.push_async_callback(setting.http.close)
            await scenario(setting)

    run(whole())
