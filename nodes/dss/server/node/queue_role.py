"""The services of a queue node: the partitions, and this node's copy of the metadata."""

import logging

from dss.base.errors import ConfigProblem
from dss.base.limits import MIB
from dss.server.api.cluster import node_status
from dss.server.api.queues import routes as queues_api
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.consensus.bootstrap import serve_bootstrap_status
from dss.server.consensus.level_upgrader import LevelUpgrader
from dss.server.consensus.wall_clock import WallClock
from dss.server.node.raft_role import RaftRole
from dss.server.node.role import RoleContext
from dss.server.services.metadata.saved import SavedMetadata
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues import metrics
from dss.server.services.queues.service import QueueService
from dss.server.services.rollback.check import RollbackCheck

log = logging.getLogger("dss.node")


class QueueRole(RaftRole):
    """Runs one Raft group for each partition that the metadata assigns to this node."""

    def __init__(self, context: RoleContext) -> None:
        super().__init__(context)
        config = context.config
        links = context.links
        host = self.host
        installation = self.installation
        self._view = MetadataView(
            links, config, installation=installation, on_reverted=self._on_metadata_reverted
        )
        self._rollback = RollbackCheck(host, self._witness, installation, (installation.doubt,))
        self.queues = QueueService(
            host,
            links,
            self._view,
            config,
            context.resources,
            self._seeding,
            context.admission,
            refusal=self._rollback.refusal,
        )
        if context.shared is None:
            log.info("this node's memory limit is %d MiB", context.memory_limit // MIB)
        serve_bootstrap_status(host, links, self._seeding)
        metrics.register(context.registry, self.queues)
        context.registry.queue_alias = self._queue_alias
        self.queues.admission.is_common_queue = context.is_common_queue
        wall_clock = WallClock(host, self._view.queue_node_count)
        # The queue service and the wall clock are built on the host, which in turn uses them.
        self.disk.bypass = self.queues.bypass
        host.wall_clock = wall_clock
        self.services += [
            wall_clock,
            self._view,
            self.queues,
            LevelUpgrader(host),
            self._rollback,
            SavedMetadata(links, self._view, installation, context.data_path),
        ]
        self.routes += queues_api.routes(self.queues)

    def known_nodes(self) -> NodeConfig:
        return self._view.nodes()

    def on_cache_peers(self, peers: tuple[NodeSpec, ...]) -> None:
        self._view.set_cache_peers(peers)

    def status(self) -> node_status.ServiceStatus:
        return node_status.queue_status(self.queues)

    def problems(self) -> list[str]:
        return node_status.queue_problems(self.queues, self.host)

    async def end_waits(self) -> None:
        self.queues.polls.stop()
        self.queues.waiters.stop()

    def _queue_alias(self, name: str) -> str | None:
        """Return a label that is the same on every node, and reveals nothing about the name.

        Its empty segment makes it an invalid name, so it never collides with a real queue.
        """
        entry = self._view.queues.get(name)
        return None if entry is None else f"hidden//{entry.incarnation}"

    def _is_new_cluster(self) -> bool:
        return False

    def _on_metadata_reverted(self, error: ConfigProblem) -> None:
        # The lock nodes' latest directories do not list the starts of their older copies. If this
        # node remembered those starts, it would refuse the latest directories once they are back.
        self.installation.forget([node.id for node in self._view.nodes().raft_peers])
        self.host.on_fatal_error(error)
