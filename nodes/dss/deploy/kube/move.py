"""The record of a member's move to another machine, and the two short-lived pods that prepare it.

The *probe* has the member's image, resources, volumes and scheduling rules, so it runs only where
the member could. The *guide* then takes its place. A StatefulSet cannot place a single pod, but the
scheduler also honours the anti-affinity that an existing pod has for a new one. With it, the guide
keeps the member's new pod off every machine, until the operator has tied that pod to the target.
The guide exits after a while, so the member also starts if the operator has failed.
"""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name
from dss.deploy.kube.overrides import PREFERRED, REQUIRED
from dss.deploy.kube.peer_rules import POD_NAME, rules_for_probe
from dss.deploy.kube.trial import user_annotations

MOVE: Final = "move"
"""The component of the probe and the guide, which have the same pod name."""
MOVE_TO: Final = "dss.io/move-to"
"""The pod annotation that requests a move: a Node's name, or "" for any free machine.

On a PVC, it names the machine to which a move has tied the volume.
"""
REQUESTED_AT: Final = "dss.io/move-requested-at"
"""The DSSCluster annotation whose change wakes the operator, which does not watch pods."""
RECORD: Final = "dss.io/move"
"""The annotation on the peers ConfigMap with the current or last `Move`."""
PREPARE_S: Final = 300
"""How long a move may take to get to the member's eviction."""
_COPIED: Final = (
    "serviceAccountName", "automountServiceAccountToken", "securityContext", "imagePullSecrets",
    "nodeSelector", "tolerations", "schedulerName", "runtimeClassName",
)  # fmt: skip
"""The priority class is left out, so that the probe does not preempt other pods."""
_EVERY_MACHINE: Final = "kubernetes.io/os"
"""A topology key whose value is the same on all machines that can run a member."""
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
    named: bool = False
    """True if the request names the target, so that no other machine counts as a success."""
    volume: str = ""
    """The PersistentVolume on the target that an administrator has prepared, if any."""
    held_uid: str = ""
    """The member's new pod, if the guide may have kept it from being scheduled."""
    arriving_since: float = 0.0
    """When the new pod began to wait for its volume, or later for the scheduler."""
    abandoned: str = ""
    """Why the member may start on any machine, or "" while it must start on the target."""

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


def member_pod(ref: ClusterRef, stateful_set: Object) -> Object:
    """Return a pod of `stateful_set` for a dry run, which shows whether Kubernetes admits it."""
    template = stateful_set["spec"]["template"]
    data = {"name": "data", "persistentVolumeClaim": {"claimName": resource_name(ref, MOVE)}}
    spec = template["spec"] | {"volumes": [*template["spec"]["volumes"], data]}
    pod = manifest(ref, "v1", "Pod", resource_name(ref, MOVE), MOVE, spec=spec)
    pod["metadata"] |= {key: template["metadata"][key] for key in ("labels", "annotations")}
    return pod


def probe_pod(
    ref: ClusterRef,
    stateful_set: Object,
    member: Object,
    *constraints: Sequence[Object],
    repelled: list[Object],
    with_volume: bool,
) -> Object:
    """Return a pod that runs only where the successor of the pod `member` could.

    Args:
        constraints: lists of node selector terms. The machine must match a term of each list.
        repelled: anti-affinity terms against the pods that do not accept the member beside them.
        with_volume: also provision a volume, which is deleted with the pod.
    """
    template = stateful_set["spec"]["template"]
    pod = _idle_pod(ref, template, "probe", [])
    spec = pod["spec"]
    spec |= rules_for_probe(template["spec"], member, MOVE, repelled)
    machines = spec["affinity"].get("nodeAffinity", {})
    terms = machines.get(REQUIRED, {}).get("nodeSelectorTerms") or [{}]
    for others in filter(None, constraints):
        terms = [
            {key: one.get(key, []) + other.get(key, []) for key in one | other}
            for one in terms
            for other in others
        ]
    machines = machines | {REQUIRED: {"nodeSelectorTerms": terms}}
    spec["affinity"]["nodeAffinity"] = machines
    # A PVC of the user's may be attachable to only one machine, where the member still has it.
    volumes = [each for each in template["spec"]["volumes"] if "persistentVolumeClaim" not in each]
    if with_volume:
        claim = {"spec": stateful_set["spec"]["volumeClaimTemplates"][0]["spec"]}
        volumes.append({"name": "data", "ephemeral": {"volumeClaimTemplate": claim}})
    spec["volumes"] = volumes
    spec["containers"][0]["volumeMounts"] = [
        {"name": each["name"], "mountPath": f"/mnt/{each['name']}", "readOnly": True}
        for each in volumes
        if each["name"] != "data"
    ] + [{"name": "data", "mountPath": "/data"}] * with_volume
    return pod


def guide_pods(ref: ClusterRef, stateful_set: Object, move: Move) -> list[Object]:
    """Return the guide, followed by the variants to try if admission control refuses it."""
    template = stateful_set["spec"]["template"]
    member = {"matchLabels": {POD_NAME: resource_name(ref, move.member)}}
    hold = {"topologyKey": _EVERY_MACHINE, "labelSelector": member}
    # The scheduler would refuse the guide while the member's old pod exists, so it is bypassed.
    holding = {"nodeName": move.target, "affinity": {"podAntiAffinity": {REQUIRED: [hold]}}}
    if priority_class := template["spec"].get("priorityClassName"):
        holding["priorityClassName"] = priority_class  # or else the member would preempt it

    def guide(placement: Object, sizes: Sequence[Object] = ()) -> Object:
        pod = _idle_pod(ref, template, "guide", sizes)
        return pod | {"spec": pod["spec"] | placement}

    if move.pvc_uid:
        return [guide(holding)]  # with the member's resources, it reserves them on the target
    # A member with a network volume is bound to the target while the guide still runs there. A
    # LimitRange may refuse so small a pod, but it accepts the member's resources.
    small = {"requests": _GUIDE_RESOURCES, "limits": _GUIDE_RESOURCES | {"cpu": "100m"}}
    # Some platforms allow only a preference. That is enough, because no volume is at stake.
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": member}
    # Each peer on the target repels the member with twice the maximum weight.
    terms = [{"weight": 100, "podAffinityTerm": term}] * 4 * stateful_set["spec"]["replicas"]
    affinity = {
        "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms_for([move.target])}},
        "podAffinity": {PREFERRED: terms},
    }
    placements = (holding, {"affinity": affinity})
    return [guide(placement, sizes) for placement in placements for sizes in ([small], [])]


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
    init_containers = [] if sizes else member.get("initContainers", [])
    sidecars = [each for each in init_containers if each.get("restartPolicy") == "Always"]
    sizes = sizes or [each.get("resources", {}) for each in (*member["containers"], *sidecars)]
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
        # A pod reserves at least as much as its largest init container requests.
        "initContainers": [
            container | {"name": f"init-{at}", "command": ["sleep", "0"], "resources": size}
            for at, each in enumerate(init_containers)
            if each not in sidecars and (size := each.get("resources"))
        ],
    }
    pod = manifest(ref, "v1", "Pod", resource_name(ref, MOVE), MOVE, spec=spec)
    pod["metadata"]["labels"] = labels | pod["metadata"]["labels"]
    pod["metadata"]["annotations"] = user_annotations(template)
    return pod
