"""What a cluster's task passes to the task that reconciles its DSSQueues and DSSUsers."""

import msgspec

from dss.base.redaction import repr_without
from dss.deploy.kube import ClusterRef
from dss.deploy.kube.tls import BUNDLE, bundle_name
from dss.deploy.spec import AuthSpec
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.tokens import DeclaredTokens
from dss_operator.clients.node_client import NodeClient


class ClusterView(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster as its last reconcile found it."""

    ref: ClusterRef
    auth: AuthSpec
    partitions: int
    ca_bundle: str
    addresses: dict[str, str]
    """The pod IP address of each ready member."""
    nodes: NodeClient
    token: str
    tokens: DeclaredTokens

    def __repr__(self) -> str:
        return repr_without(self, "token")


def view_of(
    context: ReconcileContext, nodes: NodeClient, tokens: DeclaredTokens | None
) -> ClusterView | None:
    """Return the view of a cluster, or None if it is paused or has never been ready."""
    if tokens is None or context.spec.paused or not context.ever_ready:
        return None
    return current_view(context, nodes, tokens)


def current_view(
    context: ReconcileContext, nodes: NodeClient, tokens: DeclaredTokens
) -> ClusterView:
    """Return the view of a cluster, even if its nodes have not started."""
    bundle = context.observed.owned.get(("ConfigMap", bundle_name(context.ref.name)), {})
    queue = context.status.get("queue", {})
    return ClusterView(
        ref=context.ref,
        auth=context.spec.auth,
        partitions=queue.get("partitions", context.spec.queue.partitions),
        ca_bundle=(bundle.get("data") or {}).get(BUNDLE, ""),
        addresses=context.addresses(),
        nodes=nodes,
        token=context.token,
        tokens=tokens,
    )
