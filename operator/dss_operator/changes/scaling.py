"""Scales a role: adds members after their pods start, and removes them before their pods stop.

First the role's highest-numbered pods are marked as *in transit*, in an annotation on the
StatefulSet. Each reconcile then makes at most one membership call, which moves one of those members
towards what the spec currently requests. A change can therefore be reversed at any time. Once the
nodes report that the membership is complete, the annotation and any surplus pods are removed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from dss_operator.changes.look import Look, member_ids
from dss_operator.events import Event
from dss_operator.founding import Stage
from dss_operator.members import groups_of
from dss_operator.readmitter import LOCK_NODES, QUEUE_NODES
from dss_operator.rollout import spare
from dss_operator.sampling import Answered, NodeError, Nodes

LEVEL: Final = 3
"""The lowest feature level at which nodes support membership changes at run time."""


async def scale(look: Look, role: str, stage: Stage, nodes: Nodes, *, upgrading: bool) -> Stage:
    """Take the next scaling step for a role, and return the role's new stage."""
    asked, found = look.spec.replicas(role), look.found
    if asked == stage.pods and not stage.in_transit:
        return stage
    staying = len(look.staying(role, stage))
    pods = max(asked, stage.pods)
    noted, after = replace(stage, pods=pods, in_transit=pods - staying), stage
    if not look.served and not any(map(groups_of, (await look.ask()).values())):
        found.refused.append(
            f"spec.{role}.replicas: the count changes once the cluster has served with "
            f"{stage.pods}. If it cannot, delete it and its claims, and make it anew"
        )
        return stage
    if look.spec.paused:
        waits = "paused"
    elif not look.served and role != "lock":  # lock nodes go first, since others may need them
        waits = f"the {stage.pods - stage.in_transit} that the volumes belong to must serve first"
    elif upgrading and not stage.in_transit:
        waits = "after the upgrade"
    elif old := await look.below_level(LEVEL):
        found.refused.append(
            f"spec.{role}.replicas: a change needs feature level {LEVEL}, and {old[0]} supports "
            f"less: upgrade, without featureLevelMax, or put {stage.pods} back"
        )
        return stage
    elif not stage.in_transit and (silent := await look.silent()):
        waits = silent
    elif stage != noted:
        after, waits = noted, "it begins"
    else:
        waits = await _Transit(look, role, stage, nodes).step()
    if not waits:
        after, waits = replace(stage, pods=asked, in_transit=0), "it ends"
        gone = [f"data-{look.ref.name}-{each}" for each in member_ids(role, pods, asked + 1)]
        kept = f"; no longer needed, and kept: {', '.join(gone)}" if gone else ""
        found.events.append(Event("Normal", "Scaled", f"there are {asked} {role} nodes{kept}"))
    found.in_transit.update(member_ids(role, stage.pods, stage.pods - stage.in_transit + 1))
    found.under_way.append(("Scaling", f"to {asked} {role} nodes: {waits}"))
    return after


class _Transit:
    """One reconcile's scaling step for the members of a role that are joining or leaving."""

    def __init__(self, look: Look, role: str, stage: Stage, nodes: Nodes) -> None:
        self._look, self._role, self._nodes = look, role, nodes
        asked, staying = look.spec.replicas(role), stage.pods - stage.in_transit
        self._staying = member_ids(role, staying)
        self._coming = member_ids(role, asked, staying + 1)
        self._going = member_ids(role, stage.pods, asked + 1)[::-1]
        locks = (at for member, at in look.addresses().items() if member.startswith("lock-"))
        self._address = next(locks, "")

    async def step(self) -> str:
        """Take one step. Return what scaling is waiting for, or "" if it is complete."""
        try:
            if self._role == "cache":
                waits = await self._caches()
            elif not self._address:
                waits = "no lock node is ready"
            else:
                waits = await (self._locks() if self._role == "lock" else self._queues())
        except NodeError as error:
            return error.said or f"a node {error}"
        if waits or not self._coming:
            return waits
        return await self._look.unwell([*self._staying, *self._coming])

    async def _change(
        self, method: str, path: str, body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        self._look.found.members_changed = True
        return await self._nodes.change(method, self._address, path, self._look.token, body)

    async def _caches(self) -> str:
        """Return a message until every cache node has loaded the new peer list, then "".

        If a node stopped while still listed, the other cache nodes would wait for it.
        """
        for member, address in self._look.addresses().items():
            if member.startswith("cache-"):
                view = await self._nodes.get(address, "/v1/cluster", self._look.token)
                listed = [node["id"] for node in view["nodes"] if node["role"] == "cache"]
                if listed != [*self._staying, *self._coming]:
                    return f"{member} has not read the new peer list yet"
        return ""

    async def _locks(self) -> str:
        groups = (await self._nodes.get(self._address, LOCK_NODES, self._look.token))["groups"]
        if any(group["change_under_way"] for group in groups):
            return "a change of members is being committed"
        rows = {
            member: [row for g in groups for row in g["members"] if row["node_id"] == member]
            for member in (*self._going, *self._coming)
        }
        if not self._coming and not any(rows.values()):
            return ""
        if unwell := await self._look.unwell(self._staying):
            return unwell
        # Remove unreachable members first: they raise the quorum size but cannot vote.
        for member in sorted(rows, key=lambda member: all(row["up"] for row in rows[member])):
            if any(member in self._going or row["lost_disk"] for row in rows[member]):
                await self._change("DELETE", f"{LOCK_NODES}/{member}")
                return f"{member} leaves the Raft groups"
        for member in self._coming:
            if len(rows[member]) < len(groups):
                if not await self._look.answers(member):
                    return f"{member} has not started yet"
                await self._change("POST", LOCK_NODES, {"node_id": member})
                return f"{member} joins as a learner"
            if not all(row["role"] == "voter" and row["up"] for row in rows[member]):
                return f"{member} catches up"
        return ""

    async def _queues(self) -> str:
        look = self._look
        view = await self._nodes.get(self._address, QUEUE_NODES, look.token)
        shares = Counter({row["node_id"]: row["partitions"] for row in view["nodes"]})
        lost = {row["node_id"] for row in view["nodes"] if row["lost_disk"]}
        for member in (*self._coming, *self._going):
            stays = member in self._coming
            if stays and not shares[member]:
                path, body = QUEUE_NODES, {"node_id": member}
            elif stays and lost == {member} and spare(look.spec, "queue"):
                path, body = f"{QUEUE_NODES}/{member}/replace", None
            elif not stays and shares[member]:
                path, body = f"{QUEUE_NODES}/{member}/remove", {}
            else:
                continue
            if stays and not await self._look.answers(member):
                return f"{member} has not started yet"
            # Require a response, not readiness. Nodes that are receiving replicas are unready, and
            # that must not block a reversal.
            if silent := [each for each in self._staying if not await self._look.answers(each)]:
                return f"{', '.join(silent)} does not answer"
            plan = await self._change("POST", path, body)
            if plan["new_copies"] or not stays:  # with very few partitions, a new node may get none
                return f"{len(plan['new_copies'])} copies begin to move for {member}"
        answers = await look.ask()
        copies = _copies(answers)
        if copies != shares:
            return f"{(copies & shares).total()} of {shares.total()} copies are in place"
        # A node drops a group only after learning that its removal is committed.
        holding = [member for member in self._going if groups_of(answers.get(member))]
        return f"{', '.join(holding)} gives its last copies up" if holding else ""


def _copies(answers: Mapping[str, Answered]) -> Counter[str]:
    """Count the partitions in which each queue node votes, according to the latest leaders."""
    led = [
        group
        for member, answer in answers.items()
        for group in groups_of(answer)
        if member.startswith("queue-") and group["role"] == "leader"
    ]
    newest = {group["group_id"]: group for group in sorted(led, key=lambda group: group["term"])}
    return Counter(voter for group in newest.values() for voter in group["voters"])
