"""The entry point of the cache's coherence protocol: routes one node's events to their handlers.

`CacheNode.step` takes a batch of events and returns the resulting effects: the messages to send,
the backing store operations to run and the results for clients. When the node is itself the home of
a key (the node that coordinates access to it), it sends messages to itself. Those messages are
delivered within the same call.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, get_args

from dss.base import limits
from dss.server.common import internal_limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.audit import Audit
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import (
    CacheResult,
    DirectGrant,
    Effect,
    Event,
    HeartbeatResult,
    LeasesRecorded,
    Leave,
    LinkDown,
    LinkUp,
    ProbeResult,
    Read,
    ReadOrLoad,
    Receive,
    ReleaseLoadLease,
    Send,
    SlotsAcquired,
    SlotsTakenOver,
    StoreFailed,
    StoreOutage,
    StoreRead,
    StoreWritten,
    Tick,
    Watch,
    Write,
)
from dss.server.core.mesi.handover import Handover
from dss.server.core.mesi.load_requests import LoadRequester
from dss.server.core.mesi.messages import (
    AuditMessage,
    AuditReply,
    AuditRequest,
    Downgrade,
    EndLoadLease,
    FailoverStarted,
    GetExclusive,
    GetLoadLease,
    GetShared,
    Grant,
    HandoverMessage,
    Hello,
    HomeFailed,
    HomeFailedAck,
    Invalidate,
    LeaseGrant,
    LoadLeaseReply,
    OwnershipAck,
    OwnershipCheck,
    Refuse,
    Renew,
    Serving,
    TakeoverMessage,
)
from dss.server.core.mesi.near import NearTracker
from dss.server.core.mesi.ownership import OwnershipLease
from dss.server.core.mesi.peers import Peers
from dss.server.core.mesi.takeover import FAILOVER_WAIT_LEASES, TakeoverMonitor

_TO_AGENT = frozenset((Grant, Refuse, Invalidate, Downgrade, LeaseGrant))
_HANDOVER = frozenset(get_args(HandoverMessage))
_AUDIT = frozenset(get_args(AuditMessage))
_TAKEOVER = frozenset(get_args(TakeoverMessage))
_STORE_RESULTS = frozenset((StoreRead, StoreWritten, StoreFailed))
_REQUESTS = frozenset((GetShared, GetExclusive, GetLoadLease, EndLoadLease))


class CacheNode:
    """The complete coherence state of one cache node's process.

    Args:
        me: this node's id.
        boot: a random id that is new for each process.
        home_of: maps a key to the id of its home, the node that orders its writes and tracks its
            cached copies.
        slot_of: maps a key to its hash slot. All keys of a slot share a home and a version
            sequence.
        lease_ms: how long a node may read cached copies without renewing its lease with their home.
            It should be the same on all nodes.
        capacity_bytes: the limit on the total size of this node's cached copies.
        started_ms: the current time on CLOCK_BOOTTIME.
        peers: the ids of all other cache nodes, if known. With this list, a restarted node can
            serve as soon as all peers have dropped the cached copies that it granted before the
            restart. Without the list, it waits for the leases on those copies to expire.
        takeover_enabled: whether nodes take over the keys of a failed peer. Requires `peers`.
    """

    def __init__(
        self,
        me: str,
        boot: str,
        *,
        home_of: Callable[[str], str],
        slot_of: Callable[[str], int],
        lease_ms: int,
        capacity_bytes: int,
        started_ms: int,
        epoch: int = 1,
        peers: Iterable[str] | None = None,
        takeover_enabled: bool = False,
    ) -> None:
        self.me = me
        self.boot = boot
        self.epoch = epoch
        self.trace: deque[str] = deque(maxlen=internal_limits.TRACE_LINES_MAX)
        self.agent = Agent(
            me,
            boot,
            home_of=home_of,
            lease_ms=lease_ms,
            capacity_bytes=capacity_bytes,
            epoch=epoch,
            trace=self.trace,
            discovery_until_ms=started_ms + limits.CACHE_HAND_OVER_MS,
            failover_wait_ms=min(FAILOVER_WAIT_LEASES * lease_ms, limits.CACHE_REQUEST_MS)
            if takeover_enabled
            else 0,
        )
        self.near = NearTracker(self.agent, home_of, capacity_bytes)
        self.agent.pinned = self.near.lines
        self.loads = LoadRequester(self.agent, home_of)
        self.directory = Directory(
            me,
            boot,
            slot_of=slot_of,
            owns=lambda key: home_of(key) == me,
            lease_ms=lease_ms,
            started_ms=started_ms,
            epoch=epoch,
            trace=self.trace,
        )
        self._effects: list[Effect] = []
        """The effects that this node's components have emitted, and `step` has not yet handled."""
        self.agent.effects = self.directory.effects = self._effects
        self.directory.on_link_up(LinkUp(me, boot))
        self.handover = Handover(self.directory, self.agent, home_of, peers, self.trace)
        self.peers = Peers(self.agent, peers or () if takeover_enabled else ())
        self.ownership: OwnershipLease | None = None
        self.takeovers: TakeoverMonitor | None = None
        self.audit: Audit | None = None
        if takeover_enabled:
            others = tuple(peers or ())
            self.ownership = OwnershipLease(
                self.directory, self.agent, others, lease_ms, started_ms, self._effects
            )
            self.audit = Audit(self.agent, self.directory, home_of, started_ms, self._effects)
            self.takeovers = TakeoverMonitor(self.agent, self.handover, self.peers, started_ms)
        self._handover_idle = False
        """True while `handover` has no work, which lets the hot path skip it."""

    def step(self, events: Sequence[Event], now_ms: int) -> list[Effect]:
        """Process `events` in order, and return the effects (I/O) that the caller must execute."""
        effects: list[Effect] = []
        if self.ownership is not None:
            self.ownership.expire_if_due(now_ms)
        if self.near.busy:
            events = self.near.release_deferred(events, now_ms)
        for event in events:
            self._dispatch(event, now_ms)
            if self._handover_idle:
                self._collect(effects, now_ms)
            else:
                self.handover.advance(now_ms)
                self._collect(effects, now_ms)
                self._handover_idle = self.handover.is_idle
        if self.agent.routes.keys_moved:
            self.agent.routes.keys_moved = False
            self.loads.on_keys_moved()
            self._collect(effects, now_ms)
        if self.near.busy:
            effects += self.near.take_effects()
        return effects

    def next_deadline_ms(self) -> int:
        """Return the time at which the caller must pass the next Tick event to `step`."""
        due = min(
            self.agent.next_deadline_ms(),
            self.loads.next_deadline_ms(),
            self.directory.next_deadline_ms(),
        )
        if self.near.busy:
            due = min(due, self.near.next_deadline_ms())
        if self.ownership is not None and self.takeovers is not None:
            due = min(due, self.ownership.next_deadline_ms(), self.takeovers.next_deadline_ms())
            due = min(due, self.peers.next_deadline_ms())
        if self.audit is not None:
            due = min(due, self.audit.due_ms)
        return due if self._handover_idle else min(due, self.handover.next_deadline_ms())

    def close(self, reason: str, now_ms: int) -> None:
        """Refuse new requests for all keys that this node serves. Requests in progress complete."""
        self.directory.withdraw(reason, now_ms)
        for failover_home in self.handover.failover_homes.values():
            failover_home.end()
        self.agent.stop_parking(now_ms)

    @property
    def needs_leases(self) -> bool:
        """True while this node waits for a LeasesRecorded event."""
        if self.ownership is None or self.takeovers is None:
            return False
        return self.ownership.needs_record or self.takeovers.needs_leases

    @property
    def is_busy(self) -> bool:
        """True while this node awaits a response to a cache request, or is executing a request."""
        directories = (self.directory, *self.handover.failover_homes.values())
        return self.agent.awaits_response or any(each.open_transactions for each in directories)

    def _dispatch(self, event: Any, now_ms: int) -> None:
        if self.near.busy and self.near.defer(event, now_ms):
            return
        kind = type(event)
        if kind is Write:
            self._dispatch_write(event, now_ms)
        elif kind is Read:
            self.agent.on_operation(event, now_ms)
        elif kind is Receive:
            message = type(event.message)
            if message in _TO_AGENT:
                self.agent.on_message(event, now_ms)
            elif message is LoadLeaseReply:
                self.loads.on_reply(event, now_ms)
            elif message in _HANDOVER:
                self._handover_idle = False
                self.handover.on_message(event, now_ms)
                self._dispatch_takeover(event, now_ms)
            elif message in _AUDIT:
                self._dispatch_audit(event, now_ms)
            elif message in _TAKEOVER:
                self._handover_idle = False
                self._dispatch_takeover(event, now_ms)
            elif event.peer in self.agent.routes.silent and self._prolongs_wait(event, now_ms):
                pass
            elif self._handover_idle or message not in _REQUESTS:
                self.directory.on_message(event, now_ms)
            else:
                self.handover.directory_of(event.message.key).on_message(event, now_ms)
        elif kind in _STORE_RESULTS:
            directory = (
                self.directory if self._handover_idle else self.handover.directory_of(event.key)
            )
            directory.on_memory(event, now_ms)
            if self.directory.withdrawal_reason:
                self.agent.expire_own_copies()
        elif kind is ReadOrLoad:
            self.loads.on_read_or_load(event, now_ms)
        elif kind is Watch:
            self.loads.on_watch(event, now_ms)
        elif kind is ReleaseLoadLease:
            self.loads.on_release(event)
        elif kind is Tick:
            self.agent.on_tick(now_ms, event.congested)
            self.loads.on_tick(now_ms)
            self.directory.on_tick(now_ms, event.congested)
            if self.ownership is not None and self.takeovers is not None:
                self.ownership.on_tick(now_ms)
                self.peers.on_tick(now_ms)
                may_be_replaced = self.directory.uncached
                self.agent.routes.has_yielded = may_be_replaced and self.peers.lacks_store_alone(
                    now_ms
                )
                self.takeovers.on_tick(now_ms)
            if self.audit is not None:
                self.audit.on_tick(now_ms)
        else:
            self._handover_idle = False
            self._dispatch_control(event, now_ms)

    def _dispatch_write(self, op: Write, now_ms: int) -> None:
        """Start a client's write, as a direct write if both the directory and the agent agree."""
        is_allowed = self.directory.allows_direct_write(op.key, now_ms)
        if is_allowed and (message := self.agent.start_direct_write(op, now_ms)):
            self.directory.on_direct_write(message, now_ms)
        else:
            self.agent.on_operation(op, now_ms)

    def _prolongs_wait(self, event: Receive, now_ms: int) -> bool:
        """Return True if a request would extend the lease of a peer that receives nothing.

        A peer can keep renewing through a one-way cut, so writes would wait for it forever.
        """
        extends_lease = type(event.message) in (Renew, GetShared, GetExclusive, GetLoadLease)
        is_recent = now_ms < self.agent.routes.silent[event.peer] + self.agent.lease_ms
        return extends_lease and not is_recent and self.directory.awaits(event.peer)

    def _dispatch_takeover(self, event: Receive, now_ms: int) -> None:
        """Handle a peer's message about failure detection or the takeover of a node's keys."""
        if self.ownership is None or self.takeovers is None:
            return
        message, peer, boot = event.message, event.peer, event.boot
        if self.peers.processes[peer].boot != boot:
            return
        if type(message) is OwnershipCheck:
            self.peers.on_message(peer, now_ms, is_ack=False)
            self.takeovers.on_ownership_check(peer, boot, message, now_ms)
        elif type(message) is OwnershipAck:
            if message.home_boot == self.boot:
                self.peers.on_message(peer, now_ms, is_ack=True)
                self.ownership.on_ownership_ack(peer, message.sent_ms, now_ms)
        elif type(message) is Hello:
            self.peers.processes[peer].lease_ms = message.lease_ms
        elif type(message) is Serving:
            self.takeovers.on_serving(peer, boot, now_ms)
        elif type(message) is HomeFailed:
            self.takeovers.on_home_failed(peer, message, now_ms)
        elif type(message) is HomeFailedAck:
            self.takeovers.on_home_failed_ack(peer, boot, message)
        elif type(message) is FailoverStarted:
            self.takeovers.on_failover_started(peer, boot, message, now_ms)
            if message.home_boot == self.boot:
                self.ownership.on_replaced(now_ms)

    def _dispatch_audit(self, event: Receive, now_ms: int) -> None:
        """Handle a message of the background audit of cached copies.

        If a home node reports that it does not know of one of this node's copies, drop that copy.
        """
        message = event.message
        if self.audit is None:
            return
        if type(message) is AuditRequest:
            self.audit.on_copies(event.peer, message)
        elif type(message) is AuditReply:
            for invalidate in self.audit.on_unknown(event.peer, message, now_ms):
                self._dispatch(Receive(event.peer, event.boot, invalidate), now_ms)

    def _dispatch_control(self, event: Any, now_ms: int) -> None:
        kind = type(event)
        if kind is LinkUp:
            self.directory.on_link_up(event)
            self.agent.on_link_up(event, now_ms)
            self.loads.on_lost(event.peer, now_ms)
            self.handover.on_link_up(event)
            if self.ownership is not None and self.takeovers is not None:
                self.ownership.on_link_up(event, now_ms)
                self.takeovers.on_link_up(event, now_ms)
        elif kind is LinkDown:
            self.agent.on_link_down(event, now_ms)
            self.loads.on_lost(event.peer, now_ms)
            for directory in (self.directory, *self.handover.failover_homes.values()):
                directory.load_leases.on_link_down(event.peer)
            self.handover.on_link_down(event)
            if self.ownership is not None and self.takeovers is not None:
                self.ownership.on_link_down(event.peer)
                self.takeovers.on_link_down(event.peer, now_ms)
        elif kind is SlotsTakenOver:
            self.handover.on_slots_taken_over(event, now_ms)
            if self.takeovers is not None:
                self.takeovers.on_slots_taken_over(event, now_ms)
        elif kind is Leave:
            self.handover.on_leave(now_ms)
        elif kind is StoreOutage:
            self.peers.on_store_outage(event, now_ms)
        elif kind is LeasesRecorded:
            if self.ownership is not None and self.takeovers is not None:
                self.ownership.on_lease_recorded(now_ms)
                self.takeovers.on_leases_recorded(event)
        elif kind is HeartbeatResult:
            assert self.ownership is not None
            self.ownership.on_heartbeat_result(event, now_ms)
        elif kind is ProbeResult:
            assert self.takeovers is not None
            self.takeovers.on_probe_result(event, now_ms)
        else:
            assert kind is SlotsAcquired, event
            self.directory.on_slots_acquired(event)

    def _collect(self, effects: list[Effect], now_ms: int) -> None:
        """Append all pending effects (I/O requests) to `effects`.

        A message from this node to itself is not appended, but handled immediately, which can
        produce more effects. The loop still ends, because each request causes a bounded number of
        messages, and every queue is bounded.
        """
        emitted = self._effects
        if not self._handover_idle:
            emitted += self.handover.take_effects()
        for effect in emitted:  # The handlers extend the list during the loop.
            if type(effect) is Send and effect.peer == self.me:
                self._dispatch(Receive(self.me, self.boot, effect.message), now_ms)
            elif type(effect) is DirectGrant:
                self.agent.on_direct_grant(effect, now_ms)
            elif type(effect) is CacheResult and effect.ref in self.loads.reading:
                self.loads.on_read(effect, now_ms)
            else:
                effects.append(effect)
                continue
            if not self._handover_idle:
                emitted += self.handover.take_effects()
        emitted.clear()

    def check_invariants(self) -> None:
        self.agent.check_invariants()
        self.directory.check_invariants()
        self.handover.check_invariants()
        self.near.check_invariants()
        assert not self._handover_idle or self.handover.is_idle
