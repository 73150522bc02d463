"""Three lock nodes in one process, with real links and data directories, for membership tests."""

from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.bootstrap import Bootstrap
from dss.server.consensus.host import Host
from dss.server.consensus.members import RaftMembers
from dss.server.storage.identity import DataDir
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from helpers.in_process.raft_nodes import SETTINGS, make_links, specs
from helpers.waiting import run
from simulation.tally import Tally

NAMES = ("lock-1", "lock-2", "lock-3")


class LockNode:
    def __init__(self, name, nodes, folder):
        self.name = name
        self.folder = folder / name
        self.config = NodeConfig(
            node_id=name, role="lock", data_dir=str(self.folder), raft_peers=tuple(nodes)
        )
        self.nodes = nodes
        self.level = FEATURE_LEVEL

    async def start(self):
        self.data = DataDir.open(self.folder, "test", self.name)
        self.incarnation = self.data.incarnation
        self.links = make_links(
            self.name, self.nodes, incarnation=self.incarnation, level=self.level, role="lock"
        )
        wal, recovered = Wal.open(self.data.files("wal"), segment_bytes=65_536)
        self.host = Host(
            node_id=self.name,
            incarnation=self.incarnation,
            wal=wal,
            recovered=recovered,
            snapshots=SnapshotStore(self.data.files("snapshots")),
            settings=SETTINGS,
            links=self.links,
            stop_node=lambda reason: None,
            feature_level=self.level,
        )
        self.bootstrap = Bootstrap(
            self.config, self.host, self.links, {META_GROUP: Tally, LOCK_GROUP: Tally}
        )
        self.members_service = RaftMembers(self.config, self.host, self.links)
        await self.links.start()
        self.host.start()
        await self.bootstrap.start()

    async def stop(self):
        await self.members_service.stop()
        await self.bootstrap.stop()
        await self.host.stop()
        await self.links.stop()
        self.data.close()

    @property
    def bootstrapped(self):
        return self.bootstrap.bootstrapped.is_set()

    def members(self):
        voters = self.host.engine.groups[LOCK_GROUP].configuration.voters
        return {member.node_id: member.incarnation for member in voters}


def run_with_lock_nodes(folder, scenario):
    nodes = specs(*NAMES)
    cluster = [LockNode(name, nodes, folder) for name in NAMES]
    running = {}

    async def start(*which):
        for node in which:
            await node.start()
            running[node.name] = node

    async def stop(*which):
        for node in which:
            del running[node.name]
            await node.stop()

    async def within():
        try:
            await scenario(cluster, start, stop)
        finally:
            for node in list(running.values()):
                await node.stop()

    run(within())


def serves(node):
    return node.host.leader_of(LOCK_GROUP) is not None
