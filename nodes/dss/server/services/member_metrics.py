"""The `dss_member_*` metrics, through which a node names the members that are missing.

Prometheus does not discover a pod without an address, so only the pod's peers can report it.
"""

from collections.abc import Callable

from dss.server.config.nodes import NodeConfig
from dss.server.observe.metrics import Registry, Samples
from dss.server.services.peer_lists import PeerLists
from dss.server.transport.ports import Transport


def register(
    registry: Registry, nodes: Callable[[], NodeConfig], lists: PeerLists, links: Transport
) -> None:
    """Register the metrics. `nodes` returns the settings with the members that the node knows."""

    def up() -> Samples:
        known = lists.applied_to(nodes(), links)
        return {
            (peer.id,): int(peer.id == known.node_id or links.peer(peer.id) is not None)
            for peer in known.peers
        }

    def joining() -> Samples:
        return dict.fromkeys(up(), 0) | {(node_id,): 1 for node_id in lists.joining}

    registry.gauge(
        "dss_member_up",
        "1 for this node and each node that is connected to it; 0 for the cluster's other nodes.",
        up,
        ("member",),
    )
    registry.gauge(
        "dss_member_joining",
        "1 for a node that was added to this role's peer list, and has not connected yet.",
        joining,
        ("member",),
    )
