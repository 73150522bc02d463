"""The queue nodes under sequences of faults. Implements `sequences.runner.Service`.

The lock nodes, which assign the partitions, stay available.
"""

import asyncio
from typing import Final, cast

import msgspec

from dss.server.core.queues.commands import Message, Send
from dss.server.engine.engine import Engine
from dss.server.node.raft_role import QUIESCE_AFTER
from dss.server.transport.ports import CallHandler, Peer
from simulation.moving.lock_nodes import NAMES
from simulation.moving.node import QueueNode
from simulation.moving.ports import SimConsensus, SimTransport
from simulation.moving.world import Administrator, Moving, Setup
from simulation.queueing.load import QueueWorkload
from simulation.queueing.users import PLAIN
from simulation.scripted.node import LinkedNode
from simulation.scripted.run import Scripted, production_plan
from simulation.sequences.events import Event, Events, Kind
from simulation.sequences.generator import generate
from simulation.sequences.state import State

TOPOLOGIES: Final = ((3, 3, 1), (3, 3, 2), (4, 3, 2), (5, 5, 1))
"""The numbers of nodes, of replicas per partition, and of partitions."""
LARGE_BYTES: Final = 300_000


def initial_state(seed: int) -> State:
    return State.of(queue=TOPOLOGIES[seed % len(TOPOLOGIES)][0])


def sequence(seed: int) -> Events:
    _, replicas, _ = TOPOLOGIES[seed % len(TOPOLOGIES)]

    def keeps_enough_nodes(state: State, event: Event) -> bool:
        return event.kind is not Kind.REMOVE or len(state.members) > replicas

    return generate(seed, initial_state(seed), cuts_max=4, accept=keeps_enough_nodes)


def simulate(seed: int, events: Events) -> list[float]:
    nodes, replicas, partitions = TOPOLOGIES[seed % len(TOPOLOGIES)]
    state = initial_state(seed)
    plan = production_plan(seed, state, events, quiesce_after=QUIESCE_AFTER)
    plan.workloads = ("queues",) * partitions
    plan.clients, plan.queues.maintain_every_ms = min(1, plan.clients), 1_000
    if {Kind.THROTTLE, Kind.OVERLOAD} <= {event.kind for event in events}:
        # Each chunk of a snapshot takes a round trip. With tiny chunks, a snapshot that contains
        # the burst would need half a minute on the throttled link. Real chunks have 512 KiB.
        plan.chunk_bytes = max(plan.chunk_bytes, LARGE_BYTES // 3)
    with plan.queues.constants():
        return QueueCluster(seed, setup=Setup(plan, replicas, nodes)).play(state, events)


class LinkedTransport(SimTransport):
    """Sends the calls among queue nodes over their links."""

    def __init__(self, node: LinkedQueueNode) -> None:
        super().__init__(node)
        self._links = node.links

    def on_call(self, method: str, handler: CallHandler) -> None:
        super().on_call(method, handler)
        self._links.on_call(method, handler)

    def peer(self, node_id: str) -> Peer | None:
        return super().peer(node_id) if node_id in NAMES else self._links.peer(node_id)

    def call(
        self, node_id: str, method: str, body: bytes, timeout_ms: int
    ) -> asyncio.Future[bytes]:
        call = super().call if node_id in NAMES else self._links.call
        return call(node_id, method, body, timeout_ms)


class LinkedQueueNode(QueueNode, LinkedNode):
    def open_groups(self, engine: Engine) -> None:
        self.connect(engine)
        self.consensus = SimConsensus(self, engine)
        self.transport = LinkedTransport(self)
        self.start_services()


class Scaler(Administrator):
    """Adds and removes queue nodes as the sequence requests."""

    sim: QueueCluster

    def __init__(self, sim: QueueCluster) -> None:
        super().__init__(sim)
        self.members = sim.faults.state.members
        """The members whose addition the lock nodes have accepted."""

    def _delay_s(self) -> float:
        return 0.05

    async def _step(self) -> None:
        desired = self.sim.faults.state.members
        for name in sorted(desired - self.members):
            await self._nodes.add(name, dry_run=False)
            self.members |= {name}
        for name in sorted(self.members - desired):
            await self._nodes.remove(name, dry_run=False)
            self.members -= {name}


class QueueCluster(Scripted, Moving):
    node_kind = LinkedQueueNode

    def start_clients(self) -> None:
        self.lock_nodes.watch_timeout_ms = 500.0
        loads = [self._load(gid) for gid in self.workloads]
        for load in loads:
            load.start_light()
        self.wait_for(lambda: all(PLAIN in each.model.queues for each in loads), "no queue exists")
        self.administrator = Scaler(self)
        self.administrator.start()

    def new_write(self, gid: int) -> msgspec.Struct:
        return Send(PLAIN, 1, (Message(self._load(gid).next_body()),))

    def new_burst(self, gid: int) -> list[list[msgspec.Struct]]:
        large = Send(PLAIN, 1, (Message(self._load(gid).next_body().ljust(LARGE_BYTES)),))
        return [[large], *([self.new_write(gid)] for _ in range(20))]

    def _load(self, gid: int) -> QueueWorkload:
        return cast(QueueWorkload, self.workloads[gid])
