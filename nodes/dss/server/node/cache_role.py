"""The services of a cache node: the coherence protocol, and the backing store behind it."""

import asyncio
import time

from dss.base.errors import DssError
from dss.server.api.cache import routes as cache_api
from dss.server.api.cluster import node_status
from dss.server.api.cluster import store as store_api
from dss.server.api.common.stream import ISOLATED_REASON
from dss.server.backing_store import StoreChanged, open_store, update_credentials
from dss.server.common import internal_limits
from dss.server.config.config import parse_watched
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.node.role import Role, RoleContext
from dss.server.services.cache import metrics
from dss.server.services.cache.backups import Importer
from dss.server.services.cache.failover_feed import FailoverFeed
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.store_monitor import StoreMonitor
from dss.server.services.cache.store_owner import StoreOwner
from dss.server.services.cache.task_results import serve_task_results
from dss.server.services.metadata.store_roles import StoreRolesClient
from dss.server.services.rollback.store_witness import StoreWitness
from dss.server.services.watched_file import WatchedFile


class CacheRole(Role):
    """Runs a cache in front of Redis or SQLite. It has no Raft groups."""

    def __init__(self, context: RoleContext) -> None:
        self._started_s = time.monotonic()
        super().__init__(context)
        config = context.config
        links = context.links
        installation = self.installation
        self._store_url = config.memory_url
        self._has_keys = True
        roles = StoreRolesClient(links, lambda: self.current_nodes().raft_peers)
        store = open_store(config.memory_url, config.cluster_id, roles, context.data_path)
        self._store = store
        if config.memory_url_file:
            self.services.append(
                WatchedFile("MEMORY_URL", config.memory_url_file, self._reload_url)
            )
        boot_id = context.data_dir.boot_id
        cache = CacheService(links, store, config, boot_id, links.identity.cache_list)
        self._cache = cache
        metrics.register(context.registry, cache)
        serve_task_results(cache, links)
        context.admission.is_store_backlogged = store.is_backlogged
        context.resources.cache_bytes = cache.capacity_bytes * 3 // 2  # includes fragmentation
        self._monitor = StoreMonitor(store, self._has_lost_peers, on_isolation=self._on_isolation)
        metrics.register_store(context.registry, self._monitor)
        was_upgraded = context.had_identity and installation.is_first_start
        owner = StoreOwner(
            cache, installation, links, self.current_nodes, was_upgraded=was_upgraded
        )
        feed = FailoverFeed(
            cache,
            links,
            lambda: [peer.id for peer in self.current_nodes().raft_peers],
            context.heartbeats.problems_of,
            lambda: installation.id,
        )
        self.services += [
            cache,
            owner,
            self._monitor,
            feed,
            Importer(cache, links, owner.confirm),
            StoreWitness(store, self._witness, installation),
        ]
        self.routes += cache_api.routes(cache)
        self.routes += store_api.routes(self._monitor, store, owner)

    def known_nodes(self) -> NodeConfig:
        return self._context.config

    def status(self) -> node_status.ServiceStatus:
        return node_status.cache_status(self._cache, self._monitor)

    def problems(self) -> list[str]:
        return list(self._monitor.problems())

    def stream_refusal(self) -> DssError | None:
        return self._monitor.refusal()

    async def hand_over(self) -> None:
        # Without a peer to take the keys, this node serves the requests that are still open.
        if len(self.current_nodes().cache_peers) > 1:
            await self._give_up_keys()

    async def end_waits(self) -> None:
        await self._cache.waits.close()

    async def stop_serving(self) -> None:
        await self._give_up_keys()

    async def _give_up_keys(self) -> None:
        if self._has_keys:
            self._has_keys = False
            await self._cache.hand_over()

    async def wait_until_safe_to_listen(self) -> None:
        # When peers see a new process, they assume that all copies handed out by the previous one
        # are gone. That process has exited, because this one holds its data directory. But clients
        # may still read from their near caches, so wait until those leases have expired.
        await asyncio.sleep(
            self._started_s + internal_limits.CACHE_NEAR_MS / 1_000 - time.monotonic()
        )

    def on_cache_peers(self, peers: tuple[NodeSpec, ...]) -> None:
        self._context.links.learn(peers)
        self._cache.set_nodes([peer.id for peer in peers])

    def _has_data(self) -> bool:
        return False

    def _is_new_cluster(self) -> bool:
        return False

    def _stop_for(self, error: Exception) -> None:
        self._context.stop_node(str(error))

    def _on_isolation(self, is_isolated: bool) -> None:
        self._cache.is_isolated = is_isolated
        if is_isolated:
            self._context.evict_streams(ISOLATED_REASON)

    def _has_lost_peers(self) -> bool:
        """Return True if there are other cache nodes, and all of them are silent."""
        node_id = self._context.config.node_id
        peers = [peer.id for peer in self.current_nodes().cache_peers if peer.id != node_id]
        return bool(peers) and all(map(self._context.heartbeats.is_silent, peers))

    def _reload_url(self, text: str) -> bool:
        """Apply a new MEMORY_URL, and return True if the store's credentials have changed."""
        url = parse_watched("MEMORY_URL", self._context.config.memory_url_file, text)
        try:
            has_changed = update_credentials(self._store, self._store_url, url)
        except StoreChanged:
            reason = "MEMORY_URL now names a different backing store: restart to use it"
            self._context.stop_node(reason)
            return False
        self._store_url = url
        return has_changed
