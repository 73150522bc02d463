"""Ensures that all serving cache nodes have the same CACHE_PEERS.

Each node uses that list to compute a key's home: the node that orders the key's writes. With
different lists, two nodes could both act as the home of one key and serve stale values.

A node therefore starts serving only when every reachable cache node, even one that is not on its
list, has the same list. A node that is already serving ignores a newcomer with a different list.
When a node's own list changes, it empties and restarts its cache.
"""

import time
from collections.abc import Collection, Iterable
from typing import Final

from dss.server.transport.ports import CacheList, Transport

POLL_INTERVAL_S: Final = 0.02
"""How often a node checks a condition that it waits for during startup or shutdown."""


def make_peer_list(nodes: Iterable[str]) -> CacheList:
    """Return the list of cache nodes to announce to peers, timestamped with the current time."""
    return CacheList(",".join(sorted(nodes)), time.time_ns() // 1_000_000)


class PeerListAgreement:
    """Decides when a cache node may start serving, by comparing its peer list with other nodes'.

    Create a new instance whenever this node's peer list (CACHE_PEERS) changes.

    Args:
        node_id: this node. If it is not in `nodes`, it never starts.
        nodes: the nodes on this node's list.
        own_list: the list as announced to other nodes. An empty list is compatible with any list.
        previous_nodes: the nodes on this node's previous list.
    """

    def __init__(
        self,
        transport: Transport,
        node_id: str,
        nodes: Collection[str],
        own_list: CacheList,
        lease_ms: int,
        previous_nodes: Iterable[str] = (),
    ) -> None:
        now = time.monotonic()
        self.started = False
        self._transport = transport
        self._others = frozenset(nodes) - {node_id}
        self._removed_reason = (
            "" if node_id in nodes else f"{node_id} is no longer in CACHE_PEERS: stop it"
        )
        self._own_list = own_list
        self._lease_s = lease_ms / 1_000
        self._start_without_peers_at = now + self._lease_s
        self._changed = dict.fromkeys(node for node in previous_nodes if node != node_id)
        """The nodes that have had a different CACHE_PEERS list. Cached copies that they granted
        under that list may still be readable.
        """
        self._old_copies_expire_at = now + 2 * self._lease_s if self._changed else now

    def conflicting_list(self, node_id: str) -> CacheList | None:
        """Return the peer list of a connected node if it differs from ours, or else None."""
        peer = self._transport.peer(node_id)
        if peer is None or not peer.cache_list.nodes or not self._own_list.nodes:
            return None
        return peer.cache_list if peer.cache_list.nodes != self._own_list.nodes else None

    def problem(self) -> str:
        """Return the reason why the peer lists prevent this node from serving, or "" if none."""
        if self._removed_reason:
            return self._removed_reason
        for node_id in self._transport.links():
            peer_list = self.conflicting_list(node_id)
            if peer_list is not None:
                return (
                    f"CACHE_PEERS has {self._own_list.nodes} here, and {peer_list.nodes} on "
                    f"{node_id}: this node will serve once all cache nodes have the same list"
                )
        return ""

    def can_start(self) -> bool:
        """Return True if this node may start serving now.

        No node may still hold values that it cached under a different CACHE_PEERS list. If all
        other nodes are connected and have this node's list, that is certain. If a node is
        unreachable, this node instead waits for that node's cached values to expire. The wait is
        `lease_ms`, or twice that if the unreachable node is known to have had a different list.
        """
        now = time.monotonic()
        if self.problem():
            self._changed |= {n: None for n in self._transport.links() if self.conflicting_list(n)}
            self._old_copies_expire_at = now + 2 * self._lease_s
            return False
        unreachable = {
            n for n in {*self._others, *self._changed} if self._transport.peer(n) is None
        }
        no_old_copies = now >= self._old_copies_expire_at or unreachable.isdisjoint(self._changed)
        return no_old_copies and (
            unreachable.isdisjoint(self._others) or now >= self._start_without_peers_at
        )

    def must_stop_for(self, node_id: str) -> bool:
        """Return True if this node must stop serving because `node_id` has a conflicting peer list.

        Two nodes can be serving with different lists if one started while the other was
        unreachable. The node with the newer list then stops.
        """
        peer_list = self.conflicting_list(node_id)
        return (
            self.started and peer_list is not None and peer_list.since_ms <= self._own_list.since_ms
        )
