"""Evaluates the Spread condition: whether each replicated part survives the loss of a machine."""

from collections import Counter
from typing import Final, NamedTuple

from dss.deploy.model import ROLES
from dss_operator.observe.members import (
    replicas_of,
)
from dss_operator.state import previous_condition
from dss_operator.status.inputs import (
    StatusInputs,
    Verdict,
    previously_had,
    queue_layout,
    summarize,
)

COMPONENTS: Final = (*ROLES, "redis")


class SharedMachine(NamedTuple):
    """A machine whose loss would stop a component that has replicas."""

    component: str
    machine: str
    together: int
    pods: int


def shared_machines(inputs: StatusInputs) -> list[SharedMachine]:
    """Return each machine that is known to hold more pods than their component can lose."""
    shared = []
    for component in COMPONENTS:
        machines = _machines(inputs, component)
        tolerated = _tolerated(inputs, component, len(machines))
        shared += [
            SharedMachine(component, machine, together, len(machines))
            for machine, together in Counter(machines).items()
            if machine and together > tolerated > 0
        ]
    return shared


def spread(inputs: StatusInputs) -> Verdict | None:
    """Evaluate the condition, or return None while a new cluster's pods await their machines."""
    if shared := [
        f"{each.together} of {each.pods} {each.component} pods are on {each.machine}"
        for each in shared_machines(inputs)
    ]:
        message = f"losing one machine can stop a service: {summarize(shared)}"
        if reasons := list(dict.fromkeys(inputs.changes.unmoved)):
            message += f". No member is moving: {summarize(reasons)}"
        return Verdict("False", "SharedMachine", message)
    machines = [machine for each in COMPONENTS for machine in _machines(inputs, each)]
    if (machines and all(machines)) or previously_had(inputs.resource, "Spread", "True"):
        return Verdict("True", "SeparateMachines", "no replicated part depends on one machine")
    if previous_condition(inputs.resource, "Spread"):
        return Verdict("Unknown", "Unscheduled", "a pod has no machine yet")
    return None


def _machines(inputs: StatusInputs, component: str) -> list[str]:
    """Return the machine of each of a component's pods, or "" where it is unknown."""
    name = f"{inputs.resource.name}-{component}"
    ordinals = range(1, replicas_of(inputs.observed, name) + 1)
    return [inputs.placement.get(f"{name}-{ordinal}", "") for ordinal in ordinals]


def _tolerated(inputs: StatusInputs, component: str, pods: int) -> int:
    """Return how many of its current pods a component can lose. The spec may be ahead of them."""
    if component == "lock":
        return (pods - 1) // 2
    if component == "queue":  # any nodes may hold the replicas of one partition
        spec = inputs.resource.spec
        declared = spec.queue.replication_factor if spec else 1
        return (queue_layout(inputs).get("replicationFactor", declared) - 1) // 2
    return pods - 1
