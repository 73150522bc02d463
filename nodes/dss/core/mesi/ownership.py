"""The ownership lease: how long a home may assume that no other node serves its keys.

Theory of operation
-------------------

A partitioned home can be replaced without noticing (takeover.py). It therefore grants copies,
extends copy leases and reads its own copies only while it holds its ownership lease. Either of two
confirmations renews the lease, counted from the time at which the request was *sent*:

* Every other cache node replies to an OwnershipCheck that it has not started a takeover.
* A heartbeat succeeds. This is a write to the home's first slot in the backing store, which fails
  if another process owns the slot. The home sends heartbeats when a peer does not reply. They also
  show that peer that the home is alive.

A home thus keeps caching if it loses a peer or the backing store, but not if it loses both. Without
the lease, the home keeps serving in uncached mode (directory.py). Only a heartbeat can restore an
expired lease, because a node that took over may have restarted and forgotten that.

The backing store may lose the record of a takeover too. The home therefore distrusts everything
that it has read when the lease expires, and again after every lease period without one. That is
often enough, because a successor waits for one lease before its first write.
"""

from __future__ import annotations

from collections.abc import Iterable

from dss.core.mesi.agent import Agent
from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import FOREVER_MS, Effect, Heartbeat, HeartbeatResult, LinkUp, Send
from dss.core.mesi.leases import less_margin_ms
from dss.core.mesi.messages import OwnershipCheck

NEVER_MS = -FOREVER_MS


class OwnershipLease:
    """Renews one home's ownership lease, and switches its directory to uncached when it expires.

    Args:
        own: the directory of this node's own keys.
        peers: the ids of all other cache nodes.
        lease_ms: the length of the ownership lease, which equals that of a copy lease.
        out: the list to which outgoing effects are appended.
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
        self._heartbeat_ms = NEVER_MS
        self._ended_ms = NEVER_MS
        """The time at which the ownership lease last expired."""
        self._distrust_at_ms = now_ms
        """While there is no lease, the next time at which the directory's entries are distrusted.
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
        if event.supports_failover:
            self._links[event.peer] = None
            self._send_check(event.peer, now_ms)
        else:
            self._links.pop(event.peer, None)

    def on_link_down(self, peer: str) -> None:
        self._links.pop(peer, None)

    def on_ownership_ack(self, peer: str, sent_ms: int, now_ms: int) -> None:
        """Record that `peer` confirmed the OwnershipCheck sent at `sent_ms`."""
        if sent_ms > self._confirmed_ms.get(peer, FOREVER_MS):
            self._confirmed_ms[peer] = sent_ms
            self._recompute(now_ms)

    def on_heartbeat_result(self, event: HeartbeatResult, now_ms: int) -> None:
        """Extend the lease after a heartbeat, or withdraw if this home has been replaced."""
        if event.lost or (self._replaced and not self._own.left):
            self._own.withdraw("another process serves these keys", now_ms)
            self._agent.expire_own_copies()
        elif event.sent_ms > self._heartbeat_ms:
            self._heartbeat_ms = event.sent_ms
            self._recompute(now_ms)

    def on_replaced(self, now_ms: int) -> None:
        """Prepare to withdraw, because another node has announced that it serves this home's keys.

        Peers route to that node until this home rejoins with a new boot id. The home must therefore
        withdraw even if the backing store has lost the record of the takeover.

        A heartbeat goes first. A rolled-back store may name an earlier process of this node as the
        owner, and the service would mistake that for a duplicate process that is still running.
        """
        self._replaced = True
        self._send_heartbeat(now_ms)

    def on_tick(self, now_ms: int) -> None:
        """Check all peers three times per lease period, and send a heartbeat if needed."""
        if now_ms < self._due_ms:
            return
        for peer in self._links:
            self._send_check(peer, now_ms)
        missing = len(self._links) < len(self._confirmed_ms)
        oldest_ms = min(self._confirmed_ms.values(), default=now_ms)
        unsure = self._replaced or self._own.uncached
        if missing or unsure or oldest_ms <= now_ms - self._lease_ms // 2:
            self._send_heartbeat(now_ms)
        self._due_ms = now_ms + max(1, self._lease_ms // 3) if self._confirmed_ms else FOREVER_MS

    def expire_if_due(self, now_ms: int) -> None:
        """Disable caching if the lease has expired. This must run before any event of a step."""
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
        if self._own.withdrawal_reason:
            return
        since_ms = self._heartbeat_ms
        if self._heartbeat_ms >= self._ended_ms:
            since_ms = max(since_ms, min(self._confirmed_ms.values(), default=FOREVER_MS))
        self.until_ms = min(FOREVER_MS, since_ms + less_margin_ms(self._lease_ms))
        if now_ms < self.until_ms:
            self._own.set_trusted(True)
            self._agent.on_ownership_lease(self.until_ms, now_ms)
