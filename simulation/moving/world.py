"""Simulates queue nodes joining and leaving under load and faults, which moves partitions."""

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

import msgspec

from dss.base.errors import DssError
from dss.base.ids import FIRST_PARTITION_GROUP, GroupId, group_partition
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.raft.messages import Configuration, Member
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.queue_nodes import QueueNodes
from dss.server.transport.ports import Peer
from simulation.chaos_members import MemberChanges
from simulation.moving.lock_nodes import NAMES, LockNodes
from simulation.moving.loop import SimLoop
from simulation.moving.node import QueueNode
from simulation.moving.ports import SimTransport
from simulation.plan import Plan
from simulation.raftsim import Simulation
from simulation.simnode import SimNode
from simulation.upgrades import NEW
from simulation.world import NetFaults

KINDS: Final = (
    "crash", "partition", "slow_link", "pause", "disk_error", "disk_full", "wipe", "restart_all",
    "transfer", "stop", "fight", "slow_disk", "clock_jump",
)  # fmt: skip


class Setup(NamedTuple):
    plan: Plan
    replication_factor: int
    initial_nodes: int = 3
    """The number of queue nodes to which partitions are assigned at the start."""


def _slow_rejoin(plan: Plan) -> None:
    """Configure `plan` so that a rejoining node replays its log slowly, amid network partitions.

    With a replication factor of 1, that log has old membership entries in which the node is the
    only voter. The slow replay tests that the node does not act as the only voter again.
    """
    plan.workloads = ("queues",) * 2
    plan.settings = msgspec.structs.replace(
        plan.settings, max_append_bytes=1, max_inflight=1, log_tail_entries=1_000
    )
    plan.snapshot_every_entries = 100_000
    plan.queues.history = False  # More commands would only lengthen the replay.
    plan.net = NetFaults(delay_ms_min=1.0)
    plan.sync_ms = 0.3
    plan.kinds = ("partition",)
    plan.has_calm_periods = False
    plan.fault_every_ms = 500.0
    plan.leader_target_chance = 0.9


def _draw_setup(seed: int) -> Setup:
    rng = random.Random(f"{seed}/moving")
    plan = Plan(rng)
    plan.nodes = rng.choice([4, 5])
    plan.workloads = ("queues",) * rng.choice([1, 2, 3])
    plan.kinds = tuple(rng.sample(KINDS, rng.randint(0, 6)))
    plan.joins_ms, plan.queues.restores = 0.0, False
    replication_factor = rng.choice([1, 3, 3])
    if rng.random() < 0.2:
        replication_factor = 1
        _slow_rejoin(plan)
    return Setup(plan, replication_factor)


class Moving(Simulation):
    """A simulation in which queue nodes are added, removed and replaced under faults.

    A node marked `absent` has lost its disk and is waiting to be replaced.
    """

    first_gid = FIRST_PARTITION_GROUP
    node_kind: type[SimNode] = QueueNode
    node_name = "queue-"

    def __init__(self, seed: int, *, seconds: float = 60.0, setup: Setup | None = None) -> None:
        plan, self.replication_factor, initial_nodes = setup or _draw_setup(seed)
        super().__init__(seed, seconds=seconds, plan=plan)
        self.upgrades.scenario = NEW
        self.bootstrapped: dict[int, Configuration] = {}
        """The members with which each Raft group was bootstrapped."""
        self.members_at: dict[int, tuple[int, Configuration]] = {}
        """For each Raft group, the highest index seen committed, and the members at that index."""
        self.lock_nodes = LockNodes(
            self, self.config_of("lock-1"), list(self.nodes)[:initial_nodes]
        )
        self.administrator = Administrator(self)
        self.chaos.members = self.administrator

    def config_of(self, node_id: str) -> NodeConfig:
        def specs(names: Any) -> tuple[NodeSpec, ...]:
            return tuple(NodeSpec(name, "127.0.0.1", 1, 2) for name in names)

        return NodeConfig(
            node_id=node_id, role="queue", data_dir="", raft_peers=specs(NAMES),
            queue_nodes=specs(self.nodes), partitions=len(self.workloads),
            replication_factor=self.replication_factor,
        )  # fmt: skip

    def note_members(self, gid: int, index: int, members: Configuration) -> None:
        """Record a Raft group's members as of log `index`, unless newer ones are recorded."""
        if index > self.members_at.get(gid, (0,))[0]:
            self.members_at[gid] = index, members

    # --- the network ---

    def peer_of(self, one: str, other: str) -> Peer | None:
        if other in NAMES:
            return Peer(other, "disk", "1")
        node = self.nodes[other]
        if not node.alive or self.net.is_cut(one, other):
            return None
        return Peer(other, node.incarnation, str(node.generation), node.supported_level)

    def transmit(self, sender: str, receiver: str, action: Callable[[], None]) -> None:
        """Deliver a request or response after a random delay, unless the link is cut by then."""
        faults = self.net.faults
        delay_ms = faults.delay_ms_min + self.chaos.rng.expovariate(1.0) * faults.delay_ms_mean

        def arrives() -> None:
            if not self.net.is_cut(sender, receiver):
                action()

        self.world.after(delay_ms, arrives)

    def handle_call(
        self, name: str, peer: Peer, method: str, body: bytes, reply: Callable[[int, bytes], None]
    ) -> None:
        if name in NAMES:
            self.lock_nodes.handle_call(name, peer, method, body, reply)
        else:
            node = self.nodes[name]
            assert isinstance(node, QueueNode)
            node.handle_call(peer, method, body, reply)

    # --- final checks ---

    def assigned(self, gid: int) -> list[str]:
        return self.lock_nodes.meta.table[group_partition(GroupId(gid))].nodes

    def replicas(self, gid: int) -> list[SimNode]:
        """Return the queue nodes that the cluster metadata assigns to the Raft group `gid`."""
        return [self.nodes[name] for name in self.assigned(gid)]

    def is_settled(self, gid: int) -> bool:
        """Return True if a Raft group's committed voters are the nodes that the metadata assigns.

        Both the node ids and the disk ids (incarnations) must match.
        """
        row = self.lock_nodes.meta.table[group_partition(GroupId(gid))].replicas
        desired = [Member(replica.node_id, replica.incarnation) for replica in row]
        for leader in self.leaders(gid):
            raft = leader.raft(gid)
            assert raft is not None
            if raft.commit_index >= raft.membership.index:
                current = raft.membership.configuration
                return not current.learners and set(current.voters) == set(desired)
        return False

    def _quiet(self) -> bool:
        """Return True if all queues are empty, and no node is joining, leaving or corrupt."""
        all_present = len(self.members()) == len(self.nodes)
        return all_present and all(each.quiet() for each in self.workloads.values())

    def _has_converged(self) -> bool:
        """Return True if every Raft group has one leader and runs on its assigned queue nodes.

        The assigned nodes must be the only voters and be fully caught up. All other nodes must have
        deleted their replicas.
        """
        if not self.lock_nodes.meta.table or not all(node.alive for node in self.nodes.values()):
            return False
        for gid in self.workloads:
            leaders = self.leaders(gid)
            if len(leaders) != 1:
                return False
            leader = leaders[0].raft(gid)
            assert leader is not None
            if list(leader.membership.voters) != sorted(self.assigned(gid)):
                return False
            if leader.membership.learners:
                return False
            for node in self.nodes.values():
                raft = node.raft(gid)
                if node.node_id in self.assigned(gid):
                    if raft is None or raft.applied_index != leader.last_index:
                        return False
                elif raft is not None and (raft.membership.members or raft.last_index):
                    return False
        return True

    def _check_final_state(self) -> None:
        for gid, workload in self.workloads.items():
            machines = {node.node_id: node.machine(gid) for node in self.replicas(gid)}
            states = [self._final_state(gid, machine) for machine in machines.values()]
            assert states == states[:1] * len(states), f"replicas of group {gid} differ"
            workload.final(machines)


class Administrator(MemberChanges):
    """A simulated administrator that adds, removes and replaces queue nodes during faults."""

    def __init__(self, sim: Moving) -> None:
        super().__init__(sim.chaos)
        self._world = sim
        self.node_id, self.incarnation, self.generation, self.supported_level = (
            "lock-1",
            "disk",
            1,
            0,
        )
        self.sim: Moving = sim
        self.loop = SimLoop(lambda: sim.world.now, sim.world.after)
        consensus = cast(Consensus, sim.lock_nodes)
        self._nodes = QueueNodes(consensus, SimTransport(self), sim.config_of("lock-1"))

    def start(self) -> None:
        self.loop.run(lambda: self.loop.create_task(self._work()))

    def later(self, delay_ms: float, action: Callable[[], None]) -> None:
        self.sim.world.after(delay_ms, action)

    def on_loop(self, action: Callable[[], None]) -> None:
        self.loop.run(action)

    def expel(self, node: SimNode) -> bool:
        return False

    def may_lose(self, node: SimNode) -> bool:
        """Return True if a disk may be wiped now. DSS tolerates only one lost disk at a time."""
        return self.sim.replication_factor > 1 and not self.endangered

    def _delay_s(self) -> float:
        return self._rng.expovariate(1.0) * self._rng.choice([0.2, 2.0])

    async def _work(self) -> None:
        while True:
            await asyncio.sleep(self._delay_s())
            try:
                await self._step()
            except DssError as error:
                self.chaos.counts[f"refused_{error.code}"] += 1

    async def _step(self) -> None:
        for node in self.sim.nodes.values():
            if not node.absent:
                continue
            member = self.sim.lock_nodes.meta.members.get(node.node_id)
            if member is not None and member.incarnation != node.incarnation:
                await self._nodes.replace(node.node_id)
                self.chaos.counts["replaced"] += 1
            elif all(map(self.sim.is_settled, self.sim.workloads)):
                node.absent = False
                self.endangered.pop(node.node_id, None)
        if not self.chaos.active:
            return
        assigned = {name for row in self.sim.lock_nodes.meta.table for name in row.nodes}
        idle = [name for name in self.sim.nodes if name not in assigned]
        if idle and (len(assigned) == self.sim.replication_factor or self._rng.random() < 0.5):
            await self._nodes.add(self._rng.choice(idle), dry_run=False)
            self.chaos.counts["added"] += 1
        elif assigned:
            await self._nodes.remove(self._rng.choice(sorted(assigned)), dry_run=False)
            self.chaos.counts["removed"] += 1
