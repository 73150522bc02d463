"""The names of the DSSCluster resource, and the parser for its `spec`."""

import copy
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.deploy.model import KUBE_DEFAULTS, DSSCluster, ensure_valid

GROUP: Final = "dss.io"
VERSION: Final = "v1alpha1"
API_VERSION: Final = f"{GROUP}/{VERSION}"
KIND: Final = "DSSCluster"
PLURAL: Final = "dssclusters"


def default_spec() -> dict[str, Any]:
    """Return a DSSCluster `spec` with every field set to its default."""
    spec: dict[str, Any] = without_nulls(msgspec.to_builtins(KUBE_DEFAULTS))
    del spec["name"]
    return spec


def cluster_of_resource(obj: dict[str, Any]) -> DSSCluster:
    """Parse a DSSCluster object into the model, using the CRD's defaults for omitted fields.

    Unknown fields are ignored if they are empty. This keeps an older operator working after a CRD
    upgrade, when the API server adds the new fields, with their defaults, to every object.

    Raises:
        ConfigProblem: a field is unknown or invalid; the message names the field.
    """
    given = obj.get("spec") or {}
    if "name" in given:
        raise ConfigProblem("spec: unknown field `name`: the cluster's name is metadata.name.")
    spec = with_defaults(default_spec(), given)
    try:
        cluster = msgspec.convert(spec | {"name": obj["metadata"]["name"]}, DSSCluster)
    except msgspec.ValidationError as error:
        raise ConfigProblem(f"spec: {str(error).replace('$.', 'spec.')}.") from None
    return ensure_valid(cluster)


def with_defaults(base: dict[str, Any], over: dict[str, Any]) -> dict[str, Any]:
    """Recursively merge the values in `over` into a copy of the defaults in `base`.

    A field of `over` is skipped if it is None, or if it is both empty and unknown to `base`.
    """
    result = copy.copy(base)
    for key, value in over.items():
        # An empty default is a map with user-chosen keys, in which no key counts as unknown.
        unknown = bool(base) and key not in base
        if value is None or (unknown and _is_empty(value)):
            continue
        below = result.get(key)
        if isinstance(value, dict) and isinstance(below, dict):
            result[key] = with_defaults(below, value)
        else:
            result[key] = value
    return result


def _is_empty(value: Any) -> bool:
    if isinstance(value, dict):
        return all(_is_empty(each) for each in value.values())
    return value is None or value in ("", [])


def without_nulls(value: Any) -> Any:
    """Return a default without its unset fields, because the API server rejects a null there."""
    if not isinstance(value, dict):
        return value
    return {key: without_nulls(each) for key, each in value.items() if each is not None}
