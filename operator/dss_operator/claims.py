"""Plans actions on the PersistentVolumeClaims (PVCs) of a cluster's StatefulSets. No I/O.

The StatefulSet controller creates PVCs but never updates them. A PVC for a StorageClass that does
not exist therefore stays pending forever, even after the spec is corrected, so the operator deletes
it. A bound PVC is never deleted here: only its labels and its size are changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from dss.topology.kube.names import CLAIMED, INSTANCE_LABEL
from dss.topology.kube.quantity import canonical, value_of
from dss_operator.state import Action, Object, Observed

REQUESTED: Final = "dss.io/requested-size"
"""The PVC annotation that records the size that the operator last requested."""
REASON_CHARS_MAX: Final = 200


def claims_of(observed: Observed, set_name: str) -> list[Object]:
    """Return a StatefulSet's PVCs, including those created by an earlier set of that name."""
    stem = f"data-{set_name}-"
    return [
        claim
        for name, claim in sorted(observed.claims.items())
        if name.startswith(stem) and name.removeprefix(stem).isdigit()
    ]


def is_bound(claim: Object) -> bool:
    phase = (claim.get("status") or {}).get("phase")
    return phase != "Pending" or bool(claim["spec"].get("volumeName"))


def size_of(claim: Object) -> int:
    """Return the number of bytes that a PVC or a PVC template requests."""
    return int(value_of(_asked(claim)))


def _asked(claim: Object) -> str:
    return str(claim["spec"]["resources"]["requests"]["storage"])


def _capacity(claim: Object) -> str:
    return str(((claim.get("status") or {}).get("capacity") or {}).get("storage", _asked(claim)))


def _in_use(observed: Observed, set_name: str) -> list[Object]:
    """Return a StatefulSet's bound PVCs, except those left over from scaling down."""
    live = observed.owned.get(("StatefulSet", set_name))
    count = live["spec"].get("replicas", 1) if live else 0
    claims = (observed.claims.get(f"data-{set_name}-{at}") for at in range(1, count + 1))
    return [c for c in claims if c and is_bound(c) and not c["metadata"].get("deletionTimestamp")]


def grown_to(observed: Observed, rendered: Object) -> bool:
    """Return True if all of a StatefulSet's volumes have reached the size in its template."""
    size = size_of(rendered["spec"]["volumeClaimTemplates"][0])
    claims = _in_use(observed, rendered["metadata"]["name"])
    return bool(claims) and all(value_of(_capacity(claim)) >= size for claim in claims)


def _sized(rendered: Iterable[Object], observed: Observed) -> Iterator[tuple[Object, Object]]:
    """Yield each PVC in use, with the template that gives its desired size."""
    for obj in rendered:
        if obj["kind"] == "StatefulSet":
            for template in obj["spec"].get("volumeClaimTemplates") or []:
                for claim in _in_use(observed, obj["metadata"]["name"]):
                    yield claim, template


def growing(rendered: Iterable[Object], observed: Observed) -> list[str]:
    """Describe each PVC whose volume is still expanding, with the storage driver's status."""
    found = []
    for claim, template in _sized(rendered, observed):
        if value_of(_capacity(claim)) < min(size_of(claim), size_of(template)):
            status, name = claim["status"], claim["metadata"]["name"]
            states = [
                ": ".join(filter(None, (each["type"], each.get("message", "")[:REASON_CHARS_MAX])))
                for each in status.get("conditions") or []
            ]
            resize = (status.get("allocatedResourceStatuses") or {}).get("storage", "")
            text = f"{name} has {_capacity(claim)} of {_asked(claim)}"
            text += "".join(f" ({state})" for state in (*states, resize) if state)
            if resize.endswith(("Infeasible", "Failed")):
                text += ": the driver refuses this size, so set a smaller storage.size"
            found.append(text)
    return found


def plan_growth(rendered: Iterable[Object], observed: Observed) -> list[Action]:
    """Plan to set each PVC's request to the size in the spec. The StorageClass may refuse."""
    return [
        Action(
            verb="grow",
            kind="PersistentVolumeClaim",
            name=claim["metadata"]["name"],
            obj={
                "metadata": {"annotations": {REQUESTED: size}},
                "spec": {"resources": {"requests": {"storage": size}}},
            },
            why=f"to {size}",
        )
        for claim, template in _sized(rendered, observed)
        if (size := _next_request(claim, template))
    ]


def _next_request(claim: Object, template: Object) -> str:
    """Return the size that a PVC should request next, or "" to leave the PVC alone."""
    if size_of(claim) < size_of(template):
        return _asked(template)
    if (claim["metadata"].get("annotations") or {}).get(REQUESTED) != _asked(claim):
        return ""  # never undo an expansion that a person requested
    # Kubernetes lets an unfinished expansion be lowered, but only to more than the capacity.
    least = canonical(f"{int(value_of(_capacity(claim))) // 2**20 + 1}Mi")
    lowered = max(_asked(template), least, key=value_of)
    return lowered if value_of(lowered) < size_of(claim) else ""


def plan_claims(wanted: Iterable[Object], observed: Observed) -> list[Action]:
    """Plan the deletion of outdated pending PVCs, and the removal of the instance label.

    A pending PVC that differs from the current template is deleted, so that the StatefulSet
    controller recreates it. The instance label is removed from all other PVCs, because Argo CD
    treats objects with that label as part of its application.
    """
    actions = []
    for obj in wanted:
        if obj["kind"] != "StatefulSet":
            continue
        templates = obj["spec"].get("volumeClaimTemplates") or []
        for claim in claims_of(observed, obj["metadata"]["name"]):
            meta = claim["metadata"]
            if meta.get("deletionTimestamp"):
                continue
            found = {
                "kind": "PersistentVolumeClaim",
                "name": meta["name"],
                "uid": meta["uid"],
                "version": meta.get("resourceVersion", ""),
            }
            if templates and not is_bound(claim) and _asks_else(claim, templates[0]):
                why = "it never had a volume, and what it asks for"
                actions.append(Action(verb="discard", why=why, **found))
            elif INSTANCE_LABEL in (meta.get("labels") or {}):
                patch = {"metadata": {"labels": {INSTANCE_LABEL: None}}}
                actions.append(Action(verb="unlabel", obj=patch, **found))
    return actions


def _asks_else(claim: Object, template: Object) -> bool:
    """Return True if a PVC was created from a template with another size or StorageClass.

    The annotation copied from the template decides. PVCs created by an earlier release lack it, so
    their spec is compared instead.
    """
    wanted = (template["metadata"].get("annotations") or {}).get(CLAIMED)
    made = (claim["metadata"].get("annotations") or {}).get(CLAIMED)
    if wanted and made:
        return bool(wanted != made)
    asked, there = template["spec"], claim["spec"]
    named = asked.get("storageClassName")
    return bool(
        (named and named != there.get("storageClassName"))
        or asked["resources"]["requests"] != (there.get("resources") or {}).get("requests")
    )
