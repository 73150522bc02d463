"""The last-applied state of each StatefulSet: images, replica count and Redis memory. No I/O.

If a StatefulSet's image differs from `spec.image`, there are two possible causes. Either the user
changed the spec, which must start an upgrade, or someone edited the StatefulSet, which must be
reverted. To tell which, the operator records what it last applied in annotations on each
StatefulSet. In the names of these annotations, "founded" means last applied.

In case a StatefulSet is deleted, the ConfigMap that lists the nodes' addresses has a second copy of
the record. During an upgrade or scaling, the modules in changes/ move the recorded values towards
the spec step by step.
"""

import json
from collections.abc import Mapping
from typing import Any, Final, get_args

import msgspec

from dss.deploy.kube.names import CLAIMED, RedisStage
from dss.deploy.kube.redis import get_maxmemory, set_maxmemory
from dss.deploy.model import ROLES, DSSCluster
from dss_operator.plan.compare import differences, format_differences
from dss_operator.plan.pvcs import is_bound, is_expanded, pvcs_of, size_of
from dss_operator.state import Object, Observed

APPLIED_IMAGES: Final = "dss.io/founded-images"
"""The StatefulSet annotation with the last-applied images, as `container=image,…`."""
APPLIED_REPLICAS: Final = "dss.io/founded-replicas"
"""The StatefulSet annotation with the last-applied replica count."""
LEVEL_MAX: Final = "dss.io/feature-level-max"
IN_TRANSIT: Final = "dss.io/in-transit"
"""The StatefulSet annotation with the number of pods that are joining or leaving the cluster.

Like the `LEVEL_MAX` annotation, it is omitted when its value is 0.
"""
REDIS_STAGE: Final = "dss.io/redis-stage"
"""The Redis StatefulSet's annotation with its stage. It is omitted in the stage `single`."""
LAST_APPLIED: Final = "dss.io/founded"
"""The annotation on the peers ConfigMap: a JSON map of StatefulSet name to `LastApplied`."""
_PEERS: Final = "-peers"


class LastApplied(msgspec.Struct, frozen=True):
    """The values that the operator last applied to one StatefulSet. Stored as JSON."""

    replicas: int
    images: dict[str, str]
    """The image of each container, by container name."""
    maxmemory_mib: int = 0
    """The Redis `maxmemory` last applied, recorded so that the operator never lowers it.

    An earlier DSS release allowed a higher value on small volumes.
    """
    level_max: int = 0
    in_transit: int = 0
    redis_stage: RedisStage = "single"


class Stage(msgspec.Struct, frozen=True, kw_only=True):
    """The image and pod count that the lock, queue or cache nodes should have right now.

    During an upgrade or scaling, these move towards the spec step by step.
    """

    image: str
    level_max: int
    pods: int
    in_transit: int = 0
    """How many of the highest-numbered pods are joining or leaving the cluster's membership."""


def stage_of(spec: DSSCluster, observed: Observed, role: str) -> Stage:
    """Return the image and pod count last applied to a node role, or the spec's if none were."""
    last_applied = last_applied_of(observed, f"{spec.name}-{role}")
    if last_applied is None:
        return Stage(image=spec.image, level_max=spec.feature_level_max, pods=spec.replicas(role))
    return Stage(
        image=last_applied.images.get(role, spec.image),
        level_max=last_applied.level_max,
        pods=last_applied.replicas,
        in_transit=min(last_applied.in_transit, max(0, last_applied.replicas - 1)),
    )


def with_counts(spec: DSSCluster, counts: Mapping[str, int]) -> DSSCluster:
    replace = msgspec.structs.replace
    return replace(spec, **{r: replace(getattr(spec, r), replicas=n) for r, n in counts.items()})


def with_current_members(spec: DSSCluster, observed: Observed) -> DSSCluster:
    """Return `spec` with each node role's replica count set to its current number of members.

    Members that are joining or leaving are not counted. The result differs from `spec` while the
    cluster is scaling.
    """
    stages = {role: stage_of(spec, observed, role) for role in ROLES}
    return with_counts(spec, {role: each.pods - each.in_transit for role, each in stages.items()})


def with_stage_annotations(obj: Object, stage: Stage) -> Object:
    """Return a rendered StatefulSet with annotations that record upgrade and scaling progress.

    `stage.level_max` is the highest feature level (version of the replicated behaviour) that the
    nodes may use. `stage.in_transit` is the number of pods that are joining or leaving the cluster.
    """
    annotated = {LEVEL_MAX: stage.level_max, IN_TRANSIT: stage.in_transit}
    notes = {name: str(number) for name, number in annotated.items() if number}
    return obj | {"metadata": obj["metadata"] | {"annotations": notes}}


def with_preserved_fields(
    rendered: Object, observed: Observed, refused: list[str], *, forming: bool = False
) -> Object:
    """Return a copy of a rendered StatefulSet, with live values in fields that must not change.

    These fields are the selector, the PVC templates and Redis's `maxmemory`. The copy also gets
    annotations that record its images and replica count as last applied.

    Args:
        refused: receives a message for each requested change that cannot be made.
        forming: True if the cluster has never been ready.
    """
    obj: Object = msgspec.json.decode(msgspec.json.encode(rendered))
    name, pod = obj["metadata"]["name"], obj["spec"]["template"]["spec"]
    last_applied = None if forming else last_applied_of(observed, name)
    # Never lower maxmemory, because Redis may be full. Raise it once the volume has expanded.
    if last_applied and last_applied.maxmemory_mib:
        allowed_mib = get_maxmemory(pod) if is_expanded(observed, obj) else 0
        set_maxmemory(pod, max(last_applied.maxmemory_mib, allowed_mib))
    live = observed.owned.get(("StatefulSet", name))
    if live is not None:
        _keep_selector(obj, live)
        _keep_pvc_templates(obj, live, observed, refused)
    applied = last_applied_from_set(obj)
    annotated = obj["metadata"].setdefault("annotations", {})
    annotated[APPLIED_IMAGES] = ",".join(f"{key}={image}" for key, image in applied.images.items())
    annotated[APPLIED_REPLICAS] = str(applied.replicas)
    return obj


def last_applied_from_set(obj: Object) -> LastApplied:
    """Extract the values to record as last applied from a rendered or live StatefulSet."""
    images = {container["name"]: container["image"] for container in _containers(obj)}
    annotated = obj["metadata"].get("annotations") or {}
    level_max, in_transit = (annotated.get(name, "") for name in (LEVEL_MAX, IN_TRANSIT))
    stage = annotated.get(REDIS_STAGE, "")
    return LastApplied(
        redis_stage=stage if stage in get_args(RedisStage) else "single",
        level_max=int(level_max) if level_max.isdecimal() else 0,
        in_transit=int(in_transit) if in_transit.isdecimal() else 0,
        replicas=int(obj["spec"].get("replicas", 1)),
        images=images,
        maxmemory_mib=get_maxmemory(obj["spec"]["template"]["spec"]),
    )


def with_last_applied(obj: Object, last_applied_by_set: Mapping[str, LastApplied]) -> Object:
    """Annotate the ConfigMap of peer lists with what was last applied to each StatefulSet.

    Any other object is returned unchanged.
    """
    meta = obj["metadata"]
    if obj["kind"] != "ConfigMap" or not meta["name"].endswith(_PEERS):
        return obj
    text = json.dumps(msgspec.to_builtins(dict(last_applied_by_set)), sort_keys=True)
    notes = (meta.get("annotations") or {}) | {LAST_APPLIED: text}
    return obj | {"metadata": meta | {"annotations": notes}}


def last_applied_of(observed: Observed, name: str) -> LastApplied | None:
    """Return the last-applied state of the named StatefulSet, or None if there is no record.

    The sources, in order of preference, are the StatefulSet's annotations, the annotation on the
    peers ConfigMap, and the live spec.
    """
    live = observed.owned.get(("StatefulSet", name))
    annotated = (live["metadata"].get("annotations") or {}) if live else {}
    pairs = [pair.partition("=") for pair in annotated.get(APPLIED_IMAGES, "").split(",")]
    images = {container: image for container, diffs, image in pairs if diffs}
    replicas = annotated.get(APPLIED_REPLICAS, "")
    recorded = _from_config_map(observed).get(name)
    from_live = last_applied_from_set(live) if live else None
    fallback = recorded or from_live
    if fallback is None:
        return None
    return msgspec.structs.replace(
        from_live if from_live and images else fallback,
        replicas=int(replicas) if replicas.isdigit() else fallback.replicas,
        images=images or fallback.images,
        # Removing the annotation by hand must not turn a pair into its first server.
        redis_stage=(from_live if from_live and REDIS_STAGE in annotated else fallback).redis_stage,
        maxmemory_mib=fallback.maxmemory_mib or (from_live.maxmemory_mib if from_live else 0),
    )


def _from_config_map(observed: Observed) -> dict[str, LastApplied]:
    for (kind, name), live in observed.owned.items():
        if kind == "ConfigMap" and name.endswith(_PEERS):
            text = (live["metadata"].get("annotations") or {}).get(LAST_APPLIED, "{}")
            try:
                return msgspec.json.decode(text, type=dict[str, LastApplied])
            except msgspec.DecodeError:
                return {}  # corrupted: fall back to the live spec, and rewrite the annotation
    return {}


def _containers(obj: Object) -> list[dict[str, Any]]:
    pod = obj["spec"]["template"]["spec"]
    return [*(pod.get("initContainers") or []), *(pod.get("containers") or [])]


def _keep_selector(obj: Object, live: Object) -> None:
    """Copy the live StatefulSet's selector into `obj`, because selectors are immutable.

    Do nothing if the live selector would not match the pods that `obj` describes.
    """
    current = live["spec"].get("selector") or {}
    labels = obj["spec"]["template"].get("metadata", {}).get("labels") or {}
    if (
        current.get("matchLabels", {}).items() <= labels.items()
        and "matchExpressions" not in current
    ):
        obj["spec"]["selector"] = current


def _keep_pvc_templates(obj: Object, live: Object, observed: Observed, refused: list[str]) -> None:
    """Undo unsafe changes to the PVC templates of `obj`, by copying those of the `live` object.

    Any change is safe while no PVC is bound. Otherwise only a larger size is safe, and only after
    all volumes have been expanded to that size. A change to any other field of a template's spec,
    or a smaller size, adds a message to `refused`.
    """
    requested = obj["spec"].get("volumeClaimTemplates") or []
    current = live["spec"].get("volumeClaimTemplates") or []
    specs = [[{"spec": pvc["spec"]} for pvc in pvcs] for pvcs in (requested, current)]
    diffs = differences({"items": specs[0]}, {"items": specs[1]})
    name = obj["metadata"]["name"]
    claimed = [
        [_labels_and_annotations(pvc)[1].get(CLAIMED) for pvc in pvcs]
        for pvcs in (requested, current)
    ]
    if diffs and claimed[0] == claimed[1]:  # the request is the same, and admission changed it
        obj["spec"]["volumeClaimTemplates"] = current
        return
    if diffs and not any(is_bound(pvc) for pvc in pvcs_of(observed, name)):
        return
    if [each.path[-1] for each in diffs] == ["storage"] and size_of(requested[0]) > size_of(
        current[0]
    ):
        # A new template means recreating the StatefulSet. Never delete a StatefulSet whose
        # retention policy would delete its PVCs too.
        policy = live["spec"].get("persistentVolumeClaimRetentionPolicy") or {}
        if policy.get("whenDeleted") != "Delete" and is_expanded(observed, obj):
            return
    elif diffs:
        refused.append(
            f"volume claims of {name}: {format_differences(diffs)} cannot be changed this way; "
            "revert to the old value"
        )
    if diffs or [_labels_and_annotations(pvc) for pvc in requested] != [
        _labels_and_annotations(pvc) for pvc in current
    ]:
        obj["spec"]["volumeClaimTemplates"] = current


def _labels_and_annotations(pvc: Object) -> tuple[Any, Any]:
    meta = pvc["metadata"]
    return meta.get("labels") or {}, meta.get("annotations") or {}
