"""Unplanned failover: a node takes over the keys that no live process serves.

Theory of operation
-------------------

Each node is the *home* of some hash slots. The backing store's record of a home's first slot names
the process that owns them all: the home itself, a *successor*, or none if the record is lost. While
a home H does not serve its keys to a node G, G reconciles with that record. It needs no memory of
earlier links, so the same steps cover a dead successor, a cold start and a lost record:

1. G probes the record, and the heartbeat that its owner writes to the owner's own first slot.
2. If G reaches the owner, G routes H's keys there. If only the heartbeat advances, G refuses the
   keys and names the owner, so that clients go there.
3. If the heartbeat stalls, G takes the first slot from the observed owner by compare-and-swap, and
   the other slots with it. The store then refuses the former owner's operations.
4. G stops confirming H's ownership lease (ownership.py), and broadcasts HomeFailed.
5. G waits until that lease has expired, and no cached copy of H's keys is readable.
6. If a later probe shows that G still owns the first slot, G serves the keys (failover_home.py).

The wait lasts up to two of H's lease periods. H may keep granting copies for one period, and those
stay readable for a second one, except at nodes that have acknowledged HomeFailed. G also waits
after a dead successor, which may have died during its own wait. If neither H nor the record tells G
the length of H's leases, G asks the lock nodes, and assumes the maximum until they know it.

Step 6 is needed because the store can lose data. If it loses G's record, H's next heartbeat makes H
the owner again, and H's lease stays valid. G never restores a lost record, and each takeover has
its own owner name. If G's name is still there after the wait, the store has therefore refused all
of H's heartbeats. An expired copy never becomes readable again, and to grant a new one, H would
have to own the key's slot. A successor that loses a slot starts again at step 1.

If H is alive and finds its slots taken, it rejoins as if it had restarted, with a new boot id.
"""

from dataclasses import dataclass, field
from typing import Final

from dss.base import limits
from dss.server.common import internal_limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    LeasesRecorded,
    LinkUp,
    ProbeResult,
    ProbeSlot,
    Send,
    SlotsAcquired,
    SlotsTakenOver,
)
from dss.server.core.mesi.handover import Handover, Stage
from dss.server.core.mesi.leases import with_margin_ms
from dss.server.core.mesi.messages import (
    FailoverStarted,
    HomeFailed,
    HomeFailedAck,
    OwnershipAck,
    OwnershipCheck,
)
from dss.server.core.mesi.owners import UNKNOWN_BOOT, SlotOwner
from dss.server.core.mesi.ownership import NEVER_MS
from dss.server.core.mesi.peers import Peers

FAILOVER_WAIT_LEASES: Final = 4
"""For how many lease periods requests wait for another node to take over a failed node's keys."""
DEFERENCE_LEASES: Final = 3
"""For how many lease periods a node leaves a takeover to a peer that may finish it sooner."""


@dataclass(slots=True)
class Takeover:
    """A takeover from its request to the store until the end of its wait."""

    owner: SlotOwner
    replaced_boot: str
    """The process of the home that the peers are told is replaced."""
    lease_ms: int
    """An upper bound of the home's lease length, or 0 until the lock nodes have responded."""
    acquired_ms: int = 0
    sequences: dict[int, int] = field(default_factory=dict)
    """Empty until the store has responded."""
    readers: dict[str, tuple[str, int]] = field(default_factory=dict)
    """The boot id of each peer, and the longest lease under which that process reads a copy."""


@dataclass(slots=True)
class WatchedHome:
    """What this node has seen of the owner of another home's slots."""

    due_ms: int
    """The time of the next probe, or FOREVER_MS while the home serves its keys to this node."""
    changed_ms: int = NEVER_MS
    """Probes that were sent by this time are outdated."""
    probed_ms: int = NEVER_MS
    owner: str = ""
    owner_since_ms: int = 0
    heartbeat: int = 0
    alive_ms: int = 0
    """The last time at which the owner was new, was reachable or had written a heartbeat."""
    doubted_until_ms: int = 0
    """Until then, the home's lease is not confirmed, which makes a live home write heartbeats."""
    was_reversed: bool = False
    """True if the home has taken its keys back from this node, and is still unreachable."""
    failed_boot: str = ""
    successors: dict[str, tuple[str, str]] = field(default_factory=dict)
    """For each node that has announced a failover, its boot id and that of the replaced process."""
    takeover: Takeover | None = None


class TakeoverMonitor:
    """Finds the process that serves each other home's keys, and takes over if there is none."""

    def __init__(self, agent: Agent, handover: Handover, peers: Peers, started_ms: int) -> None:
        self._agent = agent
        self._handover = handover
        self._peers = peers
        self._lease_ms = agent.lease_ms
        first_probe_ms = started_ms + limits.CACHE_HAND_OVER_MS
        self._homes = {name: WatchedHome(first_probe_ms) for name in peers.processes}
        self._recorded = LeasesRecorded((), NEVER_MS)
        self._record_needed_ms = NEVER_MS

    # --- queries ----------------------------------------------------------------------------

    def next_deadline_ms(self) -> int:
        return min([home.due_ms for home in self._homes.values()], default=FOREVER_MS)

    @property
    def needs_leases(self) -> bool:
        """True if the driver should request a LeasesRecorded event from the lock nodes."""
        return self._recorded.sent_ms < self._record_needed_ms

    def wait_ms(self, name: str, now_ms: int) -> int:
        """Return how long this node's takeover of a home's keys must still wait, or 0."""
        takeover = self._homes[name].takeover
        if takeover is None or not takeover.sequences:
            return 0
        return max(1, self._safe_at_ms(name, takeover) - now_ms)

    # --- events -----------------------------------------------------------------------------

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        """Give a home's new process time to acquire its slots."""
        if self._peers.processes[event.peer].boot != event.boot:
            home = self._homes[event.peer]
            home.takeover, home.doubted_until_ms, home.probed_ms = None, 0, NEVER_MS
            home.changed_ms, home.due_ms = now_ms, now_ms + self._lease_ms
        self._peers.on_link_up(event, now_ms)

    def on_link_down(self, name: str, now_ms: int) -> None:
        if name in self._homes:
            self._peers.on_link_down(name)
            self._homes[name].due_ms = now_ms

    def on_serving(self, name: str, boot: str, now_ms: int) -> None:
        home = self._homes[name]
        home.changed_ms, home.doubted_until_ms = now_ms, 0
        if home.takeover is not None and home.takeover.replaced_boot != boot:
            home.takeover = None

    def on_failover_started(
        self, peer: str, boot: str, message: FailoverStarted, now_ms: int
    ) -> None:
        if (home := self._homes.get(message.home)) is not None:
            home.successors[peer], home.changed_ms = (boot, message.home_boot), now_ms

    def on_ownership_check(
        self, peer: str, boot: str, message: OwnershipCheck, now_ms: int
    ) -> None:
        """Respond to a check. A response with the time NEVER_MS confirms nothing."""
        home = self._homes[peer]
        is_doubted = home.takeover or home.failed_boot == boot or now_ms < home.doubted_until_ms
        sent_ms = NEVER_MS if is_doubted else message.sent_ms
        self._agent.emit(Send(peer, OwnershipAck(self._agent.epoch, boot, sent_ms)))

    def on_home_failed(self, peer: str, message: HomeFailed, now_ms: int) -> None:
        if self._declare_failed(message.home, message.home_boot, now_ms):
            ack = HomeFailedAck(message.epoch, message.home, message.home_boot)
            self._agent.emit(Send(peer, ack))

    def on_home_failed_ack(self, peer: str, boot: str, message: HomeFailedAck) -> None:
        if (home := self._homes.get(message.home)) is None:
            return
        takeover = home.takeover
        if takeover and takeover.sequences and takeover.owner.home_boot == message.home_boot:
            takeover.readers[peer] = (boot, 0)
            home.due_ms = min(home.due_ms, self._safe_at_ms(message.home, takeover))

    def on_leases_recorded(self, event: LeasesRecorded) -> None:
        self._recorded = event
        for name, home in self._homes.items():
            takeover = home.takeover
            if takeover and takeover.sequences and event.sent_ms > takeover.acquired_ms:
                takeover.lease_ms = takeover.lease_ms or self._recorded_lease_ms(name)

    def on_slots_taken_over(self, event: SlotsTakenOver, now_ms: int) -> None:
        name, home = event.home, self._homes[event.home]
        home.changed_ms, takeover = now_ms, home.takeover
        if takeover is None or str(takeover.owner) != event.owner:
            return
        if not event.sequences:
            home.takeover = None
            return
        takeover.acquired_ms, takeover.sequences = now_ms, event.sequences
        if not takeover.lease_ms:
            self._record_needed_ms = now_ms + 1
        # Announce the failure only now. Peers treat the home as failed until it restarts, which
        # would be wrong if it had kept its slots.
        self._declare_failed(name, takeover.replaced_boot, now_ms)
        for reader, peer in self._peers.processes.items():
            if reader != name:
                takeover.readers[reader] = (peer.boot, peer.lease_ms or FOREVER_MS)
                if peer.is_responsive:
                    failed = HomeFailed(self._agent.epoch, name, takeover.replaced_boot)
                    self._agent.emit(Send(reader, failed))

    def on_tick(self, now_ms: int) -> None:
        is_leaving = self._handover.stage is not Stage.SERVING
        for name, home in self._homes.items():
            is_healthy = self._peers.is_healthy(name, now_ms)
            is_served = is_healthy and self._agent.routes.is_serving(name) and not home.takeover
            if is_served or is_leaving:
                home.due_ms, home.probed_ms, home.doubted_until_ms = FOREVER_MS, NEVER_MS, 0
                home.was_reversed = False
                continue
            if home.due_ms == FOREVER_MS:  # A healthy home may be handing its keys over.
                home.due_ms = now_ms + (self._lease_ms if is_healthy else 0)
            if now_ms >= home.due_ms:
                wait_ms, interval_ms = self.wait_ms(name, now_ms), self._lease_ms // 3
                home.due_ms = now_ms + (wait_ms if 1 < wait_ms < interval_ms else interval_ms)
                self._agent.emit(ProbeSlot(name, now_ms))

    def on_probe_result(self, event: ProbeResult, now_ms: int) -> None:
        name, home = event.home, self._homes[event.home]
        is_outdated = event.sent_ms <= home.changed_ms or home.due_ms == FOREVER_MS
        if is_outdated or name in self._handover.requests:
            return
        if (takeover := home.takeover) is not None and event.owner == str(takeover.owner):
            if event.sent_ms >= self._safe_at_ms(name, takeover):
                home.takeover = None
                acquired = SlotsAcquired(takeover.sequences, event.unix_ms)
                self._handover.start_failover(
                    name, takeover.replaced_boot, event.owner, acquired, now_ms
                )
        elif not self._handover.serves_as(name, event.owner):
            if takeover or name in self._handover.replaced_homes:
                home.was_reversed = SlotOwner.parse(event.owner).node == name
            home.takeover = None
            self._handover.suspend_failover(name, now_ms)
            self._reconcile(home, event, now_ms)
        else:
            self._agent.route_to(name, self._agent.me, now_ms)

    # --- steps ------------------------------------------------------------------------------

    def _reconcile(self, home: WatchedHome, event: ProbeResult, now_ms: int) -> None:
        """Act on a record under which this node neither serves nor waits."""
        name, owner, peers = event.home, SlotOwner.parse(event.owner), self._peers
        # After a gap in the probes, start again: the owner may have lost the store too.
        if event.owner != home.owner or now_ms - home.probed_ms >= 2 * self._lease_ms // 3:
            home.owner, home.heartbeat = event.owner, event.heartbeat
            home.owner_since_ms = home.alive_ms = now_ms
            self._agent.expect_failover(name, now_ms)
        has_advanced = event.heartbeat not in (0, home.heartbeat)
        home.probed_ms, home.heartbeat = now_ms, event.heartbeat
        is_responsive = peers.is_responsive(owner.node, owner.boot)
        if is_responsive and peers.is_healthy(owner.node, now_ms):
            if self._route_to(name, owner, now_ms):
                home.alive_ms = now_ms
        else:
            if self._agent.routes.serving_boot(name) == peers.processes[name].boot:
                home.doubted_until_ms = now_ms + self._lease_ms
            if has_advanced and (owner.node == name or not self._has_given_up(owner)):
                home.alive_ms = now_ms
                # Requests first wait for a link that is only reconnecting.
                if not is_responsive and now_ms - home.owner_since_ms >= self._lease_ms:
                    until_ms = now_ms + peers.lease_ms(owner.node)
                    self._agent.on_served_elsewhere(name, owner.node, until_ms, now_ms)
        overdue_ms = now_ms - home.alive_ms - self._stall_timeout_ms(name, owner, now_ms)
        if overdue_ms >= 0 and peers.has_store and self._handover.is_serving(now_ms):
            self._take_over(name, owner, overdue_ms, now_ms)

    def _route_to(self, name: str, owner: SlotOwner, now_ms: int) -> bool:
        """Route a home's keys to a healthy owner that serves them. Return False to replace it."""
        home, agent = self._homes[name], self._agent
        if owner.node == name:
            if home.failed_boot == owner.boot:  # It has outlived a takeover, so make it rejoin.
                agent.emit(Send(name, FailoverStarted(agent.epoch, name, owner.boot)))
            agent.route_to(name, name, now_ms)
            return True
        if self._has_given_up(owner):
            return False
        has_announced = home.successors.get(owner.node, ("",))[0] == owner.boot
        # Only an owner with an attempt number gives up the slots that it cannot serve.
        if has_announced and (owner.attempt or name not in agent.routes.refused):
            agent.route_to(name, owner.node, now_ms)
            return True
        patience_ms = DEFERENCE_LEASES * self._peers.lease_ms(name)
        return bool(owner.attempt) or now_ms - home.owner_since_ms < patience_ms

    def _take_over(self, name: str, owner: SlotOwner, overdue_ms: int, now_ms: int) -> None:
        home, peer = self._homes[name], self._peers.processes[name]
        boot = owner.boot if owner.node == name and not owner.attempt else owner.home_boot
        successor_boot, announced_boot = home.successors.get(owner.node, ("", ""))
        if not owner.attempt and successor_boot == owner.boot:
            boot = announced_boot
        lease_ms = (peer.lease_ms if peer.boot == boot else 0) or owner.lease_ms
        if not lease_ms:
            self._record_needed_ms = max(self._record_needed_ms, home.alive_ms)
            is_long = self._recorded_lease_ms(name) == internal_limits.CACHE_LEASE_MS_MAX
            if (self.needs_leases or is_long) and overdue_ms < DEFERENCE_LEASES * self._lease_ms:
                return
        serving_boot = self._agent.routes.serving_boot(name)
        is_linked = self._peers.is_responsive(name, serving_boot)
        replaced_boot = serving_boot if is_linked else boot or serving_boot or UNKNOWN_BOOT
        successor = self._handover.request_slots(name, home.owner, boot, lease_ms, now_ms)
        home.takeover = Takeover(successor, replaced_boot, lease_ms)

    def _declare_failed(self, name: str, boot: str, now_ms: int) -> bool:
        """Stop caching a failed process's values. Return False if this node has not met it."""
        if name not in self._homes or self._peers.processes[name].boot != boot:
            return False
        self._homes[name].failed_boot, self._homes[name].changed_ms = boot, now_ms
        self._agent.on_home_failed(name, boot)
        return True

    def _recorded_lease_ms(self, name: str) -> int:
        """Return the lock nodes' bound of a home's lease. The default length needs no record."""
        recorded_ms = dict(self._recorded.leases).get(name, internal_limits.CACHE_LEASE_MS_MAX)
        return max(recorded_ms, internal_limits.CACHE_LEASE_MS_DEFAULT)

    def _safe_at_ms(self, name: str, takeover: Takeover) -> int:
        """Return the time at which the last copy that the home may have granted has expired."""
        lease_ms = takeover.lease_ms or internal_limits.CACHE_LEASE_MS_MAX
        lease_ms = max(lease_ms, self._peers.processes[name].lease_ms)
        boot = takeover.owner.home_boot
        copy_ms = 0 if boot and boot == self._homes[name].failed_boot else self._lease_ms
        for reader, (reader_boot, reader_ms) in takeover.readers.items():
            # A reader that has restarted may have new copies, and another lease length.
            is_same = self._peers.is_responsive(reader, reader_boot)
            copy_ms = max(copy_ms, reader_ms if is_same else lease_ms)
        second_ms = with_margin_ms(min(copy_ms, lease_ms)) if copy_ms else 0
        return takeover.acquired_ms + with_margin_ms(lease_ms) + second_ms

    def _has_given_up(self, successor: SlotOwner) -> bool:
        """Return True if a successor is this process, or has announced its shutdown."""
        routes, node = self._agent.routes, successor.node
        is_known = routes.boots.get(node) == successor.boot
        return is_known and (node == self._agent.me or self._handover.is_leaving(node))

    def _stall_timeout_ms(self, name: str, owner: SlotOwner, now_ms: int) -> int:
        """Return how long the owner's heartbeat must stall before this node takes over.

        The first node waits for two missed heartbeats. The others are ranked by name, starting
        after the home, and wait longer, so that they rarely race.
        """
        peers, me = self._peers, self._agent.me
        lease_ms = peers.lease_ms(owner.node or name)
        if owner.node != name and self._has_given_up(owner):
            return 0
        timeout_ms = 2 * lease_ms // 3
        if self._homes[name].was_reversed:  # The home may be merely slow, and the keys keep moving.
            timeout_ms += internal_limits.MEMORY_TIMEOUT_MS
        peer = peers.processes.get(owner.node or name)
        if peer and owner.boot in (peer.boot, "") and now_ms - peer.checked_ms < lease_ms:
            node = owner.node or name
            lacks_store = peer.is_responsive and not peers.is_healthy(node, now_ms)
            # Heartbeats begin once it misses this node's confirmations, unless it cannot start.
            if self._agent.routes.serving_boot(node) == peer.boot or not lacks_store:
                timeout_ms += lease_ms
        others = [n for n in peers.processes if n != name and peers.is_healthy(n, now_ms)]
        rank = sorted((me, *others), key=lambda node: (node < name, node)).index(me)
        return timeout_ms + rank * self._lease_ms // 2
