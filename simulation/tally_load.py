"""The workload for `Tally`, a test state machine that records the id of every command.

It checks that acknowledged commands are not lost, duplicated or missed by a read. Clients prefer
nodes that believe they are the leader, so that deposed leaders also get commands and their logs
diverge. Clients never retry a command.
"""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from dss.server.core.machine import Machine, Result, Wake
from simulation.simnode import SimNode
from simulation.tally import Add, Tally

if TYPE_CHECKING:
    from simulation.raftsim import Simulation


class TallyWorkload:
    """Sends commands and reads to the `Tally` test state machine. Implements `workload.Workload`.

    It also implements `witness.EntryChecks`, with methods that do nothing.
    """

    def __init__(self, sim: Simulation, gid: int) -> None:
        self.sim = sim
        self.gid = gid
        self.acknowledged = 0
        self.counts: Counter[str] = Counter()
        self._rng = sim.world.rng("tally")
        self._running = False
        self._proposed = 0
        self._done: dict[int, None] = {}
        self._newest = (0, 0)
        """The (position in apply order, id) of the acknowledged command that was applied last."""

    # --- entry checks ---

    @property
    def rules(self) -> TallyWorkload:
        return self

    def level_raised(self, index: int, log_ms: int, level: int) -> None:
        """Do nothing: the final comparison of the replicas also covers data format changes."""

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Do nothing: a leader change needs no check in this workload."""

    def applied(
        self, index: int, log_ms: int, steps: Sequence[tuple[Any, Result, Sequence[Wake]]]
    ) -> None:
        """Do nothing: this workload compares the replicas only at the end of the run."""

    # --- clients ---

    def new_machine(self) -> Machine:
        return Tally()

    def start(self) -> None:
        self._running = True
        self.sim.world.after(self.sim.plan.proposal_every_ms, self._next)

    def stop(self) -> None:
        self._running = False

    def _next(self) -> None:
        if not self._running:
            return
        sim, rng = self.sim, self._rng
        sim.world.after(rng.expovariate(1.0) * sim.plan.proposal_every_ms, self._next)
        # Include deposed leaders that have not noticed yet, so that their logs diverge.
        leaders = sim.leaders(self.gid)
        nodes = leaders if leaders and rng.random() < 0.9 else list(sim.nodes.values())
        node = rng.choice(nodes)
        if not node.alive:
            return
        if sim.plan.reads and rng.random() < 0.3:
            self._read(node)
        else:
            self._propose(node)

    def _propose(self, node: SimNode) -> None:
        self._proposed += 1
        command = Add(self._proposed, b"x" * self._rng.choice([0, 10, 200, 2_000]))
        node.run_now(lambda: node.propose(self.gid, command.ident, command, self))

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Record the result of a proposal. Implements `engine.ports.Sink`."""
        if status == 200:
            self._done[request_id] = None
            if body > self._newest[0]:
                self._newest = (body, request_id)
            self.acknowledged += 1
            self.counts["commands"] += 1

    def flush(self) -> None:
        """Do nothing: results are not buffered."""

    def _read(self, node: SimNode) -> None:
        """Start a linearizable read, and check that it sees all commands acknowledged so far."""
        position, ident = self._newest

        def done(machine: Machine | None) -> None:
            if machine is None:
                return
            assert isinstance(machine, Tally)
            self.counts["reads"] += 1
            # Checking the latest command is enough: witness.py verifies the earlier ones.
            seen = machine.idents[position - 1 : position] if position else [ident]
            assert seen == [ident], f"a read on {node.node_id} does not see {ident}"

        node.run_now(lambda: node.read(self.gid, done))

    def burst(self, node: SimNode) -> None:
        for _ in range(self._rng.randint(1, 5)):
            self._propose(node)

    def probe(self, node: SimNode) -> None:
        self._propose(node)

    def start_timers(self, duration_ms: int) -> None:
        """Do nothing: this state machine has no timers."""

    def timers(self) -> tuple[()]:
        return ()

    def quiet(self) -> bool:
        return True

    def final(self, machines: dict[str, Machine]) -> None:
        """Check that all replicas are equal and contain every acknowledged command."""
        first = next(iter(machines.values()))
        assert isinstance(first, Tally)
        for node, machine in machines.items():
            assert isinstance(machine, Tally)
            machine.check_invariants()
            assert machine.idents == first.idents, f"{node} diverged"
            assert machine.chain == first.chain, f"{node} has a different history"
        present = dict.fromkeys(first.idents)
        lost = [ident for ident in self._done if ident not in present]
        assert not lost, f"acknowledged commands are gone: {lost[:5]}"
