"""A simulated queue node, whose partition replicas are created and removed by production code."""

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from dss.server.core.raft.messages import Configuration, GroupMessage
from dss.server.engine.engine import Engine
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.leadership import REACH_TIMEOUT_MS, LeaderBalancer
from dss.server.services.queues.replicas.moves import Moves
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Peer
from dss.server.transport.reachability import ECHO, serve_probes
from simulation.moving.loop import SimLoop, loop_of
from simulation.moving.ports import SimConsensus, SimTransport, dispatch_call
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.moving.world import Moving
    from simulation.raftsim import Simulation


def _never_reverted(problem: Exception) -> None:
    raise AssertionError(f"no simulated fault reverts the metadata, but: {problem}")


class QueueNode(SimNode):
    """A simulated queue node with the real services for metadata, replicas and partition moves."""

    sim: Moving
    loop: SimLoop
    transport: SimTransport

    def __init__(self, sim: Simulation, node_id: str) -> None:
        super().__init__(sim, node_id)
        self.sim = cast("Moving", sim)

    def open_groups(self, engine: Engine) -> None:
        self.loop = loop_of(self)
        self.consensus = SimConsensus(self, engine)
        self.transport = SimTransport(self)
        serve_probes(self.transport, REACH_TIMEOUT_MS // 2, lambda: True)
        self.transport.on_call(ECHO, lambda peer, body, reply: reply(200, b""))
        self.start_services()

    def start_services(self) -> None:
        config = self.sim.config_of(self.node_id)
        self.view = MetadataView(
            self.transport, config, installation=None, on_reverted=_never_reverted
        )
        self.partitions = Partitions(
            self.consensus, self.transport, self.view, config,
            on_ready=lambda queue, partition: None,
            on_orphaned=lambda queue, partition, messages: None,
        )  # fmt: skip
        leaders = LeaderBalancer(
            self.consensus, self.transport, self.view, self.partitions, self.node_id
        )
        moves = Moves(
            self.consensus,
            self.transport,
            self.view,
            self.partitions,
            self.node_id,
            lambda node, partition: None,
        )

        async def serve() -> None:
            await self.view.start()
            await self.partitions.start()
            leaders.start()
            moves.start()

        self.loop.run(lambda: self.loop.create_task(serve()))

    def on_loop(self, action: Callable[[], None]) -> None:
        """Run `action` on this node's event loop, as the handler of an incoming event."""
        self.run_now(lambda: self.loop.run(action))

    def handle_call(
        self, peer: Peer, method: str, body: bytes, reply: Callable[[int, bytes], None]
    ) -> None:
        generation = self.generation

        def respond(status: int, text: bytes) -> None:
            if self.generation == generation and self.alive:
                reply(status, text)

        self.on_loop(lambda: dispatch_call(self.transport.handlers, peer, method, body, respond))

    # --- invariants on group lifecycles ---

    def note_bootstrap(self, group: int, configuration: Configuration) -> None:
        self.sim.invariants[group].bootstrapping(self.incarnation)
        first = self.sim.bootstrapped.setdefault(group, configuration)
        if configuration != first:
            self._record_violation(f"bootstraps group {group} a second time")

    def send(self, peer: str, message: GroupMessage) -> None:
        """Also check what this node would tell a voter whose removal it is replicating."""
        super().send(peer, message)
        group = self.engine.groups.get(message.group) if self.engine else None
        if group is None or group.raft.membership.index <= group.raft.commit_index:
            return
        index, members = self.sim.members_at.get(group.gid, (0, Configuration(())))
        for voter in members.voters:
            if index <= (left_at := group.raft.non_member_at(voter.node_id)) and left_at:
                self._record_violation(f"would confirm the uncommitted removal of {voter.node_id}")

    def _record_violation(self, violation: str) -> None:
        """Store an invariant violation for the event loop to raise.

        If it were raised here, the queue services would swallow the exception.
        """
        self.loop.failure = AssertionError(f"{self.node_id} {violation}")

    def note_opened(self, group: int) -> None:
        assert self.engine is not None
        self.sim.invariants[group].restarted(self.incarnation, self.engine.groups[group].raft)

    def has_left(self, gid: int) -> None:
        super().has_left(gid)
        _, members = self.sim.members_at[gid]
        if self.incarnation in [voter.incarnation for voter in members.voters]:
            self._record_violation(f"deletes its replica of group {gid} while it is a voter")
        self.sim.chaos.counts["left"] += 1

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None:
        super().role_changed(group, role, term, leader, reason)
        for listener in self.consensus.role_listeners:
            self.loop.run(lambda: listener(group, role, term, leader))  # noqa: B023

    def applied(self, group: int) -> None:
        super().applied(group)
        assert self.engine is not None
        found = self.engine.groups[group]
        self.sim.note_members(group, found.applied_index, found.configuration)
        for listener in list(self.consensus.applied_listeners.get(group, ())):
            self.loop.run(listener)
