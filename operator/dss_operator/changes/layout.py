"""Compares a new DSSCluster with the data on its volumes, which an earlier one may have left.

The member counts in the data become the starting point of an ordinary scaling (scaling.py). The
partition count and the replication factor cannot change: they are recorded in the status, and
status.py reports a difference. Once they are recorded, the comparison is not repeated.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP
from dss_operator.changes.look import Look, member_ids
from dss_operator.changes.scaling import LEVEL
from dss_operator.founding import Stage
from dss_operator.members import groups_of
from dss_operator.readmitter import QUEUE_NODES
from dss_operator.sampling import NodeError, Nodes


async def adopt_layout(look: Look, stages: Mapping[str, Stage], nodes: Nodes) -> dict[str, Stage]:
    """Return the stages, corrected to the members that the data has."""
    after = dict(stages)
    recorded = "partitions" in look.status.get("queue", {})
    scaling = any(stage.in_transit for stage in stages.values())
    if recorded or scaling or look.spec.paused or not look.observed.pods:
        return after
    after["lock"], leader = await _lock_stage(look, stages["lock"])
    address = look.addresses().get(leader)
    if after != stages or not address:
        return after
    if not await look.below_level(LEVEL):  # older nodes can neither list nor change queue nodes
        try:
            view = await nodes.get(address, QUEUE_NODES, look.token)
        except NodeError:
            return after
        copies = {row["node_id"]: row["partitions"] for row in view["nodes"] if row["partitions"]}
        count = _highest(copies)
        # With fewer replicas than nodes, the last nodes are empty in any cluster.
        if count > stages["queue"].pods or sum(copies.values()) >= stages["queue"].pods:
            after["queue"] = _with_members(stages["queue"], count)
    if after == stages:
        await _record_partitions(look, stages["queue"])
    return after


async def _lock_stage(look: Look, stage: Stage) -> tuple[Stage, str]:
    """Return the lock stage corrected to the stored membership, and the leader if there is one."""
    views = [
        (member, group)
        for member, answer in (await look.ask()).items()
        for group in groups_of(answer)
        if member.startswith("lock-") and group["group_id"] == LOCK_GROUP
    ]
    if not views:
        return stage, ""
    # A volume that was kept after scaling down has an outdated member list.
    member, group = max(
        views, key=lambda view: (view[1]["role"] == "leader", view[1]["term"], view[0])
    )
    leader = member if group["role"] == "leader" else ""
    count = _highest([*group["voters"], *group.get("learners", ())])
    if count > stage.pods:
        return _with_members(stage, count | 1), leader  # the number of lock pods is always odd
    if not leader or count == stage.pods:
        return stage, leader
    if await look.below_level(LEVEL):
        return replace(stage, pods=count | 1), leader  # scaling.py refuses to add the others
    return _with_members(stage, count), leader


def _with_members(stage: Stage, count: int) -> Stage:
    """Return a stage with a pod for each of `count` members. Any further pods must still join."""
    return replace(stage, pods=max(stage.pods, count), in_transit=max(0, stage.pods - count))


def _highest(members: Iterable[str]) -> int:
    return max((int(member.rpartition("-")[2]) for member in members), default=0)


async def _record_partitions(look: Look, stage: Stage) -> None:
    members = member_ids("queue", stage.pods)
    if await look.unwell(members):
        return  # only a ready node has opened all its partitions
    answers = await look.ask()
    groups = [group for member in members for group in groups_of(answers[member])]
    if groups:
        look.found.layout = {
            "partitions": max(group["group_id"] for group in groups) - FIRST_PARTITION_GROUP + 1,
            "replicationFactor": min(len(group["voters"]) for group in groups),
        }
