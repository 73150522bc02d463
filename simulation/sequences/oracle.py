"""The availability rule: what must work in a state, whatever happened before.

The client reaches every running node. A link with a one-way cut counts as failed.
"""

from collections.abc import Collection
from itertools import combinations
from typing import Final

from simulation.sequences.events import STORE
from simulation.sequences.state import State

RECOVERY_MS_MAX: Final = 10_000
"""How long after the last event the rule must hold."""


def majorities(state: State, replicas: Collection[str]) -> list[tuple[str, ...]]:
    """Return the smallest majorities whose nodes run, have disk space and all reach each other."""
    healthy = sorted(state.running.intersection(replicas) - state.full)
    return [
        nodes
        for nodes in combinations(healthy, len(replicas) // 2 + 1)
        if all(state.connected(*pair) for pair in combinations(nodes, 2))
    ]


def group_must_work(state: State, replicas: Collection[str]) -> bool:
    """Return True if a Raft group with these voters must commit writes."""
    return bool(majorities(state, replicas))


def cache_must_work(state: State) -> bool:
    """Return True if a running cache node reaches the backing store and a working lock majority.

    In a state without lock nodes, the locks are assumed to work.
    """
    locks = state.nodes("lock")
    quorums = majorities(state, locks) if locks else [()]
    return any(
        all(state.connected(node, other) for other in (STORE, *quorum))
        for node in state.running.intersection(state.nodes("cache"))
        for quorum in quorums
    )


def all_must_work(state: State) -> bool:
    """Return True if every service must work, given a replica on each node of its role."""
    groups = filter(None, (state.nodes("lock"), state.nodes("queue")))
    return all(group_must_work(state, nodes) for nodes in groups) and (
        not state.nodes("cache") or cache_must_work(state)
    )


def failed_nodes(state: State) -> list[str]:
    """Return the nodes that `dss status` must name."""
    return sorted(state.down | state.paused | state.full)


def failed_links(state: State) -> list[tuple[str, str]]:
    """Return the links that `dss status` must name: the cut ones between healthy ends."""
    ends = (state.running - state.full) | {STORE}
    return [link for link in state.links() if ends.issuperset(link) and not state.connected(*link)]
