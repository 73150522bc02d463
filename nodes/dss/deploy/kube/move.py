"""The record of a member's move to another machine, and the two short-lived pods that prepare it.

The *probe* has the member's image, resources and scheduling rules, so it runs only where the member
could. The *guide* then takes its place. A StatefulSet cannot place a single pod, but the scheduler
also honours the affinity that an existing pod has for a new one. That affinity is a preference, so
the member still starts elsewhere if the machine fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name
from dss.deploy.kube.overrides import PREFERRED, REQUIRED
from dss.deploy.kube.trial import user_annotations

MOVE: Final = "move"
"""The component of the probe and the guide, which have the same pod name."""
MOVE_TO: Final = "dss.io/move-to"
"""The pod annotation that requests a move: a Node's name, or "" for any free machine."""
RECORD: Final = "dss.io/move"
"""The annotation on the peers ConfigMap with the current or last `Move`."""
PREPARE_S: Final = 300
"""How long a move may take to get to the member's eviction."""
_COPIED: Final = (
    "serviceAccountName", "automountServiceAccountToken", "securityContext", "imagePullSecrets",
    "nodeSelector", "tolerations", "affinity", "topologySpreadConstraints", "schedulerName",
    "runtimeClassName",
)  # fmt: skip
"""The priority class is left out, so that the probe does not preempt other pods."""
_GUIDE_RESOURCES: Final = {"cpu": "10m", "memory": "32Mi"}


class Move(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """One member's move. The operator stores each change of it before acting on that change."""

    phase: Literal["Running", "Succeeded", "Failed"] = "Succeeded"
    member: str = ""
    requested: bool = False
    """True if an administrator requested the move."""
    started: float = 0.0
    pod_uid: str = ""
    pvc_uid: str = ""
    """The PVC to delete, or "" if the volume follows the pod."""
    source: str = ""
    target: str = ""
    """The machine on which the probe ran, or "" until it has."""
    target_failed: bool = False
    """True if the member went elsewhere while the target was down or cordoned."""
    message: str = ""
    failures: dict[str, list[str]] = {}
    """The target of each automatic move that failed since its component was last spread.

    The entry is "" if the move was interrupted, and so revealed nothing about its target.
    """

    @property
    def component(self) -> str:
        return self.member.partition("-")[0]


def recorded_move(peers: Object) -> Move:
    """Return the move on the peers ConfigMap, or an empty, finished one."""
    text = (peers["metadata"].get("annotations") or {}).get(RECORD, "{}")
    try:
        return msgspec.json.decode(text, type=Move)
    except msgspec.DecodeError:
        return Move()


def requested_machine(pod: Object) -> str | None:
    """Return the value of a pod's move request, or None if it has none."""
    machine: str | None = (pod["metadata"].get("annotations") or {}).get(MOVE_TO)
    return machine


def probe_pod(
    ref: ClusterRef, stateful_set: Object, *constraints: Sequence[Object], with_volume: bool
) -> Object:
    """Return a pod that runs only where a new pod of `stateful_set` could.

    Args:
        constraints: lists of node selector terms. The machine must match a term of each list.
        with_volume: also provision a volume, which is deleted with the pod.
    """
    pod = _idle_pod(ref, stateful_set["spec"]["template"], "probe", [])
    spec = pod["spec"]
    machines = spec.get("affinity", {}).get("nodeAffinity", {})
    terms = machines.get(REQUIRED, {}).get("nodeSelectorTerms") or [{}]
    for others in filter(None, constraints):
        terms = [
            {key: one.get(key, []) + other.get(key, []) for key in one | other}
            for one in terms
            for other in others
        ]
    machines = machines | {REQUIRED: {"nodeSelectorTerms": terms}}
    spec["affinity"] = spec.get("affinity", {}) | {"nodeAffinity": machines}
    if with_volume:
        claim = {"spec": stateful_set["spec"]["volumeClaimTemplates"][0]["spec"]}
        spec["volumes"] = [{"name": "data", "ephemeral": {"volumeClaimTemplate": claim}}]
        spec["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    return pod


def guide_pod(ref: ClusterRef, stateful_set: Object, move: Move, *, small: bool = True) -> Object:
    """Return a pod that attracts the member's next pod to the move's target."""
    size = {"requests": _GUIDE_RESOURCES, "limits": _GUIDE_RESOURCES | {"cpu": "100m"}}
    pod = _idle_pod(ref, stateful_set["spec"]["template"], "guide", [size] if small else [])
    member = {"statefulset.kubernetes.io/pod-name": resource_name(ref, move.member)}
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": member}}
    # Each peer on the target repels the member with twice the maximum weight.
    terms = [{"weight": 100, "podAffinityTerm": term}] * 4 * stateful_set["spec"]["replicas"]
    pod["spec"]["affinity"] = {
        "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms_for([move.target])}},
        "podAffinity": {PREFERRED: terms},
    }
    return pod


def is_guide(pod: Object) -> bool:
    return any(each["name"] == "guide-0" for each in pod["spec"]["containers"])


def terms_for(machines: Sequence[str]) -> list[Object]:
    """Return node selector terms for the named Nodes. No autoscaler adds a machine for them."""
    return [
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [machine]}]}
        for machine in machines
    ]


def _idle_pod(ref: ClusterRef, template: Object, purpose: str, sizes: Sequence[Object]) -> Object:
    """Return a pod with a sleeping container for each of `sizes`, or else of the template's."""
    member, labels = template["spec"], template["metadata"]["labels"]
    sizes = sizes or [each.get("resources", {}) for each in member["containers"]]
    own = next(
        c for c in member["containers"] if c["name"] == labels["app.kubernetes.io/component"]
    )
    container = {key: own[key] for key in ("image", "imagePullPolicy", "securityContext")}
    container["command"] = ["sleep", str(2 * PREPARE_S)]
    spec = {key: member[key] for key in _COPIED if key in member} | {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [
            container | {"name": f"{purpose}-{at}", "resources": size}
            for at, size in enumerate(sizes)
        ],
    }
    pod = manifest(ref, "v1", "Pod", resource_name(ref, MOVE), MOVE, spec=spec)
    pod["metadata"]["labels"] = labels | pod["metadata"]["labels"]
    pod["metadata"]["annotations"] = user_annotations(template)
    return pod
