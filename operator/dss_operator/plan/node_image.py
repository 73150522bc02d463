"""Chooses the node image of a cluster whose spec names none. No I/O.

The CRD has no default for `spec.image`. The API server would apply such a default again whenever a
DSSCluster is replaced or recreated from its manifest. After an operator upgrade, that would upgrade
the nodes and raise the feature level irreversibly, although the manifest has not changed.
"""

from typing import Final

from dss_operator.clients.kube import PVCS
from dss_operator.observe.members import pod_ready, pods_by_member
from dss_operator.plan.last_applied import last_applied_of
from dss_operator.plan.pvcs import is_bound, pvcs_of
from dss_operator.state import Action, Object, Observed, Resource, ever_ready

NODE_IMAGE: Final = "dss.io/node-image"
"""The annotation on the lock nodes' PVCs with the cluster's image. It outlives the DSSCluster."""


def node_image(resource: Resource, observed: Observed, default: str) -> str:
    """Return `spec.image`, or else the image that the cluster or its volumes have, or `default`.

    The lock nodes are upgraded first, so their image is also the target of an unfinished upgrade.
    """
    applied = _applied(resource.name, observed) if ever_ready(resource) else ""
    recorded = map(_recorded, pvcs_of(observed, f"{resource.name}-lock"))
    return resource.image or applied or next(filter(None, recorded), default)


def plan_image_records(cluster: str, observed: Observed) -> list[Action]:
    """Plan to record the lock nodes' image on their PVCs, once a lock node is ready."""
    image, pods = _applied(cluster, observed), pods_by_member(observed)
    if not image or not any(pod_ready(pod) for m, pod in pods.items() if m.startswith("lock-")):
        return []
    patch = {"metadata": {"annotations": {NODE_IMAGE: image}}}
    return [
        Action(verb="annotate", kind=PVCS.kind, name=pvc["metadata"]["name"], obj=patch)
        for pvc in pvcs_of(observed, f"{cluster}-lock")
        if _recorded(pvc) != image
        and is_bound(pvc)
        and not pvc["metadata"].get("deletionTimestamp")
    ]


def _applied(cluster: str, observed: Observed) -> str:
    last_applied = last_applied_of(observed, f"{cluster}-lock")
    return last_applied.images.get("lock", "") if last_applied else ""


def _recorded(pvc: Object) -> str:
    return str((pvc["metadata"].get("annotations") or {}).get(NODE_IMAGE, ""))
