"""Graceful shutdown: a cache node hands its keys over to a peer until it has restarted.

The stopping node is the *home* of those keys (it normally serves them), and the peer is its
*successor*. An *uncached* home still serves requests, but lets no node cache the values.

Theory of operation
-------------------

    Home H, shutting down              Every other node                  Successor G
    becomes uncached and
    drops its own copies
    Leaving ------------------------>  drops its copies from H
            <------------ HandoverAck
    keeps serving, and waits for
    all acks or for the leases
    to expire
    HandoverRequest -------------------------------------------------->  acquires H's slots, if H's
                                                                         process still owns them
                                       routes H's keys to G  <---------  FailoverStarted
            <----- HandoverAck(moved)
    finishes its open
    transactions and exits

H must not send HandoverRequest while any cached copy of its keys is readable. G does not know which
nodes cache H's keys, and so could not invalidate their copies.

After H restarts, it waits until no cached copy granted before the restart is readable. That is
certain once every node has sent it a Hello message, or one lease period has passed. G keeps serving
meanwhile. H then acquires its hash slots in the backing store, whichever process owns them, and
broadcasts Serving.

Safety does not depend on these messages arriving. During a handover no values are cached, and the
backing store checks the slot's owner in every operation. A request that reaches the wrong node is
refused without effect, and is retried.

If the handover times out, H simply keeps serving until it exits.
"""

from collections import deque
from collections.abc import Callable, Iterable
from enum import IntEnum

from dss.base import limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    AcquireSlots,
    Effect,
    LinkDown,
    LinkUp,
    Receive,
    Send,
    SlotsAcquired,
    SlotsTakenOver,
    TakeOverSlots,
)
from dss.server.core.mesi.failover_home import FailoverHome
from dss.server.core.mesi.messages import (
    FailoverStarted,
    HandoverAck,
    HandoverMessage,
    HandoverRequest,
    Hello,
    Leaving,
    Serving,
)
from dss.server.core.mesi.owners import SlotOwner


class Stage(IntEnum):
    """The progress of this node's own graceful shutdown."""

    SERVING = 0
    DRAINING = 1
    """Waiting until no other node can read a cached copy that this node granted."""
    REQUESTED = 2
    """A HandoverRequest has been sent to the node that was chosen to take over this node's keys."""
    REDIRECTING = 3
    """Another node now serves this node's keys. Waiting for the remaining nodes to confirm that
    they route requests to it.
    """
    DONE = 4
    """This node may exit: the handover has finished or was abandoned."""


class Handover:
    """Moves a cache node's keys to a peer at graceful shutdown, and back at the next startup.

    It handles both this node's own shutdown and startup, and those of its peers.

    Args:
        own: the coherence directory of the keys whose home is this node.
        agent: the part of this node that holds cached copies and sends requests.
        home_of: maps a key to the node id of its home.
        peers: the ids of all other cache nodes, or None if they are unknown.
    """

    def __init__(
        self,
        own: Directory,
        agent: Agent,
        home_of: Callable[[str], str],
        peers: Iterable[str] | None,
        trace: deque[str],
    ) -> None:
        self.stage = Stage.SERVING
        self.failover_homes: dict[str, FailoverHome] = {}
        """The directories in which this node serves the keys of nodes that are down, by their node
        id. After a failover ends, its directory stays until its requests have finished.
        """
        self.requests: dict[str, SlotOwner] = {}
        """The TakeOverSlots that the backing store has not responded to yet, by home."""
        self._attempts = 0
        self._handed_over: dict[str, SlotOwner] = {}
        """For each home, the latest TakeOverSlots that the home itself has requested."""
        self._lease_lengths: dict[str, int] = {}
        self._own = own
        self._agent = agent
        self._home_of = home_of
        self._trace = trace
        self._links: dict[str, LinkUp] = {}
        self._leaving: dict[str, None] = {}
        self._readers = None if peers is None else dict.fromkeys(peers)
        """The peers that may still read cached copies granted by this node's previous process.

        This node can start serving as soon as no such peer is left. The value is None if the peers
        are unknown. This node then waits until the old copies' leases have expired (the directory's
        `serving_from_ms`).
        """
        self._acquiring = False
        self._announced = False
        self.successor = ""
        """The id of the node that has taken over this node's keys, or "" if none has."""
        self._requested_node = ""
        self._moving: dict[str, None] = {}
        """The nodes that have not yet confirmed that they route this node's keys to the node that
        took them over.
        """
        self._moved: dict[str, str] = {}
        """The peers that have confirmed that they route this node's keys to the node that took them
        over. Maps each peer's node id to its boot id.

        Confirmations are recorded because they can arrive before the announcement of the takeover
        reaches this node.
        """
        self._deadline_ms = FOREVER_MS
        self._out: list[Effect] = []

    # --- queries ----------------------------------------------------------------------------

    def directory_of(self, key: str) -> Directory:
        """Return the coherence directory that handles requests for `key` on this node.

        This is the node's own directory, unless it is serving the key for a node that is down.
        """
        if not self.failover_homes:
            return self._own
        return self.failover_homes.get(self._home_of(key), self._own)

    @property
    def replaced_homes(self) -> list[str]:
        """The ids of the cache nodes that are down, and whose keys this node serves for them."""
        return sorted(home for home, at in self.failover_homes.items() if at.home_boot)

    def serves_as(self, home: str, owner: str) -> bool:
        """Return True if this node serves all keys of `home`, under the name `owner`."""
        failover_home = self.failover_homes.get(home)
        return bool(owner) and failover_home is not None and failover_home.owner == owner

    def is_leaving(self, peer: str) -> bool:
        return peer in self._leaving

    def is_serving(self, now_ms: int) -> bool:
        """Return True if this node serves its own slots, where peers look for its heartbeat."""
        return self.stage is Stage.SERVING and not self._own.unavailable_reason(now_ms)

    @property
    def is_idle(self) -> bool:
        """True if no startup, shutdown or failover is in progress, so `advance` can be skipped."""
        return (
            self._announced
            and self.stage is Stage.SERVING
            and not self.failover_homes
            and not self._out
        )

    def next_deadline_ms(self) -> int:
        due = FOREVER_MS
        if self.stage is Stage.SERVING and (
            not self._acquiring or (self._own.slots_acquired and not self._announced)
        ):
            due = self._own.serving_from_ms
        if self.stage is Stage.DRAINING:
            due = min(due, self._own.copies_until_ms())
        if Stage.SERVING < self.stage < Stage.DONE:
            due = min(due, self._deadline_ms)
        for failover_home in self.failover_homes.values():
            due = min(due, failover_home.next_deadline_ms())
        return due

    def take_effects(self) -> list[Effect]:
        effects, self._out = self._out, []
        for failover_home in self.failover_homes.values():
            effects += failover_home.take_effects()
        return effects

    # --- events -----------------------------------------------------------------------------

    def on_link_up(self, event: LinkUp) -> None:
        """Bring a newly connected peer up to date on this node's status.

        Tell the peer whether this node is serving or shutting down, and which down nodes' keys this
        node serves.
        """
        known = self._links.get(event.peer)
        self._links[event.peer] = event
        if known is None or known.boot != event.boot:
            self._leaving.pop(event.peer, None)
            self._lease_lengths.pop(event.peer, None)
        self._send(event.peer, Hello(self._own.epoch, event.boot, self._agent.lease_ms))
        is_replaced = self._agent.routes.node_of(self._own.me) != self._own.me
        for home in () if is_replaced else self.replaced_homes:
            self._send(
                event.peer,
                FailoverStarted(self._own.epoch, home, self.failover_homes[home].home_boot),
            )
        has_keys = self._announced and not (is_replaced or self._own.withdrawal_reason)
        if has_keys and self.stage is Stage.SERVING:
            self._send(event.peer, Serving(self._own.epoch, self._own.boot))
        if Stage.SERVING < self.stage < Stage.DONE:
            self._send(event.peer, Leaving(self._own.epoch, self._own.boot))

    def on_link_down(self, event: LinkDown) -> None:
        self._links.pop(event.peer, None)
        self._moving.pop(event.peer, None)

    def on_leave(self, now_ms: int) -> None:
        """Start handing this node's keys over to a peer, for a graceful shutdown.

        Skip the handover if this node is not serving, or has no connected peer.
        """
        if self.stage is not Stage.SERVING:
            return
        if not self._links or self._own.unavailable_reason(now_ms):
            self.stage = Stage.DONE
            return
        self.stage = Stage.DRAINING
        self._deadline_ms = now_ms + limits.CACHE_HAND_OVER_MS
        self._own.leave()
        for home in self.replaced_homes:  # Peers take these over once this process has exited.
            self.suspend_failover(home, now_ms)
        self._agent.stop_caching()
        self._broadcast(Leaving(self._own.epoch, self._own.boot))

    def on_message(self, event: Receive, now_ms: int) -> None:
        """Handle a peer's message about a node's startup, shutdown or failover.

        Ignore the message if the process that sent it is no longer connected.
        """
        message, peer = event.message, event.peer
        link = self._links.get(peer)
        if link is None or link.boot != event.boot or message.epoch != self._own.epoch:
            return
        if type(message) is HandoverAck:
            self._on_ack(peer, message)
        elif type(message) is Hello:
            self._agent.on_lease_length(peer, message.lease_ms)
            self._lease_lengths[peer] = message.lease_ms
            if message.home_boot == self._own.boot and self._readers:
                self._readers.pop(peer, None)
        elif type(message) is FailoverStarted:
            self._on_failover_started(peer, message, now_ms)
        elif type(message) is Leaving:
            self._leaving[peer] = None
            self._own.on_leaving(peer)
            self._agent.on_leaving(peer)
            for home in self._agent.routes.homes_at(peer):
                self._agent.expect_failover(home, now_ms)
                self._agent.route_to(home, home, now_ms)
            self._send(peer, HandoverAck(self._own.epoch, event.boot, moved=False))
            if self.stage is Stage.REQUESTED and self._requested_node == peer:
                self._request_handover()
        elif type(message) is HandoverRequest:
            earlier = self._handed_over.get(peer)
            if earlier is None or earlier.home_boot != event.boot:
                self._accept_handover(peer, event.boot, now_ms)
        elif type(message) is Serving:
            self._end_failover(peer, event.boot)
            self._agent.on_serving(peer, now_ms)

    def request_slots(
        self, home: str, predecessor: str, home_boot: str, lease_ms: int, now_ms: int
    ) -> SlotOwner:
        """Start taking the slots of `home` from `predecessor`, and return the new owner."""
        # The store would accept the operations of an earlier failover before the new one is safe.
        self.suspend_failover(home, now_ms)
        self._attempts += 1
        owner = SlotOwner(self._own.me, self._own.boot, self._attempts, home_boot, lease_ms)
        self.requests[home] = owner
        self._out.append(TakeOverSlots(home, str(owner), predecessor))
        return owner

    def on_slots_taken_over(self, event: SlotsTakenOver, now_ms: int) -> None:
        """If the home handed these slots over, serve them at once, or retry a failed request."""
        home, owner = event.home, self.requests.pop(event.home)
        assert str(owner) == event.owner, (owner, event.owner)
        boot, link = owner.home_boot, self._links.get(home)
        if self._handed_over.get(home) != owner:
            return
        if event.sequences and self._agent.routes.may_fail_over(home, boot):
            acquired = SlotsAcquired(event.sequences, event.unix_ms)
            self.start_failover(home, boot, event.owner, acquired, now_ms)
        elif event.has_failed and self.stage is Stage.SERVING and link and link.boot == boot:
            self.requests[home] = owner  # The same name makes the retry idempotent.
            self._out.append(TakeOverSlots(home, event.owner, str(SlotOwner(home, boot))))

    def start_failover(
        self, home: str, boot: str, owner: str, acquired: SlotsAcquired, now_ms: int
    ) -> None:
        """Start serving keys in place of node `home`, and announce that to all peers.

        The caller guarantees that no node can still read a cached copy that `home` granted.
        """
        if self.stage is not Stage.SERVING:
            return
        if home not in self.failover_homes:
            self.failover_homes[home] = FailoverHome(self._own)
        self.failover_homes[home].begin(boot, owner, acquired)
        self._agent.on_failover(home, boot, self._own.me, now_ms)
        self._agent.route_to(home, self._own.me, now_ms)
        self._trace.append(f"{now_ms}: failover home for {home}")
        self._broadcast(FailoverStarted(self._own.epoch, home, boot))

    def suspend_failover(self, home: str, now_ms: int) -> None:
        """Stop serving the keys of `home`, if this node does."""
        if home in self.failover_homes:
            self.failover_homes[home].suspend()
        if self._agent.routes.node_of(home) == self._own.me:
            self._agent.expect_failover(home, now_ms)
            self._agent.route_to(home, home, now_ms)

    def advance(self, now_ms: int) -> None:
        """Take the next steps of this node's startup or graceful shutdown.

        Also run the timers for the keys that this node serves in place of down nodes. Call this
        after every event, unless `is_idle` is True.
        """
        if self.stage is Stage.SERVING and not self._announced:
            self._start_serving(now_ms)
        if self.failover_homes:
            for home, failover_home in list(self.failover_homes.items()):
                failover_home.on_tick(now_ms)
                if not failover_home.home_boot and not failover_home.open_transactions:
                    self._out += failover_home.take_effects()
                    del self.failover_homes[home]
        if self.stage in (Stage.SERVING, Stage.DONE):
            return
        if self.stage is Stage.DRAINING:
            if not self._candidates():
                self.stage = Stage.DONE  # every peer is shutting down too
            elif self._own.copies_until_ms() <= now_ms:
                self._request_handover()
        is_usable = self._agent.routes.is_usable
        if self.stage is Stage.REQUESTED and not is_usable(self._requested_node):
            self._request_handover()
        is_busy = (
            any(map(is_usable, self._moving)) or self._own.open_transactions or self.failover_homes
        )
        if self.stage is Stage.REDIRECTING and not is_busy:
            self.stage = Stage.DONE
        if now_ms >= self._deadline_ms:
            self._trace.append(f"{now_ms}: handover timed out in stage {self.stage.name}")
            self.stage = Stage.DONE

    # --- steps ------------------------------------------------------------------------------

    def _start_serving(self, now_ms: int) -> None:
        """At startup, acquire this node's hash slots, and then announce that it is serving.

        Other nodes may still cache values from before this node's restart. This node acquires the
        slots only when those copies are no longer readable. If a peer has taken over the keys, that
        peer serves them in the meantime.
        """
        own = self._own
        if self._readers is not None and not self._readers:
            self._readers = None
            own.serving_from_ms = min(own.serving_from_ms, now_ms)
        if now_ms >= own.serving_from_ms and not self._acquiring:
            self._acquiring = True
            if not own.slots_acquired:
                self._out.append(AcquireSlots())
        if not own.unavailable_reason(now_ms):
            self._announced = True
            self._broadcast(Serving(own.epoch, own.boot))
            self._agent.on_serving(own.me, now_ms)

    def _accept_handover(self, home: str, boot: str, now_ms: int) -> None:
        if self.stage is Stage.SERVING and home not in self.requests:
            predecessor, lease_ms = str(SlotOwner(home, boot)), self._lease_lengths.get(home, 0)
            self._handed_over[home] = self.request_slots(home, predecessor, boot, lease_ms, now_ms)

    def _candidates(self) -> list[str]:
        """Return the peers that could take over this node's keys, in order of preference.

        They are sorted by name, starting after this node's name and wrapping around.
        """
        connected = [
            peer
            for peer in self._links
            if peer not in self._leaving and self._agent.routes.is_usable(peer)
        ]
        return sorted(connected, key=lambda peer: (peer < self._own.me, peer))

    def _request_handover(self) -> None:
        candidates = self._candidates()
        if not candidates:
            self.stage = Stage.DONE
            return
        self.stage = Stage.REQUESTED
        self._requested_node = candidates[0]
        self._moved = {}
        self._send(self._requested_node, HandoverRequest(self._own.epoch, self._own.boot))

    def _on_ack(self, peer: str, message: HandoverAck) -> None:
        if message.home_boot != self._own.boot or self.stage is Stage.SERVING:
            return
        if message.moved:
            self._moving.pop(peer, None)
            self._moved[peer] = self._links[peer].boot
        else:
            self._own.on_copies_dropped(peer)

    def _on_failover_started(self, peer: str, message: FailoverStarted, now_ms: int) -> None:
        home, boot = message.home, message.home_boot
        if home == self._own.me and self.stage is Stage.SERVING:
            self._agent.on_home_failed(home, boot)  # Its requests may be stuck at the store.
        self._agent.on_failover(home, boot, peer, now_ms)
        if home != self._own.me:
            if home in self._links and self._links[home].boot == boot:
                self._send(home, HandoverAck(self._own.epoch, boot, moved=True))
        elif boot == self._own.boot and Stage.SERVING < self.stage < Stage.REDIRECTING:
            self.stage = Stage.REDIRECTING
            self.successor = peer
            self._moving = {
                node: None
                for node, link in self._links.items()
                if node != peer and self._moved.get(node) != link.boot
            }

    def _end_failover(self, home: str, boot: str) -> None:
        failover_home = self.failover_homes.get(home)
        if failover_home is not None and failover_home.home_boot != boot:
            failover_home.end()

    def _broadcast(self, message: HandoverMessage) -> None:
        """Send `message` to every connected peer."""
        for peer in self._links:
            self._send(peer, message)

    def _send(self, peer: str, message: HandoverMessage) -> None:
        self._out.append(Send(peer, message))

    def check_invariants(self) -> None:
        """Raise AssertionError if caching is enabled for keys that have moved to another node."""
        for home, failover_home in self.failover_homes.items():
            assert failover_home.uncached, home
            failover_home.check_invariants()
        assert not self._requested_node or self._own.uncached, self.stage
