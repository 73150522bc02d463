"""The `spec` of DSSQueue and of DSSUser. As in spec.py, users read the descriptions."""

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, field

from dss.base.limits import NAME_BYTES_MAX, SCOPE_PREFIXES_MAX
from dss.deploy.spec import Name, OverlapSeconds, ScopeRule, SpecSection, TokenRole

QUEUE_KIND: Final = "DSSQueue"
USER_KIND: Final = "DSSUser"
KEPT_IF_REMOVED: Final = ("ordered", "partitions")
"""The settings that removal from a DSSQueue does not reset, because messages may depend on them."""


def camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(map(str.title, others))


class ResourceSpec(SpecSection, frozen=True, kw_only=True):
    """The reference to a DSSCluster."""

    cluster: Annotated[Name, Meta(min_length=1, description="The DSSCluster's name.")] = ""
    cluster_namespace: Annotated[
        Name,
        Meta(
            description="The DSSCluster's namespace, if it is another one. The cluster must then "
            "list this resource's namespace in auth.namespaces."
        ),
    ] = ""


class DSSQueueSpec(ResourceSpec, frozen=True, kw_only=True):
    """A queue of a DSSCluster, and its settings."""

    queue_name: Annotated[
        str,
        Meta(max_length=NAME_BYTES_MAX, description="The queue's name. Empty means metadata.name."),
    ] = ""
    reclaim: Annotated[
        Literal["Retain", "Delete"],
        Meta(description="With Delete, deleting this resource deletes the queue and its messages."),
    ] = "Retain"
    settings: dict[str, Any] = field(default_factory=dict)
    """The fields of `QueueSettings`, in camelCase."""


class RotationSpec(SpecSection, frozen=True, kw_only=True):
    """How applications move to a new token."""

    overlap_seconds: Annotated[
        OverlapSeconds | None,
        Meta(
            description="The minimum time for which a replaced token stays valid. 0 revokes it "
            "even if pods still use it. If absent, the cluster's auth.overlapSeconds applies."
        ),
    ] = None
    restart_workloads: Annotated[
        bool,
        Meta(
            description="When the Secret changes, restart the Deployments, StatefulSets and "
            "DaemonSets that take environment variables from it."
        ),
    ] = True


class DSSUserSpec(ResourceSpec, frozen=True, kw_only=True):
    """An application's access to a DSSCluster."""

    secret_name: Annotated[
        Name, Meta(description="The Secret to generate. Empty means metadata.name.")
    ] = ""
    role: Annotated[TokenRole, Meta(description="The token's role.")] = "client"
    allow: Annotated[
        Annotated[list[ScopeRule], Meta(max_length=SCOPE_PREFIXES_MAX)] | None,
        Meta(description="The token's scope. If absent, it is all that the namespace may use."),
    ] = None
    rotation: RotationSpec = RotationSpec()
