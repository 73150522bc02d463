"""Merge a user's `podTemplate`, which override_checks.py has validated, into a pod template."""

from collections.abc import Mapping
from typing import Any, Final

from dss.deploy.kube.names import Object

MAIN: Final = "main"
"""The container name that stands for a pod's own container, whatever the component."""
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_ITEM_KEYS: Final = {
    "containers": "name",
    "initContainers": "name",
    "env": "name",
    "imagePullSecrets": "name",
    "volumes": "name",
    "volumeMounts": "mountPath",
}
"""The lists whose items are merged by a key. Other lists are appended to or replaced."""
_APPENDED: Final = ("tolerations", "envFrom", "hostAliases")
_RESTRICTED: Final = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
"""The default security context of an added container, for the `restricted` standard."""


def with_overrides(template: Object, *overrides: Object) -> Object:
    """Return a pod template with each of the `overrides` merged into it, in order.

    The template's first container is the pod's own, and stays the first.
    """
    own = template["spec"]["containers"][0]["name"]
    for each in overrides:
        template = _merge(template, _with_main_named(each, own))
    spec = dict(template["spec"])
    for field in {"containers", "initContainers"} & spec.keys():
        spec[field] = [
            each if "securityContext" in each else each | {"securityContext": _RESTRICTED}
            for each in spec[field]
        ]
    return template | {"spec": spec}


def for_members(override: Object, selector: Mapping[str, str]) -> Object:
    """Return an override whose spreading rules select the pod's peers, unless they name others."""
    default = {"labelSelector": {"matchLabels": dict(selector)}}
    spec = dict(override.get("spec", {}))
    if constraints := spec.get("topologySpreadConstraints"):
        spec["topologySpreadConstraints"] = [default | each for each in constraints]
    anti = dict(spec.get("affinity", {}).get("podAntiAffinity", {}))
    if REQUIRED in anti:
        anti[REQUIRED] = [default | term for term in anti[REQUIRED]]
    if PREFERRED in anti:
        anti[PREFERRED] = [
            each | {"podAffinityTerm": default | each["podAffinityTerm"]}
            for each in anti[PREFERRED]
        ]
    if anti:
        spec["affinity"] = spec["affinity"] | {"podAntiAffinity": anti}
    return override | {"spec": spec}


def for_short_lived_pod(override: Object) -> Object:
    """Return the part of a cluster's `podTemplate` that applies to a pod that runs to completion.

    A sidecar would keep the pod from completing. With a member on every machine, the members'
    spreading rules would make the pod unschedulable.
    """
    spec = dict(override.get("spec", {}))
    spec["containers"] = [each for each in spec.get("containers", ()) if each["name"] == MAIN]
    spec.pop("initContainers", None)
    return override | {"spec": without_peer_rules(spec)}


def without_peer_rules(spec: Object) -> Object:
    """Return a pod spec without the scheduling rules that refer to other pods."""
    kept = {k: v for k, v in spec.items() if k not in ("affinity", "topologySpreadConstraints")}
    machines = spec.get("affinity", {}).get("nodeAffinity")
    return kept | ({"affinity": {"nodeAffinity": machines}} if machines else {})


def _with_main_named(override: Object, name: str) -> Object:
    spec = override.get("spec", {})
    containers = [
        each | {"name": name} if each["name"] == MAIN else each
        for each in spec.get("containers", ())
    ]
    return override | {"spec": spec | {"containers": containers}}


def _merge(base: Object, override: Object) -> Object:
    """Merge maps recursively. A null removes a field, as in a JSON merge patch."""
    result = dict(base)
    for field, value in override.items():
        current = result.get(field)
        if value is None:
            result.pop(field, None)
        elif isinstance(value, dict):
            result[field] = _merge(current if isinstance(current, dict) else {}, value)
        elif isinstance(value, list) and isinstance(current, list):
            result[field] = _merge_lists(field, current, value)
        else:
            result[field] = value
    return result


def _merge_lists(field: str, base: list[Any], override: list[Any]) -> list[Any]:
    if field in _APPENDED:
        return base + [each for each in override if each not in base]
    key = _ITEM_KEYS.get(field)
    if key is None or not all(isinstance(each, dict) and key in each for each in base + override):
        return override
    items = {each[key]: each for each in base}
    for each in override:
        # A variable or a volume has exactly one source, so only containers are merged by field.
        merged = field in ("containers", "initContainers")
        items[each[key]] = _merge(items.get(each[key], {}), each) if merged else each
    return list(items.values())
