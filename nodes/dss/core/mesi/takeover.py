"""Unplanned failover: a peer takes over the keys of a cache node that crashed or is partitioned.

Theory of operation
-------------------

The failed node H is the *home* of those keys: the node that normally serves them and tracks their
cached copies. The keys are grouped into hash slots, and the backing store (Redis or SQLite) records
each slot's owner. A peer G replaces H in these steps:

1. G suspects that H has failed, because their link is down or H has not sent its periodic
   OwnershipCheck message for one lease period.
2. G probes (reads) the record of H's first hash slot in the backing store. H's heartbeats raise the
   sequence number in that record. If the number keeps changing, H is alive and keeps its keys.
3. Otherwise G records itself as the owner of H's slots. From then on, the backing store refuses H's
   operations.
4. G broadcasts HomeFailed, and the other nodes drop their cached copies of H's keys.
5. G waits until H's ownership lease (ownership.py) has expired, and no cached copy of H's keys is
   readable.
6. G probes once more to confirm that it still owns H's first slot.
7. G serves H's keys, as it would after a graceful shutdown (handover.py).

The wait in step 5 prevents stale reads, and lasts up to two lease periods. H may keep granting
cached copies for one period after it last renewed its ownership lease. Those copies stay readable
for a second period. G skips the second period if every other node has acknowledged HomeFailed.

Step 6 is needed because the backing store can lose data. If the store loses the record that G owns
the first slot, H's next heartbeat makes H the owner again. H's ownership lease and the cached
copies then stay valid, despite the wait. G never restores a lost record. So if G still owns the
slot after the wait, the store must have refused all of H's heartbeats in the meantime.

G does not need to repeat that probe later, because an expired copy never becomes readable again. To
grant a new copy, H would have to own the key's slot, and the store lets only one node own a slot.

Several peers may suspect H at once. To avoid a race, they are ordered by name, starting after H's
name and wrapping around. Before it takes over, each peer waits one lease period longer than the
previous peer. If two peers still race, the backing store gives each slot to only one of them.

If H is alive and finds its slots taken, it rejoins the cluster as if it had restarted, with a new
boot id (the random id of a process).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dss.core.mesi.effects import (
    FOREVER_MS,
    Effect,
    LinkUp,
    ProbeResult,
    ProbeSlot,
    Send,
    SlotsTakenOver,
    TakeOverSlots,
)
from dss.core.mesi.leases import with_margin_ms
from dss.core.mesi.messages import HomeFailed, HomeFailedAck, OwnershipAck, OwnershipCheck

FAILOVER_WAIT_LEASES: Final = 4
"""How long requests for a failed node's keys wait for another node to take them over, as a multiple
of the lease length.
"""


class WatchedHome:
    """What this node knows about a peer's liveness, and how far a takeover of its keys has got."""

    __slots__ = (
        "acquired_ms",
        "boot",
        "due_ms",
        "lease_ms",
        "probed_ms",
        "readers",
        "sequence",
        "sequences",
        "since_ms",
        "suspected",
        "taking_over",
    )

    def __init__(self, boot: str, now_ms: int, lease_ms: int) -> None:
        self.boot = boot
        self.lease_ms = lease_ms
        self.due_ms = now_ms + lease_ms
        """The time at which to next check the peer's heartbeat in the backing store, or FOREVER_MS
        if the peer no longer needs to be watched.
        """
        self.suspected = False
        self.sequence = 0
        self.since_ms = 0
        """The time at which the peer's heartbeat counter, `sequence`, was last seen to change."""
        self.probed_ms = 0
        """The time at which the last check of the peer's heartbeat returned."""
        self.taking_over = False
        """True once this node has started to take over the peer's keys. It then no longer confirms
        the peer's OwnershipChecks, so that the peer's ownership lease expires.
        """
        self.acquired_ms = 0
        """The time at which this node acquired the peer's hash slots. The wait for the peer's
        leases to expire is counted from then.
        """
        self.sequences: dict[int, int] = {}
        """The hash slots acquired from the peer, with their sequence numbers. Empty except while
        this node waits for the peer's leases to expire.
        """
        self.readers: dict[str, None] = {}
        """The nodes that may still read cached copies granted by the failed peer, because they have
        not acknowledged the HomeFailed announcement.
        """

    @property
    def is_watched(self) -> bool:
        """True if this node may still need to probe the peer's hash slot in the backing store.

        Before a takeover, probes show whether the peer still writes heartbeats. After this node has
        taken the slots, a probe confirms that it still owns them before it starts serving.
        """
        return not self.taking_over or bool(self.sequences)


class TakeoverMonitor:
    """Watches the other cache nodes, and takes over the keys of one that has failed.

    Args:
        peers: the ids of all other cache nodes.
        lease_ms: this node's configured lease length.
        out: the list to which messages and backing store operations are appended.
    """

    def __init__(
        self, me: str, epoch: int, peers: Iterable[str], lease_ms: int, out: list[Effect]
    ) -> None:
        self._me = me
        self._epoch = epoch
        self._peers = tuple(peers)
        self._lease_ms = lease_ms
        self._homes: dict[str, WatchedHome] = {}
        self._linked: dict[str, None] = {}
        self._slots: dict[str, int] = {}
        """For each node whose keys are being taken over, the hash slot that it writes heartbeats to
        (its first slot).
        """
        self._begun: dict[str, str] = {}
        """Maps each node whose keys are being taken over to the boot id of its failed process."""
        self._stopped = False
        self._out = out

    # --- queries ----------------------------------------------------------------------------

    def next_deadline_ms(self) -> int:
        due_ms = FOREVER_MS
        if self._stopped:
            return due_ms
        for home in self._homes.values():
            if home.is_watched:
                due_ms = min(due_ms, home.due_ms)
        return due_ms

    def has_begun(self, home: str, boot: str) -> bool:
        """Return True if this node began to take over the keys of `home` because it had failed.

        `boot` identifies the failed process. A handover during a graceful shutdown does not count.
        """
        return self._begun.get(home) == boot

    # --- events -----------------------------------------------------------------------------

    def on_slots_taken_over(self, event: SlotsTakenOver, now_ms: int) -> bool:
        """Start waiting for a failed node's leases to expire, after taking over its hash slots.

        Return True if the wait has started. Return False if the failed node has restarted, or if
        this node did not get the slot to which the failed node writes its heartbeats. A node that
        can still write heartbeats can keep renewing its leases.
        """
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot:
            return False  # the home has restarted and will acquire its slots again
        if not event.sequences and not home.acquired_ms:
            del self._begun[event.home]
            home.taking_over = False  # another process owns the slots
            return False
        if self._slots[event.home] not in event.sequences:
            return False  # the store lost the first slot, so the home may own it again
        home.acquired_ms, home.sequences = now_ms, event.sequences
        home.due_ms = self._safe_at_ms(home)
        # Announce the failure only now. Peers treat the home as failed until it restarts, which
        # would be wrong if it had kept its slots.
        for peer in self._linked:
            if peer != event.home:
                self._out.append(Send(peer, HomeFailed(self._epoch, event.home, home.boot)))
        return True

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        if not event.supports_failover:
            self._homes.pop(event.peer, None)
            self._linked.pop(event.peer, None)
            return
        self._linked[event.peer] = None
        home = self._homes.get(event.peer)
        if home is None or home.boot != event.boot:
            home = self._homes[event.peer] = WatchedHome(event.boot, now_ms, self._lease_ms)
        if not home.taking_over:
            self._mark_alive(home, now_ms)

    def on_link_down(self, peer: str, now_ms: int) -> None:
        self._linked.pop(peer, None)
        home = self._homes.get(peer)
        if home is not None and not home.taking_over:
            home.suspected, home.due_ms = True, now_ms

    def on_lease_length(self, peer: str, lease_ms: int) -> None:
        """Record the length of the leases that `peer` grants on cached copies of its keys.

        If this node takes over those keys, it must wait for such leases to expire.
        """
        home = self._homes.get(peer)
        if home is not None:
            home.lease_ms = lease_ms

    def on_ownership_check(
        self, peer: str, boot: str, message: OwnershipCheck, now_ms: int
    ) -> None:
        home = self._homes.get(peer)
        if home is None or home.boot != boot or home.taking_over:
            return
        self._mark_alive(home, now_ms)
        self._out.append(Send(peer, OwnershipAck(self._epoch, boot, message.sent_ms)))

    def on_probe_result(self, event: ProbeResult, now_ms: int) -> None:
        """Handle the result of reading a suspected node's heartbeat from the backing store.

        If the node has written no heartbeat for long enough, start taking over its keys.
        """
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot or home.taking_over or not home.suspected:
            return
        paused = now_ms - home.probed_ms >= 2 * self._lease_ms // 3
        home.probed_ms = now_ms
        if not event.sequence:
            home.due_ms = FOREVER_MS  # another process already owns the slot
        elif paused or event.sequence != home.sequence:
            # After a gap in the probes, restart the timer: the home may have lost the store too.
            home.sequence, home.since_ms = event.sequence, now_ms
        elif now_ms - home.since_ms >= self._stall_timeout_ms(event.home):
            home.taking_over = True
            self._begun[event.home] = event.home_boot
            self._slots[event.home] = event.slot
            home.readers = {peer: None for peer in self._peers if peer != event.home}
            self._out.append(TakeOverSlots(event.home, event.home_boot))

    def on_final_probe(self, event: ProbeResult, now_ms: int) -> dict[int, int] | None:
        """Decide whether this node may serve the hash slots that it took from a failed node.

        `event` is a read of the backing store, which shows whether this node still owns the slot to
        which the failed node wrote its heartbeats. The read counts only if it was sent after the
        failed node's leases expired. Return None if it is too early to decide. Otherwise return the
        slots to serve, each with the number above which its new versions start.

        An empty dict means that this node has lost the heartbeat slot, so the supposedly failed
        node may be alive. The caller must still announce the failover, because the peers already
        treat that node as failed. The announcement makes that node rejoin the cluster.
        """
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot or not home.sequences:
            return None
        if event.sent_ms < self._safe_at_ms(home):
            return None
        if event.own_sequence not in (0, home.sequences[event.slot]):
            # An attempt that had timed out was applied late. The home may have sent a heartbeat
            # before it, so the wait starts again.
            home.sequences = home.sequences | {event.slot: event.own_sequence}
            home.acquired_ms = now_ms
            home.due_ms = self._safe_at_ms(home)
            return None
        sequences, home.sequences = home.sequences, {}
        return sequences if event.own_sequence else {}

    def stop(self) -> None:
        """Stop checking the other nodes' heartbeats, because this node is shutting down."""
        self._stopped = True

    def on_home_failed_ack(self, peer: str, message: HomeFailedAck) -> None:
        """Record that `peer` has dropped its cached copies of a failed node's keys.

        Once all peers have done so, this node does not have to wait for those copies to expire.
        That shortens the takeover by one lease period.
        """
        home = self._homes.get(message.home)
        if home is None or home.boot != message.home_boot or not home.sequences:
            return
        home.readers.pop(peer, None)
        home.due_ms = self._safe_at_ms(home)

    def on_tick(self, now_ms: int) -> None:
        for name, home in self._homes.items():
            if now_ms < home.due_ms or not home.is_watched or self._stopped:
                continue
            home.suspected, home.due_ms = True, now_ms + max(1, self._lease_ms // 3)
            self._out.append(ProbeSlot(name, home.boot, now_ms))

    # --- steps ------------------------------------------------------------------------------

    def _mark_alive(self, home: WatchedHome, now_ms: int) -> None:
        """Stop suspecting that the peer `home` has failed.

        The peer becomes a suspect again if its periodic OwnershipCheck messages stop for one lease
        period.
        """
        home.suspected, home.sequence = False, 0
        home.due_ms = now_ms + max(home.lease_ms, self._lease_ms)

    def _safe_at_ms(self, home: WatchedHome) -> int:
        leases = 2 if home.readers else 1
        return home.acquired_ms + leases * with_margin_ms(home.lease_ms)

    def _stall_timeout_ms(self, home: str) -> int:
        """Return how long the heartbeat of `home` must stall before this node takes over its keys.

        The nodes that could take over are ranked by name, so that they do not race. The first node
        waits for two missed heartbeats, and each later node waits one lease period longer than the
        previous node.
        """
        others = [peer for peer in (self._me, *self._linked) if peer != home]
        rank = sorted(others, key=lambda peer: (peer < home, peer)).index(self._me)
        return 2 * self._lease_ms // 3 + rank * self._lease_ms
