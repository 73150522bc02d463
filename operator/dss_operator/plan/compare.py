"""Detects drift by comparing a live object with its declared form. No I/O.

The API server fills in defaults, so a live object may have more fields than were declared, but
every declared field must be present and equal. Additions that change behaviour, such as a ConfigMap
key, a container or a selector label, also count as differences and are marked `extra`.
"""

import hashlib
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any, Final

import msgspec

from dss.deploy.kube.quantity import canonical

Path = tuple[str | int, ...]

EXACT_MAPS: Final = frozenset(
    {"data", "binaryData", "selector", "matchLabels", "nodeSelector", "limits", "requests"}
)
"""The Kubernetes map fields in which an undeclared key changes behaviour, and so is drift."""
POD_ADDITIONS: Final = frozenset(
    {
        "affinity", "dnsConfig", "hostAliases", "hostIPC", "hostNetwork", "hostPID", "hostUsers",
        "imagePullSecrets", "initContainers", "nodeName", "nodeSelector", "priorityClassName",
        "readinessGates", "runtimeClassName", "shareProcessNamespace", "tolerations", "volumes",
    }
)  # fmt: skip
"""Pod template fields that the API server never defaults. If undeclared, they count as drift."""
CONTAINER_ADDITIONS: Final = frozenset(
    {
        "args", "command", "env", "envFrom", "lifecycle", "livenessProbe", "ports",
        "readinessProbe", "securityContext", "startupProbe", "stdin", "tty", "volumeDevices",
        "volumeMounts", "workingDir",
    }
)  # fmt: skip
"""Container fields that the API server never defaults. If undeclared, they count as drift."""
QUANTITIES: Final = frozenset({"limits", "requests", "sizeLimit"})
"""Values under these keys are compared as quantities, so that 1Gi equals 1024Mi."""
ITEM_KEYS: Final = ("name", "mountPath", "uid", "topologyKey", "port", "containerPort")
"""The keys that can identify an item in a list of maps, such as a container by its `name`.

Declared and live items are paired by the first of these keys that has a distinct value in every
item.
"""
OPEN_LISTS: Final = frozenset({"ownerReferences", "finalizers", "secrets"})
"""The lists to which other managers may add items without causing drift."""
IGNORED: Final = frozenset({"status", "managedFields", "creationTimestamp"})


class Difference(msgspec.Struct, frozen=True):
    """The path of one field in which the live object differs from the declared object."""

    path: Path
    extra: bool = False
    """True if the field exists only in the live object. Server-side apply does not remove it."""

    def is_within(self, fields: Iterable[Path]) -> bool:
        """Return True if the difference is in one of `fields`, or anywhere below one."""
        return any(self.path[: len(field)] == field for field in fields)

    def __str__(self) -> str:
        text = ""
        for part in self.path:
            text += f"[{part}]" if isinstance(part, int) else f".{part}"
        return text.removeprefix(".")


def differences(declared: dict[str, Any], live: dict[str, Any]) -> list[Difference]:
    """Return all differences between two objects, in the field order of the declared object."""
    diffs: list[Difference] = []
    _compare_maps(declared, live, (), diffs)
    return diffs


def content_digest(obj: dict[str, Any]) -> str:
    """Return a digest of an object, without the fields that change when only its status does."""
    content = {key: value for key, value in obj.items() if key not in IGNORED}
    content["metadata"] = {
        key: value
        for key, value in obj["metadata"].items()
        if key not in IGNORED and key != "resourceVersion"
    }
    return hashlib.sha256(msgspec.json.encode(content, order="sorted")).hexdigest()


def is_managed(fields: dict[str, Any], path: Path) -> bool:
    """Return True if a field manager's `fieldsV1` may contain the field at `path`.

    List items are not told apart, so a manager of any part of a list counts for the whole list.
    """
    for part in takewhile(lambda part: isinstance(part, str), path):
        if f"f:{part}" not in fields:
            return False
        fields = fields[f"f:{part}"]
        if not fields:  # the manager owns this value as a whole
            break
    return True


def _empty(value: Any) -> bool:
    return value is None or value is False or value in ("", 0) or value == {} or value == []


def _compare(declared: Any, live: Any, path: Path, diffs: list[Difference]) -> None:
    if declared == live:
        return
    if isinstance(declared, dict) and isinstance(live, dict):
        _compare_maps(declared, live, path, diffs)
    elif isinstance(declared, list) and isinstance(live, list):
        _compare_lists(declared, live, path, diffs)
    elif not ((_empty(declared) and _empty(live)) or _same_quantity(declared, live, path)):
        diffs.append(Difference(path))


def _same_quantity(declared: Any, live: Any, path: Path) -> bool:
    if not QUANTITIES.intersection(path):
        return False
    try:
        return canonical(declared) == canonical(live)
    except ValueError:
        return False


def _compare_maps(
    declared: dict[str, Any], live: dict[str, Any], path: Path, diffs: list[Difference]
) -> None:
    for key, value in declared.items():
        if not (path == () and key in IGNORED):
            _compare(value, live.get(key, _blank(value)), (*path, key), diffs)
    for key in sorted(live.keys() - declared.keys()):
        if _is_addition(path, key) and not _empty(live[key]):
            diffs.append(Difference((*path, key), extra=True))


def _is_addition(path: Path, key: str) -> bool:
    """Return True if an undeclared field is a real addition, and not an API server default."""
    if path and path[-1] in EXACT_MAPS:
        return True
    if path[-2:] == ("template", "spec"):
        return key in POD_ADDITIONS
    in_container = len(path) > 1 and path[-2] in ("containers", "initContainers")
    return in_container and key in CONTAINER_ADDITIONS


def _blank(value: Any) -> Any:
    """Return a placeholder for a missing live field: {}, [] or None, to match `value`.

    Comparing the declared `value` with the placeholder reports each nested field separately.
    """
    return {} if isinstance(value, dict) else [] if isinstance(value, list) else None


def _compare_lists(
    declared: list[Any], live: list[Any], path: Path, diffs: list[Difference]
) -> None:
    key = _item_key(declared, live)
    if key is None:
        if len(declared) != len(live):
            diffs.append(Difference(path))
            return
        for at, (desired, live_item) in enumerate(zip(declared, live, strict=True)):
            _compare(desired, live_item, (*path, at), diffs)
        return
    by_key = {item[key]: item for item in live}
    for at, desired in enumerate(declared):
        if desired[key] in by_key:
            _compare(desired, by_key.pop(desired[key]), (*path, at), diffs)
        else:
            diffs.append(Difference((*path, at)))
    if by_key and not OPEN_LISTS.intersection(path):
        diffs.append(Difference(path, extra=True))


def _item_key(declared: list[Any], live: list[Any]) -> str | None:
    items = declared + live
    if not items or not all(isinstance(item, dict) for item in items):
        return None
    for key in ITEM_KEYS:
        if all(key in item for item in items) and all(
            len({item[key] for item in side}) == len(side) for side in (declared, live)
        ):
            return key
    return None


def format_differences(diffs: Sequence[Difference]) -> str:
    """Format the first five differences for a message, and count the rest."""
    names = [str(each) for each in diffs]
    return ", ".join(names[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")


def removal_patch(declared: dict[str, Any], extras: Sequence[Difference]) -> dict[str, Any]:
    """Build a JSON merge patch that removes `extras`, the undeclared fields of a live object.

    An extra map key is set to null. A merge patch cannot address list items, so an extra item is
    removed by replacing the whole list with the declared one.
    """
    patch: dict[str, Any] = {}
    for difference in extras:
        inner, at = patch, declared
        for depth, part in enumerate(map(str, difference.path)):
            value = at.get(part)
            if depth == len(difference.path) - 1 or isinstance(value, list):
                inner[part] = value
                break
            inner = inner.setdefault(part, {})
            at = value if isinstance(value, dict) else {}
    return patch
