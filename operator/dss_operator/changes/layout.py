"""Compares a new DSSCluster with the data that an earlier cluster may have left on its volumes.

If the stored data lists a different number of nodes than the spec, the cluster starts with the
stored number, and is then scaled to the spec as usual (scaling.py).

The queue partition count and the replication factor cannot change. Their stored values are recorded
in the resource's status, and Degraded reports if the spec differs from them. Once these two values
are recorded, the comparison is not repeated.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP
from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.changes.replacer import QUEUE_NODES
from dss_operator.clients.node_client import NodeClient, NodeError
from dss_operator.observe.members import groups_of
from dss_operator.plan.last_applied import Stage


async def adopt_layout(
    context: ReconcileContext, stages: Mapping[str, Stage], nodes: NodeClient
) -> dict[str, Stage]:
    """Adjust the lock and queue pod counts of a new DSSCluster to the data on its volumes.

    A new DSSCluster may reuse the volumes of an earlier cluster that had a different number of
    nodes. `stages` holds the image and pod count of each node role. Return an adjusted copy.
    """
    after = dict(stages)
    recorded = "partitions" in context.status.get("queue", {})
    scaling = any(stage.in_transit for stage in stages.values())
    if recorded or scaling or context.spec.paused or not context.observed.pods:
        return after
    after["lock"], leader = await _lock_stage(context, stages["lock"])
    address = context.addresses().get(leader)
    if after != stages or not address:
        return after
    try:
        view = await nodes.get(address, QUEUE_NODES, context.token)
    except NodeError:
        return after
    replicas = {row["node_id"]: row["partitions"] for row in view["nodes"] if row["partitions"]}
    count = _highest(replicas)
    # With fewer replicas than nodes, the last nodes are empty in any cluster.
    if count > stages["queue"].pods or sum(replicas.values()) >= stages["queue"].pods:
        after["queue"] = _with_members(stages["queue"], count)
    if after == stages:
        await _record_partitions(context, stages["queue"])
    return after


async def _lock_stage(context: ReconcileContext, stage: Stage) -> tuple[Stage, str]:
    """Adjust the lock pod count, `stage.pods`, to the member list that the lock nodes report.

    Return the adjusted `stage` and the lock leader's node ID, or "" if there is no leader.
    """
    views = [
        (member, group)
        for member, member_status in (await context.poll()).items()
        for group in groups_of(member_status)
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
    return _with_members(stage, count), leader


def _with_members(stage: Stage, count: int) -> Stage:
    """Raise the pod count in a copy of `stage` to at least `count`, the existing member count.

    If `stage` has more pods than that, the extra pods are marked as still joining the cluster.
    """
    return replace(stage, pods=max(stage.pods, count), in_transit=max(0, stage.pods - count))


def _highest(members: Iterable[str]) -> int:
    return max((int(member.rpartition("-")[2]) for member in members), default=0)


async def _record_partitions(context: ReconcileContext, stage: Stage) -> None:
    members = member_ids("queue", stage.pods)
    if await context.describe_unhealthy(members):
        return  # only a ready node has opened all its partitions
    statuses = await context.poll()
    groups = [group for member in members for group in groups_of(statuses[member])]
    if groups:
        context.findings.layout = {
            "partitions": max(group["group_id"] for group in groups) - FIRST_PARTITION_GROUP + 1,
            "replicationFactor": min(len(group["voters"]) for group in groups),
        }
