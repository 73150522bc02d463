"""Assembles the status, and evaluates the conditions that have no module of their own."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from dss.base.ids import LOCK_GROUP
from dss.deploy.kube.names import CLUSTER_LABEL
from dss.deploy.model import GRAFANA_PORT, HTTP_PORT, PROMETHEUS_PORT, ROLES
from dss_operator.clients.events import Event
from dss_operator.observe import store_health
from dss_operator.observe.members import (
    RoleView,
    adoption_pending,
    data_level,
    leader_of,
    pod_ready,
    replicas_of,
    set_ready,
    unschedulable,
    view_roles,
)
from dss_operator.observe.redis_pair import newest_report, redis_pods
from dss_operator.plan.pvcs import with_other_storage_class
from dss_operator.state import Resource, ever_ready, ever_true, previous_condition
from dss_operator.status.degraded import degraded
from dss_operator.status.inputs import (
    State,
    StatusInputs,
    Verdict,
    describe_failing,
    previously_had,
    queue_layout,
    stateful_sets,
    summarize,
    updating_sets,
)
from dss_operator.status.placement import spread

CONDITIONS: Final = ("Ready", "Progressing", "Degraded", "ElectionStuck", "MonitoringReady")
GOOD: Final[Mapping[str, State]] = {
    "Ready": "True",
    "Progressing": "False",
    "Degraded": "False",
    "ElectionStuck": "False",
    "MonitoringReady": "True",
    "Restored": "True",
    "Spread": "True",
    "SpecWarning": "False",
}
LEADERLESS_GRACE_MS: Final = 5_000
"""How long the Ready condition stays True while a Raft group of the lock nodes has no leader.

A normal election takes one or two seconds.
"""
FAILED_RECONCILES_MAX: Final = 4
"""How many reconciles in a row may fail before the Progressing condition reports it.

A few seconds of API server trouble are not worth a condition change. While a spec change is
pending, however, even the first failure is reported.
"""


def compute(inputs: StatusInputs, now: str) -> dict[str, Any]:
    """Compute the complete status. Conditions that changed get `now` (RFC 3339) as their time."""
    resource = inputs.resource
    # Keep the old status during a pod adoption, unless the adoption may be blocked indefinitely.
    held = resource.paused or resource.spec_error or inputs.outcome.refused
    if ever_ready(resource) and not held and adoption_pending(inputs.observed):
        return resource.status | {"remediation": _remediation(inputs)}
    leader, term = leader_of(LOCK_GROUP, inputs.diagnoses, inputs.statuses)
    roles = view_roles(resource, inputs.observed, inputs.statuses, leader, inputs.pod_problems)
    counted = {role: view.without(inputs.changes.in_transit) for role, view in roles.items()}
    verdicts = {
        "Ready": _ready(inputs, counted),
        "Progressing": _progressing(inputs),
        "Degraded": degraded(inputs, counted),
        "MonitoringReady": _monitoring(inputs),
    }
    if restored := _restored(inputs):
        verdicts["Restored"] = restored
    if placement := spread(inputs):
        verdicts["Spread"] = placement
    if warnings := inputs.changes.warnings:
        verdicts["SpecWarning"] = Verdict("True", "UnsafeResources", summarize(warnings))
    if plaintext := inputs.changes.plaintext:
        verdicts["SpecWarning"] = Verdict("True", "Plaintext", summarize([*plaintext, *warnings]))
    settled = verdicts["Progressing"].reason == "Settled"
    if inputs.outcome.refused and (settled or verdicts["Degraded"].reason != "ApplyRefused"):
        # The CRD lets the user revert a volume size only while some condition has this reason.
        refused = summarize([*inputs.outcome.refused, *inputs.changes.refused])
        verdicts["Progressing"] = Verdict("False", "ApplyRefused", refused)
    applied_generation = _applied_generation(inputs)
    forming = verdicts["Ready"].reason == "Forming"
    verdicts["ElectionStuck"] = _election_stuck(inputs, forming)
    status: dict[str, Any] = {
        "observedGeneration": applied_generation,
        "conditions": _conditions(resource, verdicts, applied_generation, now),
        "leader": leader,
        "term": term or int(resource.status.get("term") or 0),
        "featureLevel": max(data_level(inputs.statuses), resource.status.get("featureLevel", 0)),
        "endpoints": _endpoints(inputs),
        "remediation": _remediation(inputs),
    }
    for role, view in roles.items():
        status[role] = view.to_status()
    status["queue"]["underReplicated"] = roles["queue"].under_replicated
    status["queue"]["selector"] = (
        f"{CLUSTER_LABEL}={resource.name},app.kubernetes.io/component=queue"
    )
    status["queue"] |= queue_layout(inputs)
    if redis := store_health.redis_status(resource.name, inputs.observed, inputs.statuses):
        status["redis"] = redis
    if tls := resource.status.get("tls") if inputs.changes.tls is None else inputs.changes.tls:
        status["tls"] = tls
    return status


def _applied_generation(inputs: StatusInputs) -> int:
    """Return the latest spec generation that has been fully applied and rolled out.

    A refused or blocked spec change does not advance the result, and a later failure does not lower
    it.
    """
    resource, outcome = inputs.resource, inputs.outcome
    last = int(resource.status.get("observedGeneration") or 0)
    if last == resource.generation:
        return last
    refused = (
        resource.spec is None or resource.spec_error or inputs.changes.refused or outcome.refused
    )
    updating = (
        any(updating_sets(inputs)) or outcome.waiting or outcome.skipped or outcome.interrupted
    )
    # A rollout is complete only once its last pod is ready. This does not apply to a new cluster,
    # where no pod is ready yet.
    awaited = ever_ready(resource) and inputs.restarting
    changing = inputs.changes.in_progress or any(each.verb == "grow" for each in outcome.done)
    return last if refused or updating or awaited or changing else resource.generation


def transitions(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Event]:
    """Return an Event for each condition whose status or reason changed."""
    old = {each["type"]: each for each in before.get("conditions") or []}
    reasons = {each["type"]: each["reason"] for each in after["conditions"]}
    events = []
    for condition in after["conditions"]:
        kind, status, reason = condition["type"], condition["status"], condition["reason"]
        previous = old.get(kind)
        if previous and (previous["status"], previous["reason"]) == (status, reason):
            continue
        if previous is None and status == GOOD[kind] and kind != "Restored":
            continue  # a new cluster's healthy conditions need no Event
        if kind == "Progressing" and reason == reasons.get("Degraded") == "ApplyRefused":
            continue  # the Degraded condition's Event reports the same refusal
        warns = status != GOOD[kind] and kind != "Progressing"
        warns = warns and reason not in ("Forming", "Off", "Unseen", "Restoring", "Unscheduled")
        warns = warns or reason in ("NotSupported", "InvalidSpec", "ApplyRefused")
        message = f"{kind} is {status}: {condition['message']}"
        events.append(Event("Warning" if warns else "Normal", reason, message))
    return events


def _conditions(
    resource: Resource, verdicts: Mapping[str, Verdict], applied_generation: int, now: str
) -> list[dict[str, Any]]:
    """Build the status conditions, keeping the transition time of those that did not change.

    `kubectl wait` ignores a condition whose `observedGeneration` is older than the spec. For the
    Ready condition, that field is set to the last generation that was fully applied. If the
    operator refuses a spec change, `kubectl wait` therefore does not report success.
    """
    old = {each["type"]: each for each in resource.status.get("conditions") or []}
    conditions = []
    for kind in (*CONDITIONS, *sorted(verdicts.keys() - CONDITIONS)):
        verdict, previous = verdicts[kind], old.get(kind, {})
        same = previous.get("status") == verdict.status
        conditions.append(
            {
                "type": kind,
                "status": verdict.status,
                "reason": verdict.reason,
                "message": verdict.message,
                "lastTransitionTime": previous.get("lastTransitionTime", now) if same else now,
                "observedGeneration": applied_generation
                if kind == "Ready"
                else resource.generation,
            }
        )
    return conditions


# --- Ready ---


def _ready(inputs: StatusInputs, roles: Mapping[str, RoleView]) -> Verdict:
    """Evaluate the Ready condition: whether the cluster serves requests.

    Failures that the cluster tolerates are reported in the Degraded condition instead.
    """
    counts = ", ".join(f"{role} {view.ready}/{view.replicas}" for role, view in roles.items())
    problem = (
        _lock_problem(inputs, roles["lock"])
        or _queue_problem(inputs, roles["queue"])
        or _cache_problem(inputs, roles["cache"])
    )
    if problem is None:
        return Verdict("True", "Serving", f"locks, queues and cache are served ({counts})")
    if not ever_ready(inputs.resource):
        message = f"the cluster is being created: {problem.message} ({counts})"
        failing = describe_failing(inputs)
        if failing:
            message += f"; {summarize(failing)}"
        return Verdict("False", "Forming", message)
    return msgspec.structs.replace(problem, message=f"{problem.message} ({counts})")


def _lock_problem(inputs: StatusInputs, lock: RoleView) -> Verdict | None:
    quorum = lock.replicas // 2 + 1
    if lock.replicas == 0 or lock.ready < quorum:
        message = f"a quorum needs {quorum} ready lock nodes"
        return Verdict("False", "LockQuorumLost", message)
    responding = sum(
        member_status.body is not None
        for member, member_status in inputs.statuses.items()
        if member.startswith("lock-")
    )
    if responding < quorum:
        return Verdict("Unknown", "NodesUnreachable", "the operator cannot reach the lock nodes")
    for diagnosis in inputs.diagnoses:
        if diagnosis.state == "Healthy":
            continue
        if (
            previously_had(inputs.resource, "Ready", "True")
            and diagnosis.leaderless_ms < LEADERLESS_GRACE_MS
        ):
            continue
        message = f"Raft group {diagnosis.group_id} of the lock nodes has no leader"
        return Verdict("False", "NoLeader", message)
    return None


def _queue_problem(inputs: StatusInputs, queue: RoleView) -> Verdict | None:
    spec = inputs.resource.spec
    tolerated = (spec.queue.replication_factor - 1) // 2 if spec else 0
    if queue.replicas == 0 or queue.ready < queue.replicas - tolerated:
        message = f"partitions need {max(queue.replicas - tolerated, 1)} queue nodes"
        return Verdict("False", "QueueUnavailable", message)
    return None


def _cache_problem(inputs: StatusInputs, cache: RoleView) -> Verdict | None:
    pair = newest_report(inputs.statuses)
    if advice := store_health.describe_missing_primary(inputs.resource, pair):
        return Verdict("False", "RedisUnavailable", advice)
    if cache.ready == 0:
        return Verdict("False", "CacheUnavailable", "no cache node is ready")
    if not _is_redis_ready(inputs):
        return Verdict(
            "False", "RedisUnavailable", "Redis, the cache's backing store, is not ready"
        )
    if store_health.is_unreachable(inputs.statuses):
        return Verdict("False", "RedisUnavailable", "no cache node reaches the backing store")
    return None


def _is_redis_ready(inputs: StatusInputs) -> bool:
    """Return False if the managed Redis has no ready pod, or a new pair awaits its standby."""
    cluster, observed = inputs.resource.name, inputs.observed
    if (count := replicas_of(observed, f"{cluster}-redis")) <= 1:
        return not count or set_ready(observed, f"{cluster}-redis")
    ready = [pod_ready(p) for p in redis_pods(observed, cluster).values() if not unschedulable(p)]
    return any(ready) and (ever_ready(inputs.resource) or all(ready))


# --- Progressing ---


def _progressing(inputs: StatusInputs) -> Verdict:
    resource, outcome = inputs.resource, inputs.outcome
    if resource.spec_error:
        return Verdict("False", "InvalidSpec", f"nothing was changed: {resource.spec_error}")
    if resource.paused:
        return Verdict("False", "Paused", "spec.paused is true: nothing is changed")
    if inputs.changes.refused:
        return Verdict("False", "NotSupported", "; ".join(inputs.changes.refused))
    behind = _applied_generation(inputs) != resource.generation
    if outcome.interrupted and (behind or inputs.failed_reconciles > FAILED_RECONCILES_MAX):
        message = "the last reconcile failed and will be retried; see the operator's log"
        return Verdict("True", "Waiting", message)
    if outcome.waiting:
        return Verdict("True", "Waiting", summarize(outcome.waiting))
    halted = _unschedulable(inputs) if ever_ready(resource) and inputs.rollout.behind else []
    if in_progress := inputs.changes.in_progress:
        blockers = (
            halted
            or describe_failing(inputs)
            or ([] if inputs.restarting else inputs.rollout.waits)
        )
        message = summarize([text for _, text in in_progress])
        message += f"; blocked by {summarize(blockers)}" if blockers else ""
        return Verdict("True", in_progress[0][0], message)
    if halted:
        return Verdict("True", "Waiting", f"the rollout is halted: {summarize(halted)}")
    if inputs.rollout.waits and not inputs.restarting:
        return Verdict(
            "True", "Waiting", f"pods cannot be restarted: {summarize(inputs.rollout.waits)}"
        )
    updating = updating_sets(inputs)
    if updating:
        return Verdict(
            "True", "RollingOut", f"pods are being created or updated: {summarize(updating)}"
        )
    unready = sorted(name for name in stateful_sets(inputs) if not set_ready(inputs.observed, name))
    if unready and previously_had(resource, "Progressing", "True", default=True):
        return Verdict("True", "RollingOut", f"waiting for ready pods: {summarize(unready)}")
    message = "everything is as declared"
    if retained := with_other_storage_class(inputs.observed):
        message += f", but these PVCs keep their earlier StorageClass: {summarize(retained)}"
    return Verdict("False", "Settled", message)


def _unschedulable(inputs: StatusInputs) -> list[str]:
    """Name each unschedulable pod with the scheduler's reason."""
    return [
        f"{name}: {inputs.pod_problems.get(name, 'Unschedulable')}"
        for name, pod in sorted(inputs.observed.pods.items())
        if unschedulable(pod)
    ]


# --- Restored ---


def _restored(inputs: StatusInputs) -> Verdict | None:
    """Evaluate the Restored condition, which exists only if `spec.restoreFrom` was set.

    Once the condition is True or False, it never changes.
    """
    spec, previous = inputs.resource.spec, previous_condition(inputs.resource, "Restored")
    if inputs.changes.restored:
        restored, message = inputs.changes.restored
        if restored:
            return Verdict("True", "Restored", message)
        return Verdict("False", "ExistingData", message)
    path = spec.restore_from.path if spec else ""
    if previous and (previous["status"] != "Unknown" or not path):
        return Verdict(previous["status"], previous["reason"], previous["message"])
    if not path:
        return None
    errors = [problem for problem in describe_failing(inputs) if "restore failed: " in problem]
    message = "; ".join([f"waiting for the nodes to load {path}", *errors[:1]])
    return Verdict("Unknown", "Restoring", message)


# --- ElectionStuck ---


def _election_stuck(inputs: StatusInputs, forming: bool) -> Verdict:
    """Evaluate the ElectionStuck condition. If the Raft groups differ, report the worst state."""
    if inputs.resource.spec is None:
        return Verdict(
            "Unknown", "InvalidSpec", "elections are not monitored while the spec is invalid"
        )
    if inputs.policy.mode == "Off":
        return Verdict(
            "Unknown", "Off", "spec.remediation.mode is Off: elections are not monitored"
        )
    if forming and not any(diagnosis.state == "ElectionStuck" for diagnosis in inputs.diagnoses):
        return Verdict("Unknown", "Forming", "the cluster is being created")
    for state in ("ElectionStuck", "Uncertain", "Electing"):
        for diagnosis in inputs.diagnoses:
            if diagnosis.state == state:
                status: State = "True" if state == "ElectionStuck" else "False"
                if state == "Uncertain":
                    status = "Unknown"
                message = f"group {diagnosis.group_id}: {diagnosis.message}"
                return _with_stable_message(
                    inputs.resource, Verdict(status, diagnosis.reason, message)
                )
    if not inputs.diagnoses:
        previous = previous_condition(inputs.resource, "ElectionStuck")
        if previous:  # after an operator restart, keep the previous value until there are samples
            return Verdict(previous["status"], previous["reason"], previous["message"])
        return Verdict("Unknown", "Unseen", "the lock nodes have not been polled yet")
    return Verdict("False", "HasLeader", "every Raft group of the lock nodes has a leader")


def _with_stable_message(resource: Resource, verdict: Verdict) -> Verdict:
    """Keep the ElectionStuck condition's previous message if its status and reason are unchanged.

    The message contains durations, so updating it would cause constant status writes.
    """
    previous = previous_condition(resource, "ElectionStuck")
    if previous and (previous["status"], previous["reason"]) == (verdict.status, verdict.reason):
        return msgspec.structs.replace(verdict, message=previous["message"])
    return verdict


# --- MonitoringReady ---


def _monitoring(inputs: StatusInputs) -> Verdict:
    name, observed = inputs.resource.name, inputs.observed
    spec = inputs.resource.spec
    if spec is not None and spec.monitoring.service_monitor and observed.missing_kinds:
        message = (
            "ServiceMonitors cannot be listed in this namespace: install the Prometheus Operator, "
            "or grant the DSS operator access to them"
        )
        return Verdict("False", "ServiceMonitorMissing", message)
    desired = {
        "prometheus": spec is not None and spec.monitoring.prometheus.enabled,
        "grafana": spec is not None and spec.monitoring.grafana.enabled,
    }
    present = [
        part
        for part, enabled in desired.items()
        if enabled or ("StatefulSet", f"{name}-{part}") in observed.owned
    ]
    if not present:
        return Verdict("True", "Disabled", "monitoring is disabled")
    unready = [part for part in present if not set_ready(observed, f"{name}-{part}")]
    if unready:
        reason = "NotReady" if ever_true(inputs.resource, "MonitoringReady") else "Forming"
        return Verdict("False", reason, f"not ready: {', '.join(unready)}")
    return Verdict("True", "Serving", f"ready: {', '.join(present)}")


# --- other status fields ---


def _endpoints(inputs: StatusInputs) -> dict[str, str]:
    name, namespace = inputs.resource.name, inputs.resource.namespace
    ports = dict.fromkeys(ROLES, HTTP_PORT)
    ports |= {"prometheus": PROMETHEUS_PORT, "grafana": GRAFANA_PORT}
    https = uses_https(inputs.resource) if inputs.changes.tls is None else inputs.changes.https
    endpoints = {
        part: f"{'https' if https and part in ROLES else 'http'}://{name}-{part}.{namespace}.svc:{port}"
        for part, port in ports.items()
        if ("Service", f"{name}-{part}") in inputs.observed.owned
    }
    spec = inputs.resource.spec
    if spec is not None and spec.ingress.enabled:
        scheme = "https" if spec.ingress.tls.secret_name else "http"
        endpoints["ingress"] = f"{scheme}://{spec.ingress.host}"
    return endpoints


def uses_https(resource: Resource) -> bool:
    """Return True if the status tells clients to reach the nodes over TLS."""
    return str(resource.status.get("endpoints", {}).get("lock")).startswith("https://")


def _remediation(inputs: StatusInputs) -> dict[str, Any]:
    if inputs.record_error:  # keep the unparsable record for an administrator to inspect
        kept: dict[str, Any] = inputs.resource.status.get("remediation") or {}
        return kept
    return {"mode": inputs.policy.mode} | inputs.record.to_status(inputs.policy)
