"""The services of a lock node: the locks, and the cluster's metadata."""

from collections.abc import Callable
from typing import Any

from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.server.api.cluster import node_status, queue_nodes
from dss.server.api.locks import routes as locks_api
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.bootstrap import Bootstrap
from dss.server.consensus.level_upgrader import LevelUpgrader
from dss.server.consensus.members import RaftMembers
from dss.server.consensus.readmission import Readmission
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.machine import MetaMachine
from dss.server.node.raft_role import RaftRole
from dss.server.node.role import RoleContext
from dss.server.services.cache_restore import CacheRestore
from dss.server.services.locks.grants import refusing_grants
from dss.server.services.locks.memory import LockMemory
from dss.server.services.locks.service import LockService, register_metrics
from dss.server.services.metadata.queue_nodes import QueueNodes
from dss.server.services.metadata.service import MetadataService
from dss.server.services.rollback.check import RollbackCheck
from dss.server.storage.cache_files import CacheSeed


class LockRole(RaftRole):
    """Runs the metadata group and the lock group."""

    def __init__(self, context: RoleContext) -> None:
        super().__init__(context)
        config = context.config
        links = context.links
        host = self.host
        machines: dict[int, Callable[[], Any]] = {META_GROUP: MetaMachine, LOCK_GROUP: LockMachine}
        bootstrap = Bootstrap(config, host, links, machines, self._seeding)
        cache_seed = CacheSeed.open(context.data_path)
        restore = None if cache_seed is None else CacheRestore(cache_seed, host, links, config)
        self._metadata = MetadataService(
            host,
            links,
            config,
            partitions_of=bootstrap.partitions_of,
            is_restoring=lambda: restore is not None and restore.is_pending,
            on_installation=self.installation.adopt,
        )
        self._locks = LockService(host, links)
        lock_bytes = context.shared.lock_bytes if context.shared else 0
        self._memory = LockMemory(host, context.resources, lock_bytes)
        doubts = (bootstrap.doubt, self.installation.doubt)
        self._rollback = RollbackCheck(host, self._witness, self.installation, doubts)
        # These checks read the host's state machines, so the host cannot take them at its creation.
        host.set_admission(refusing_grants(self._rollback, self._memory.check))
        register_metrics(context.registry, self._locks)
        self.members = RaftMembers(config, host, links)
        self.services += [
            bootstrap,
            self._metadata,
            self._locks,
            self.members,
            LevelUpgrader(host),
            Readmission(host, self.members),
            self._rollback,
        ]
        if restore is not None:
            self.services.append(restore)
        self.routes += locks_api.routes(self._locks)
        self.routes += queue_nodes.routes(QueueNodes(host, links, config))

    def known_nodes(self) -> NodeConfig:
        return self._metadata.nodes()

    def status(self) -> node_status.ServiceStatus:
        return node_status.lock_status(self._locks, self._memory.usage())

    def problems(self) -> list[str]:
        return node_status.lock_problems(self._memory.usage())

    async def end_waits(self) -> None:
        await self._locks.end_waits()

    def _is_new_cluster(self) -> bool:
        if not self._context.config.queue_nodes:
            return False  # Such a cluster never gets a partition table.
        return not self._metadata.status().get("table_version")
