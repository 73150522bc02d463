"""The entry point of the coherence core: routes one node's events to the parts that handle them.

`CacheNode.step` takes a batch of events and returns the resulting effects. Messages between the
node's own agent and its own directory are delivered within the same step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, get_args

from dss.base import limits
from dss.core.mesi.agent import Agent
from dss.core.mesi.audit import Audit
from dss.core.mesi.claiming import Claiming
from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import (
    Answer,
    Beaten,
    ClaimAfterFailed,
    Claimed,
    ClaimedAfter,
    Effect,
    Event,
    GiveBack,
    Leave,
    LinkDown,
    LinkUp,
    Looked,
    MemoryFailed,
    MemoryRead,
    MemoryWritten,
    Read,
    ReadOrLoad,
    Receive,
    Send,
    Tick,
    Write,
)
from dss.core.mesi.handover import HandOver
from dss.core.mesi.messages import (
    AuditMessage,
    ClaimReply,
    Copies,
    CopiesUnknown,
    Downgrade,
    EndClaim,
    Forgot,
    GetClaim,
    GetExclusive,
    GetShared,
    Gone,
    GoneNoted,
    Grant,
    HandOverMessage,
    Invalidate,
    LeaseGrant,
    Refuse,
    StandsIn,
    TenureMessage,
    Vouch,
    Vouched,
)
from dss.core.mesi.near import Near
from dss.core.mesi.takeover import EXPECTED_LEASES, TakeOvers
from dss.core.mesi.tenure import Tenure

_TO_AGENT = frozenset((Grant, Refuse, Invalidate, Downgrade, LeaseGrant))
_HAND_OVER = frozenset(get_args(HandOverMessage))
_AUDIT = frozenset(get_args(AuditMessage))
_OF_TENURES = frozenset(get_args(TenureMessage))
_REQUESTS = frozenset((GetShared, GetExclusive, GetClaim, EndClaim))


class CacheNode:
    """The complete coherence state of one cache node's process.

    Args:
        me: this node's id.
        boot: a random id that is new for each process.
        home_of: maps a key to the node id of its home under `epoch`.
        slot_of: maps a key to its slot. All keys of a slot share a home and a version sequence.
        lease_ms: the length of a copy lease. It should be the same on all nodes.
        capacity_bytes: the limit on the total size of this node's copies.
        started_ms: the current time on CLOCK_BOOTTIME.
        peers: the ids of all other cache nodes, if known. With them, a starting home rarely has to
            wait for a full lease.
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
        takes_over: bool = False,
    ) -> None:
        self.me = me
        self.boot = boot
        self.epoch = epoch
        self.story: deque[str] = deque(maxlen=limits.TRACE_LINES_MAX)
        self.agent = Agent(
            me,
            boot,
            home_of=home_of,
            lease_ms=lease_ms,
            capacity_bytes=capacity_bytes,
            epoch=epoch,
            story=self.story,
            strangers_until_ms=started_ms + limits.CACHE_HAND_OVER_MS,
            heirs_ms=min(EXPECTED_LEASES * lease_ms, limits.CACHE_REQUEST_MS) if takes_over else 0,
        )
        self.near = Near(self.agent, home_of, capacity_bytes)
        self.agent.kept = self.near.lines
        self.claiming = Claiming(self.agent, home_of)
        self.directory = Directory(
            me,
            boot,
            slot_of=slot_of,
            owns=lambda key: home_of(key) == me,
            lease_ms=lease_ms,
            started_ms=started_ms,
            epoch=epoch,
            story=self.story,
        )
        self.directory.on_link_up(LinkUp(me, boot))
        self.handover = HandOver(self.directory, self.agent, home_of, peers, self.story)
        self.tenure: Tenure | None = None
        self.takeovers: TakeOvers | None = None
        self.audit: Audit | None = None
        self._rare: list[Effect] = []
        """The effects emitted by the ownership lease, the takeover monitor and the audit."""
        if takes_over:
            others = tuple(peers or ())
            self.tenure = Tenure(
                self.directory, self.agent, others, lease_ms, started_ms, self._rare
            )
            self.audit = Audit(self.agent, self.directory, home_of, started_ms, self._rare)
            self.takeovers = TakeOvers(me, epoch, others, lease_ms, self._rare)
        self._rests = False
        """True while `handover` has no work, which lets the hot path skip it."""

    def step(self, events: Sequence[Event], now_ms: int) -> list[Effect]:
        """Process `events` in order, and return the effects that the driver must execute."""
        effects: list[Effect] = []
        if self.tenure is not None:
            self.tenure.look(now_ms)
        if self.near.busy:
            events = self.near.before(events, now_ms)
        for event in events:
            self._dispatch(event, now_ms)
            if self._rests:
                self._collect(effects, now_ms)
            else:
                self.handover.look(now_ms)
                self._collect(effects, now_ms)
                self._rests = self.handover.rests
        if self.near.busy:
            effects += self.near.take_effects()
        return effects

    def next_deadline_ms(self) -> int:
        """Return the time at which the driver must send the next Tick."""
        due = min(
            self.agent.next_deadline_ms(),
            self.claiming.next_deadline_ms(),
            self.directory.next_deadline_ms(),
        )
        if self.near.busy:
            due = min(due, self.near.next_deadline_ms())
        if self.tenure is not None and self.takeovers is not None:
            due = min(due, self.tenure.next_deadline_ms(), self.takeovers.next_deadline_ms())
        if self.audit is not None:
            due = min(due, self.audit.due_ms)
        return due if self._rests else min(due, self.handover.next_deadline_ms())

    def close(self, why: str, now_ms: int) -> None:
        """Refuse new requests in every directory on this node. Open transactions still complete."""
        self.directory.withdraw(why, now_ms)
        for stand_in in self.handover.stand_ins.values():
            stand_in.end()
        self.agent.stop_parking(now_ms)

    @property
    def is_busy(self) -> bool:
        """True while this node has a pending request or an open transaction."""
        directories = (self.directory, *self.handover.stand_ins.values())
        return self.agent.pending_count > 0 or any(each.open_transactions for each in directories)

    def _dispatch(self, event: Any, now_ms: int) -> None:
        if self.near.busy and self.near.keeps_back(event, now_ms):
            return
        kind = type(event)
        if kind is Read or kind is Write:
            self.agent.on_operation(event, now_ms)
        elif kind is Receive:
            message = type(event.message)
            if message in _TO_AGENT:
                self.agent.on_message(event, now_ms)
            elif message is ClaimReply:
                self.claiming.on_reply(event, now_ms)
            elif message in _HAND_OVER:
                self._rests = False
                self.handover.on_message(event, now_ms)
                self._hear(event, now_ms)
            elif message in _AUDIT:
                self._look_at_copies(event, now_ms)
            elif message in _OF_TENURES:
                self._rests = False
                self._hear(event, now_ms)
            elif self._rests or message not in _REQUESTS:
                self.directory.on_message(event, now_ms)
            else:
                self.handover.directory_of(event.message.key).on_message(event, now_ms)
        elif kind in (MemoryRead, MemoryWritten, MemoryFailed):
            directory = self.directory if self._rests else self.handover.directory_of(event.key)
            directory.on_memory(event, now_ms)
            if self.directory.withdrawn:
                self.agent.end_own_copies()
        elif kind is ReadOrLoad:
            self.claiming.on_read_or_load(event, now_ms)
        elif kind is GiveBack:
            self.claiming.on_give_back(event)
        elif kind is Tick:
            self.agent.on_tick(now_ms)
            self.claiming.on_tick(now_ms)
            self.directory.on_tick(now_ms)
            if self.tenure is not None and self.takeovers is not None:
                self.tenure.on_tick(now_ms)
                self.takeovers.on_tick(now_ms)
            if self.audit is not None:
                self.audit.on_tick(now_ms)
        else:
            self._rests = False
            self._dispatch_rare(event, now_ms)

    def _hear(self, event: Receive, now_ms: int) -> None:
        """Pass a peer's message about ownership or takeover to the part that handles it."""
        if self.tenure is None or self.takeovers is None:
            return
        message = event.message
        if type(message) is Vouch:
            self.takeovers.on_vouch(event.peer, event.boot, message, now_ms)
        elif type(message) is Forgot:
            self.takeovers.on_lease_of(event.peer, message.lease_ms)
        elif type(message) is Vouched:
            if message.home_boot == self.boot:
                self.tenure.on_vouched(event.peer, message.asked_ms, now_ms)
        elif type(message) is Gone:
            self.agent.on_gone(message.home, message.home_boot)
            noted = GoneNoted(message.epoch, message.home, message.home_boot)
            self.agent.emit(Send(event.peer, noted))
        elif type(message) is GoneNoted:
            self.takeovers.on_gone_noted(event.peer, message)
        elif type(message) is StandsIn and message.home_boot == self.boot:
            self.tenure.on_replaced(now_ms)

    def _look_at_copies(self, event: Receive, now_ms: int) -> None:
        """Pass an audit message to the audit, and drop any copy that it finds to be faulty."""
        message = event.message
        if self.audit is None:
            return
        if type(message) is Copies:
            self.audit.on_copies(event.peer, message)
        elif type(message) is CopiesUnknown:
            for end in self.audit.on_unknown(event.peer, message, now_ms):
                self._dispatch(Receive(event.peer, event.boot, end), now_ms)

    def _dispatch_rare(self, event: Any, now_ms: int) -> None:
        kind = type(event)
        if kind is LinkUp:
            self.directory.on_link_up(event)
            self.agent.on_link_up(event, now_ms)
            self.claiming.on_lost(event.peer, now_ms)
            self.handover.on_link_up(event)
            if self.tenure is not None and self.takeovers is not None:
                self.tenure.on_link_up(event, now_ms)
                self.takeovers.on_link_up(event, now_ms)
        elif kind is LinkDown:
            self.agent.on_link_down(event, now_ms)
            self.claiming.on_lost(event.peer, now_ms)
            for directory in (self.directory, *self.handover.stand_ins.values()):
                directory.claims.gone(event.peer)
            self.handover.on_link_down(event)
            if self.tenure is not None and self.takeovers is not None:
                self.tenure.on_link_down(event.peer)
                self.takeovers.on_link_down(event.peer, now_ms)
        elif kind is ClaimedAfter:
            self._claimed_after(event, now_ms)
        elif kind is ClaimAfterFailed:
            self.handover.on_claim_after_failed(event)
        elif kind is Leave:
            self.handover.on_leave(now_ms)
            if self.takeovers is not None:
                self.takeovers.stop()
        elif kind is Beaten:
            assert self.tenure is not None
            self.tenure.on_beaten(event, now_ms)
        elif kind is Looked:
            assert self.takeovers is not None
            self.takeovers.on_looked(event, now_ms)
            sequences = self.takeovers.on_last_look(event, now_ms)
            if sequences is not None:
                self.handover.stand_in(event.home, event.home_boot, sequences, now_ms)
        else:
            assert kind is Claimed, event
            self.directory.on_claimed(event)

    def _claimed_after(self, event: ClaimedAfter, now_ms: int) -> None:
        """Serve the slots at once after a handover, or start the safety wait after a takeover."""
        home, boot = event.home, event.home_boot
        if self.takeovers is not None and self.takeovers.has_begun(home, boot):
            waits = self.takeovers.on_claimed_after(event, now_ms)
            if waits and self.agent.routes.may_stand_in(home, boot):
                self.agent.on_leaving(home)
            earlier = self.handover.stand_ins.get(home)
            if earlier is not None and event.sequences and (waits or earlier.home_boot != boot):
                # The store would accept its operations now, before the safety wait is over.
                earlier.suspend()
        elif event.sequences:
            self.handover.stand_in(home, boot, event.sequences, now_ms)

    def _collect(self, effects: list[Effect], now_ms: int) -> None:
        """Append all parts' effects to `effects`, and deliver local messages immediately, in order.

        The loop terminates because a local request causes a bounded exchange of messages, and every
        queue is bounded.
        """
        local: deque[Effect] = deque()
        self._take(local)
        while local:
            effect = local.popleft()
            if type(effect) is Send and effect.peer == self.me:
                self._dispatch(Receive(self.me, self.boot, effect.message), now_ms)
            elif type(effect) is Answer and effect.ref in self.claiming.reading:
                self.claiming.on_read(effect, now_ms)
            else:
                effects.append(effect)
                continue
            self._take(local)

    def _take(self, effects: deque[Effect]) -> None:
        effects.extend(self.agent.take_effects())
        effects.extend(self.directory.take_effects())
        if self._rare:
            effects.extend(self._rare)
            self._rare.clear()
        if not self._rests:
            effects.extend(self.handover.take_effects())

    def check_invariants(self) -> None:
        self.agent.check_invariants()
        self.directory.check_invariants()
        self.handover.check_invariants()
        self.near.check_invariants()
        assert not self._rests or self.handover.rests
