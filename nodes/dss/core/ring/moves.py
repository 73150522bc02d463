"""The membership changes that move a partition to the nodes that the table assigns it to.

The partition's own leader makes the changes, one at a time. Each step follows from the desired and
current members alone, so there is no plan to persist: after a crash the new leader computes the
remaining steps. A replica that is still being added appears as a learner.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from dss.core.raft.messages import Configuration, Member

LET_IN: Final = "let in"
REMOVE: Final = "remove"
HAND_OVER: Final = "hand over"


class Step(NamedTuple):
    """The leader's next membership change. For TRANSFER, `member` is the leader itself."""

    kind: str
    member: Member


def next_step(
    wanted: Sequence[Member],
    present: Configuration,
    leader: str,
    is_here: Callable[[Member], bool],
) -> Step | None:
    """Return the next change towards the `desired` voters, or None if there is nothing to do now.

    A member that has lost its disk is removed first: it cannot vote, and its node cannot rejoin
    while it is listed. Then new members are added one by one. Surplus members are removed only when
    all new ones vote, so a move never reduces the number of replicas. An unreachable learner is
    removed if a reachable node is waiting to be added.
    """
    listed = {member.node_id: member for member in present.voters + present.learners}
    for member in wanted:
        known = listed.get(member.node_id, member)
        if known != member:
            return _removal(known, leader)
    missing = [member for member in wanted if member.node_id not in listed]
    ready = [member for member in missing if is_here(member)]
    for member in present.learners:
        if member not in wanted or (ready and not is_here(member)):
            return _removal(member, leader)
    if present.learners:
        return None  # Raft promotes the learner once it has caught up.
    if missing:
        return Step(LET_IN, (ready or missing)[0])
    for member in present.voters:
        if member not in wanted:
            return _removal(member, leader)
    return None


def is_settled(wanted: Sequence[Member], present: Configuration) -> bool:
    """Return True if the voters are exactly the `desired` members and there are no learners."""
    return not present.learners and set(present.voters) == set(wanted)


def _removal(member: Member, leader: str) -> Step:
    return Step(HAND_OVER if member.node_id == leader else REMOVE, member)
