"""The recovery time for each fault, which processes/conftest.py prints at the end of a run."""

from typing import NamedTuple


class Row(NamedTuple):
    """One row of the fault tests' report: the lock service's outage and latency during a fault."""

    fault: str
    nodes: int
    any_ms: int
    """The longest time in which no healthy node granted a lock, that is, the outage."""
    each_ms: int
    """The longest time without a grant on the worst affected healthy node."""
    slowest_ms: int | None
    """The highest latency, beyond `wait_ms`, of a workload request on a healthy node."""

    def line(self) -> str:
        slowest = "" if self.slowest_ms is None else f"{self.slowest_ms:8}"
        return f"{self.fault:<58} {self.nodes:5} {self.any_ms:8} {self.each_ms:9} {slowest}"


report: list[Row] = []
HEADING = f"{'fault':<58} nodes  any, ms  each, ms  slowest request, ms"
