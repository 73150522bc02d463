"""Computes the status of a DSSCluster. No I/O: the same inputs always give the same status.

Messages must not contain values that change on their own, such as durations or log indexes, because
every change of the status costs an API write.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from dss.base.ids import LOCK_GROUP
from dss.remediation import Diagnosis, Policy, Record
from dss.topology.kube.names import CLUSTER_LABEL
from dss.topology.model import GRAFANA_PORT, HTTP_PORT, PROMETHEUS_PORT, ROLES
from dss_operator.apply import Outcome
from dss_operator.changes.look import Found
from dss_operator.events import Event
from dss_operator.members import (
    RoleView,
    changes_hands,
    data_level,
    leader_of,
    set_ready,
    unschedulable,
    view_roles,
)
from dss_operator.rollout import Rollout, rolling
from dss_operator.sampling import Answered
from dss_operator.state import Observed, Resource

State = Literal["True", "False", "Unknown"]

CONDITIONS: Final = ("Ready", "Progressing", "Degraded", "ElectionStuck", "MonitoringReady")
GOOD: Final[Mapping[str, State]] = {
    "Ready": "True",
    "Progressing": "False",
    "Degraded": "False",
    "ElectionStuck": "False",
    "MonitoringReady": "True",
    "Restored": "True",
}
LEADERLESS_GRACE_MS: Final = 5_000
"""Ready stays True for this long without a leader. A normal election takes one or two seconds."""
LISTED_MAX: Final = 5
FAILED_LOOKS_MAX: Final = 4
"""Failed reconciles are reported only beyond this count, unless a spec change is pending. A few
seconds of API server trouble are not worth a condition change.
"""


class Verdict(msgspec.Struct, frozen=True):
    """A condition's status, reason and message, without its transition time and generation."""

    status: State
    reason: str
    message: str


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs from which a cluster's status is computed."""

    resource: Resource
    observed: Observed
    answers: Mapping[str, Answered]
    diagnoses: Sequence[Diagnosis]
    record: Record
    policy: Policy
    outcome: Outcome
    """The result of applying the last reconcile's plan."""
    failed_looks: int = 0
    """The number of consecutive failed reconciles."""
    rollout: Rollout = Rollout()
    """The state of the rolling restart after the last reconcile."""
    lost_disks: Sequence[str] = ()
    """One message for each role that has a member with a lost disk."""
    coming: frozenset[str] = frozenset()
    """The pods that a rollout restarted recently, and that are not ready again yet."""
    reasons: Mapping[str, str] = {}
    """Why each unready pod is not ready, by pod name."""
    failing: Mapping[str, str] = {}
    """The entries of `pod_problems` that have outlasted the grace period for starting pods."""
    oom_killed: frozenset[str] = frozenset()
    """The pods that ran out of memory and have not started since."""
    changes: Found = msgspec.field(default_factory=Found)
    """The progress of upgrades, scaling and other multi-step changes, and any refusals."""
    test_mode: str = ""
    """The active test mode, or ""."""
    test_mode_refused: str = ""
    """Why a requested test mode was refused, or ""."""
    record_fault: str = ""
    """Why `status.remediation` cannot be parsed, or "". Remediation is suspended while it is set.
    """


def compute(facts: Facts, now: str) -> dict[str, Any]:
    """Compute the complete status. Conditions that changed get `now` (RFC 3339) as their time."""
    resource = facts.resource
    # adoption may then be blocked indefinitely
    held = resource.paused or resource.fault or facts.outcome.refused
    if ever_ready(resource) and not held and changes_hands(facts.observed):
        return resource.status | {"remediation": _remediation(facts)}
    leader, term = leader_of(LOCK_GROUP, facts.diagnoses, facts.answers)
    roles = view_roles(resource, facts.observed, facts.answers, leader, facts.reasons)
    counted = {role: view.without(facts.changes.in_transit) for role, view in roles.items()}
    verdicts = {
        "Ready": _ready(facts, counted),
        "Progressing": _progressing(facts),
        "Degraded": _degraded(facts, counted),
        "MonitoringReady": _monitoring(facts),
    }
    if restored := _restored(facts):
        verdicts["Restored"] = restored
    carried_out = _carried_out(facts)
    forming = verdicts["Ready"].reason == "Forming"
    verdicts["ElectionStuck"] = _election_stuck(facts, forming)
    status: dict[str, Any] = {
        "observedGeneration": carried_out,
        "conditions": _conditions(resource, verdicts, carried_out, now),
        "leader": leader,
        "term": term or int(resource.status.get("term") or 0),
        "featureLevel": max(data_level(facts.answers), resource.status.get("featureLevel", 0)),
        "endpoints": _endpoints(facts),
        "remediation": _remediation(facts),
    }
    for role, view in roles.items():
        status[role] = view.to_status()
    status["queue"]["underReplicated"] = roles["queue"].under_replicated
    status["queue"]["selector"] = (
        f"{CLUSTER_LABEL}={resource.name},app.kubernetes.io/component=queue"
    )
    status["queue"] |= _layout(facts)
    return status


def _carried_out(facts: Facts) -> int:
    """Return the latest spec generation that has been fully applied and rolled out.

    A refused or blocked change does not advance the generation. A later failure does not lower it.
    """
    resource, outcome = facts.resource, facts.outcome
    last = int(resource.status.get("observedGeneration") or 0)
    if last == resource.generation:
        return last
    refused = resource.spec is None or resource.fault or facts.changes.refused or outcome.refused
    moving = any(_moving(facts)) or outcome.waiting or outcome.left or outcome.broken_off
    # A rollout is complete only once its last pod is ready. This does not apply to a new cluster,
    # where no pod is ready yet.
    awaited = ever_ready(resource) and facts.coming
    changing = facts.changes.under_way or any(each.verb == "grow" for each in outcome.done)
    return last if refused or moving or awaited or changing else resource.generation


def transitions(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Event]:
    """Return an Event for each condition whose status or reason changed."""
    old = {each["type"]: each for each in before.get("conditions") or []}
    events = []
    for condition in after["conditions"]:
        kind, status, reason = condition["type"], condition["status"], condition["reason"]
        was = old.get(kind)
        if was and (was["status"], was["reason"]) == (status, reason):
            continue
        if was is None and status == GOOD[kind] and kind != "Restored":
            continue  # a new cluster's healthy conditions need no Event
        warns = status != GOOD[kind] and kind != "Progressing"
        warns = warns and reason not in ("Forming", "Off", "Unseen", "Restoring")
        warns = warns or reason in ("NotSupported", "InvalidSpec")
        message = f"{kind} is {status}: {condition['message']}"
        events.append(Event("Warning" if warns else "Normal", reason, message))
    return events


def _conditions(
    resource: Resource, verdicts: Mapping[str, Verdict], carried_out: int, now: str
) -> list[dict[str, Any]]:
    """Build the status conditions, keeping the transition time of those that did not change.

    `kubectl wait` accepts a condition only if it has the latest generation. Ready therefore gets
    the applied generation, so that a refused change is not mistaken for a finished rollout.
    """
    old = {each["type"]: each for each in resource.status.get("conditions") or []}
    made = []
    for kind in (*CONDITIONS, *(verdicts.keys() - CONDITIONS)):
        verdict, was = verdicts[kind], old.get(kind, {})
        same = was.get("status") == verdict.status
        made.append(
            {
                "type": kind,
                "status": verdict.status,
                "reason": verdict.reason,
                "message": verdict.message,
                "lastTransitionTime": was.get("lastTransitionTime", now) if same else now,
                "observedGeneration": carried_out if kind == "Ready" else resource.generation,
            }
        )
    return made


# --- Ready ---


def _ready(facts: Facts, roles: Mapping[str, RoleView]) -> Verdict:
    """Evaluate Ready: whether the cluster serves requests. Degraded covers tolerated failures."""
    counts = ", ".join(f"{role} {view.ready}/{view.replicas}" for role, view in roles.items())
    problem = (
        _lock_problem(facts, roles["lock"])
        or _queue_problem(facts, roles["queue"])
        or _memory_problem(facts, roles["cache"])
    )
    if problem is None:
        return Verdict("True", "Serving", f"locks, queues and cache are served ({counts})")
    if not ever_ready(facts.resource):
        message = f"the cluster is being made: {problem.message} ({counts})"
        failing = _failing(facts)
        if failing:
            message += f"; {_some(failing)}"
        return Verdict("False", "Forming", message)
    return msgspec.structs.replace(problem, message=f"{problem.message} ({counts})")


def _lock_problem(facts: Facts, lock: RoleView) -> Verdict | None:
    quorum = lock.replicas // 2 + 1
    if lock.replicas == 0 or lock.ready < quorum:
        message = f"{quorum} lock nodes make a quorum"
        return Verdict("False", "LockQuorumLost", message)
    answering = sum(
        answer.body is not None
        for member, answer in facts.answers.items()
        if member.startswith("lock-")
    )
    if answering < quorum:
        return Verdict("Unknown", "NodesUnreachable", "the operator cannot ask the lock nodes")
    for diagnosis in facts.diagnoses:
        if diagnosis.state == "Healthy":
            continue
        if _is(facts.resource, "Ready", "True") and diagnosis.leaderless_ms < LEADERLESS_GRACE_MS:
            continue
        message = f"Raft group {diagnosis.group_id} of the lock nodes has no leader"
        return Verdict("False", "NoLeader", message)
    return None


def _queue_problem(facts: Facts, queue: RoleView) -> Verdict | None:
    spec = facts.resource.spec
    spare = (spec.queue.replication_factor - 1) // 2 if spec else 0
    if queue.replicas == 0 or queue.ready < queue.replicas - spare:
        message = f"partitions need {max(queue.replicas - spare, 1)} queue nodes"
        return Verdict("False", "QueueUnavailable", message)
    return None


def _memory_problem(facts: Facts, cache: RoleView) -> Verdict | None:
    if cache.ready == 0:
        return Verdict("False", "CacheUnavailable", "no cache node is ready")
    name = f"{facts.resource.name}-redis"
    if ("StatefulSet", name) in facts.observed.owned and not set_ready(facts.observed, name):
        return Verdict("False", "RedisUnavailable", "Redis, the cache's main memory, is not ready")
    return None


# --- Progressing ---


def _progressing(facts: Facts) -> Verdict:
    resource, outcome = facts.resource, facts.outcome
    if resource.fault:
        return Verdict("False", "InvalidSpec", f"nothing was changed: {resource.fault}")
    if resource.paused:
        return Verdict("False", "Paused", "spec.paused is true: nothing is changed")
    if facts.changes.refused:
        return Verdict("False", "NotSupported", "; ".join(facts.changes.refused))
    behind = _carried_out(facts) != resource.generation
    if outcome.broken_off and (behind or facts.failed_looks > FAILED_LOOKS_MAX):
        message = "the last look did not come to its end (the operator's log says why); it goes on"
        return Verdict("True", "Waiting", message)
    if outcome.waiting:
        return Verdict("True", "Waiting", _some(outcome.waiting))
    halted = _unschedulable(facts) if ever_ready(resource) and facts.rollout.behind else []
    if under_way := facts.changes.under_way:
        held_up = halted or _failing(facts) or ([] if facts.coming else facts.rollout.waits)
        message = _some([text for _, text in under_way])
        message += f"; it waits for {_some(held_up)}" if held_up else ""
        return Verdict("True", under_way[0][0], message)
    if halted:
        return Verdict("True", "Waiting", f"the rollout is halted: {_some(halted)}")
    if facts.rollout.waits and not facts.coming:
        return Verdict("True", "Waiting", f"pods cannot be restarted: {_some(facts.rollout.waits)}")
    moving = _moving(facts)
    if moving:
        return Verdict("True", "RollingOut", f"pods are being made or renewed: {_some(moving)}")
    unready = sorted(name for name in _sets(facts) if not set_ready(facts.observed, name))
    if unready and _is(resource, "Progressing", "True", default=True):
        return Verdict("True", "RollingOut", f"waiting for ready pods: {_some(unready)}")
    return Verdict("False", "Settled", "everything is as declared")


def _moving(facts: Facts) -> list[str]:
    """Return the StatefulSets that were just changed, or that still have an outdated pod."""
    done = facts.outcome.done
    renewed = {a.name for a in done if a.kind == "StatefulSet" and a.verb != "prune"}
    return [name for name in _sets(facts) if name in renewed or rolling(facts.observed, name)]


def _sets(facts: Facts) -> list[str]:
    """Return the names of the StatefulSets that the cluster has or should have."""
    wanted = {f"{facts.resource.name}-{role}" for role in ROLES}
    return sorted(wanted | {name for kind, name in facts.observed.owned if kind == "StatefulSet"})


# --- Degraded ---


def _degraded(facts: Facts, roles: Mapping[str, RoleView]) -> Verdict:
    outcome = facts.outcome
    if facts.record_fault:
        return Verdict("True", "RemediationUnreadable", facts.record_fault)
    if outcome.refused:
        return Verdict("True", "ApplyRefused", _some(outcome.refused))
    if outcome.conflicts:
        held = _some([str(conflict) for conflict in outcome.conflicts])
        return Verdict("True", "FieldConflict", f"not fought over: {held}")
    if facts.test_mode:
        message = f"test mode {facts.test_mode} is on: elections are broken on purpose"
        return Verdict("True", "TestMode", message)
    if facts.test_mode_refused:
        message = f"annotation dss.io/test-mode ignored: {facts.test_mode_refused}"
        return Verdict("True", "TestModeRefused", message)
    missing = _missing(facts, roles)
    if trouble := sorted([*facts.changes.trouble, *_data_mismatch(facts)]):
        texts = [*(text for _, text in trouble), *facts.lost_disks]
        texts += [f"not ready: {_some(missing)}"] if missing else []
        return Verdict("True", trouble[0][0], _some(texts))
    if facts.lost_disks and ever_ready(facts.resource) and not facts.resource.paused:
        return Verdict("True", "DiskLost", ". ".join(facts.lost_disks))
    if missing and ever_ready(facts.resource):
        return Verdict("True", "MembersNotReady", f"not ready: {_some(missing)}")
    failing = _failing(facts)
    if failing and not ever_ready(facts.resource):
        return Verdict("True", "PodsFailing", _some(failing))
    if missing:
        return Verdict("False", "RollingOut", "the cluster is being made")
    if facts.coming or facts.outcome.waiting or _moving(facts):
        return Verdict("False", "RollingOut", "members come and go as planned")
    behind = [
        member["id"]
        for view in roles.values()
        for member in view.members
        if member["healthy"] and not member["caughtUp"]
    ]
    if behind:
        return Verdict("True", "MembersBehind", f"catching up: {_some(behind)}")
    return Verdict("False", "AsDeclared", "every member is ready and caught up")


def _missing(facts: Facts, roles: Mapping[str, RoleView]) -> list[str]:
    """Describe the members that are not ready, except those that are restarting as planned."""
    pods = [each["pod"] for view in roles.values() for each in view.members if not each["healthy"]]
    redis = f"{facts.resource.name}-redis-1"
    if redis in facts.failing or unschedulable(facts.observed.pods.get(redis)):
        pods.append(redis)
    found = []
    for pod in pods:
        why = facts.reasons.get(pod, "")
        stuck = unschedulable(facts.observed.pods.get(pod)) or pod in facts.oom_killed
        if stuck or pod not in facts.coming:
            member = pod.removeprefix(f"{facts.resource.name}-")
            why = " ".join(filter(None, (why, facts.changes.hints.get(pod))))
            found.append(f"{member} ({why})" if why else member)
    return found


def _unschedulable(facts: Facts) -> list[str]:
    """Name each unschedulable pod with the scheduler's reason."""
    return [
        f"{name}: {facts.reasons.get(name, 'Unschedulable')}"
        for name, pod in sorted(facts.observed.pods.items())
        if unschedulable(pod)
    ]


def _layout(facts: Facts) -> dict[str, int]:
    """Return the partition count and replication factor of the data, if they are known."""
    known = facts.resource.status.get("queue", {}) | facts.changes.layout
    return {key: known[key] for key in ("partitions", "replicationFactor") if key in known}


def _data_mismatch(facts: Facts) -> list[tuple[str, str]]:
    spec = facts.resource.spec
    if spec is None:
        return []
    wanted = {
        "partitions": spec.queue.partitions,
        "replicationFactor": spec.queue.replication_factor,
    }
    differences = [
        f"spec.queue.{key} is {wanted[key]}, but the data on the volumes has {value}"
        for key, value in _layout(facts).items()
        if value != wanted[key]
    ]
    if not differences:
        return []
    remedy = (
        "The data's value applies and cannot change. To correct the spec, delete the DSSCluster "
        "with spec.reclaim: Retain, and create it again with that value"
    )
    return [("DataMismatch", f"{'; '.join(differences)}. {remedy}")]


# --- Restored ---


def _restored(facts: Facts) -> Verdict | None:
    """Evaluate Restored, which exists only with `spec.restoreFrom`. Its result is final."""
    spec, was = facts.resource.spec, _was(facts.resource, "Restored")
    if facts.changes.restored:
        restored, message = facts.changes.restored
        if restored:
            return Verdict("True", "Restored", message)
        return Verdict("False", "ExistingData", message)
    if was:
        return Verdict(was["status"], was["reason"], was["message"])
    if spec is None or not spec.restore_from.path:
        return None
    return Verdict(
        "Unknown", "Restoring", f"waiting for the nodes to load {spec.restore_from.path}"
    )


# --- ElectionStuck ---


def _election_stuck(facts: Facts, forming: bool) -> Verdict:
    """Evaluate ElectionStuck from the Raft group with the worst diagnosis."""
    if facts.resource.spec is None:
        return Verdict("Unknown", "InvalidSpec", "nobody looks while the resource is invalid")
    if facts.policy.mode == "Off":
        return Verdict("Unknown", "Off", "spec.remediation.mode is Off: nobody looks")
    if forming and not any(found.state == "ElectionStuck" for found in facts.diagnoses):
        return Verdict("Unknown", "Forming", "the cluster is being made")
    for state in ("ElectionStuck", "Uncertain", "Electing"):
        for found in facts.diagnoses:
            if found.state == state:
                status: State = "True" if state == "ElectionStuck" else "False"
                if state == "Uncertain":
                    status = "Unknown"
                message = f"group {found.group_id}: {found.message}"
                return _kept(facts.resource, Verdict(status, found.reason, message))
    if not facts.diagnoses:
        was = _was(facts.resource, "ElectionStuck")
        if was:  # after an operator restart, keep the previous value until there are samples
            return Verdict(was["status"], was["reason"], was["message"])
        return Verdict("Unknown", "Unseen", "the lock nodes have not been asked yet")
    return Verdict("False", "HasLeader", "every Raft group of the lock nodes has a leader")


def _kept(resource: Resource, verdict: Verdict) -> Verdict:
    """Keep the previous message if the reason is unchanged, because it contains durations."""
    was = _was(resource, "ElectionStuck")
    if was and (was["status"], was["reason"]) == (verdict.status, verdict.reason):
        return msgspec.structs.replace(verdict, message=was["message"])
    return verdict


# --- MonitoringReady ---


def _monitoring(facts: Facts) -> Verdict:
    name, observed = facts.resource.name, facts.observed
    spec = facts.resource.spec
    if spec is not None and spec.monitoring.service_monitor and observed.missing_kinds:
        message = (
            "ServiceMonitors cannot be listed in this namespace: install the Prometheus Operator, "
            "or give the DSS operator the rights to them"
        )
        return Verdict("False", "ServiceMonitorMissing", message)
    wanted = {
        "prometheus": spec is not None and spec.monitoring.prometheus.enabled,
        "grafana": spec is not None and spec.monitoring.grafana.enabled,
    }
    there = [
        part
        for part, asked in wanted.items()
        if asked or ("StatefulSet", f"{name}-{part}") in observed.owned
    ]
    if not there:
        return Verdict("True", "Disabled", "no monitoring is asked for")
    unready = [part for part in there if not set_ready(observed, f"{name}-{part}")]
    if unready:
        reason = "NotReady" if _ever_true(facts.resource, "MonitoringReady") else "Forming"
        return Verdict("False", reason, f"not ready: {', '.join(unready)}")
    return Verdict("True", "Serving", f"ready: {', '.join(there)}")


# --- other status fields and helpers ---


def _endpoints(facts: Facts) -> dict[str, str]:
    name, namespace = facts.resource.name, facts.resource.namespace
    ports = dict.fromkeys(ROLES, HTTP_PORT)
    ports |= {"prometheus": PROMETHEUS_PORT, "grafana": GRAFANA_PORT}
    found = {
        part: f"http://{name}-{part}.{namespace}.svc:{port}"
        for part, port in ports.items()
        if ("Service", f"{name}-{part}") in facts.observed.owned
    }
    spec = facts.resource.spec
    if spec is not None and spec.ingress.enabled:
        scheme = "https" if spec.ingress.tls.secret_name else "http"
        found["ingress"] = f"{scheme}://{spec.ingress.host}"
    return found


def _remediation(facts: Facts) -> dict[str, Any]:
    if facts.record_fault:  # keep the unparsable record for an administrator to inspect
        kept: dict[str, Any] = facts.resource.status.get("remediation") or {}
        return kept
    return {"mode": facts.policy.mode} | facts.record.to_status(facts.policy)


def _was(resource: Resource, kind: str) -> dict[str, Any] | None:
    for condition in resource.status.get("conditions") or []:
        if condition["type"] == kind:
            found: dict[str, Any] = condition
            return found
    return None


def _is(resource: Resource, kind: str, status: State, *, default: bool = False) -> bool:
    was = _was(resource, kind)
    return default if was is None else was["status"] == status


def ever_ready(resource: Resource) -> bool:
    """Return True if the cluster has ever been ready, so that it is no longer bootstrapping."""
    return _ever_true(resource, "Ready")


def _ever_true(resource: Resource, kind: str) -> bool:
    was = _was(resource, kind)
    return was is not None and was["reason"] != "Forming"


def _failing(facts: Facts) -> list[str]:
    """Describe the failing pods, with one entry for each distinct problem."""
    by_reason: dict[str, list[str]] = {}
    for pod, why in sorted(facts.failing.items()):
        by_reason.setdefault(why.replace(pod, ""), []).append(pod)
    found = []
    for pods in by_reason.values():
        others = f" and {len(pods) - 1} more" if len(pods) > 1 else ""
        found.append(f"{pods[0]}{others}: {facts.failing[pods[0]]}")
    return found


def _some(items: Sequence[str]) -> str:
    shown = "; ".join(items[:LISTED_MAX])
    more = len(items) - LISTED_MAX
    return shown + (f"; and {more} more" if more > 0 else "")
