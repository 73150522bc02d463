"""The Raft membership changes that move a queue partition to the nodes that it is assigned to.

The partition's own leader makes the changes, one at a time. Each step follows from the desired and
current members alone, so there is no plan to persist: after a crash the new leader computes the
remaining steps. A replica that is still being added appears as a learner.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from dss.server.core.raft.messages import Configuration, Member

ADD: Final = "add"
REMOVE: Final = "remove"
TRANSFER: Final = "transfer leadership from"


class Step(NamedTuple):
    """The next change that a partition's leader makes to the members of its Raft group.

    `kind` is ADD, REMOVE or TRANSFER. TRANSFER means that the member to remove is the leader
    itself, which must first transfer its leadership.
    """

    kind: str
    member: Member


def next_step(
    desired: Sequence[Member],
    current: Configuration,
    leader: str,
    is_reachable: Callable[[Member], bool],
) -> Step | None:
    """Return the next Raft membership change towards the `desired` voters, or None for now.

    Changes are made in this order:

    1. Remove a member whose node has lost its disk. It cannot vote, and it must be removed before
       the node can rejoin with a new disk.
    2. Add the missing members, one at a time. If the one being added is unreachable while a
       reachable one is waiting, remove the unreachable one again.
    3. Remove the members that are not in `desired`. This waits until all new members are voters, so
       the number of replicas never drops.
    """
    listed = {member.node_id: member for member in current.voters + current.learners}
    for member in desired:
        known = listed.get(member.node_id, member)
        if known != member:
            return _removal(known, leader)
    missing = [member for member in desired if member.node_id not in listed]
    ready = [member for member in missing if is_reachable(member)]
    for member in current.learners:
        if member not in desired or (ready and not is_reachable(member)):
            return _removal(member, leader)
    if current.learners:
        return None  # Raft promotes the learner once it has caught up.
    if missing:
        return Step(ADD, (ready or missing)[0])
    for member in current.voters:
        if member not in desired:
            return _removal(member, leader)
    return None


def _removal(member: Member, leader: str) -> Step:
    return Step(TRANSFER if member.node_id == leader else REMOVE, member)
