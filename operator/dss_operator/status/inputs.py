"""The inputs of the status, and the helpers that several conditions share."""

from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec

from dss.deploy.model import ROLES
from dss.remediation import Diagnosis, Policy, Record
from dss_operator.changes.context import Findings
from dss_operator.changes.rollout import Rollout, is_rolling
from dss_operator.clients.node_client import MemberStatus
from dss_operator.plan.apply import Outcome
from dss_operator.state import Observed, Resource, previous_condition

State = Literal["True", "False", "Unknown"]

LISTED_MAX: Final = 5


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
    starting: bool = False
    """True if all `failing` pods may just be slow to start."""
    broken: frozenset[str] = frozenset()
    """The pods that cannot be created or started, for example because a container crashes."""
    changes: Findings = msgspec.field(default_factory=Findings)
    """The progress of upgrades, scaling and other multi-step changes, and any refusals."""
    placement: Mapping[str, str] = {}
    """The machine of each pod, or its previous machine while it has none, by pod name."""
    unresponsive: Mapping[str, Sequence[str]] = {}
    """The machines that do not respond, each with the members on it."""
    test_mode: str = ""
    """The election fault that the `dss.io/test-mode` annotation has enabled, or ""."""
    test_mode_refused: str = ""
    """Why the `dss.io/test-mode` annotation was refused, or ""."""
    record_error: str = ""
    """Why `status.remediation` cannot be parsed, or "". Remediation is suspended while it is set.
    """


def updating_sets(inputs: StatusInputs) -> list[str]:
    """Return the StatefulSets that were just changed, or that still have an outdated pod."""
    done = inputs.outcome.done
    renewed = {a.name for a in done if a.kind == "StatefulSet" and a.verb != "prune"}
    return [
        name
        for name in stateful_sets(inputs)
        if name in renewed or is_rolling(inputs.observed, name)
    ]


def stateful_sets(inputs: StatusInputs) -> list[str]:
    """Return the names of the StatefulSets that the cluster has or should have."""
    desired = {f"{inputs.resource.name}-{role}" for role in ROLES}
    return sorted(desired | {name for kind, name in inputs.observed.owned if kind == "StatefulSet"})


def queue_layout(inputs: StatusInputs) -> dict[str, int]:
    """Return the queue partition count and replication factor found on the volumes, if known."""
    known = inputs.resource.status.get("queue", {}) | inputs.changes.layout
    return {key: known[key] for key in ("partitions", "replicationFactor") if key in known}


def previously_had(resource: Resource, kind: str, status: State, *, default: bool = False) -> bool:
    previous = previous_condition(resource, kind)
    return default if previous is None else previous["status"] == status


def describe_failing(inputs: StatusInputs) -> list[str]:
    """Describe the failing pods, with one entry for each distinct problem."""
    by_reason: dict[str, list[str]] = {}
    for pod, problem in sorted(inputs.failing.items()):
        by_reason.setdefault(problem.replace(pod, ""), []).append(pod)
    descriptions = []
    for pods in by_reason.values():
        others = f" and {len(pods) - 1} more" if len(pods) > 1 else ""
        descriptions.append(f"{pods[0]}{others}: {inputs.failing[pods[0]]}")
    return descriptions


def summarize(items: Sequence[str]) -> str:
    shown = "; ".join(items[:LISTED_MAX])
    more = len(items) - LISTED_MAX
    return shown + (f"; and {more} more" if more > 0 else "")
