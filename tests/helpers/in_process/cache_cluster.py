"""A cluster of CacheServices in one process, with real peer links and a real backing store."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from dss.server.backing_store import open_store
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.ring.ring import Ring
from dss.server.services.cache.service import CacheService
from dss.server.transport.handshake import Identity
from dss.server.transport.ports import CacheList
from helpers.in_process.links import OpenLinks
from helpers.processes.free_ports import free_port
from helpers.waiting import until

LEASE_MS = 300


class Node:
    """One cache node, without HTTP."""

    def __init__(self, config: NodeConfig, boots: int) -> None:
        name = config.node_id
        self.name = name
        boot = f"{name}-boot-{boots}"
        cache_list = CacheList(",".join(peer.id for peer in config.cache_peers), boots)
        identity = Identity(
            "test", name, f"{name}-disk", boot, b"secret",
            feature_level=config.feature_level_max, role="cache", cache_list=cache_list,
        )  # fmt: skip
        self.links = OpenLinks(identity, config.me, "127.0.0.1", config.peers)
        self.memory = open_store(config.memory_url, "test")
        self.service = CacheService(self.links, self.memory, config, boot, cache_list)

    async def start(self) -> None:
        await self.service.start()
        await self.links.start()

    async def stop(self) -> None:
        await self.links.stop()
        await self.service.stop()


class Cluster:
    """The configuration and the running nodes of a test cluster. A stopped node can start again."""

    def __init__(self, count: int, memory_url: str, capacity_mib: int = 64) -> None:
        specs = tuple(
            NodeSpec(f"cache-{n}", "127.0.0.1", 0, free_port()) for n in range(1, count + 1)
        )
        self.configs = {
            spec.id: NodeConfig(
                node_id=spec.id,
                role="cache",
                data_dir="/nowhere",
                cache_peers=specs,
                memory_url=memory_url,
                cache_lease_ms=LEASE_MS,
                cache_capacity_mib=capacity_mib,
            )
            for spec in specs
        }
        self.ring = Ring(self.configs)
        self.nodes: dict[str, Node] = {}
        self.boots = 0

    async def start(self, name: str) -> Node:
        self.boots += 1
        node = self.nodes[name] = Node(self.configs[name], self.boots)
        await node.start()
        return node

    async def stop(self, name: str) -> None:
        await self.nodes.pop(name).stop()

    def key_at(self, home: str) -> str:
        """Return a cache key that is assigned to the node named `home`."""
        return next(k for k in (f"key/{n}" for n in range(1_000)) if self.ring.home(k) == home)

    async def ready(self) -> None:
        await until(
            lambda: all(
                node.service.readiness() is None
                and all(node.links.peer(name) for name in self.nodes if name != node.name)
                for node in self.nodes.values()
            )
        )


@asynccontextmanager
async def cluster(folder: Path, count: int = 2, *, options: str = "") -> AsyncIterator[Cluster]:
    """Run `count` cache nodes with a SQLite backing store in `folder`, and yield them when ready.

    `options` is a query string to append to the backing store's URL.
    """
    cache_nodes = Cluster(count, f"sqlite://{folder}/memory.db{options}")
    try:
        for name in cache_nodes.configs:
            await cache_nodes.start(name)
        await cache_nodes.ready()
        yield cache_nodes
    finally:
        for name in list(cache_nodes.nodes):
            await cache_nodes.stop(name)
