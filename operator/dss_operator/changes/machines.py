"""The state of machines and the location of volumes, from PersistentVolume and Node objects.

Scheduler messages are not used, because they are the same for a lost machine, a full machine and a
mistyped node selector. If an object cannot be read or interpreted, the machine's state is unknown.
"""

import logging
from typing import Final, Literal, NamedTuple

from dss.deploy.kube.peer_rules import selects
from dss.deploy.kube.quantity import value_of
from dss_operator.clients.kube import NODES, PERSISTENT_VOLUMES, ApiError, Kube
from dss_operator.plan.pvcs import size_of
from dss_operator.state import Object, condition_of

log = logging.getLogger(__name__)

OUT_OF_SERVICE: Final = "node.kubernetes.io/out-of-service"
_HOSTNAME: Final = "kubernetes.io/hostname"
SELECTED_NODE: Final = "volume.kubernetes.io/selected-node"


class Machine(NamedTuple):
    """The name and state of the Kubernetes Node that holds a volume.

    `down` means that the Node is not ready, but may come back. `gone` means that the Node is
    deleted, or is not ready and has the out-of-service taint.
    """

    state: Literal["unknown", "up", "down", "gone"]
    name: str = ""


UNKNOWN: Final = Machine("unknown")


class Volume(NamedTuple):
    """Where a bound PersistentVolume can be used."""

    terms: list[Object]
    """The node selector terms of the machines that can mount it. Empty means all."""
    is_local: bool
    is_provisioned: bool
    """True if it was created on demand for the machine that the scheduler chose."""


def taint_advice(machine: str) -> str:
    return (
        "If the machine is off and will not come back: "
        f"kubectl taint node {machine} {OUT_OF_SERVICE}=nodeshutdown:NoExecute"
    )


async def machine_of_volume(kube: Kube, pvc: Object) -> Machine:
    """Return the Kubernetes Node whose local disk holds a PVC's volume.

    Return `UNKNOWN` for a network or zonal volume, or if the lookup fails.
    """
    name = pvc["spec"].get("volumeName")
    try:
        volume = await kube.get(PERSISTENT_VOLUMES, "", name) if name else None
        pin = _pin(volume, pvc) if volume else None
        if pin is None:
            return UNKNOWN
        label, value = pin
        # Look up both: a hostname label may differ from the Node's name, and a Node that has just
        # registered again may still lack its storage driver's label.
        nodes = await kube.list(NODES, "", labels=f"{label}={value}")
        return _machine_state(value, nodes or await kube.list(NODES, "", name=value))
    except ApiError as error:
        log.debug("the machine of volume %s is unknown: %s", name, error)
        return UNKNOWN


async def machine_named(kube: Kube, name: str) -> Machine:
    try:
        return _machine_state(name, await kube.list(NODES, "", name=name))
    except ApiError as error:
        log.debug("the state of machine %s is unknown: %s", name, error)
        return Machine("unknown", name)


async def volume_of(kube: Kube, pvc: Object | None) -> Volume | None:
    """Return a PVC's volume, or None if it has none. May raise ApiError."""
    name = pvc["spec"].get("volumeName") if pvc else None
    volume = await kube.get(PERSISTENT_VOLUMES, "", name) if name else None
    if pvc is None or volume is None:
        return None
    return Volume(_terms(volume), _pin(volume, pvc) is not None, is_provisioned(pvc))


def is_provisioned(pvc: Object | None) -> bool:
    """Return True if a PVC's volume was, or is being, created on demand for a chosen machine."""
    return pvc is not None and SELECTED_NODE in (pvc["metadata"].get("annotations") or {})


async def spare_volume(kube: Kube, machine: str, pvc: Object, template: Object) -> str:
    """Return the smallest Available PersistentVolume on a machine that can replace a PVC's, or "".

    The new PVC will be created from `template`. May raise ApiError.
    """
    nodes = await kube.list(NODES, "", name=machine)
    labels = (nodes[0]["metadata"].get("labels") or {}) if nodes else {}
    wanted = pvc["spec"] | template["spec"]
    own = {key: pvc["metadata"][key] for key in ("namespace", "name")}

    def if_suitable(volume: Object) -> Object | None:
        spec, terms = volume["spec"], _terms(volume)
        is_suitable = (
            (volume.get("status") or {}).get("phase") == "Available"
            and not volume["metadata"].get("deletionTimestamp")
            and own.items() <= spec.get("claimRef", own).items()
            and spec.get("storageClassName", "") == wanted.get("storageClassName", "")
            and spec.get("volumeMode") != "Block"
            and set(wanted["accessModes"]) <= set(spec["accessModes"])
            and _capacity(volume) >= size_of(template)
            and any("matchFields" not in term and selects(term, labels) for term in terms)
        )
        return volume if is_suitable else None

    volumes = await kube.list(PERSISTENT_VOLUMES, "", convert=if_suitable)
    return str(min(volumes, key=_capacity)["metadata"]["name"]) if volumes else ""


def _capacity(volume: Object) -> int:
    return int(value_of(volume["spec"]["capacity"]["storage"]))


async def usable_machines(kube: Kube, stateful_set: Object) -> list[str]:
    """Return the ready Nodes that may accept a StatefulSet's pods. May raise ApiError.

    This rules out only the obvious cases. The scheduler has the last word.
    """
    pod = stateful_set["spec"]["template"]["spec"]
    labels = ",".join(f"{key}={value}" for key, value in pod.get("nodeSelector", {}).items())
    tolerated = {each.get("key") for each in pod.get("tolerations") or []}
    usable = []
    for node in await kube.list(NODES, "", labels=labels):
        spec, machine = node.get("spec") or {}, _machine_state("", [node])
        taints = {
            t["key"] for t in spec.get("taints") or [] if t.get("effect") != "PreferNoSchedule"
        }
        is_tolerated = None in tolerated or taints <= tolerated
        if machine.state == "up" and is_tolerated and not spec.get("unschedulable"):
            usable.append(machine.name)
    return usable


def _terms(volume: Object) -> list[Object]:
    affinity = (volume["spec"].get("nodeAffinity") or {}).get("required") or {}
    return affinity.get("nodeSelectorTerms") or []


def _pin(volume: Object, pvc: Object) -> tuple[str, str] | None:
    """Return the Node label and value that tie a volume to a single machine.

    Drivers of local disks use the hostname label, or their own label with the Node's name. A zone
    label does not count, because an autoscaler may remove all of a zone's Nodes while the volume
    stays intact.
    """
    terms = _terms(volume)
    if len(terms) != 1:
        return None
    selected = (pvc["metadata"].get("annotations") or {}).get(SELECTED_NODE)
    for rule in terms[0].get("matchExpressions") or []:
        values = rule.get("values") or []
        if rule["operator"] != "In" or len(values) != 1:
            continue
        if rule["key"] == _HOSTNAME or values[0] == selected:
            return rule["key"], values[0]
    return None


def _machine_state(name: str, nodes: list[Object]) -> Machine:
    if not nodes:
        return Machine("gone", name)
    if len(nodes) > 1:
        return UNKNOWN
    (node,) = nodes
    name = node["metadata"]["name"]
    if condition_of(node.get("status"), "Ready").get("status") == "True":
        return Machine("up", name)
    taints = (node.get("spec") or {}).get("taints") or []
    return Machine("gone" if any(t["key"] == OUT_OF_SERVICE for t in taints) else "down", name)
