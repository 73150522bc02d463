"""The data passed between the steps of a reconcile.

observe.py reads the DSSCluster and its live Kubernetes objects. From those, status/ computes the
status, and plan.py computes the writes to make (`Action`). apply.py executes the writes.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final, Literal

import msgspec

from dss.base.redaction import repr_without
from dss.deploy import crd
from dss.deploy.kube import names
from dss.deploy.model import DSSCluster

GROUP: Final = crd.GROUP
VERSION: Final = crd.VERSION
PLURAL: Final = crd.PLURAL
FIELD_MANAGER: Final = names.MANAGER
CLUSTER_LABEL: Final = names.CLUSTER_LABEL
TEST_MODE: Final = "dss.io/test-mode"
RESTARTED_AT: Final = "dss.io/restartedAt"
ROTATE_CA: Final = "dss.io/rotate-ca"
ROTATE_CLUSTER_SECRET: Final = "dss.io/rotate-cluster-secret"  # noqa: S105 - an annotation

Object = dict[str, Any]
"""A Kubernetes object in its JSON form."""

Key = tuple[str, str]
"""The (kind, name) that identifies an object within the cluster's namespace."""


def key_of(obj: Object) -> Key:
    return (obj["kind"], obj["metadata"]["name"])


def owner_uid(obj: Object) -> str:
    """Return the UID of the object's controlling owner, or "" if it has none."""
    for owner in obj["metadata"].get("ownerReferences") or []:
        if owner.get("controller"):
            uid: str = owner.get("uid", "")
            return uid
    return ""


def retained_by(obj: Object) -> str:
    """Return the name of the cluster that keeps this Secret beyond its own deletion, or ""."""
    return str((obj["metadata"].get("annotations") or {}).get(names.RETAINED, ""))


class Resource(msgspec.Struct, frozen=True, kw_only=True):
    """A DSSCluster resource, as read at the start of a reconcile."""

    name: str
    namespace: str
    uid: str
    generation: int
    resource_version: str
    annotations: dict[str, str]
    spec: DSSCluster | None
    """The parsed spec, or None if it cannot be parsed."""
    image: str = ""
    """The `spec.image` as written, or "" if it is unset. plan/node_image.py then chooses one."""
    status: dict[str, Any]
    spec_error: str = ""
    """Why the spec must not be applied, or "". Elections are still monitored if it was parsed."""
    deleting: bool = False
    created: float = 0.0
    """The creation time, in Unix seconds."""

    @property
    def paused(self) -> bool:
        return self.spec is not None and self.spec.paused


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """The observed state of one cluster: its live objects, as read from the API server."""

    owned: dict[Key, Object]
    """The cluster's Secrets, and its labelled objects of the kinds that the operator creates."""
    pods: dict[str, Object]
    """The pods of the nodes, Redis and monitoring, by name."""
    pvcs: dict[str, Object] = {}
    """The PersistentVolumeClaims with the cluster's label, by name. They have no owner."""
    missing_kinds: frozenset[str] = frozenset()
    """The optional kinds that are unavailable, such as ServiceMonitor without its CRD."""

    def __repr__(self) -> str:
        return repr_without(self, "owned")


Verb = Literal[
    "create", "apply", "strip", "recreate", "prune", "wait", "discard", "unlabel", "grow",
    "annotate",
]  # fmt: skip
"""The kinds of action. They are also values of a metric label.

* `create`, `apply`: server-side apply a missing object, or one that has drifted
* `strip`: remove fields that are not in the desired object
* `recreate`: delete an object whose immutable fields differ, so that it is created again
* `prune`: delete an owned object that is no longer desired
* `wait`: leave the object alone until a later reconcile
* `discard`, `grow`: delete a pending PVC, or expand a PVC
* `annotate`: record the node image or the TLS setting on a PVC
* `unlabel`: remove the instance label from a PVC, or that label and the owner from a Secret
"""


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """One planned write to a Kubernetes object, or a decision to wait for that object."""

    verb: Verb
    kind: str
    name: str
    obj: Object = {}
    """The desired object (create, apply, strip), or the merge patch (unlabel, grow, annotate)."""
    uid: str = ""
    """The live object's UID, as a precondition for deleting it (recreate, prune, discard)."""
    version: str = ""
    """The live object's resourceVersion, so that it is deleted only if unchanged (discard)."""
    detail: str = ""
    """Text for messages: the fields that differ, the new size, or the reason to wait."""
    extras: tuple[str, ...] = ()
    """The paths of the undeclared fields that a strip action removes."""
    observed: str = ""
    """A digest of the live object for which the action was planned (apply, strip)."""

    def __repr__(self) -> str:
        return repr_without(self, "obj")


def timestamp(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def unix(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def condition_of(status: Mapping[str, Any] | None, kind: str) -> Object:
    """Return the condition of type `kind` in any object's status, or an empty object."""
    conditions = (status or {}).get("conditions") or []
    return next((each for each in conditions if each["type"] == kind), {})


def previous_condition(resource: Resource, kind: str) -> Object | None:
    return condition_of(resource.status, kind) or None


def ever_ready(resource: Resource) -> bool:
    """Return True if the cluster has ever been ready, so that it is no longer bootstrapping."""
    return ever_true(resource, "Ready")


def ever_true(resource: Resource, kind: str) -> bool:
    previous = previous_condition(resource, kind)
    return previous is not None and previous["reason"] != "Forming"
