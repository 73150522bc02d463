"""What the availability rule requires of the clients and of `dss status`. This does no I/O."""

from collections.abc import Iterator
from dataclasses import replace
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
        _required_homes(state),
    )


def _partition_must_work(state: State, replicas: list[str]) -> bool:
    """Apply the rule, except where a node of 0.2.0 keeps a Raft group below feature level 6.

    There, a running replica with a full disk blocks sends, and a queue node has no saved metadata,
    so it needs a lock node after each start.
    """
    if state.old.intersection(replicas) and (state.full & state.running).intersection(replicas):
        return False
    locks = state.nodes("lock")
    sources = state.running.intersection(locks) - state.full
    is_cut_off = any(not any(state.connected(n, lock) for lock in sources) for n in replicas)
    if is_cut_off and state.old.intersection(locks + replicas):
        return False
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


def _required_homes(state: State) -> list[str]:
    """Apply the rule, unless only nodes of 0.2.0 are left to take over from a failed home.

    Those take over only from a node that they have seen fail, so only their own keys must work.
    """
    homes = state.nodes("cache")
    alone = {home: replace(state, down=state.down | set(homes) - {home}) for home in homes}
    able = [home for home in homes if oracle.cache_must_work(alone[home])]
    return able if state.old.issuperset(able) else homes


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
