"""Sets the metrics that mirror a cluster's status."""

from collections.abc import Mapping
from typing import Any

from dss_operator.changes.context import member_ids
from dss_operator.metrics import Metrics
from dss_operator.observe.members import (
    pod_ready,
    replicas_of,
)
from dss_operator.state import condition_of, ever_ready
from dss_operator.status.inputs import StatusInputs
from dss_operator.status.placement import COMPONENTS, shared_machines


def set_gauges(metrics: Metrics, inputs: StatusInputs, status: Mapping[str, Any]) -> None:
    resource = inputs.resource
    key = (resource.namespace, resource.name)
    ready = condition_of(status, "Ready").get("status") == "True"
    metrics.ready.labels(*key).set(ready)
    shared = shared_machines(inputs)
    metrics.replace(metrics.shared_machine, key, {(s.component, s.machine): True for s in shared})
    machines = {*inputs.unresponsive, *inputs.changes.lost_machines}
    metrics.replace(metrics.machine_unresponsive, key, {(each,): True for each in machines})
    if ever_ready(resource):
        metrics.lock_nodes.labels(*key).set(status["lock"]["replicas"])
        metrics.replace(metrics.member_ready, key, _readiness(inputs))


def _readiness(inputs: StatusInputs) -> dict[tuple[str, ...], bool]:
    """Return whether each expected member is ready, including members that have no pod."""
    name, spec, observed = inputs.resource.name, inputs.resource.spec, inputs.observed
    cut_off = {member for members in inputs.unresponsive.values() for member in members}
    readiness: dict[tuple[str, ...], bool] = {}
    for component in COMPONENTS:
        count = replicas_of(observed, f"{name}-{component}")
        if not count and spec is not None:  # the StatefulSet is missing too
            count = int(spec.redis.enabled) if component == "redis" else spec.replicas(component)
        for member in set(member_ids(component, count)) - inputs.changes.in_transit:
            pod = observed.pods.get(f"{name}-{member}")
            readiness[member,] = pod_ready(pod) and member not in cut_off
    return readiness
