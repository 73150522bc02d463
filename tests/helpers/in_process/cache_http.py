"""HTTP servers for the in-process cache nodes of cache_cluster.py."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from aiohttp import ClientSession
from yarl import URL

from dss.server.api.cache import routes as cache_api
from dss.server.api.http_server.app import build_app, serve
from dss.server.observe.metrics import Registry
from dss.server.services.cache import metrics
from helpers.clients.declared_statuses import check_declared_statuses
from helpers.in_process.cache_cluster import Cluster

Call = Callable[[str], URL]


@asynccontextmanager
async def http(cache_nodes: Cluster) -> AsyncIterator[tuple[ClientSession, Call, Call]]:
    runners, urls = [], []
    for name, node in cache_nodes.nodes.items():
        registry = Registry()
        metrics.register(registry, node.service)
        app = build_app(
            config=cache_nodes.configs[name],
            routes=cache_api.routes(node.service),
            readiness=node.service.readiness,
            registry=registry,
            cluster=lambda scheme: {},
        )
        runner = await serve(app, "127.0.0.1", 0)
        runners.append(runner)
        host, port = runner.addresses[0][:2]
        urls.append(f"http://{host}:{port}")
    try:
        trace = check_declared_statuses(
            cache_api.routes(next(iter(cache_nodes.nodes.values())).service)
        )
        async with ClientSession(trace_configs=[trace]) as client:
            yield (
                client,
                lambda path: URL(urls[0] + path, encoded=True),
                lambda path: URL(urls[1] + path, encoded=True),
            )
    finally:
        for runner in runners:
            await runner.cleanup()
