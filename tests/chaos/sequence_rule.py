"""What the availability rule requires of the clients and of `dss status`. This does no I/O."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from simulation.sequences import oracle
from simulation.sequences.state import State


class Required(NamedTuple):
    """What must work."""

    locks: bool
    partitions: list[int]
    homes: list[str]
    """The cache nodes whose keys must work, whether or not these nodes run."""


def required_in(state: State, replicas: list[list[str]]) -> Required:
    return Required(
        oracle.group_must_work(state, state.nodes("lock")),
        [number for number, nodes in enumerate(replicas) if _partition_must_work(state, nodes)],
        state.nodes("cache") if oracle.cache_must_work(state) else [],
    )


def _partition_must_work(state: State, replicas: list[str]) -> bool:
    if any(_may_be_unconfirmed(state, node) for node in state.running.intersection(replicas)):
        return False
    return oracle.group_must_work(state, replicas)


def _may_be_unconfirmed(state: State, node: str) -> bool:
    """Return True if a queue node that has just started could not confirm its saved metadata."""
    quorums = oracle.majorities(state, state.nodes("lock"))
    if any(state.connected(node, lock) for quorum in quorums for lock in quorum):
        return False
    others = set(state.nodes("queue")) - {node}
    reached = {other for other in others & state.running if state.connected(node, other)}
    return len(others) > 2 and len(others - reached) > 1


def status_omissions(state: State, code: int, report: dict[str, Any]) -> Iterator[str]:
    """Describe what is missing from the exit code and the JSON output of `dss status`."""
    nodes, links = oracle.failed_nodes(state), oracle.failed_links(state)
    if code == 0 and (nodes or links):
        yield "dss status exits with 0"
    if not state.running - state.full:
        return  # Only a node could tell the command the names.
    for node in nodes:
        if node not in report.get("failed_nodes", ()):
            yield f"dss status does not name {node}"
    for one, other in links:
        if [one, other] not in report.get("failed_links", ()):
            yield f"dss status does not name the link between {one} and {other}"


def waiting_homes(state: State, report: dict[str, Any], left_s: float) -> set[str]:
    """Return the homes whose keys wait for an absent node's lease for longer than `left_s`."""
    absent = state.down.union(state.paused, *state.cuts).intersection(state.nodes("cache"))
    waits = report.get("lease_waits", ()) if absent else ()
    return {wait["home"] for wait in waits if wait["wait_ms"] > 1_000 * left_s}
