"""The ownership lease: how long a cache node may assume that no other node serves its keys.

Theory of operation
-------------------

Each node is the *home* of some keys: it serves them, and tracks which nodes cache them. If a
network partition cuts a home off, a peer can take over its keys (takeover.py), and the home may not
learn of the takeover. A home therefore allows caching only while it holds its ownership lease.
Without that lease, it grants no cached copies, does not extend the leases on existing copies, and
does not read its own copies.

Either of the following renews the ownership lease. The new period counts from the time at which the
home *sent* the check or heartbeat.

* The home sends an OwnershipCheck to every other cache node, and each replies that it has not
  started to take over the home's keys.
* A heartbeat succeeds. A heartbeat is a write to the home's first hash slot in the backing store
  (Redis or SQLite), and it fails if another process owns that slot. The home sends heartbeats when
  a peer does not reply. That peer can see them in the store, and so knows that the home is alive.

A home thus keeps its lease if it cannot reach a peer, or cannot reach the backing store, but not if
both are unreachable. Without the lease, the home still serves requests, directly from the backing
store (directory.py).

Only a heartbeat can restore an expired lease. The peers' replies are not enough, because a peer
that took over the keys may have restarted since, and would not remember its takeover.

Without the lease, the home cannot rule out that a peer has taken over the keys and written them.
The backing store may not reveal this, because it can lose the record of a takeover. When the lease
expires, the home therefore marks all values that it has read from the store as possibly stale. It
repeats this once per lease period until the lease is restored. This interval is short enough,
because a peer that takes over waits for one lease period before its first write.

A peer that has never met this process must still know how long to wait. A lease that is longer
than the default therefore begins only once the lock nodes have recorded its length.
"""

from collections.abc import Iterable

from dss.server.common import internal_limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    Effect,
    Heartbeat,
    HeartbeatResult,
    LinkUp,
    Send,
)
from dss.server.core.mesi.leases import less_margin_ms
from dss.server.core.mesi.messages import OwnershipCheck

NEVER_MS = -FOREVER_MS


class OwnershipLease:
    """Renews a node's ownership lease, which guarantees that no other node serves its keys.

    While the lease is expired, the node still serves its keys, but lets no node cache them.

    Args:
        own: the coherence directory of the keys whose home is this node.
        peers: the ids of all other cache nodes.
        lease_ms: the length of the ownership lease, which equals that of the leases on cached
            copies.
        out: the list to which messages and heartbeats to send are appended.
    """

    def __init__(
        self,
        own: Directory,
        agent: Agent,
        peers: Iterable[str],
        lease_ms: int,
        now_ms: int,
        out: list[Effect],
    ) -> None:
        self._own = own
        self._agent = agent
        self._lease_ms = lease_ms
        self._confirmed_ms = dict.fromkeys(peers, NEVER_MS)
        """The send time of the latest OwnershipCheck that each peer has confirmed."""
        self.needs_record = (
            bool(self._confirmed_ms) and lease_ms > internal_limits.CACHE_LEASE_MS_DEFAULT
        )
        self._heartbeat_ms = NEVER_MS
        self._ended_ms = NEVER_MS
        """The time at which the ownership lease last expired."""
        self._distrust_at_ms = now_ms
        """While the ownership lease is expired, the next time at which the directory must stop
        relying on the values that it has read from the backing store, because another node may have
        overwritten them.
        """
        self._replaced = False
        self._links: dict[str, None] = {}
        self._due_ms = now_ms
        self._out = out
        self.until_ms = 0
        self._own.set_trusted(False)
        self._recompute(now_ms)

    # --- queries ----------------------------------------------------------------------------

    def next_deadline_ms(self) -> int:
        return min(self._due_ms, self.until_ms if not self._own.uncached else FOREVER_MS)

    # --- events -----------------------------------------------------------------------------

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        self._links[event.peer] = None
        self._send_check(event.peer, now_ms)

    def on_link_down(self, peer: str) -> None:
        self._links.pop(peer, None)

    def on_ownership_ack(self, peer: str, sent_ms: int, now_ms: int) -> None:
        """Record that `peer` confirmed that it is not taking over this node's keys.

        `sent_ms` is the time at which this node asked for the confirmation (OwnershipCheck).
        """
        if sent_ms > self._confirmed_ms.get(peer, FOREVER_MS):
            self._confirmed_ms[peer] = sent_ms
            self._recompute(now_ms)

    def on_heartbeat_result(self, event: HeartbeatResult, now_ms: int) -> None:
        """Handle the result of this node's heartbeat write to the backing store.

        A successful write extends the ownership lease: the time during which no other node can
        serve this node's keys. If another process has already taken over the keys, stop serving
        them.
        """
        if event.lost or (self._replaced and not self._own.left):
            self._own.withdraw("another process serves these keys", now_ms)
            self._agent.expire_own_copies()
        elif event.sent_ms > self._heartbeat_ms:
            self._heartbeat_ms = event.sent_ms
            self._recompute(now_ms)

    def on_lease_recorded(self, now_ms: int) -> None:
        self.needs_record = False
        self._recompute(now_ms)

    def on_replaced(self, now_ms: int) -> None:
        """Prepare to stop serving, because a peer has announced that it took over this node's keys.

        This node must stop even if the backing store still lists it as the keys' owner, because the
        other nodes now send their requests to that peer.

        Before it stops, this node writes one heartbeat to the backing store and waits for the
        result. If the store was rolled back, it may list an earlier process of this node as the
        owner. The cache service would mistake that for a second process running with this node's
        id. The heartbeat records the current process instead.
        """
        self._replaced = True
        self._send_heartbeat(now_ms)

    def on_tick(self, now_ms: int) -> None:
        """Renew the ownership lease, which guarantees that no other node serves this node's keys.

        Three times per lease period, ask all peers to confirm that they are not taking over the
        keys. If a peer is disconnected or slow to confirm, also write a heartbeat to the backing
        store. Write one too if the lease has expired, because only a heartbeat can restore it.
        """
        if now_ms < self._due_ms:
            return
        # A peer with the default lease must not take this node for dead.
        period_ms = min(self._lease_ms, internal_limits.CACHE_LEASE_MS_DEFAULT)
        for peer in () if self._own.withdrawal_reason else self._links:
            self._send_check(peer, now_ms)
        missing = len(self._links) < len(self._confirmed_ms)
        oldest_ms = min(self._confirmed_ms.values(), default=now_ms)
        unsure = self._replaced or self._own.uncached
        if missing or unsure or oldest_ms <= now_ms - period_ms // 2:
            self._send_heartbeat(now_ms)
        self._due_ms = now_ms + max(1, period_ms // 3)
        if not self._confirmed_ms:
            self._recompute(now_ms)

    def expire_if_due(self, now_ms: int) -> None:
        """Disable caching of this node's keys if a peer may have taken them over.

        That is possible once this node's ownership lease has expired. Call this before each batch
        of events.
        """
        if now_ms < self.until_ms:
            return
        if not self._own.uncached:
            self._own.set_trusted(False)
            self._ended_ms = self._distrust_at_ms = now_ms
        if now_ms >= self._distrust_at_ms:
            self._own.distrust_entries()
            self._distrust_at_ms = now_ms + less_margin_ms(self._lease_ms)

    # --- steps ------------------------------------------------------------------------------

    def _send_check(self, peer: str, now_ms: int) -> None:
        self._out.append(Send(peer, OwnershipCheck(self._own.epoch, self._own.boot, now_ms)))

    def _send_heartbeat(self, now_ms: int) -> None:
        own = self._own
        if own.has_slots and not (own.withdrawal_reason or own.left):
            slot, version = own.next_heartbeat()
            self._out.append(Heartbeat(slot, version, now_ms))

    def _recompute(self, now_ms: int) -> None:
        if self._own.withdrawal_reason or self.needs_record:
            return
        since_ms = self._heartbeat_ms
        if self._heartbeat_ms >= self._ended_ms:
            since_ms = max(since_ms, min(self._confirmed_ms.values(), default=FOREVER_MS))
        self.until_ms = min(FOREVER_MS, since_ms + less_margin_ms(self._lease_ms))
        if now_ms < self.until_ms:
            self._own.set_trusted(True)
            # A node without peers may get one while it is paused, so its copies expire too.
            alone_ms = now_ms + internal_limits.CACHE_DISPLACED_MS
            self._agent.on_ownership_lease(
                self.until_ms if self._confirmed_ms else alone_ms, now_ms
            )
