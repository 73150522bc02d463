"""Replaces a volume that is lost with its machine, or that is an older copy of a node's data.

A PVC is deleted only after `spec.healing.afterSeconds`, and only if other members have its data.
For all that time, either its machine was gone (machines.py) and its pod unschedulable, or its node
refused it as reverted. In every other case the operator keeps the volume and reports what to do. A
member whose PVC was deleted starts with an empty volume, and rejoins the cluster through member
replacement (replacement.py). Prometheus gets a new volume too, and loses its history.
"""

from collections.abc import Iterator
from typing import Final

from dss.deploy.model import ROLES
from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.changes.machines import (
    Machine,
    machine_named,
    machine_of_volume,
    taint_advice,
)
from dss_operator.changes.rollout import pods_of, tolerated_failures
from dss_operator.clients.events import Event
from dss_operator.clients.kube import PODS, PVCS, Kube
from dss_operator.observe.members import groups_of, replicas_of, unschedulable
from dss_operator.observe.pod_problems import refusal_of
from dss_operator.observe.redis_pair import newest_report, other_server, serving_primary
from dss_operator.plan.last_applied import with_current_members
from dss_operator.plan.pvcs import is_bound
from dss_operator.state import Object, unix

INVESTIGATE_AFTER_S: Final = 60.0
"""How long a pod must be unschedulable or terminating before the operator checks its machine.

Until then, the pod may just be slow.
"""
REVERTED: Final = "lacks writes that this node has acknowledged"
"""A part of the error with which a node refuses a reverted data directory."""


class Healer:
    """Replaces one cluster's volumes that were reverted, or lost with their machines."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._gone_since: dict[str, float] = {}
        """When each PVC was first found lost or reverted, by PVC UID.

        The pod's own timestamps cannot be used, because it may have been pending for another
        reason. The timer for deleting the PVC is reset if the machine reappears or the operator
        restarts.
        """

    async def heal(self, context: ReconcileContext) -> None:
        """Check whether any pod is stuck because its machine is lost or its volume is reverted.

        Delete at most one PVC. May raise ApiError or LeaseNotHeld.
        """
        before, self._gone_since = self._gone_since, {}
        for component, pod, pvc in _pods_with_volumes(context):
            uid = pvc["metadata"]["uid"]
            if REVERTED in refusal_of(pod):
                self._gone_since[uid] = before.get(uid, context.now)
                cause = "is an older copy, which lacks acknowledged writes"
                await self._replace(context, component, pod, pvc, ("VolumeReverted", cause))
                continue
            if not _is_stuck(context, pod):
                continue
            if not unschedulable(pod):
                # Kubernetes removes such a pod once its Node is gone. A network volume then
                # follows the new pod, and must not be deleted.
                machine = await machine_named(self._kube, pod["spec"]["nodeName"])
                if machine.state != "up":
                    _report_unconfirmed(context, pod, machine)
                continue
            machine = await machine_of_volume(self._kube, pvc)
            if machine.state == "gone":
                self._gone_since[uid] = before.get(uid, context.now)
                cause = f"is on {machine.name}, which is deleted or out of service"
                await self._replace(context, component, pod, pvc, ("MachineLost", cause))
            elif machine.state == "down":
                _report_unconfirmed(context, pod, machine)
            else:
                hint = await _scheduling_hint(context, component, pod, machine)
                context.findings.hints[pod["metadata"]["name"]] = hint

    async def _replace(
        self,
        context: ReconcileContext,
        component: str,
        pod: Object,
        pvc: Object,
        problem: tuple[str, str],
    ) -> None:
        degraded_reason, cause = problem
        name, namespace = pod["metadata"]["name"], context.ref.namespace
        uid, after_s = pvc["metadata"]["uid"], context.spec.healing.after_seconds
        text = f"the volume of {name} {cause}"
        if reason := await _reason_to_keep_volume(context, component, pod):
            text += f". The volume is kept: {reason}. To discard its data: {_discard_command(pod)}"
        elif context.now - self._gone_since[uid] < after_s or context.findings.members_changed:
            text += f": after {after_s} s (spec.healing.afterSeconds) the pod gets a new volume"
        else:
            await self._kube.delete(PVCS, namespace, f"data-{name}", uid=uid)
            await self._kube.delete(PODS, namespace, name, uid=pod["metadata"]["uid"])
            text = f"{name} gets a new, empty volume: the old one {cause}"
            context.findings.events.append(Event("Warning", "VolumeGivenUp", text))
            context.findings.members_changed = True
            return
        context.findings.degraded.append((degraded_reason, text))


def _pods_with_volumes(context: ReconcileContext) -> Iterator[tuple[str, Object, Object]]:
    """Yield the component, pod and PVC of each pod that has a bound PVC."""
    for component in (*ROLES, "redis", "prometheus"):
        live = context.observed.owned.get(("StatefulSet", f"{context.ref.name}-{component}"))
        for name, pod in sorted(pods_of(context.observed, live).items()) if live else ():
            if (pvc := context.observed.pvcs.get(f"data-{name}")) and is_bound(pvc):
                yield component, pod, pvc


def _is_stuck(context: ReconcileContext, pod: Object) -> bool:
    after_s, since = context.spec.healing.after_seconds or INVESTIGATE_AFTER_S, _stuck_since(pod)
    return since is not None and context.now - since >= min(INVESTIGATE_AFTER_S, after_s)


def _stuck_since(pod: Object) -> float | None:
    """Return the Unix time since which a pod has been unable to start or terminate, or None.

    This is the time when the pod became unschedulable, or the deadline for its termination.
    """
    meta, since = pod["metadata"], unschedulable(pod).get("lastTransitionTime")
    if not since and pod["spec"].get("nodeName") and not meta.get("finalizers"):
        since = meta.get("deletionTimestamp")
    return unix(since) if since else None


def _report_unconfirmed(context: ReconcileContext, pod: Object, machine: Machine) -> None:
    text = f"{pod['metadata']['name']} waits for {machine.name}"
    if machine.state == "gone":
        text += ", which is deleted or out of service: Kubernetes will remove the pod"
    else:
        text += f", which does not respond. The volume is kept. {taint_advice(machine.name)}"
        context.findings.lost_machines.add(machine.name)
    context.findings.degraded.append(("MachineLost", text))


async def _scheduling_hint(
    context: ReconcileContext, component: str, pod: Object, machine: Machine
) -> str:
    if machine.state == "up":
        hint = (
            f"Its volume is on {machine.name}, which is ready: free up capacity there, or revert "
            "the change that keeps the pod off it"
        )
        member = pod["metadata"]["name"].removeprefix(f"{context.ref.name}-")
        if component == "prometheus":
            return f"{hint}. To move it and lose its history: {_discard_command(pod)}"
        is_only_redis = component == "redis" and not context.ref.pair_settings
        if is_only_redis or await reason_data_is_needed(context, component, member):
            return hint  # a move would be refused
        return f"{hint}. If another machine is free, you can run: kubectl dss move {member}"
    return (
        "Its volume is kept: the operator has no evidence that it is lost. If it is, and the other "
        f"members have the data: {_discard_command(pod)}"
    )


def _discard_command(pod: Object) -> str:
    name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
    return f"kubectl -n {namespace} delete --wait=false pvc/data-{name} pod/{name}"


async def _reason_to_keep_redis_volume(context: ReconcileContext, server: str) -> str:
    if context.ref.pair_settings:
        other = other_server(server)
        is_spare = serving_primary(newest_report(await context.poll())) == other
        return "" if is_spare else f"it may hold the newest writes, as {other} is not the primary"
    if context.spec.healing.redis_volume == "Replace":
        return ""
    return "Redis has no replica, and spec.healing.redisVolume is not Replace"


async def _reason_to_keep_volume(context: ReconcileContext, component: str, pod: Object) -> str:
    """Return why the operator must not delete an unusable volume, or "" if it may."""
    if not context.spec.healing.after_seconds:
        return "spec.healing.afterSeconds is 0"
    member = pod["metadata"]["name"].removeprefix(f"{context.ref.name}-")
    for other, member_status in (await context.poll()).items() if component in ROLES else ():
        if member_status.body and (
            other == member or member_status.body["links"].get(member, {}).get("up")
        ):
            return "the node still runs"
    return await reason_data_is_needed(context, component, member)


async def reason_data_is_needed(context: ReconcileContext, component: str, member: str) -> str:
    """Return why the cluster cannot do without the data on a member's volume, or "" if it can."""
    if component == "prometheus":
        return ""  # alerts matter more than the history of the metrics
    if component == "redis":
        return await _reason_to_keep_redis_volume(context, member)
    if component == "cache":
        return ""  # the cached values are also in the backing store
    if not tolerated_failures(with_current_members(context.spec, context.observed), component):
        return "it has the only copy of its data"
    count = replicas_of(context.observed, f"{context.ref.name}-{component}")
    others = [each for each in member_ids(component, count) if each != member]
    # Skip members in transit, which may be waiting for this one. Their votes are checked below.
    if unhealthy := await context.describe_unhealthy(
        m for m in others if m not in context.findings.in_transit
    ):
        return unhealthy
    statuses = await context.poll()
    groups = {other: groups_of(statuses.get(other)) for other in others}
    for group in (group for own in groups.values() for group in own):
        if component == "queue" and len(group["voters"]) == 1:  # the data overrides the spec
            return "it has the only copy of its data"
        rest = [voter for voter in group["voters"] if groups.get(voter)]
        if member in group["voters"] and 2 * len(rest) <= len(group["voters"]):
            return f"Raft group {group['group_id']} has no majority without it"
    return "" if any(groups.values()) else "no other member has any data"
