"""The last-applied state of each StatefulSet: images, replica count and Redis memory. No I/O.

A changed `spec.image` must start an upgrade, whereas a manually edited StatefulSet must be
reverted. The live object alone cannot distinguish the two cases. The operator therefore records
what it last applied in annotations on each StatefulSet. It keeps a second copy on the peers
ConfigMap, which survives if a StatefulSet is deleted. The modules in changes/ advance this state
step by step. The annotation names call it "founded".
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from dss.topology.kube.redis import give_maxmemory, given_maxmemory
from dss.topology.model import ROLES, DSSCluster
from dss_operator.claims import claims_of, grown_to, is_bound, size_of
from dss_operator.compare import differences, listed
from dss_operator.state import Object, Observed

FOUNDED_IMAGES: Final = "dss.io/founded-images"
"""The StatefulSet annotation with the last-applied images, as `container=image,…`."""
FOUNDED_REPLICAS: Final = "dss.io/founded-replicas"
"""The StatefulSet annotation with the last-applied replica count."""
LEVEL_MAX: Final = "dss.io/feature-level-max"
IN_TRANSIT: Final = "dss.io/in-transit"
"""The StatefulSet annotation for `Stage.in_transit`. Like `LEVEL_MAX`, it is omitted when 0."""
FOUNDED: Final = "dss.io/founded"
"""The annotation on the peers ConfigMap: a JSON map of StatefulSet name to `LastApplied`."""
_PEERS: Final = "-peers"


class Founding(msgspec.Struct, frozen=True):
    """The values that the operator last applied to one StatefulSet. Stored as JSON."""

    replicas: int
    images: dict[str, str]
    """The image of each container, by container name."""
    maxmemory_mib: int = 0
    """Redis's `maxmemory`. Recorded because an earlier release allowed more on small volumes."""
    level_max: int = 0
    in_transit: int = 0


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """A role's current image and pod count, which lag behind the spec during a change."""

    image: str
    level_max: int
    pods: int
    in_transit: int = 0
    """How many of the highest-numbered pods are joining or leaving, so may not be members."""


def stage_of(spec: DSSCluster, observed: Observed, role: str) -> Stage:
    """Return a role's last-applied stage. For a new cluster, return the stage in `spec`."""
    founding = founding_of(observed, f"{spec.name}-{role}")
    if founding is None:
        return Stage(image=spec.image, level_max=spec.feature_level_max, pods=spec.replicas(role))
    return Stage(
        image=founding.images.get(role, spec.image),
        level_max=founding.level_max,
        pods=founding.replicas,
        in_transit=min(founding.in_transit, max(0, founding.replicas - 1)),
    )


def with_counts(spec: DSSCluster, counts: Mapping[str, int]) -> DSSCluster:
    replace = msgspec.structs.replace
    return replace(spec, **{r: replace(getattr(spec, r), replicas=n) for r, n in counts.items()})


def members_now(spec: DSSCluster, observed: Observed) -> DSSCluster:
    """Return `spec` with each replica count replaced by the number of established members.

    The counts differ from the requested ones while the cluster is scaling.
    """
    stages = {role: stage_of(spec, observed, role) for role in ROLES}
    return with_counts(spec, {role: each.pods - each.in_transit for role, each in stages.items()})


def marked(obj: Object, stage: Stage) -> Object:
    """Return a rendered StatefulSet annotated with the stage's `level_max` and `in_transit`."""
    marks = {LEVEL_MAX: stage.level_max, IN_TRANSIT: stage.in_transit}
    notes = {name: str(number) for name, number in marks.items() if number}
    return obj | {"metadata": obj["metadata"] | {"annotations": notes}}


def keep_founding(
    rendered: Object, observed: Observed, refused: list[str], *, forming: bool = False
) -> Object:
    """Return a copy of a rendered StatefulSet that keeps the fields that must not change.

    The copy also gets the last-applied annotations.

    Args:
        refused: receives a message for each requested change that cannot be made.
        forming: True if the cluster has never been ready.
    """
    obj: Object = msgspec.json.decode(msgspec.json.encode(rendered))
    name, pod = obj["metadata"]["name"], obj["spec"]["template"]["spec"]
    founding = None if forming else founding_of(observed, name)
    # Never lower maxmemory, because Redis may be full. Raise it once the volume has expanded.
    if founding and founding.maxmemory_mib:
        room = given_maxmemory(pod) if grown_to(observed, obj) else 0
        give_maxmemory(pod, max(founding.maxmemory_mib, room))
    live = observed.owned.get(("StatefulSet", name))
    if live is not None:
        _keep_selector(obj, live)
        _keep_claims(obj, live, observed, refused)
    made = founding_of_set(obj)
    marks = obj["metadata"].setdefault("annotations", {})
    marks[FOUNDED_IMAGES] = ",".join(f"{key}={image}" for key, image in made.images.items())
    marks[FOUNDED_REPLICAS] = str(made.replicas)
    return obj


def founding_of_set(obj: Object) -> Founding:
    """Extract the values to record as last applied from a rendered or live StatefulSet."""
    images = {container["name"]: container["image"] for container in _containers(obj)}
    marks = obj["metadata"].get("annotations") or {}
    level_max, in_transit = (marks.get(name, "") for name in (LEVEL_MAX, IN_TRANSIT))
    return Founding(
        level_max=int(level_max) if level_max.isdecimal() else 0,
        in_transit=int(in_transit) if in_transit.isdecimal() else 0,
        replicas=int(obj["spec"].get("replicas", 1)),
        images=images,
        maxmemory_mib=given_maxmemory(obj["spec"]["template"]["spec"]),
    )


def with_note(obj: Object, foundings: Mapping[str, Founding]) -> Object:
    """Annotate the peers ConfigMap with the last-applied state. Return other objects as is."""
    meta = obj["metadata"]
    if obj["kind"] != "ConfigMap" or not meta["name"].endswith(_PEERS):
        return obj
    text = json.dumps(msgspec.to_builtins(dict(foundings)), sort_keys=True)
    notes = (meta.get("annotations") or {}) | {FOUNDED: text}
    return obj | {"metadata": meta | {"annotations": notes}}


def founding_of(observed: Observed, name: str) -> Founding | None:
    """Return the last-applied state of the named StatefulSet, or None if there is no record.

    The sources, in order of preference, are the StatefulSet's annotations, the annotation on the
    peers ConfigMap, and the live spec.
    """
    live = observed.owned.get(("StatefulSet", name))
    marks = (live["metadata"].get("annotations") or {}) if live else {}
    pairs = [pair.partition("=") for pair in marks.get(FOUNDED_IMAGES, "").split(",")]
    images = {container: image for container, found, image in pairs if found}
    replicas = marks.get(FOUNDED_REPLICAS, "")
    noted = _noted(observed).get(name)
    runs = founding_of_set(live) if live else None
    rest = noted or runs
    if rest is None:
        return None
    return msgspec.structs.replace(
        runs if runs and images else rest,
        replicas=int(replicas) if replicas.isdigit() else rest.replicas,
        images=images or rest.images,
        maxmemory_mib=rest.maxmemory_mib or (runs.maxmemory_mib if runs else 0),
    )


def _noted(observed: Observed) -> dict[str, Founding]:
    for (kind, name), live in observed.owned.items():
        if kind == "ConfigMap" and name.endswith(_PEERS):
            text = (live["metadata"].get("annotations") or {}).get(FOUNDED, "{}")
            try:
                return msgspec.json.decode(text, type=dict[str, Founding])
            except msgspec.DecodeError:
                return {}  # corrupted: fall back to the live spec, and rewrite the annotation
    return {}


def _containers(obj: Object) -> list[dict[str, Any]]:
    pod = obj["spec"]["template"]["spec"]
    return [*(pod.get("initContainers") or []), *(pod.get("containers") or [])]


def _keep_selector(obj: Object, live: Object) -> None:
    """Keep the live selector if it still matches the pods, because selectors are immutable."""
    there = live["spec"].get("selector") or {}
    labels = obj["spec"]["template"].get("metadata", {}).get("labels") or {}
    if there.get("matchLabels", {}).items() <= labels.items() and "matchExpressions" not in there:
        obj["spec"]["selector"] = there


def _keep_claims(obj: Object, live: Object, observed: Observed, refused: list[str]) -> None:
    """Keep the live PVC templates, unless the new ones can safely replace them.

    Replacing is safe while no PVC is bound, or once all volumes have expanded to the new size. Any
    other change is added to `refused`.
    """
    asked = obj["spec"].get("volumeClaimTemplates") or []
    there = live["spec"].get("volumeClaimTemplates") or []
    specs = [[{"spec": claim["spec"]} for claim in claims] for claims in (asked, there)]
    found = differences({"items": specs[0]}, {"items": specs[1]})
    name = obj["metadata"]["name"]
    if found and not any(is_bound(claim) for claim in claims_of(observed, name)):
        return
    if [each.path[-1] for each in found] == ["storage"] and size_of(asked[0]) > size_of(there[0]):
        # A new template means recreating the StatefulSet. Never delete a StatefulSet whose
        # retention policy would delete its PVCs too.
        policy = live["spec"].get("persistentVolumeClaimRetentionPolicy") or {}
        if policy.get("whenDeleted") != "Delete" and grown_to(observed, obj):
            return
    elif found:
        refused.append(
            f"volume claims of {name}: {listed(found)} cannot change so; put the old value back"
        )
    if found or [_notes(claim) for claim in asked] != [_notes(claim) for claim in there]:
        obj["spec"]["volumeClaimTemplates"] = there


def _notes(claim: Object) -> tuple[Any, Any]:
    meta = claim["metadata"]
    return meta.get("labels") or {}, meta.get("annotations") or {}
