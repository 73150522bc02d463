"""Plans rolling restarts: which outdated pods may restart now, and which must wait. No I/O.

The StatefulSets use the `OnDelete` strategy, and the operator restarts the pods itself. With
`RollingUpdate`, the StatefulSet controller could restart a member while another is already down, if
the template changed during an unfinished rollout or while a machine was lost. The controller would
also restart pods when only a label changed (see inplace.py).

This module lets a pod restart only while all other members of its role (lock, queue or cache) are
healthy: ready, connected to their peers, and caught up. The plan is stateless, since the remaining
work is always the set of pods with an old revision. Redis restarts last, after all DSS nodes. In a
pair, only the standby restarts, so the roles are switched between the two restarts.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from dss.deploy.kube.pods import without_spreading
from dss.deploy.model import ROLES, SUPPORT_SERVICES, DSSCluster
from dss.server.common.store_status import PairStatus
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import LAG_MAX, groups_of, is_idle, pod_ready, unschedulable
from dss_operator.observe.redis_pair import newest_report, serving_primary
from dss_operator.state import Object, Observed, owner_uid

REVISION: Final = "controller-revision-hash"
"""The pod label that names the revision of the template that the pod was created from."""
STUCK_AFTER_S: Final = 30.0
"""A pod that has been unready for this long counts as stuck, and no longer as starting."""
_PLACEMENT: Final = (
    "nodeSelector", "affinity", "tolerations", "priorityClassName", "topologySpreadConstraints",
    "schedulerName", "runtimeClassName",
)  # fmt: skip


class Restart(msgspec.Struct, frozen=True, kw_only=True):
    """A pod that may be restarted now."""

    pod: str
    uid: str
    version: str
    """The pod's resourceVersion when the restart was planned."""
    idle: bool
    """True if the pod's own container has not started.

    An idle pod is simply deleted. Any other pod is evicted within its disruption budget, so that a
    concurrent node drain cannot take down a second member.
    """
    was_healthy: bool
    """True if the pod was healthy when the restart was planned."""
    skips_budget: bool = False
    """True to delete a Redis pod whose budget could never allow it, as its peer has no role."""


class Rollout(msgspec.Struct, frozen=True, kw_only=True):
    """The next step of a cluster's rolling restart."""

    restarts: tuple[Restart, ...] = ()
    behind: tuple[str, ...] = ()
    """The StatefulSets that still have an outdated pod."""
    waits: tuple[str, ...] = ()
    """One message for each StatefulSet whose rollout is blocked, with the reason."""
    promote: str = ""
    """The Redis standby that must become the primary, so that the other server can restart."""


class MemberState(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about one member that determine when its pod may restart."""

    name: str
    """The name of the member's pod."""
    member: str
    pod: Object | None
    outdated: bool
    """True if the pod was created from an earlier template."""
    problem: str
    """Why the member is unhealthy, or "" if it is healthy."""
    leads: int = 0
    """The number of Raft groups that the member leads."""
    gone: bool = False
    """True if the pod has been unready for so long that the rollout may proceed without it."""

    @property
    def terminating(self) -> bool:
        return self.pod is not None and bool(self.pod["metadata"].get("deletionTimestamp"))


def uses_on_delete(live: Object) -> bool:
    """Return True if a StatefulSet's strategy is OnDelete, so the operator restarts its pods."""
    strategy = live["spec"].get("updateStrategy") or {}
    return bool(strategy.get("type") == "OnDelete")


def generation_unobserved(live: Object) -> bool:
    """Return True if the StatefulSet controller has not observed the latest generation yet."""
    status = live.get("status") or {}
    return bool(status.get("observedGeneration", 0) < live["metadata"].get("generation", 0))


def pods_of(observed: Observed, live: Object) -> dict[str, Object]:
    """Return the pods that a live StatefulSet owns, by name."""
    uid = live["metadata"]["uid"]
    return {name: pod for name, pod in observed.pods.items() if owner_uid(pod) == uid}


def is_outdated(pod: Object, live: Object) -> bool:
    """Return True if a pod's revision is not its StatefulSet's latest."""
    newest = (live.get("status") or {}).get("updateRevision")
    return bool(newest) and (pod["metadata"].get("labels") or {}).get(REVISION) != newest


def is_rolling(observed: Observed, name: str) -> bool:
    """Return True if a StatefulSet is being created, or is rolling out a new pod template.

    A StatefulSet that is only replacing a lost pod does not count as rolling out.
    """
    live = observed.owned.get(("StatefulSet", name))
    if live is None or generation_unobserved(live):
        return True
    if uses_on_delete(live):
        return any(is_outdated(pod, live) for pod in pods_of(observed, live).values())
    status = live.get("status") or {}
    return bool(status.get("currentRevision") != status.get("updateRevision"))


def tolerated_failures(spec: DSSCluster, role: str) -> int:
    """Return how many lock, queue or cache nodes can be down at once without an outage."""
    if role == "lock":
        return (spec.lock.replicas - 1) // 2
    if role == "queue":
        return (spec.queue.replication_factor - 1) // 2
    return max(0, spec.replicas(role) - 1)


def plan_rollout(
    cluster: str,
    spec: DSSCluster,
    observed: Observed,
    statuses: Mapping[str, MemberStatus],
    unready_s: Mapping[str, float],
    gone: frozenset[str],
) -> Rollout:
    """Plan the next restarts for all StatefulSets with the OnDelete strategy.

    Args:
        statuses: the Raft status of each member, polled after `observed` was read.
        unready_s: for how long each pod has been unready, by pod name.
        gone: the pods that have been unready for too long to wait for.
    """
    restarts: list[Restart] = []
    behind: list[str] = []
    waits: list[str] = []
    promote = ""
    nodes: list[MemberState] = []
    for component in (*ROLES, *SUPPORT_SERVICES):
        name = f"{cluster}-{component}"
        live = observed.owned.get(("StatefulSet", name))
        if live is None or not uses_on_delete(live):
            continue
        if generation_unobserved(live):
            behind.append(name)
            continue
        states = _member_states(component, live, observed, statuses, gone)
        nodes += states if component in ROLES else []
        if not any(state.outdated for state in states):
            continue
        behind.append(name)
        if component == "redis" and not any(state.problem for state in states):
            if any(f"{cluster}-{role}" in behind for role in ROLES):
                continue
            if unhealthy := [
                s for s in nodes if s.problem and (not s.gone or _displaced(s, states[0]))
            ]:
                waits.append(f"{name} restarts last: {_describe_problems(unhealthy)}")
                continue
        if component == "redis" and len(states) > 1:
            has_quorum = _is_serving("lock", nodes, statuses)
            step = _plan_pair(states, newest_report(statuses), has_quorum=has_quorum)
            restarts += step.restarts
            waits += [f"{name}: {reason}" for reason in step.waits]
            promote = step.promote
            continue
        allowed, wait_reason = _next_restarts(component, spec, states, statuses, unready_s)
        restarts += allowed
        if wait_reason:
            waits.append(f"{name}: {wait_reason}")
    return Rollout(
        restarts=tuple(restarts), behind=tuple(behind), waits=tuple(waits), promote=promote
    )


def _plan_pair(
    states: Sequence[MemberState], pair: PairStatus | None, *, has_quorum: bool
) -> Rollout:
    """Plan the next step for a Redis pair that has an outdated pod."""
    outdated = [state for state in states if state.outdated and not state.terminating]
    if idle := [state for state in outdated if state.pod is not None and is_idle(state.pod)]:
        return Rollout(restarts=tuple(_restart(state, idle=True) for state in idle))
    # Without the lock nodes, a restarted server gets no role, and a primary cannot run alone.
    if pair is None or not has_quorum:
        return Rollout(waits=("the cache nodes cannot assign the roles",))
    if not (serving := serving_primary(pair)):
        # A restart would disqualify a recorded standby, which is about to be promoted.
        stuck = [state for state in outdated if state.problem and not pair.standby_recorded]
        restarts = tuple(_restart(state, idle=False, skips_budget=True) for state in stuck)
        return Rollout(restarts=restarts, waits=() if stuck else ("the pair has no primary",))
    primary, other = sorted(states, key=lambda state: state.member != serving)
    if other in outdated and not primary.problem:
        return Rollout(restarts=(_restart(other, idle=False),))
    if pair.state == "single" and primary in outdated and pair.servers[-1].role == "idle":
        return Rollout(restarts=(_restart(primary, idle=False, skips_budget=True),))
    if pair.state == "replicated" and not other.problem:
        return Rollout(promote=other.member)
    problems = _describe_problems([state for state in states if state.problem])
    return Rollout(waits=(problems or f"{other.name} is not the standby yet",))


def _member_states(
    component: str,
    live: Object,
    observed: Observed,
    statuses: Mapping[str, MemberStatus],
    gone: frozenset[str],
) -> list[MemberState]:
    set_name, pods = live["metadata"]["name"], pods_of(observed, live)
    members = range(1, int(live["spec"].get("replicas", 1)) + 1)
    ready = {
        f"{component}-{ordinal}"
        for ordinal in members
        if pod_ready(pods.get(f"{set_name}-{ordinal}"))
    }
    states = []
    for ordinal in members:
        pod, member = pods.get(f"{set_name}-{ordinal}"), f"{component}-{ordinal}"
        problem = _pod_problem(pod)
        if not problem and component in ROLES:
            problem = node_problem(member, ready, statuses)
        states.append(
            MemberState(
                name=f"{set_name}-{ordinal}",
                member=member,
                pod=pod,
                outdated=pod is not None and is_outdated(pod, live),
                problem=problem,
                leads=sum(g.get("role") == "leader" for g in groups_of(statuses.get(member))),
                gone=f"{set_name}-{ordinal}" in gone,
            )
        )
    return states


def _pod_problem(pod: Object | None) -> str:
    if pod is None:
        return "has no pod"
    if pod["metadata"].get("deletionTimestamp"):
        return "is terminating"
    if unschedulable(pod):
        return "is unschedulable"
    return "" if pod_ready(pod) else "is not ready"


def node_problem(member: str, ready: set[str], statuses: Mapping[str, MemberStatus]) -> str:
    """Check that a node is connected to its peers and has caught up with its Raft leaders.

    Return a description of the problem, or "" if there is none.

    Args:
        ready: the members of the node's role whose pods are ready.
    """
    member_status = statuses.get(member)
    if member_status is None or member_status.body is None:
        return (
            member_status.reason
            if member_status and member_status.reason
            else "has not been polled yet"
        )
    links = member_status.body.get("links") or {}
    unlinked = sorted(p for p in ready - {member} if not (links.get(p) or {}).get("up"))
    if unlinked:
        return f"has no link to {', '.join(unlinked)} yet"
    own_groups = {group.get("group_id"): group for group in groups_of(member_status)}
    for other in ready:
        for group in groups_of(statuses.get(other)):
            if group.get("role") != "leader" or member not in (group.get("voters") or []):
                continue
            own: Mapping[str, Any] = own_groups.get(group.get("group_id")) or {}
            lag = int(group.get("commit_index") or 0) - int(own.get("applied_index") or 0)
            if not own or lag > LAG_MAX:
                return f"is catching up with {other}"
    return ""


def _next_restarts(
    component: str,
    spec: DSSCluster,
    states: Sequence[MemberState],
    statuses: Mapping[str, MemberStatus],
    unready_s: Mapping[str, float],
) -> tuple[list[Restart], str]:
    """Return the pods of one StatefulSet that may restart now, or else the reason to wait."""
    outdated = [state for state in states if state.outdated and not state.terminating]
    idle = [state for state in outdated if state.pod is not None and is_idle(state.pod)]
    if idle:
        return [_restart(state, idle=True) for state in idle], ""
    unhealthy = [state for state in states if state.problem]
    unready = [s for s in outdated if s.problem and unready_s.get(s.name, 0.0) >= STUCK_AFTER_S]
    if unready and component in ROLES and not _is_serving(component, states, statuses):
        return [_restart(state, idle=False) for state in unready], ""
    # Restart unhealthy members first and leaders last, so that leadership moves only once.
    outdated.sort(key=lambda state: (not state.problem, state.leads, -states.index(state)))
    if not outdated:
        return [], _describe_problems(unhealthy)
    first = outdated[0]
    others = [state for state in unhealthy if state is not first]
    tolerated = tolerated_failures(spec, component) if component in ROLES else 0
    # Skip at most one gone member: the new template may have broken it, and would break the next
    # one too.
    may_skip = len(others) < min(tolerated, 2) and all(
        other.gone and not _displaced(other, first) for other in others
    )
    # An unready pod that has run the new template halts the rollout, until another pod proves that
    # the template works.
    proven = any(not state.outdated and not state.problem for state in states)
    tried = any(not s.outdated and s.pod and s.pod["spec"].get("nodeName") for s in others)
    if not others or (may_skip and (proven or not tried)):
        return [_restart(first, idle=False)], ""
    for state in unready:  # two unready pods must not wait for each other forever
        if not is_needed_for_quorum(state.member, statuses):
            return [_restart(state, idle=False)], ""
    return [], _describe_problems(others)


def _displaced(new: MemberState, old: MemberState) -> bool:
    """Return True if the pod of `new` is unschedulable and the new pod template may be the cause.

    `old` is a member whose pod still has the old template. The template is suspected if the two
    pods have different placement rules, such as node selectors. If the pods have the same node
    role, different resource requests or limits count too.
    """
    if new.pod is None or old.pod is None or not unschedulable(new.pod):
        return False
    specs = without_spreading(new.pod["spec"]), without_spreading(old.pod["spec"])
    placements = [[spec.get(field) for field in _PLACEMENT] for spec in specs]
    resources = [[each.get("resources") for each in spec["containers"]] for spec in specs]
    same_role = new.member.partition("-")[0] == old.member.partition("-")[0]
    return placements[0] != placements[1] or (same_role and resources[0] != resources[1])


def _is_serving(
    component: str, states: Sequence[MemberState], statuses: Mapping[str, MemberStatus]
) -> bool:
    """Return True unless the lock, queue or cache service is known to be down.

    If the service is down, the caller restarts its outdated, unready pods all at once. That would
    be unsafe for a working service: an unready lock or queue node may still be voting, so its Raft
    group could lose quorum.
    """
    if component == "cache":
        return any(not state.problem for state in states)
    role_statuses = [
        member_status
        for member, member_status in statuses.items()
        if member.startswith(f"{component}-")
    ]
    if not any(member_status.body is not None for member_status in role_statuses):
        return True  # it may be the operator that is partitioned
    return any(
        group.get("leader") for member_status in role_statuses for group in groups_of(member_status)
    )


def is_needed_for_quorum(member: str, statuses: Mapping[str, MemberStatus]) -> bool:
    """Return True if a Raft group that has a leader would lose its quorum without `member`."""
    responding = {
        other for other, member_status in statuses.items() if member_status.body is not None
    }
    for member_status in statuses.values():
        for group in groups_of(member_status):
            voters = set(group.get("voters") or [])
            rest = voters & responding - {member}
            if group.get("leader") and member in voters and 2 * len(rest) <= len(voters) > 1:
                return True
    return False


def _restart(state: MemberState, *, idle: bool, skips_budget: bool = False) -> Restart:
    assert state.pod is not None
    meta = state.pod["metadata"]
    version = meta.get("resourceVersion", "")
    was_healthy = not state.problem
    return Restart(
        pod=state.name,
        uid=meta["uid"],
        version=version,
        idle=idle,
        was_healthy=was_healthy,
        skips_budget=skips_budget,
    )


def _describe_problems(unhealthy: Sequence[MemberState]) -> str:
    return "; ".join(f"{state.name} {state.problem}" for state in unhealthy)
