"""Computes the actions that turn the observed state into the desired state. No I/O.

The plan depends only on the current state: the same inputs always give the same actions. If there
is no drift, the plan is empty.
"""

import base64
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec

from dss.deploy.kube.names import INSTANCE_LABEL
from dss_operator.plan.compare import Difference, content_digest, differences, format_differences
from dss_operator.plan.last_applied import (
    LastApplied,
    last_applied_from_set,
    with_last_applied,
    with_preserved_fields,
)
from dss_operator.plan.pvcs import plan_pvcs
from dss_operator.state import Action, Object, Observed, key_of, owner_uid, retained_by

DIGEST_CHARS: Final = 16

DECLARED: Final = "dss.io/declared"
"""The annotation with a digest of the desired object. It is set on everything but Secrets.

Comparing the desired object with the live one cannot detect that a field was dropped from the
desired object. Dropping a field does change the digest, and that triggers a server-side apply that
removes the field.
"""

IMMUTABLE_FIELDS: Final[Mapping[str, tuple[tuple[str, ...], ...]]] = {
    "StatefulSet": (
        ("spec", "selector"), ("spec", "serviceName"), ("spec", "podManagementPolicy"),
        ("spec", "volumeClaimTemplates"),
    ),
    "Service": (("spec", "clusterIP"),),
    "Secret": (("type",),),
}  # fmt: skip
"""The immutable fields of each kind. Changing one requires recreating the object."""


class DesiredState(msgspec.Struct, frozen=True, kw_only=True):
    """The desired Kubernetes objects of a cluster, leaving out unsupported spec changes."""

    objects: tuple[Object, ...]
    unsupported: tuple[str, ...] = ()
    """One message for each requested change that is ignored, saying what to revert."""


def desired_state(
    rendered: Iterable[Object], observed: Observed, *, forming: bool = False
) -> DesiredState:
    """Turn rendered Kubernetes objects into the objects that the operator will apply.

    A StatefulSet keeps its live values in fields that must not change. Its images and replica count
    are recorded in an annotation on the ConfigMap that lists the nodes, as well as in its own
    annotations. Secrets are base64-encoded. Every other object is annotated with a digest of its
    content.

    Args:
        forming: True if the cluster has never been ready.
    """
    refused: list[str] = []
    objects = []
    last_applied_by_set: dict[str, LastApplied] = {}
    for obj in rendered:
        if obj["kind"] == "StatefulSet":
            obj = with_preserved_fields(obj, observed, refused, forming=forming)
            last_applied_by_set[obj["metadata"]["name"]] = last_applied_from_set(obj)
        objects.append(obj)
    finished = [
        encoded_secret(obj)
        if obj["kind"] == "Secret"
        else _with_digest(with_last_applied(obj, last_applied_by_set))
        for obj in objects
    ]
    return DesiredState(objects=tuple(finished), unsupported=tuple(dict.fromkeys(refused)))


def _with_digest(obj: Object) -> Object:
    """Return a copy of the object, annotated with a hash of its content."""
    text = json.dumps(obj, sort_keys=True, separators=(",", ":"))
    digest = hashlib.sha256(text.encode()).hexdigest()[:DIGEST_CHARS]
    notes = (obj["metadata"].get("annotations") or {}) | {DECLARED: digest}
    return obj | {"metadata": obj["metadata"] | {"annotations": notes}}


def encoded_secret(obj: Object) -> Object:
    """Move a Secret's `stringData` into `data`, so that it can be compared with a live one."""
    data = dict(obj.get("data") or {})
    for key, text in (obj.get("stringData") or {}).items():
        data[key] = base64.b64encode(text.encode()).decode()
    return {key: value for key, value in obj.items() if key != "stringData"} | {"data": data}


def decoded_secret(obj: Object) -> dict[str, str]:
    """Return a live Secret's values. Binary values are omitted, as the operator uses only text."""
    values = {}
    for key, text in (obj.get("data") or {}).items():
        try:
            values[key] = base64.b64decode(text, validate=True).decode()
        except ValueError:
            continue
    return values


def mounted_secrets(observed: Observed) -> set[str]:
    """Return the names of the Secrets that live StatefulSets and pods still depend on.

    These are the mounted Secrets that are not optional, plus the Secret with the plaintext API
    tokens. Nodes mount only the hashes of those tokens. While any node does so, the operator needs
    its plaintext token to call that node.
    """
    specs = [
        live["spec"]["template"]["spec"]
        for (kind, _), live in observed.owned.items()
        if kind == "StatefulSet"
    ]
    names = {
        secret.get("secretName", "")
        for spec in (*specs, *(pod["spec"] for pod in observed.pods.values()))
        for volume in spec.get("volumes") or []
        if (secret := volume.get("secret")) and not secret.get("optional")
    }
    tokens = {f"{name.removesuffix('-auth')}-tokens" for name in names if name.endswith("-auth")}
    return (names | tokens) - {""}


def plan(desired: Sequence[Object], observed: Observed, uid: str) -> list[Action]:
    """Return the actions that turn the live Kubernetes objects into the `desired` ones.

    Actions on desired objects come first, in the given order. Deletions of objects that are no
    longer desired follow, and then the actions on PVCs.

    Args:
        uid: the UID of the DSSCluster.
    """
    actions = []
    for obj in desired:
        action = _plan_object(obj, observed, uid)
        if action is not None:
            actions.append(action)
    kept = {key_of(obj) for obj in desired}
    # Keep mounted Secrets: a pod with an old template may restart before it is replaced.
    kept |= {("Secret", name) for name in mounted_secrets(observed)}
    for key in sorted(observed.owned.keys() - kept):
        live = observed.owned[key]
        is_ours = owner_uid(live) == uid or (retained_by(live) and not owner_uid(live))
        if is_ours and not _terminating(live):
            kind, name = key
            actions.append(Action(verb="prune", kind=kind, name=name, uid=live["metadata"]["uid"]))
    return actions + plan_pvcs(desired, observed)


def _plan_object(obj: Object, observed: Observed, uid: str) -> Action | None:
    kind, name = key = key_of(obj)
    live = observed.owned.get(key)
    if kind in observed.missing_kinds:
        return None  # the kind is unavailable, which the status reports
    if live is None:
        return Action(verb="create", kind=kind, name=name, obj=obj)
    if owner_uid(live) not in ("", uid):
        detail = "a previous cluster with this name is still being deleted"
        return Action(verb="wait", kind=kind, name=name, detail=detail)
    if _terminating(live):
        return Action(verb="wait", kind=kind, name=name, detail="it is being deleted")
    diffs = differences(obj, live)
    if not diffs:
        return _plan_retention(live, uid) if retained_by(obj) else None
    immutable = [difference for difference in diffs if _requires_recreate(kind, difference, live)]
    if immutable:
        detail = _fields(immutable)
        return Action(
            verb="recreate", kind=kind, name=name, uid=live["metadata"]["uid"], detail=detail
        )
    missing = [difference for difference in diffs if not difference.extra]
    return Action(
        verb="apply" if missing else "strip",
        kind=kind,
        name=name,
        obj=obj,
        detail=_fields(missing or diffs),
        extras=() if missing else tuple(map(str, diffs)),
        observed=content_digest(live),
    )


def _terminating(live: Object) -> bool:
    return bool(live["metadata"].get("deletionTimestamp"))


def _plan_retention(live: Object, uid: str) -> Action | None:
    """Plan to remove an owner reference or instance label that endangers a retained Secret.

    Server-side apply leaves them if another field manager, such as a restore tool, has set them.
    """
    meta = live["metadata"]
    owners = meta.get("ownerReferences") or []
    others = [owner for owner in owners if owner["uid"] != uid]
    if others == owners and INSTANCE_LABEL not in meta["labels"]:
        return None
    patch = {"metadata": {"labels": {INSTANCE_LABEL: None}, "ownerReferences": others or None}}
    return Action(verb="unlabel", kind="Secret", name=meta["name"], obj=patch)


def _requires_recreate(kind: str, difference: Difference, live: Object) -> bool:
    if live.get("immutable") and difference.path[0] in ("data", "binaryData", "immutable"):
        return True
    if difference.path == ("spec", "updateStrategy", "type"):
        # `rollingUpdate` is valid only with the RollingUpdate strategy, and server-side apply
        # cannot remove it if another manager set it.
        return bool(live["spec"]["updateStrategy"].get("rollingUpdate"))
    return difference.is_within(IMMUTABLE_FIELDS.get(kind, ()))


def _fields(diffs: Sequence[Difference]) -> str:
    """Format the differing fields for Events and logs."""
    named = [each for each in diffs if each.path[-1] != DECLARED]
    return format_differences(named) if named else "fields that are no longer declared"
