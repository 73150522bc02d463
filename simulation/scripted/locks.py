"""The lock nodes under sequences of faults. Implements `sequences.runner.Service`."""

from typing import Final

import msgspec

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.locks.commands import SessionCreate, SessionKeepalive
from dss.server.core.raft.messages import Configuration, Member
from simulation.scripted.node import LinkedNode
from simulation.scripted.run import Scripted, production_plan
from simulation.sequences.events import Event, Events, Kind
from simulation.sequences.generator import generate
from simulation.sequences.state import State
from simulation.simnode import SimNode

GID: Final = 1
SCALE_EVERY_MS: Final = 100.0


def initial_state(seed: int) -> State:
    return State.of(lock=3 if seed % 2 else 5)


def sequence(seed: int) -> Events:
    return generate(seed, initial_state(seed), cuts_max=4)


def simulate(seed: int, events: Events) -> list[float]:
    state = initial_state(seed)
    plan = production_plan(seed, state, events)
    plan.workloads = ("locks",)
    cluster = LockCluster(seed, plan=plan)
    cluster.configuration = Configuration(cluster.configuration.voters[: len(state.members)])
    return cluster.play(state, events)


class LockCluster(Scripted):
    node_kind = LinkedNode
    node_name = "lock-"

    def start_clients(self) -> None:
        self.clients.start()
        self._scale()

    def new_write(self, gid: int) -> msgspec.Struct:
        return SessionCreate(self.plan.ttl_ms, "", f"{self.clients.next_number():032x}")

    def new_burst(self, gid: int) -> list[list[msgspec.Struct]]:
        late: list[msgspec.Struct] = [SessionKeepalive("f" * 32)] * 1_000
        return [late, late, *([self.new_write(gid)] for _ in range(20))]

    def inject(self, event: Event) -> None:
        """Give an added node an empty disk, unless the event cancels its unfinished removal."""
        if event.kind is Kind.ADD and all(
            event.node not in voters for voters in self.faults.voter_sets(GID)
        ):
            self.nodes[event.node].crash(power=False)
            self.nodes[event.node].wipe()
        super().inject(event)

    def members(self) -> list[SimNode]:
        return [self.nodes[name] for name in sorted(self.faults.state.members)]

    def has_finished(self) -> bool:
        return (
            super().has_finished()
            and all(set(each) == self.faults.state.members for each in self.faults.voter_sets(GID))
            and all(node.machine(GID).level == FEATURE_LEVEL for node in self.members())
        )

    def _scale(self) -> None:
        """Request the next membership change, as repeated `dss members` commands would."""
        self.world.after(SCALE_EVERY_MS, self._scale)
        desired = [Member(node.node_id, node.incarnation) for node in self.members()]
        for node in self.faults.nodes.values():
            if node.engine is None or node.paused or not node.leads(GID):
                continue
            current = node.engine.groups[GID].raft.membership.members.values()
            surplus = [member for member in current if member not in desired]
            missing = [
                each for each in desired if each not in current and node.links.peer(each.node_id)
            ]
            if node.node_id not in self.faults.state.members:
                node.host.transfer(GID, None)
            elif surplus or missing:
                node.engine.change_members(
                    GID, (surplus or missing)[0], remove=bool(surplus), done=lambda _code: None,
                    feature_level=FEATURE_LEVEL,
                )  # fmt: skip
