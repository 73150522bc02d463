"""Computes the status of a DSSCluster. No I/O: the same inputs always give the same status.

Messages must not contain values that change on their own, such as durations or log indexes, because
every change of the status costs an API write.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from dss.base.ids import LOCK_GROUP
from dss.base.node_problems import describe
from dss.remediation import Diagnosis, Policy, Record
from dss.topology.kube.names import CLUSTER_LABEL, REDIS_SERVERS
from dss.topology.model import GRAFANA_PORT, HTTP_PORT, PROMETHEUS_PORT, ROLES
from dss_operator import store_health
from dss_operator.apply import Outcome
from dss_operator.changes.context import Findings
from dss_operator.events import Event
from dss_operator.members import (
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
from dss_operator.node_client import MemberStatus
from dss_operator.redis_pair import newest_report, redis_pods
from dss_operator.rollout import Rollout, is_rolling, tolerated_failures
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
    "Spread": "True",
}
LEADERLESS_GRACE_MS: Final = 5_000
"""How long the Ready condition stays True while a Raft group of the lock nodes has no leader.

A normal election takes one or two seconds.
"""
LISTED_MAX: Final = 5
FAILED_RECONCILES_MAX: Final = 4
"""How many reconciles in a row may fail before the Progressing condition reports it.

A few seconds of API server trouble are not worth a condition change. While a spec change is
pending, however, even the first failure is reported.
"""


class Verdict(msgspec.Struct, frozen=True):
    """A condition's status, reason and message, without its transition time and generation."""

    status: State
    reason: str
    message: str


class StatusInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs from which a cluster's status is computed."""

    resource: Resource
    observed: Observed
    statuses: Mapping[str, MemberStatus]
    diagnoses: Sequence[Diagnosis]
    record: Record
    policy: Policy
    outcome: Outcome
    """The result of applying the last reconcile's plan."""
    failed_reconciles: int = 0
    """The number of consecutive failed reconciles."""
    rollout: Rollout = Rollout()
    """The state of the rolling restart after the last reconcile."""
    lost_disks: Sequence[str] = ()
    """One message for each node role (lock or queue) in which a member has lost its disk."""
    restarting: frozenset[str] = frozenset()
    """The pods that a rollout restarted recently, and that are not ready again yet."""
    pod_problems: Mapping[str, str] = {}
    """Why each unready pod is not ready, by pod name."""
    failing: Mapping[str, str] = {}
    """The entries of `pod_problems` that have outlasted the grace period for starting pods."""
    oom_killed: frozenset[str] = frozenset()
    """The pods that ran out of memory and have not started since."""
    changes: Findings = msgspec.field(default_factory=Findings)
    """The progress of upgrades, scaling and other multi-step changes, and any refusals."""
    test_mode: str = ""
    """The election fault that the `dss.io/test-mode` annotation has enabled, or ""."""
    test_mode_refused: str = ""
    """Why the `dss.io/test-mode` annotation was refused, or ""."""
    record_error: str = ""
    """Why `status.remediation` cannot be parsed, or "". Remediation is suspended while it is set.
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
        "Degraded": _degraded(inputs, counted),
        "MonitoringReady": _monitoring(inputs),
    }
    if restored := _restored(inputs):
        verdicts["Restored"] = restored
    if spread := _spread(inputs):
        verdicts["Spread"] = spread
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
    status["queue"] |= _layout(inputs)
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
        any(_updating_sets(inputs)) or outcome.waiting or outcome.skipped or outcome.interrupted
    )
    # A rollout is complete only once its last pod is ready. This does not apply to a new cluster,
    # where no pod is ready yet.
    awaited = ever_ready(resource) and inputs.restarting
    changing = inputs.changes.in_progress or any(each.verb == "grow" for each in outcome.done)
    return last if refused or updating or awaited or changing else resource.generation


def transitions(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[Event]:
    """Return an Event for each condition whose status or reason changed."""
    old = {each["type"]: each for each in before.get("conditions") or []}
    events = []
    for condition in after["conditions"]:
        kind, status, reason = condition["type"], condition["status"], condition["reason"]
        previous = old.get(kind)
        if previous and (previous["status"], previous["reason"]) == (status, reason):
            continue
        if previous is None and status == GOOD[kind] and kind != "Restored":
            continue  # a new cluster's healthy conditions need no Event
        warns = status != GOOD[kind] and kind != "Progressing"
        warns = warns and reason not in ("Forming", "Off", "Unseen", "Restoring")
        warns = warns or reason in ("NotSupported", "InvalidSpec")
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
        failing = _failing(inputs)
        if failing:
            message += f"; {_summarize(failing)}"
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
            _previously_had(inputs.resource, "Ready", "True")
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
        return Verdict("True", "Waiting", _summarize(outcome.waiting))
    halted = _unschedulable(inputs) if ever_ready(resource) and inputs.rollout.behind else []
    if in_progress := inputs.changes.in_progress:
        blockers = halted or _failing(inputs) or ([] if inputs.restarting else inputs.rollout.waits)
        message = _summarize([text for _, text in in_progress])
        message += f"; blocked by {_summarize(blockers)}" if blockers else ""
        return Verdict("True", in_progress[0][0], message)
    if halted:
        return Verdict("True", "Waiting", f"the rollout is halted: {_summarize(halted)}")
    if inputs.rollout.waits and not inputs.restarting:
        return Verdict(
            "True", "Waiting", f"pods cannot be restarted: {_summarize(inputs.rollout.waits)}"
        )
    updating = _updating_sets(inputs)
    if updating:
        return Verdict(
            "True", "RollingOut", f"pods are being created or updated: {_summarize(updating)}"
        )
    unready = sorted(name for name in _sets(inputs) if not set_ready(inputs.observed, name))
    if unready and _previously_had(resource, "Progressing", "True", default=True):
        return Verdict("True", "RollingOut", f"waiting for ready pods: {_summarize(unready)}")
    return Verdict("False", "Settled", "everything is as declared")


def _updating_sets(inputs: StatusInputs) -> list[str]:
    """Return the StatefulSets that were just changed, or that still have an outdated pod."""
    done = inputs.outcome.done
    renewed = {a.name for a in done if a.kind == "StatefulSet" and a.verb != "prune"}
    return [name for name in _sets(inputs) if name in renewed or is_rolling(inputs.observed, name)]


def _sets(inputs: StatusInputs) -> list[str]:
    """Return the names of the StatefulSets that the cluster has or should have."""
    desired = {f"{inputs.resource.name}-{role}" for role in ROLES}
    return sorted(desired | {name for kind, name in inputs.observed.owned if kind == "StatefulSet"})


# --- Degraded ---


def _degraded(inputs: StatusInputs, roles: Mapping[str, RoleView]) -> Verdict:
    outcome = inputs.outcome
    if inputs.record_error:
        return Verdict("True", "RemediationUnreadable", inputs.record_error)
    if outcome.refused:
        return Verdict("True", "ApplyRefused", _summarize(outcome.refused))
    if outcome.conflicts:
        held = _summarize([str(conflict) for conflict in outcome.conflicts])
        return Verdict("True", "FieldConflict", f"conflicting fields are left unchanged: {held}")
    if inputs.test_mode:
        message = f"test mode {inputs.test_mode} is on: elections are broken on purpose"
        return Verdict("True", "TestMode", message)
    if inputs.test_mode_refused:
        message = f"annotation dss.io/test-mode ignored: {inputs.test_mode_refused}"
        return Verdict("True", "TestModeRefused", message)
    missing = _missing(inputs, roles)
    store = _store_problems(inputs)
    impaired = [*store.values(), *_impaired(inputs)]
    if degraded := sorted([*inputs.changes.degraded, *_data_mismatch(inputs)]):
        texts = [*(text for _, text in degraded), *inputs.lost_disks, *impaired]
        texts += [f"not ready: {_summarize(missing)}"] if missing else []
        return Verdict("True", degraded[0][0], _summarize(texts))
    if inputs.lost_disks and ever_ready(inputs.resource) and not inputs.resource.paused:
        return Verdict("True", "DiskLost", ". ".join([*inputs.lost_disks, *store.values()]))
    if missing and ever_ready(inputs.resource):
        message = _summarize([f"not ready: {_summarize(missing)}", *impaired])
        return Verdict("True", "MembersNotReady", message)
    if impaired:
        return Verdict("True", next(iter(store), "MembersImpaired"), _summarize(impaired))
    failing = _failing(inputs)
    if failing and not ever_ready(inputs.resource):
        return Verdict("True", "PodsFailing", _summarize(failing))
    if missing:
        return Verdict("False", "RollingOut", "the cluster is being created")
    if inputs.restarting or inputs.outcome.waiting or _updating_sets(inputs):
        return Verdict("False", "RollingOut", "a planned change is in progress")
    behind = [
        member["id"]
        for view in roles.values()
        for member in view.members
        if member["healthy"] and not member["caughtUp"]
    ]
    if behind:
        return Verdict("True", "MembersBehind", f"catching up: {_summarize(behind)}")
    return Verdict("False", "AsDeclared", "every member is ready and caught up")


def _impaired(inputs: StatusInputs) -> list[str]:
    """Describe the problems that the members have found in themselves."""
    return [
        f"{member}: {message}"
        for member, polled in sorted(inputs.statuses.items())
        for cause, message in describe(
            (polled.body or {}).get("problems") or [polled.cause]
        ).items()
        if cause not in store_health.REASONS
    ]


def _store_problems(inputs: StatusInputs) -> dict[str, str]:
    """Describe the backing store's problems by reason, except a planned lack of a standby."""
    resource = inputs.resource
    if not ever_ready(resource):
        return {}
    problems = store_health.store_problems(resource, inputs.observed, inputs.statuses)
    restarting = any(f"{resource.name}-{server}" in inputs.restarting for server in REDIS_SERVERS)
    if restarting or replicas_of(inputs.observed, f"{resource.name}-redis") == 1:
        problems.pop(store_health.ALONE, None)
    return problems


def _missing(inputs: StatusInputs, roles: Mapping[str, RoleView]) -> list[str]:
    """Describe the members that are not ready, except those that are restarting as planned."""
    pods = [each["pod"] for view in roles.values() for each in view.members if not each["healthy"]]
    for redis in (f"{inputs.resource.name}-{server}" for server in REDIS_SERVERS):
        if redis in inputs.failing or unschedulable(inputs.observed.pods.get(redis)):
            pods.append(redis)
    descriptions = []
    for pod in pods:
        problem = inputs.pod_problems.get(pod, "")
        stuck = unschedulable(inputs.observed.pods.get(pod)) or pod in inputs.oom_killed
        if stuck or pod not in inputs.restarting:
            member = pod.removeprefix(f"{inputs.resource.name}-")
            problem = " ".join(filter(None, (problem, inputs.changes.hints.get(pod))))
            descriptions.append(f"{member} ({problem})" if problem else member)
    return descriptions


def _unschedulable(inputs: StatusInputs) -> list[str]:
    """Name each unschedulable pod with the scheduler's reason."""
    return [
        f"{name}: {inputs.pod_problems.get(name, 'Unschedulable')}"
        for name, pod in sorted(inputs.observed.pods.items())
        if unschedulable(pod)
    ]


def _layout(inputs: StatusInputs) -> dict[str, int]:
    """Return the queue partition count and replication factor found on the volumes, if known."""
    known = inputs.resource.status.get("queue", {}) | inputs.changes.layout
    return {key: known[key] for key in ("partitions", "replicationFactor") if key in known}


def _data_mismatch(inputs: StatusInputs) -> list[tuple[str, str]]:
    spec = inputs.resource.spec
    if spec is None:
        return []
    desired = {
        "partitions": spec.queue.partitions,
        "replicationFactor": spec.queue.replication_factor,
    }
    differences = [
        f"spec.queue.{key} is {desired[key]}, but the data on the volumes has {value}"
        for key, value in _layout(inputs).items()
        if value != desired[key]
    ]
    if not differences:
        return []
    remedy = (
        "The data's value applies and cannot change. To correct the spec, delete the DSSCluster "
        "with spec.reclaim: Retain, and create it again with that value"
    )
    return [("DataMismatch", f"{'; '.join(differences)}. {remedy}")]


# --- Spread ---


def _spread(inputs: StatusInputs) -> Verdict | None:
    """Evaluate the Spread condition: whether each replicated part survives the loss of a machine.

    The condition keeps its value while a pod has no machine, so that a restart does not change it.
    """
    name, spec, observed = inputs.resource.name, inputs.resource.spec, inputs.observed
    old = _previous_condition(inputs.resource, "Spread")
    previous = Verdict(old["status"], old["reason"], old["message"]) if old else None
    if spec is None or not observed.pods:
        return previous
    shared = []
    for part in (*ROLES, "redis"):
        count = replicas_of(observed, f"{name}-{part}")
        pods = (observed.pods.get(f"{name}-{part}-{at + 1}") for at in range(count))
        machines = Counter(pod["spec"].get("nodeName") if pod else None for pod in pods)
        if not all(machines):
            return previous
        tolerated = count - 1 if part == "redis" else tolerated_failures(spec, part)
        shared += [
            f"{together} of {count} {part} pods are on {machine}"
            for machine, together in machines.items()
            if together > tolerated > 0
        ]
    if shared:
        message = f"losing one machine can stop a service: {_summarize(shared)}"
        return Verdict("False", "SharedMachine", message)
    return Verdict("True", "SeparateMachines", "no replicated part depends on one machine")


# --- Restored ---


def _restored(inputs: StatusInputs) -> Verdict | None:
    """Evaluate the Restored condition, which exists only if `spec.restoreFrom` is set.

    Once the condition is True or False, it never changes.
    """
    spec, previous = inputs.resource.spec, _previous_condition(inputs.resource, "Restored")
    if inputs.changes.restored:
        restored, message = inputs.changes.restored
        if restored:
            return Verdict("True", "Restored", message)
        return Verdict("False", "ExistingData", message)
    if previous:
        return Verdict(previous["status"], previous["reason"], previous["message"])
    if spec is None or not spec.restore_from.path:
        return None
    return Verdict(
        "Unknown", "Restoring", f"waiting for the nodes to load {spec.restore_from.path}"
    )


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
        previous = _previous_condition(inputs.resource, "ElectionStuck")
        if previous:  # after an operator restart, keep the previous value until there are samples
            return Verdict(previous["status"], previous["reason"], previous["message"])
        return Verdict("Unknown", "Unseen", "the lock nodes have not been polled yet")
    return Verdict("False", "HasLeader", "every Raft group of the lock nodes has a leader")


def _with_stable_message(resource: Resource, verdict: Verdict) -> Verdict:
    """Keep the ElectionStuck condition's previous message if its status and reason are unchanged.

    The message contains durations, so updating it would cause constant status writes.
    """
    previous = _previous_condition(resource, "ElectionStuck")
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
        reason = "NotReady" if _ever_true(inputs.resource, "MonitoringReady") else "Forming"
        return Verdict("False", reason, f"not ready: {', '.join(unready)}")
    return Verdict("True", "Serving", f"ready: {', '.join(present)}")


# --- other status fields and helpers ---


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


def _previous_condition(resource: Resource, kind: str) -> dict[str, Any] | None:
    for condition in resource.status.get("conditions") or []:
        if condition["type"] == kind:
            found: dict[str, Any] = condition
            return found
    return None


def _previously_had(resource: Resource, kind: str, status: State, *, default: bool = False) -> bool:
    previous = _previous_condition(resource, kind)
    return default if previous is None else previous["status"] == status


def ever_ready(resource: Resource) -> bool:
    """Return True if the cluster has ever been ready, so that it is no longer bootstrapping."""
    return _ever_true(resource, "Ready")


def _ever_true(resource: Resource, kind: str) -> bool:
    previous = _previous_condition(resource, kind)
    return previous is not None and previous["reason"] != "Forming"


def _failing(inputs: StatusInputs) -> list[str]:
    """Describe the failing pods, with one entry for each distinct problem."""
    by_reason: dict[str, list[str]] = {}
    for pod, problem in sorted(inputs.failing.items()):
        by_reason.setdefault(problem.replace(pod, ""), []).append(pod)
    descriptions = []
    for pods in by_reason.values():
        others = f" and {len(pods) - 1} more" if len(pods) > 1 else ""
        descriptions.append(f"{pods[0]}{others}: {inputs.failing[pods[0]]}")
    return descriptions


def _summarize(items: Sequence[str]) -> str:
    shown = "; ".join(items[:LISTED_MAX])
    more = len(items) - LISTED_MAX
    return shown + (f"; and {more} more" if more > 0 else "")
