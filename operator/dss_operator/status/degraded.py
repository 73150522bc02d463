"""Evaluates the Degraded condition: the most serious problem is the reason, and all are named."""

from collections.abc import Mapping

from dss.deploy.kube.names import REDIS_SERVERS
from dss.server.common.node_problems import describe
from dss_operator.changes.machines import taint_advice
from dss_operator.observe import store_health
from dss_operator.observe.members import (
    RoleView,
    replicas_of,
    unschedulable,
)
from dss_operator.state import ever_ready, previous_condition
from dss_operator.status.inputs import (
    StatusInputs,
    Verdict,
    describe_failing,
    queue_layout,
    summarize,
    updating_sets,
)

_VOLUME_REASONS = ("MachineLost", "VolumeReverted")
Problems = dict[str, list[str]]
"""The messages for each reason, the most serious reason first."""


def degraded(inputs: StatusInputs, roles: Mapping[str, RoleView]) -> Verdict:
    missing = _missing(inputs, roles)
    found = _member_problems(inputs, missing) | _minor_problems(inputs)
    if not ever_ready(inputs.resource) and not inputs.starting:
        found["PodsFailing"] = describe_failing(inputs)
    if problems := [(reason, summarize(texts)) for reason, texts in found.items() if texts]:
        (reason, message), *others = problems
        message += "".join(f". Also {other}: {text}" for other, text in others)
        return Verdict("True", reason, message)
    if missing:
        return Verdict("False", "RollingOut", "the cluster is being created")
    if inputs.restarting or inputs.outcome.waiting or updating_sets(inputs):
        return Verdict("False", "RollingOut", "a planned change is in progress")
    behind = [
        member["id"]
        for view in roles.values()
        for member in view.members
        if member["healthy"] and not member["caughtUp"]
    ]
    if behind:
        return Verdict("True", "MembersBehind", f"catching up: {summarize(behind)}")
    return Verdict("False", "AsDeclared", "every member is ready and caught up")


def _member_problems(inputs: StatusInputs, missing: list[str]) -> Problems:
    """Return the problems that cost the cluster a member, or a member's service."""
    resource, changes = inputs.resource, inputs.changes
    served = ever_ready(resource)
    return {
        **{
            kind: [text for reason, text in changes.degraded if reason == kind]
            for kind in _VOLUME_REASONS
        },
        "MachineUnresponsive": [
            f"machine {machine}, which runs {', '.join(members)}, does not respond: check it. "
            + taint_advice(machine)
            for machine, members in inputs.unresponsive.items()
            if machine not in changes.lost_machines
        ],
        "DiskLost": list(inputs.lost_disks) if served and not resource.paused else [],
        "MembersNotReady": [f"not ready: {summarize(missing)}"] if missing and served else [],
        **{reason: [text] for reason, text in _store_problems(inputs).items()},
        "MembersImpaired": _impaired(inputs),
    }


def _minor_problems(inputs: StatusInputs) -> Problems:
    """Return the problems of the configuration, which leave the running members as they are."""
    found = [("RemediationUnreadable", inputs.record_error)] if inputs.record_error else []
    found += [("ApplyRefused", text) for text in inputs.outcome.refused]
    if conflicts := summarize([str(conflict) for conflict in inputs.outcome.conflicts]):
        found.append(("FieldConflict", f"conflicting fields are left unchanged: {conflicts}"))
    if mode := inputs.test_mode:
        found.append(("TestMode", f"test mode {mode} is on: elections are broken on purpose"))
    if why := inputs.test_mode_refused:
        found.append(("TestModeRefused", f"annotation dss.io/test-mode ignored: {why}"))
    problems: Problems = {}
    for reason, text in (*found, *sorted([*inputs.changes.degraded, *_data_mismatch(inputs)])):
        if reason not in _VOLUME_REASONS:
            problems.setdefault(reason, []).append(text)
    return problems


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
        failing = redis in inputs.failing or redis in inputs.broken
        if failing or unschedulable(inputs.observed.pods.get(redis)):
            pods.append(redis)
    descriptions = []
    for pod in pods:
        problem = inputs.pod_problems.get(pod, "")
        stuck = unschedulable(inputs.observed.pods.get(pod)) or pod in inputs.broken
        if stuck or pod not in inputs.restarting:
            member = pod.removeprefix(f"{inputs.resource.name}-")
            problem = " ".join(filter(None, (problem, inputs.changes.hints.get(pod))))
            descriptions.append(f"{member} ({problem})" if problem else member)
    return descriptions


def _data_mismatch(inputs: StatusInputs) -> list[tuple[str, str]]:
    spec = inputs.resource.spec
    if spec is None:
        return []
    desired = {
        "partitions": spec.queue.partitions,
        "replicationFactor": spec.queue.replication_factor,
    }
    restore = previous_condition(inputs.resource, "Restored")
    is_restored = restore["status"] != "False" if restore else bool(spec.restore_from.path)
    differences = [
        f"spec.queue.{key} is {desired[key]}, but the data on the volumes has {value}"
        for key, value in queue_layout(inputs).items()
        # A restored cluster takes its number of partitions from the backup.
        if value != desired[key] and not (key == "partitions" and is_restored)
    ]
    if not differences:
        return []
    remedy = (
        "The data's value applies and cannot change. To correct the spec, delete the DSSCluster "
        "with spec.reclaim: Retain, and create it again with that value"
    )
    return [("DataMismatch", f"{'; '.join(differences)}. {remedy}")]
