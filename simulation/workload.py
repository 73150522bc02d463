"""The interface between the simulator and a workload."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from dss.server.core.machine import Machine
from simulation.simnode import SimNode
from simulation.witness import EntryChecks


class Timer(NamedTuple):
    """A deadline in a reference model: in Unix time if `on_wall_clock`, and else in log time."""

    name: str
    due_ms: int
    on_wall_clock: bool = False


class Workload(Protocol):
    """The state machine, clients and correctness checks of one simulated Raft group.

    Attributes:
        acknowledged: the number of commands that were acknowledged to clients.
        counts: how often each named event occurred, for the run's report.
    """

    acknowledged: int
    counts: Counter[str]

    @property
    def rules(self) -> EntryChecks:
        """The checks that run once for each log entry, in log order."""

    def new_machine(self) -> Machine: ...

    def start(self) -> None:
        """Start the clients."""

    def stop(self) -> None:
        """Stop issuing new commands, so that the replicas can converge after the faults end."""

    def burst(self, node: SimNode) -> None:
        """Send several commands to `node` at once, even if it is a deposed leader."""

    def probe(self, node: SimNode) -> None:
        """Send `node` one command that a healthy Raft group must acknowledge."""

    def start_timers(self, duration_ms: int) -> None:
        """Start one timer of each kind, and send no further requests."""

    def timers(self) -> Iterable[Timer]:
        """Return the timers that have not fired, according to the reference model."""

    def quiet(self) -> bool:
        """Return True once no sessions, leases or other expiring state remain."""

    def final(self, machines: dict[str, Machine]) -> None:
        """Check the whole run, given each node's final state machine. Raises AssertionError."""
