"""Runs the real Raft implementation and WAL under faults, on a simulated network, disk and clock.

A `Simulation` runs one seed. It draws random parameters (plan.py), runs the workloads while it
injects faults (chaos.py), heals everything, and then requires the cluster to converge. Raft's
invariants are checked after every engine iteration on every node (invariants.py), and each workload
checks its own guarantees. After the faults, timers and requests must be on time (timeliness.py).
"""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from dss.server.core.machine import Machine, PiecewiseMachine
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft.messages import Configuration, Member
from dss.server.engine.engine import Engine
from simulation.chaos import Chaos
from simulation.invariants import Invariants
from simulation.locks.load import LockWorkload
from simulation.plan import Plan
from simulation.queueing.files import PayloadFiles
from simulation.queueing.load import QueueWorkload
from simulation.queueing.replica import ObservedPartition, logical_state
from simulation.simnode import SimNode, incarnation_of
from simulation.tally_load import TallyWorkload
from simulation.timeliness import Timeliness, interrupt_quiet_timers
from simulation.upgrades import Upgrades
from simulation.witness import Observed, ObservedInPieces, Witness
from simulation.workload import Workload
from simulation.world import Net, World

KINDS: Final[dict[str, Callable[[Simulation, int], Workload]]] = {
    "tally": TallyWorkload,
    "queues": QueueWorkload,
}
CONVERGE_MS_MAX: Final = 15_000.0
"""The cluster must converge within this time after all faults are healed."""
QUIET_MS_MAX: Final = 40_000.0
"""Once the cluster has converged, abandoned lock sessions and waits must expire in this time."""


class Simulation:
    """The simulation of one seed. `run()` raises AssertionError if any check fails."""

    first_gid = 1
    node_kind: type[SimNode] = SimNode
    node_name = "n"

    def __init__(self, seed: int, *, seconds: float = 60.0, plan: Plan | None = None) -> None:
        self.world = World(seed)
        self.seconds = seconds
        self.plan = plan or Plan.of(seed)
        self.converge_ms = 0.0
        names = [f"{self.node_name}{i}" for i in range(1, self.plan.nodes + 1)]
        self.configuration = Configuration(tuple(Member(n, incarnation_of(n, 0)) for n in names))
        self.net = Net(self.world, self._deliver, faults=self.plan.net)
        self.workloads: dict[int, Workload] = {}
        self.payload_files = PayloadFiles(self)
        self.clients = LockWorkload(self, len(self.plan.workloads))
        for gid, kind in enumerate(self.plan.workloads, start=self.first_gid):
            self.workloads[gid] = self.clients if kind == "locks" else KINDS[kind](self, gid)
        self.invariants = {gid: Invariants() for gid in self.workloads}
        self.witnesses = {gid: Witness(load.rules) for gid, load in self.workloads.items()}
        self.nodes = {name: self.node_kind(self, name) for name in names}
        if self.plan.joins_ms:
            self._add_newcomer(f"n{self.plan.nodes + 1}")
        self.elections = self.snapshots_taken = self.snapshots_installed = 0
        self.chaos = Chaos(self)
        self.upgrades = Upgrades(self)

    def _add_newcomer(self, name: str) -> None:
        """Add a node that is not an initial member, and joins the Raft groups during the run."""
        node = self.nodes[name] = self.node_kind(self, name)
        node.wipe()
        node.joins_ms = self.plan.joins_ms

    def add_engine_counters(self, node: SimNode, engine: Engine) -> None:
        """Add an engine's counters to the totals, before the engine is discarded."""
        self.snapshots_taken += engine.snapshotter.taken
        self.snapshots_installed += engine.snapshotter.installed
        self.payload_files.detach(node, engine)

    @property
    def acknowledged(self) -> int:
        return sum(workload.acknowledged for workload in self.workloads.values())

    @property
    def checks(self) -> int:
        return sum(invariants.checks for invariants in self.invariants.values())

    def new_machine(self, gid: int, node: str) -> Machine:
        return self.observed(gid, node, self.workloads[gid].new_machine())

    def observed(self, gid: int, node: str, machine: Machine) -> Machine:
        """Wrap a state machine, so that it is compared with the group's other replicas."""
        if isinstance(machine, QueueMachine):
            load = self.workloads[gid]
            assert isinstance(load, QueueWorkload)
            restored = partial(self.payload_files.check_restored, node, gid, machine)
            return ObservedPartition(
                node, machine, self.witnesses[gid], load.promptness, load.task_checks, restored
            )
        kind = ObservedInPieces if isinstance(machine, PiecewiseMachine) else Observed
        return kind(node, machine, self.witnesses[gid])

    def leaders(self, gid: int) -> list[SimNode]:
        """Return all nodes that believe they lead group `gid`, including deposed leaders."""
        return [node for node in self.nodes.values() if node.leads(gid)]

    def members(self) -> list[SimNode]:
        """Return all nodes except those that are joining, are leaving, or have a corrupt disk."""
        return [
            node for node in self.nodes.values() if not (node.lost or node.absent or node.leaving)
        ]

    def run(self) -> None:
        with self.plan.queues.constants() if self.plan.has_queues else contextlib.nullcontext():
            self._run()
        for node in self.nodes.values():
            if node.engine is not None:
                self.add_engine_counters(node, node.engine)

    def _run(self) -> None:
        self.upgrades.start()
        for node in self.nodes.values():
            node.guard(node.start)
        for workload in self.workloads.values():
            workload.start()
        self.chaos.start()
        self.payload_files.start()
        self.world.run_until(self.seconds * 1000)
        self.upgrades.end()
        self.chaos.end()
        for workload in self.workloads.values():
            workload.stop()
        healed = self.world.now
        self._converge()
        self.converge_ms = self.world.now - healed
        for gid in self.workloads:
            Timeliness(self, gid).start()
        self._check_liveness()
        self.payload_files.check_repaired()
        self._wait_until_quiet()
        self.payload_files.check_repaired()
        self.payload_files.check_reclaimed()
        if self.plan.has_queues:
            self.chaos.outage(1_000.0)  # Downtime before a delay must not shorten that delay.
        self._converge()
        interrupt_quiet_timers(self)
        self._wait_for_timers()
        self._wait_until_quiet()
        self._check_final_state()

    def _deliver(self, sender: str, receiver: str, payload: Any) -> None:
        self.nodes[receiver].receive(sender, payload)

    # --- final checks ---

    def _converge(self) -> None:
        until = self.world.now + CONVERGE_MS_MAX
        while not self._has_converged() and self.world.now < until:
            self.world.run_until(self.world.now + 50.0)
        assert self._has_converged(), (
            f"not converged {CONVERGE_MS_MAX / 1000:g} s after the heal: leaders "
            f"{[[node.node_id for node in self.leaders(gid)] for gid in self.workloads]}"
        )

    def _check_liveness(self) -> None:
        """Check that every Raft group acknowledges new commands after the faults are healed."""
        for gid, workload in self.workloads.items():
            before = workload.acknowledged
            until = self.world.now + CONVERGE_MS_MAX
            while workload.acknowledged == before and self.world.now < until:
                for leader in self.leaders(gid):  # retry: a leadership transfer may be in progress
                    workload.probe(leader)
                self.world.run_until(self.world.now + 200.0)
            assert workload.acknowledged > before, "no command is acknowledged after the heal"

    def _wait_for_timers(self) -> None:
        """Run without clients until all timers have fired. `Timeliness` fails on a late one."""
        until = self.world.now + QUIET_MS_MAX
        while any(any(workload.timers()) for workload in self.workloads.values()):
            assert self.world.now < until, "a timer never fired"
            self.world.run_until(self.world.now + 200.0)

    def _wait_until_quiet(self) -> None:
        until = self.world.now + QUIET_MS_MAX
        while self.world.now < until and not self._quiet():
            self.world.run_until(self.world.now + 200.0)
        assert all(each.quiet() for each in self.workloads.values()), (
            "a workload never became quiet"
        )
        inside = self.members()
        outside = [node.node_id for node in self.nodes.values() if node not in inside]
        assert not outside, f"{outside} did not rejoin their groups"
        self._converge()

    def _quiet(self) -> bool:
        all_joined = len(self.members()) == len(self.nodes)
        for gid in self.workloads:
            for node in self.members():
                if not node.alive or node.machine(gid).level != self.upgrades.level:
                    return False
        return all_joined and all(each.quiet() for each in self.workloads.values())

    def _has_converged(self) -> bool:
        """Return True if each Raft group has one leader, and all members have applied its log."""
        members = self.members()
        for gid in self.workloads:
            leaders = self.leaders(gid)
            if len(leaders) != 1 or not all(node.alive for node in members):
                return False
            last_index = leaders[0].raft(gid).last_index  # type: ignore[union-attr]
            for node in members:
                raft = node.raft(gid)
                if raft is None or raft.applied_index != last_index:
                    return False
        return True

    def _final_state(self, gid: int, machine: Machine) -> bytes:
        if isinstance(machine, QueueMachine):
            return logical_state(machine, self.payload_files.models[gid].now_ms)
        return machine.snapshot()

    def _check_final_state(self) -> None:
        """Check that replicas agree on state and data format version. Run the workloads' checks."""
        for gid, workload in self.workloads.items():
            machines = {node.node_id: node.machine(gid) for node in self.members()}
            levels = [machine.level for machine in machines.values()]
            assert levels == [self.upgrades.level] * len(levels), f"levels at the end: {levels}"
            states = {name: self._final_state(gid, machine) for name, machine in machines.items()}
            first = next(iter(states.values()))
            for name, state in states.items():
                assert state == first, f"{name} has a different state at the end"
            workload.final(machines)
