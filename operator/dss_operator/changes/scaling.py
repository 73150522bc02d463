"""Scales the lock, queue or cache nodes.

A new node's pod starts before the node is added to the cluster's membership. A departing node is
removed from the membership before its pod stops. Scaling has three steps:

1. An annotation on the StatefulSet marks its highest-numbered pods as *in transit*, that is,
   joining or leaving.
2. Each reconcile makes at most one API call to add or remove one of those nodes. It follows the
   current spec, so the user can reverse the change at any time.
3. Once the nodes report that the change is complete, the annotation and any surplus pods are
   removed.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.changes.replacer import LOCK_NODES, QUEUE_NODES
from dss_operator.changes.rollout import tolerated_failures
from dss_operator.clients.events import Event
from dss_operator.clients.node_client import MemberStatus, NodeClient, NodeError
from dss_operator.observe.members import groups_of
from dss_operator.plan.last_applied import Stage


async def scale(
    context: ReconcileContext, role: str, stage: Stage, nodes: NodeClient, *, upgrading: bool
) -> Stage:
    """Take the next step in scaling the lock, queue or cache nodes.

    `stage` holds the number of pods of `role`, and how many of them are joining or leaving. Return
    it with those two numbers updated.
    """
    requested, findings = context.spec.replicas(role), context.findings
    if requested == stage.pods and not stage.in_transit:
        return stage
    retained = len(context.retained_members(role, stage))
    pods = max(requested, stage.pods)
    with_transit, after = replace(stage, pods=pods, in_transit=pods - retained), stage
    if not context.ever_ready and not any(map(groups_of, (await context.poll()).values())):
        findings.refused.append(
            f"spec.{role}.replicas: cannot change until the cluster has become ready with "
            f"{stage.pods}. If it cannot, delete the cluster and its PVCs, and create it again"
        )
        return stage
    if context.spec.paused:
        progress = "paused"
    elif not context.ever_ready and role != "lock":
        # Lock nodes are exempt, because the other nodes may be waiting for new lock nodes.
        progress = f"the {stage.pods - stage.in_transit} existing members must be ready first"
    elif upgrading and not stage.in_transit:
        progress = "waiting for the upgrade to finish"
    elif not stage.in_transit and (unresponsive := await context.describe_unresponsive()):
        progress = unresponsive
    elif stage != with_transit:
        after, progress = with_transit, "starting"
    else:
        progress = await _ScalingStep(context, role, stage, nodes).step()
    if not progress:
        after, progress = replace(stage, pods=requested, in_transit=0), "finishing"
        gone = [f"data-{context.ref.name}-{each}" for each in member_ids(role, pods, requested + 1)]
        kept = f"; unused PVCs were kept: {', '.join(gone)}" if gone else ""
        findings.events.append(
            Event("Normal", "Scaled", f"scaled to {requested} {role} nodes{kept}")
        )
    findings.in_transit.update(member_ids(role, stage.pods, stage.pods - stage.in_transit + 1))
    findings.in_progress.append(("Scaling", f"to {requested} {role} nodes: {progress}"))
    return after


class _ScalingStep:
    """The work that one reconcile does to add or remove lock, queue or cache nodes."""

    def __init__(
        self, context: ReconcileContext, role: str, stage: Stage, nodes: NodeClient
    ) -> None:
        self._context, self._role, self._nodes = context, role, nodes
        requested, retained = context.spec.replicas(role), stage.pods - stage.in_transit
        self._retained = member_ids(role, retained)
        self._joining = member_ids(role, requested, retained + 1)
        self._leaving = member_ids(role, stage.pods, requested + 1)[::-1]
        locks = (at for member, at in context.addresses().items() if member.startswith("lock-"))
        self._address = next(locks, "")

    async def step(self) -> str:
        """Take one scaling step. Return what scaling is waiting for, or "" if it is complete."""
        try:
            if self._role == "cache":
                progress = await self._caches()
            elif not self._address:
                progress = "no lock node is ready"
            else:
                progress = await (self._locks() if self._role == "lock" else self._queues())
        except NodeError as error:
            return error.detail or f"a node {error}"
        if progress or not self._joining:
            return progress
        return await self._context.describe_unhealthy([*self._retained, *self._joining])

    async def _change(
        self, method: str, path: str, body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        self._context.findings.members_changed = True
        return await self._nodes.change(method, self._address, path, self._context.token, body)

    async def _caches(self) -> str:
        """Return "" if all ready cache nodes have the new peer list, or else a progress message.

        A departing cache node must keep running until then. Otherwise the cache nodes that still
        have the old list would wait for it.
        """
        for member, address in self._context.addresses().items():
            if member.startswith("cache-"):
                view = await self._nodes.get(address, "/v1/cluster", self._context.token)
                listed = [node["id"] for node in view["nodes"] if node["role"] == "cache"]
                if listed != [*self._retained, *self._joining]:
                    return f"{member} has not read the new peer list yet"
        return ""

    async def _locks(self) -> str:
        groups = (await self._nodes.get(self._address, LOCK_NODES, self._context.token))["groups"]
        if any(group["change_under_way"] for group in groups):
            return "a membership change is being committed"
        rows = {
            member: [row for g in groups for row in g["members"] if row["node_id"] == member]
            for member in (*self._leaving, *self._joining)
        }
        if not self._joining and not any(rows.values()):
            return ""
        if unhealthy := await self._context.describe_unhealthy(self._retained):
            return unhealthy
        # Remove unreachable members first: they raise the quorum size but cannot vote.
        for member in sorted(rows, key=lambda member: all(row["up"] for row in rows[member])):
            if any(member in self._leaving or row["lost_disk"] for row in rows[member]):
                await self._change("DELETE", f"{LOCK_NODES}/{member}")
                return f"{member} is leaving the Raft groups"
        for member in self._joining:
            if len(rows[member]) < len(groups):
                if not await self._context.responds(member):
                    return f"{member} has not started yet"
                await self._change("POST", LOCK_NODES, {"node_id": member})
                return f"{member} is joining as a learner"
            if not all(row["role"] == "voter" and row["up"] for row in rows[member]):
                return f"{member} is catching up"
        return ""

    async def _queues(self) -> str:
        context = self._context
        view = await self._nodes.get(self._address, QUEUE_NODES, context.token)
        shares = Counter({row["node_id"]: row["partitions"] for row in view["nodes"]})
        lost = {row["node_id"] for row in view["nodes"] if row["lost_disk"]}
        for member in (*self._joining, *self._leaving):
            joining = member in self._joining
            if joining and not shares[member]:
                path, body = QUEUE_NODES, {"node_id": member}
            elif joining and lost == {member} and tolerated_failures(context.spec, "queue"):
                path, body = f"{QUEUE_NODES}/{member}/replace", None
            elif not joining and shares[member]:
                path, body = f"{QUEUE_NODES}/{member}/remove", {}
            else:
                continue
            if joining and not await self._context.responds(member):
                return f"{member} has not started yet"
            # Require a response, not readiness. Nodes that are receiving replicas are unready, and
            # that must not block a reversal.
            if unresponsive := [
                each for each in self._retained if not await self._context.responds(each)
            ]:
                return f"{', '.join(unresponsive)} does not answer"
            plan = await self._change("POST", path, body)
            # With very few partitions, a new node may get none.
            if plan["new_copies"] or not joining:
                return f"moving {len(plan['new_copies'])} replicas for {member}"
        statuses = await context.poll()
        replicas = _replica_counts(statuses)
        if replicas != shares:
            return f"{(replicas & shares).total()} of {shares.total()} replicas are in place"
        # A node drops a group only after learning that its removal is committed.
        holding = [member for member in self._leaving if groups_of(statuses.get(member))]
        return f"{', '.join(holding)} is releasing its last replicas" if holding else ""


def _replica_counts(statuses: Mapping[str, MemberStatus]) -> Counter[str]:
    """Count the partitions in which each queue node is a Raft voter.

    Each partition's list of voters comes from its leader. If several nodes claim to lead a
    partition, the one with the highest term is used.
    """
    led = [
        group
        for member, member_status in statuses.items()
        for group in groups_of(member_status)
        if member.startswith("queue-") and group["role"] == "leader"
    ]
    newest = {group["group_id"]: group for group in sorted(led, key=lambda group: group["term"])}
    return Counter(voter for group in newest.values() for voter in group["voters"])
