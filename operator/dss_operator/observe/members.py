"""Derives the state of a cluster's members from their pods and their Raft status. No I/O."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from dss.base.ids import LOCK_GROUP
from dss.deploy.model import ROLES, SUPPORT_SERVICES
from dss.remediation import Diagnosis
from dss_operator.clients.node_client import MemberStatus, member_of
from dss_operator.state import (
    CLUSTER_LABEL,
    Object,
    Observed,
    Resource,
    condition_of,
    owner_uid,
    unix,
)

LAG_MAX: Final = 1_000
"""A member counts as caught up if it is at most this many entries behind the highest commit index.
Some slack is needed because the log grows while the members are being polled.
"""


class RoleView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of all members of one role (lock, queue or cache)."""

    replicas: int
    members: tuple[dict[str, Any], ...]
    """The members as they appear in the status: id, pod, role, health, image and version."""
    under_replicated: int = 0
    """The number of Raft groups in which at least one voter is not caught up."""

    @property
    def ready(self) -> int:
        return sum(member["healthy"] for member in self.members)

    def without(self, ids: set[str]) -> RoleView:
        members = tuple(member for member in self.members if member["id"] not in ids)
        return RoleView(replicas=len(members), members=members)

    def to_status(self) -> dict[str, Any]:
        return {
            "ready": f"{self.ready}/{self.replicas}",
            "replicas": self.replicas,
            "readyReplicas": self.ready,
            "members": list(self.members),
        }


def trimmed(observed: Observed) -> Observed:
    """Return only the parts of `observed` that are needed between two reconciles.

    The full objects take about one megabyte per cluster.
    """
    pods = {
        name: {
            "metadata": pod["metadata"],
            "spec": {
                "nodeName": pod["spec"].get("nodeName"),
                "volumes": pod["spec"].get("volumes"),
                "containers": [{"image": image_of(pod)}],
            },
            "status": {key: (pod.get("status") or {}).get(key) for key in ("podIP", "conditions")},
        }
        for name, pod in observed.pods.items()
    }
    owned = {}
    for key, obj in observed.owned.items():
        meta = obj["metadata"]
        owned[key] = {"metadata": {"uid": meta["uid"], "generation": meta.get("generation", 0)}}
        if key[0] == "StatefulSet":
            owned[key]["metadata"]["name"] = key[1]
            owned[key]["spec"] = {
                "replicas": obj["spec"].get("replicas", 1),
                "updateStrategy": obj["spec"].get("updateStrategy"),
            }
            owned[key]["status"] = obj.get("status") or {}
    return Observed(owned=owned, pods=pods, missing_kinds=observed.missing_kinds)


def pods_by_member(observed: Observed) -> dict[str, Object]:
    """Return each member's pod, by member ID.

    A pod counts only if it has the expected name and belongs to the live StatefulSet. A pod that
    merely has the labels is never sent the operator's token and is never evicted.
    """
    pods = {}
    for name, pod in observed.pods.items():
        role, member = member_of(pod)
        cluster = (pod["metadata"].get("labels") or {}).get(CLUSTER_LABEL, "")
        live = observed.owned.get(("StatefulSet", f"{cluster}-{role}"))
        if not member or live is None or name != f"{cluster}-{member}":
            continue
        if owner_uid(pod) == live["metadata"]["uid"]:
            pods[member] = pod
    return pods


def adoption_pending(observed: Observed) -> bool:
    """Return True if a recreated StatefulSet has yet to adopt its pods.

    The orphaned pods keep serving, but `pods_by_member` does not find them.
    """
    sets = [live for (kind, _), live in observed.owned.items() if kind == "StatefulSet"]
    if any(not (live.get("status") or {}).get("observedGeneration") for live in sets):
        return True
    # Ignore pods that will never be adopted: those that have the labels but not a member's name,
    # and those stuck terminating on a lost machine.
    return any(
        name == f"{pod['metadata']['labels'].get(CLUSTER_LABEL)}-{member_of(pod)[1]}"
        for name, pod in observed.pods.items()
        if not owner_uid(pod) and member_of(pod)[1] and not pod["metadata"].get("deletionTimestamp")
    )


def pod_condition(pod: Object | None, kind: str) -> Object:
    """Return the pod's condition of type `kind`, or an empty object."""
    return condition_of((pod or {}).get("status"), kind)


def pod_ready(pod: Object | None) -> bool:
    if pod is None or pod["metadata"].get("deletionTimestamp"):
        return False
    return pod_condition(pod, "Ready").get("status") == "True"


def is_idle(pod: Object) -> bool:
    """Return True if the pod's own container has not passed its startup probe."""
    status = pod.get("status") or {}
    states = status.get("containerStatuses")
    if not states:
        return bool(status.get("phase") == "Pending")
    own = [each for each in states if each["name"] in (*ROLES, *SUPPORT_SERVICES)]
    return not any(each.get("started") for each in own or states)


def unschedulable(pod: Object | None) -> Object:
    """Return the pod's condition PodScheduled if it is False, else an empty object."""
    scheduled = pod_condition(pod, "PodScheduled")
    return scheduled if scheduled.get("status") == "False" else {}


def unready_for(pod: Object, now: float) -> float:
    """Return for how many seconds a pod has been unready, or 0 if it is ready.

    Args:
        now: Unix time in seconds.
    """
    if pod_ready(pod):
        return 0.0
    meta = pod["metadata"]
    since = meta.get("creationTimestamp")
    if condition := pod_condition(pod, "Ready"):
        ready = condition["status"] == "True"  # if so, it was ready until its deletion began
        since = meta.get("deletionTimestamp") if ready else condition.get("lastTransitionTime")
    return max(0.0, now - unix(since)) if since else 0.0


def replicas_of(observed: Observed, name: str) -> int:
    """Return the replica count of the live StatefulSet, or 0 if it does not exist."""
    live = observed.owned.get(("StatefulSet", name))
    return int(live["spec"].get("replicas", 1)) if live else 0


def set_ready(observed: Observed, name: str) -> bool:
    live = observed.owned.get(("StatefulSet", name))
    if live is None:
        return False
    ready = int((live.get("status") or {}).get("readyReplicas") or 0)
    return ready >= int(live["spec"].get("replicas", 1))


def volatile_members(observed: Observed) -> frozenset[str]:
    """Return the members that would lose their data in a restart, because they have no PVC.

    When the operator acts to end a stuck election, it leaves these members alone.
    """
    volatile = set()
    for member, pod in pods_by_member(observed).items():
        volumes = pod["spec"].get("volumes") or []
        if not any(v.get("name") == "data" and v.get("persistentVolumeClaim") for v in volumes):
            volatile.add(member)
    return frozenset(volatile)


def view_roles(
    resource: Resource,
    observed: Observed,
    statuses: Mapping[str, MemberStatus],
    leader: str,
    pod_problems: Mapping[str, str],
) -> dict[str, RoleView]:
    """Summarize the state of the members of each node role (lock, queue and cache).

    Args:
        leader: the leader of the Raft group for locks, or "" if there is none.
        pod_problems: why each unready pod is not ready, by pod name.
    """
    cluster = resource.name
    pods = pods_by_member(observed)
    views = {}
    for role in ROLES:
        replicas = replicas_of(observed, f"{cluster}-{role}")
        if not replicas and resource.spec is not None:
            replicas = resource.spec.replicas(role)
        ids = [f"{role}-{ordinal}" for ordinal in range(1, replicas + 1)]
        lags, under_replicated = _replication(ids, statuses)
        members = tuple(
            {
                "id": member,
                "pod": f"{cluster}-{member}",
                "role": _raft_role(member, statuses.get(member), leader)
                if role == "lock"
                else role,
                "healthy": pod_ready(pods.get(member)),
                "caughtUp": pod_ready(pods.get(member)) and lags.get(member, 0) <= LAG_MAX,
                "message": pod_problems.get(f"{cluster}-{member}", ""),
                **_release_fields(pods.get(member), statuses.get(member)),
            }
            for member in ids
        )
        views[role] = RoleView(
            replicas=replicas, members=members, under_replicated=under_replicated
        )
    return views


def image_of(pod: Object) -> str:
    """Return the image of the pod's DSS container, even if a sidecar is listed first."""
    containers = pod["spec"].get("containers") or [{}]
    own = (each for each in containers if each.get("name") in ROLES)
    return str(next(own, containers[0]).get("image", ""))


def version_of(member_status: MemberStatus) -> str:
    """Return the DSS version that a member runs, or "" if it did not respond.

    A response without a version means 0.1.0, because that release did not report its version.
    """
    return str(member_status.body.get("version", "0.1.0")) if member_status.body else ""


def data_level(statuses: Mapping[str, MemberStatus]) -> int:
    """Return the highest feature level that any Raft group uses, or 0 if no group was reported.

    A feature level is a version of the replicated behaviour and data format.
    """
    groups = (group for member_status in statuses.values() for group in groups_of(member_status))
    return max((int(group.get("feature_level", 1)) for group in groups), default=0)


def _release_fields(pod: Object | None, member_status: MemberStatus | None) -> dict[str, Any]:
    fields: dict[str, Any] = {"image": image_of(pod)} if pod else {}
    if (
        pod
        and member_status
        and member_status.body
        and member_status.pod_uid == pod["metadata"]["uid"]
    ):
        level = member_status.body.get("feature_level", 1)
        fields |= {"version": version_of(member_status), "featureLevel": level}
    return fields


def leader_of(
    group_id: int, diagnoses: Sequence[Diagnosis], statuses: Mapping[str, MemberStatus]
) -> tuple[str, int]:
    """Return the leader and term of a Raft group on the lock nodes, or ("", 0) without a leader."""
    if not any(d.group_id == group_id and d.state == "Healthy" for d in diagnoses):
        return "", 0
    latest = ("", 0)
    for member, member_status in statuses.items():
        for group in groups_of(member_status) if member.startswith("lock-") else []:
            leads = group.get("group_id") == group_id and group.get("role") == "leader"
            if leads and group.get("term", 0) > latest[1]:
                latest = (member, int(group["term"]))
    return latest


def groups_of(member_status: MemberStatus | None) -> list[dict[str, Any]]:
    """Return the Raft groups for which a member has data.

    A member's status response also lists the groups that it has left or is only just joining. Those
    have no voters or learners, and are omitted here.
    """
    return [
        group
        for group in all_groups_of(member_status)
        if group.get("voters") or group.get("learners")
    ]


def all_groups_of(member_status: MemberStatus | None) -> list[dict[str, Any]]:
    if member_status is None or member_status.body is None:
        return []
    groups = member_status.body.get("groups")
    return [group for group in groups if isinstance(group, dict)] if groups else []


def _raft_role(member: str, member_status: MemberStatus | None, leader: str) -> str:
    """Return the member's Raft role, as shown in the DSSCluster's status.

    While there is no leader, followers and candidates are both reported as "voter". Members switch
    between those two roles so often that reporting them would cause constant status writes.
    """
    for group in groups_of(member_status):
        if group.get("group_id") == LOCK_GROUP and group.get("role") == "learner":
            return "learner"
    if member == leader:
        return "leader"
    return "follower" if leader else "voter"


def _replication(
    ids: Sequence[str], statuses: Mapping[str, MemberStatus]
) -> tuple[dict[str, int], int]:
    """Return each member's worst Raft log lag, and the number of under-replicated Raft groups."""
    committed: dict[int, int] = {}
    voters: dict[int, set[str]] = {}
    for member in ids:
        for group in groups_of(statuses.get(member)):
            group_id = int(group.get("group_id", -1))
            committed[group_id] = max(
                committed.get(group_id, 0), int(group.get("commit_index") or 0)
            )
            voters.setdefault(group_id, set()).update(group.get("voters") or [])
    lags: dict[str, int] = {}
    caught_up: dict[int, int] = {}
    for member in ids:
        for group in groups_of(statuses.get(member)):
            group_id = int(group.get("group_id", -1))
            lag = committed[group_id] - int(group.get("applied_index") or 0)
            lags[member] = max(lags.get(member, 0), lag)
            if lag <= LAG_MAX and member in voters[group_id]:
                caught_up[group_id] = caught_up.get(group_id, 0) + 1
    under_replicated = sum(
        caught_up.get(group_id, 0) < len(named) for group_id, named in voters.items()
    )
    return lags, under_replicated
