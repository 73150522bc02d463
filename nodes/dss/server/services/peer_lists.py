"""Reloads the peer lists when their files change.

The cache peer list defines which nodes are cache nodes. For lock and queue nodes, the cluster
metadata defines membership instead. The lock and queue peer lists are reloaded only to detect
removed nodes, so that clients are not directed to nodes that have been shut down permanently.
"""

from collections.abc import Callable
from functools import partial

import msgspec

from dss.server.config.config import parse_watched
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.config.variables import PEER_LISTS
from dss.server.services.watched_file import WatchedFile
from dss.server.transport.ports import Transport

Peers = tuple[NodeSpec, ...]


class PeerLists:
    """The current contents of this node's lock, queue and cache peer lists."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._lists: dict[str, Peers] = {name: getattr(config, name.lower()) for name in PEER_LISTS}
        self.joining: set[str] = set()
        """The nodes of this node's role that a reload added, and that have not connected since."""

    def watch(self, links: Transport, cache_changed: Callable[[Peers], None]) -> list[WatchedFile]:
        """Return a watcher for each peer list that was read from a file.

        `cache_changed` is called with the new list whenever the cache peers change.
        """

        def on_change(name: str, path: str, text: str) -> bool:
            peers = parse_watched(name, path, text)
            if peers == self._lists[name]:
                return False
            if PEER_LISTS[name] == self._config.role:
                established = {peer.id for peer in self._lists[name]} - self.joining
                added = {peer.id for peer in peers} - established - {self._config.node_id}
                self.joining = {node_id for node_id in added if links.peer(node_id) is None}
            self._lists[name] = peers
            if name == "CACHE_PEERS":
                cache_changed(peers)
            return True

        def on_link(node_id: str, up: bool, reason: str) -> None:
            if up:
                self.joining.discard(node_id)

        links.on_link(on_link)
        paths = {name: getattr(self._config, f"{name.lower()}_file") for name in PEER_LISTS}
        return [
            WatchedFile(n, path, partial(on_change, n, path)) for n, path in paths.items() if path
        ]

    def applied_to(self, known: NodeConfig, links: Transport) -> NodeConfig:
        """Return the node configuration `known`, updated with the current peer lists.

        The cache peer list is replaced as a whole. The lock and queue peer lists only lose nodes: a
        node is omitted if it is no longer in the reloaded lists and is not connected.
        """
        listed = {known.node_id, *(peer.id for peers in self._lists.values() for peer in peers)}
        gone = {p.id for p in self._config.peers if p.id not in listed and not links.peer(p.id)}
        return msgspec.structs.replace(
            known,
            raft_peers=tuple(peer for peer in known.raft_peers if peer.id not in gone),
            queue_nodes=tuple(peer for peer in known.queue_nodes if peer.id not in gone),
            cache_peers=self._lists["CACHE_PEERS"],
        )
