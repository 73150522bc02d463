"""Decides whether a member that lost its disk can be replaced automatically. No I/O.

Replacement is automatic only if a single lock node or a single queue node is affected, the other
nodes of that role can tolerate its loss, and all of them are healthy. Otherwise an administrator
must decide.

The decision is stateless. The result of each step is visible in the nodes' responses, so an
operator that restarts at any point can work out the next step. replacer.py executes the steps.
"""

from collections.abc import Collection, Mapping
from typing import Any, Final, Literal

import msgspec

from dss_operator.changes.rollout import node_problem
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import all_groups_of, groups_of

Verb = Literal["remove", "add", "replace"]
"""A step of member replacement. A lock node is first removed from its Raft groups and then added
again. A queue node is replaced in one step.
"""

LOCK_GROUPS: Final = 2
"""The number of Raft groups in which every lock node votes: metadata and locks."""


class ReplacementStep(msgspec.Struct, frozen=True):
    """The next step in replacing a lock or queue node that lost its disk, and a status message."""

    message: str = ""
    """The message for the status, or "" if no node of this role (lock or queue) lost its disk."""
    member: str = ""
    """The member to replace, or "" if no replacement step may be taken now."""
    verb: Verb = "add"


def is_empty(member_status: MemberStatus | None) -> bool:
    """Return True if a member responds, but reports no Raft groups or a group without data.

    Such a member may have lost its disk. A member that an administrator removed from the cluster
    still has its data, so it does not count as empty.
    """
    if member_status is None or member_status.body is None:
        return False
    groups = groups_of(member_status)
    return not groups or groups != all_groups_of(member_status)


def plan_replacement(
    empty: Collection[str],
    members: Collection[str],
    ready: set[str],
    statuses: Mapping[str, MemberStatus],
    view: Mapping[str, Any] | None,
    tolerated: int,
) -> ReplacementStep:
    """Decide what to do about the lock nodes, or the queue nodes, that have no data.

    Args:
        empty: the members that have no data.
        members: all members of the role.
        ready: the members, of any role, whose pods are ready.
        statuses: the Raft status of each member.
        view: the role's membership from `GET /v1/raft/members` or `GET /v1/queue-nodes`, or None if
            the lock nodes cannot report it.
        tolerated: how many members the role can lose.
    """
    ready = ready.intersection(members)
    if view is None:
        lost: dict[str, Verb] = dict.fromkeys(sorted(empty), "add")
        others = {"the lock nodes": "cannot report the cluster's membership"}
    else:
        lost = _lost(empty, view)
        replicas = {row["node_id"]: row["partitions"] for row in view.get("nodes", ())}
        others = {
            member: problem
            for member in members
            if member not in lost
            and (problem := _problem(member, replicas.get(member, LOCK_GROUPS), ready, statuses))
        }
    return _decide(lost, others, tolerated)


def _lost(empty: Collection[str], view: Mapping[str, Any]) -> dict[str, Verb]:
    """Return the next replacement step for each member in `empty` that has lost its disk.

    `empty` holds the members that have no data. Such a member has lost its disk if its disk ID
    differs from the one recorded in the cluster's membership (`view`). A lock node that is missing
    from a Raft group also needs a step: it must be added again. The remaining members are only
    bootstrapping or catching up.
    """
    if "nodes" in view:
        lost = {row["node_id"] for row in view["nodes"] if row["lost_disk"]}
        return dict.fromkeys(sorted(lost.intersection(empty)), "replace")
    steps: dict[str, Verb] = {}
    for member in sorted(empty):
        listed = [
            next((row for row in group["members"] if row["node_id"] == member), None)
            for group in view["groups"]
        ]
        if any(row and row["lost_disk"] for row in listed):
            steps[member] = "remove"
        elif None in listed:
            steps[member] = "add"
    return steps


def _problem(
    member: str, replicas: int, ready: set[str], statuses: Mapping[str, MemberStatus]
) -> str:
    """Return why a member is not fully healthy, or "" if it is.

    Args:
        replicas: the number of Raft groups in which the member should vote.
    """
    if member not in ready:
        return "is not ready"
    groups = groups_of(statuses.get(member))
    votes = sum(member in (group.get("voters") or []) for group in groups)
    return node_problem(member, ready, statuses) or (
        "is still receiving data" if votes < replicas else ""
    )


def _decide(lost: Mapping[str, Verb], others: Mapping[str, str], tolerated: int) -> ReplacementStep:
    """Decide whether to replace a member that lost its disk, wait, or ask an administrator.

    Args:
        lost: the next step for each member that lost its disk.
        others: the problem of each other member that is unhealthy.
        tolerated: how many members the role can lose.
    """
    if not lost:
        return ReplacementStep()
    summary = f"{', '.join(lost)} came up with an empty disk"
    if len(lost) > tolerated:
        return ReplacementStep(
            f"{summary}, and there is no majority without the old data: restore those volumes. "
            "If they are lost, see kubectl dss recover. "
            "(dss members replace cannot help here, and would discard them)"
        )
    if len(lost) > 1:
        return ReplacementStep(
            f"{summary}: more than one member is not replaced automatically. Restore the old "
            "volumes that still exist, and for each one that is lost, run: dss members replace"
        )
    (member,) = lost
    if others:
        problems = "; ".join(f"{other} {problem}" for other, problem in others.items())
        return ReplacementStep(
            f"{summary}. It will be replaced once all other members are healthy: {problems}. "
            f"If they cannot recover, run: dss members replace {member}"
        )
    return ReplacementStep(
        f"{summary}: replacing it with data from the others", member, lost[member]
    )
