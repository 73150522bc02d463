"""Plans actions on the PersistentVolumeClaims (PVCs) of a cluster's StatefulSets. No I/O.

The StatefulSet controller creates PVCs but never updates them. A PVC for a StorageClass that does
not exist therefore stays pending forever, even after the spec is corrected, so the operator deletes
it. A bound PVC is never deleted here: only its labels and its size are changed.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from dss.deploy.kube.names import CLAIMED, INSTANCE_LABEL
from dss.deploy.kube.quantity import canonical, value_of
from dss_operator.state import Action, Object, Observed

REQUESTED_SIZE: Final = "dss.io/requested-size"
"""The PVC annotation that records the size that the operator last requested."""
REASON_CHARS_MAX: Final = 200


def pvcs_of(observed: Observed, set_name: str) -> list[Object]:
    """Return a StatefulSet's PVCs, including those created by an earlier set of that name."""
    stem = f"data-{set_name}-"
    return [
        pvc
        for name, pvc in sorted(observed.pvcs.items())
        if name.startswith(stem) and name.removeprefix(stem).isdigit()
    ]


def is_bound(pvc: Object) -> bool:
    phase = (pvc.get("status") or {}).get("phase")
    return phase != "Pending" or bool(pvc["spec"].get("volumeName"))


def size_of(pvc: Object) -> int:
    """Return the number of bytes that a PVC or a PVC template requests."""
    return int(value_of(_requested(pvc)))


def _requested(pvc: Object) -> str:
    return str(pvc["spec"]["resources"]["requests"]["storage"])


def _capacity(pvc: Object) -> str:
    return str(((pvc.get("status") or {}).get("capacity") or {}).get("storage", _requested(pvc)))


def _in_use(observed: Observed, set_name: str) -> list[Object]:
    """Return a StatefulSet's bound PVCs, except those left over from scaling down."""
    live = observed.owned.get(("StatefulSet", set_name))
    count = live["spec"].get("replicas", 1) if live else 0
    pvcs = (observed.pvcs.get(f"data-{set_name}-{ordinal}") for ordinal in range(1, count + 1))
    return [c for c in pvcs if c and is_bound(c) and not c["metadata"].get("deletionTimestamp")]


def is_expanded(observed: Observed, rendered: Object) -> bool:
    """Return True if all of a StatefulSet's volumes have reached the size in its template."""
    size = size_of(rendered["spec"]["volumeClaimTemplates"][0])
    pvcs = _in_use(observed, rendered["metadata"]["name"])
    return bool(pvcs) and all(value_of(_capacity(pvc)) >= size for pvc in pvcs)


def _with_templates(
    rendered: Iterable[Object], observed: Observed
) -> Iterator[tuple[Object, Object]]:
    """Yield each PVC in use, with the template that gives its desired size."""
    for obj in rendered:
        if obj["kind"] == "StatefulSet":
            for template in obj["spec"].get("volumeClaimTemplates") or []:
                for pvc in _in_use(observed, obj["metadata"]["name"]):
                    yield pvc, template


def describe_expansions(rendered: Iterable[Object], observed: Observed) -> list[str]:
    """Describe each PVC whose volume is still expanding, with the storage driver's status."""
    messages = []
    for pvc, template in _with_templates(rendered, observed):
        if value_of(_capacity(pvc)) < min(size_of(pvc), size_of(template)):
            status, name = pvc["status"], pvc["metadata"]["name"]
            states = [
                ": ".join(filter(None, (each["type"], each.get("message", "")[:REASON_CHARS_MAX])))
                for each in status.get("conditions") or []
            ]
            resize = (status.get("allocatedResourceStatuses") or {}).get("storage", "")
            text = f"{name} has {_capacity(pvc)} of {_requested(pvc)}"
            text += "".join(f" ({state})" for state in (*states, resize) if state)
            if resize.endswith(("Infeasible", "Failed")):
                text += ": the driver refuses this size, so set a smaller storage.size"
            messages.append(text)
    return messages


def plan_expansions(rendered: Iterable[Object], observed: Observed) -> list[Action]:
    """Plan to set each PVC's storage request to the size in the spec.

    The expansion may later be refused, if the StorageClass does not allow it.
    """
    return [
        Action(
            verb="grow",
            kind="PersistentVolumeClaim",
            name=pvc["metadata"]["name"],
            obj={
                "metadata": {"annotations": {REQUESTED_SIZE: size}},
                "spec": {"resources": {"requests": {"storage": size}}},
            },
            detail=f"to {size}",
        )
        for pvc, template in _with_templates(rendered, observed)
        if (size := _next_request(pvc, template))
    ]


def _next_request(pvc: Object, template: Object) -> str:
    """Return the size that a PVC should request next, or "" to leave the PVC alone."""
    if size_of(pvc) < size_of(template):
        return _requested(template)
    if (pvc["metadata"].get("annotations") or {}).get(REQUESTED_SIZE) != _requested(pvc):
        return ""  # never undo an expansion that a person requested
    # Kubernetes lets an unfinished expansion be lowered, but only to more than the capacity.
    least = canonical(f"{int(value_of(_capacity(pvc))) // 2**20 + 1}Mi")
    lowered = max(_requested(template), least, key=value_of)
    return lowered if value_of(lowered) < size_of(pvc) else ""


def with_other_storage_class(observed: Observed) -> list[str]:
    """Return the bound PVCs whose StorageClass is not the one that their StatefulSet names.

    A cluster that is recreated with another StorageClass reuses such PVCs.
    """
    return [
        pvc["metadata"]["name"]
        for (kind, name), live in sorted(observed.owned.items())
        if kind == "StatefulSet"
        for template in live["spec"].get("volumeClaimTemplates") or []
        if (desired := template["spec"].get("storageClassName"))
        for pvc in pvcs_of(observed, name)
        if is_bound(pvc) and pvc["spec"].get("storageClassName") != desired
    ]


def plan_pvcs(desired: Iterable[Object], observed: Observed) -> list[Action]:
    """Plan to delete outdated pending PVCs, and to remove a label that Argo CD would act on.

    A pending PVC that differs from the current template is deleted, so that the StatefulSet
    controller recreates it. The `app.kubernetes.io/instance` label is removed from all other PVCs,
    because Argo CD treats objects with that label as part of its application.
    """
    actions = []
    for obj in desired:
        if obj["kind"] != "StatefulSet":
            continue
        templates = obj["spec"].get("volumeClaimTemplates") or []
        for pvc in pvcs_of(observed, obj["metadata"]["name"]):
            meta = pvc["metadata"]
            if meta.get("deletionTimestamp"):
                continue
            target = {
                "kind": "PersistentVolumeClaim",
                "name": meta["name"],
                "uid": meta["uid"],
                "version": meta.get("resourceVersion", ""),
            }
            if templates and not is_bound(pvc) and _differs_from_template(pvc, templates[0]):
                detail = "it was never bound, and its size or StorageClass"
                actions.append(Action(verb="discard", detail=detail, **target))
            elif INSTANCE_LABEL in (meta.get("labels") or {}):
                patch = {"metadata": {"labels": {INSTANCE_LABEL: None}}}
                actions.append(Action(verb="unlabel", obj=patch, **target))
    return actions


def _differs_from_template(pvc: Object, template: Object) -> bool:
    """Return True if a PVC was created with a size or StorageClass other than `template`'s.

    The template's `dss.io/claimed` annotation records those two values, and each PVC inherits the
    annotation when it is created. The annotations are compared if both objects have one. PVCs from
    older DSS releases do not, so the specs are compared instead.
    """
    desired = (template["metadata"].get("annotations") or {}).get(CLAIMED)
    created_with = (pvc["metadata"].get("annotations") or {}).get(CLAIMED)
    if desired and created_with:
        return bool(desired != created_with)
    desired_spec, live_spec = template["spec"], pvc["spec"]
    storage_class = desired_spec.get("storageClassName")
    return bool(
        (storage_class and storage_class != live_spec.get("storageClassName"))
        or desired_spec["resources"]["requests"]
        != (live_spec.get("resources") or {}).get("requests")
    )
