"""A cache node's routing table: whether a key is served by its home node or by a replacement.

The table may be out of date without harm. A node that does not serve a key refuses the request
without effect (`Refuse.should_retry`), and the requester sends it again.
"""

from dss.server.core.mesi.effects import LinkUp
from dss.server.core.mesi.owners import UNKNOWN_BOOT


class Routes:
    """One node's view of which peers are reachable, and of who serves each peer's keys.

    Args:
        me: this node's id.
        boot: this process's boot id.
        discovery_until_ms: until this time, requests wait for nodes that have not connected yet.
    """

    def __init__(self, me: str, boot: str, discovery_until_ms: int) -> None:
        self._me = me
        self.boots: dict[str, str] = {me: boot}
        self.reachable: dict[str, bool] = {me: True}
        self.silent: dict[str, int] = {}
        """The nodes whose link is up but drops at least one direction, and since when."""
        self.elsewhere: dict[str, tuple[str, int]] = {}
        """Maps a home to the unreachable node that serves its keys, and when that news expires."""
        self.has_yielded = False
        """True while this node alone lacks the backing store, and has no ownership lease."""
        self.refused: dict[str, None] = {}
        """The homes whose successor has refused a key since it announced the failover."""
        self._discovery_until_ms = discovery_until_ms
        self.keys_moved = False
        """Set when a node's keys may have moved to another node, and cleared by its reader."""
        self._successors: dict[str, str] = {}
        """Maps each node that is down to the node that has taken over its keys."""
        self._serving: dict[str, str] = {}
        """Maps each node to the boot id from its latest announcement that it is ready to serve.
        """
        self._failover_until_ms: dict[str, int] = {}
        self._left: dict[str, str] = {}
        """Maps each node to the boot id of its last process that shut down or failed. Values that
        arrive from that process are not cached.
        """

    def node_of(self, home: str) -> str:
        """Return the node to which requests for the keys of `home` should be sent."""
        return self._successors.get(home, home)

    def serves_own_keys(self) -> bool:
        """Return True if this node's requests for its own keys go to its own directory."""
        me = self._me
        return self.reachable[me] and not self.has_yielded and me not in self._successors

    def homes_at(self, node: str) -> list[str]:
        """Return the other homes whose keys are routed to `node`."""
        return [home for home, at in self._successors.items() if at == node]

    def is_usable(self, node: str) -> bool:
        return bool(self.reachable.get(node)) and node not in self.silent

    def unreachable_owner(self, home: str, now_ms: int) -> str:
        """Return the live node that serves the keys of `home` if it is unreachable, or else ""."""
        node, until_ms = self.elsewhere.get(home, ("", 0))
        return node if now_ms < until_ms and not self.is_usable(node) else ""

    def serving_boot(self, home: str) -> str:
        """Return the last process of `home` that announced that it serves, or ""."""
        return self._serving.get(home, "")

    def is_serving(self, home: str) -> bool:
        """Return True if `home` is reachable, and its latest announcement is that it serves."""
        if not self.is_usable(home) or home in self._successors or self.has_left(home):
            return False
        return self._serving.get(home) == self.boots[home]

    def is_expected(self, home: str, now_ms: int) -> bool:
        """Return True if some node is expected to serve the keys of the unreachable `home` soon.

        Either `home` has not connected yet and still may, or a peer may be taking over its keys.
        """
        is_new = home not in self.reachable and now_ms < self._discovery_until_ms
        return is_new or now_ms < self._failover_until_ms.get(home, 0)

    def expect_failover(self, home: str, until_ms: int) -> None:
        """Note that `home` may have failed, and a peer may take over its keys by `until_ms`."""
        self._failover_until_ms[home] = until_ms

    def has_left(self, home: str) -> bool:
        return self._left.get(home) == self.boots.get(home, "")

    def on_link_up(self, event: LinkUp) -> None:
        self.boots[event.peer] = event.boot
        self.reachable[event.peer] = True
        self.silent.pop(event.peer, None)

    def on_lost(self, node: str) -> None:
        """Mark `node` unreachable. If it was serving keys for other nodes, forget those routes."""
        self.reachable[node] = False
        self._successors = {home: at for home, at in self._successors.items() if at != node}

    def on_leaving(self, home: str) -> None:
        self._left[home] = self.boots[home]

    def may_fail_over(self, home: str, home_boot: str) -> bool:
        """Return True if it is not too late for a peer to take over the keys of node `home`.

        `home_boot` identifies the process that went down. It is too late once a newer process of
        `home` has announced that it is serving the keys, and while that process is reachable.
        """
        boot = self.boots.get(home, "")
        return boot == home_boot or self._serving.get(home) != boot or not self.is_usable(home)

    def on_failover(self, home: str, home_boot: str, node: str) -> bool:
        """Route the keys of `home` to `node`, which has announced that it took them over.

        Return False, and change nothing, if the announcement is stale.
        """
        self.refused.pop(home, None)
        # After a data loss, a later successor may not know which process it replaces.
        is_next = home_boot == UNKNOWN_BOOT and self.has_left(home)
        if not (is_next or self.may_fail_over(home, home_boot)):
            return False
        self.route_to(home, node)
        return True

    def route_to(self, home: str, node: str) -> None:
        self._successors[home] = node
        if node == home:
            del self._successors[home]
        self.elsewhere.pop(home, None)
        self.keys_moved = True

    def on_serving(self, home: str) -> None:
        if self.has_left(home):
            return  # stale: this process sent Serving before it left
        self._serving[home] = self.boots[home]
        self.route_to(home, home)

    def on_refused(self, home: str, node: str) -> bool:
        """Handle a refusal by `node` to serve a key of `home`.

        Return True if the key now routes to a different node, so that a retry can be sent.
        """
        if self._successors.get(home) == node:
            self.refused[home] = None
            if self.is_usable(home) and not self.has_left(home):
                self.route_to(home, home)
        return self.node_of(home) != node
