"""Graceful shutdown: a home hands its keys over to a successor, which serves them until it returns.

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

H must wait before it sends HandoverRequest, because G does not know H's sharers and could not
invalidate their copies.

H's next process waits until no copy from its predecessor is readable: either every node has sent
Hello, or one lease has passed. G keeps serving meanwhile. The new process then acquires the slots,
whichever process owns them, and broadcasts Serving.

Safety does not depend on these messages arriving. During a handover no values are cached, and the
backing store checks the slot's owner in every operation. A request that reaches the wrong node is
refused without effect, and is retried.

If a legacy node is connected or the handover times out, H keeps serving until it exits, and no
successor is appointed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from enum import IntEnum

from dss.base import limits
from dss.core.mesi.agent import Agent
from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import (
    FOREVER_MS,
    Claim,
    ClaimAfter,
    ClaimAfterFailed,
    Claimed,
    Effect,
    LinkDown,
    LinkUp,
    Receive,
    Send,
)
from dss.core.mesi.messages import (
    Forgot,
    HandOverMessage,
    Leaving,
    Noted,
    Serves,
    StandsIn,
    TakeOver,
)
from dss.core.mesi.standin import StandIn


class Stage(IntEnum):
    """The progress of this node's own graceful shutdown."""

    STAYS = 0
    CLEARING = 1
    """Waiting until no other node can read a copy granted by this home."""
    ASKED = 2
    """A HandoverRequest has been sent to the chosen successor."""
    MOVING = 3
    """The successor is serving. Waiting for the other nodes to confirm that they route to it."""
    OVER = 4
    """This node may exit: the handover has finished or was abandoned."""


class HandOver:
    """Runs this node's graceful shutdown and startup, and its part in those of its peers.

    Args:
        own: the directory of this node's own keys.
        agent: this node's agent.
        home_of: maps a key to the node id of its home.
        peers: the ids of all other cache nodes, or None if they are unknown.
    """

    def __init__(
        self,
        own: Directory,
        agent: Agent,
        home_of: Callable[[str], str],
        peers: Iterable[str] | None,
        story: deque[str],
    ) -> None:
        self.stage = Stage.STAYS
        self.stand_ins: dict[str, StandIn] = {}
        """The failover homes on this node, by home. An ended one stays until its requests finish.
        """
        self._own = own
        self._agent = agent
        self._home_of = home_of
        self._story = story
        self._links: dict[str, LinkUp] = {}
        self._leaving: dict[str, None] = {}
        self._readers = None if peers is None else dict.fromkeys(peers)
        """The peers that may still read copies granted by this node's previous process.

        With None, `serving_from_ms` of the directory alone decides when those copies are gone.
        """
        self._claiming = False
        self._announced = False
        self.heir = ""
        """The id of the node that has taken over this node's keys, or "" if none has."""
        self._asked = ""
        self._moving: dict[str, None] = {}
        """The nodes that may still send requests for this home's keys here."""
        self._moved: dict[str, str] = {}
        """The boot ids of the nodes that already route to the successor, by node id.

        Their acks can arrive before the successor's own announcement.
        """
        self._deadline_ms = FOREVER_MS
        self._out: list[Effect] = []

    # --- queries ----------------------------------------------------------------------------

    def directory_of(self, key: str) -> Directory:
        """Return the directory on this node that handles requests for `key`, or refuses them."""
        if not self.stand_ins:
            return self._own
        return self.stand_ins.get(self._home_of(key), self._own)

    @property
    def stands_in_for(self) -> list[str]:
        """The ids of the homes whose keys this node is serving as their successor."""
        return sorted(home for home, at in self.stand_ins.items() if at.home_boot)

    @property
    def rests(self) -> bool:
        """True if no startup, shutdown or failover is in progress, so `advance` can be skipped."""
        return (
            self._announced and self.stage is Stage.STAYS and not self.stand_ins and not self._out
        )

    def next_deadline_ms(self) -> int:
        due = FOREVER_MS
        if self.stage is Stage.STAYS and (
            not self._claiming or (self._own.claimed and not self._announced)
        ):
            due = self._own.serving_from_ms
        if self.stage is Stage.CLEARING:
            due = min(due, self._own.copies_until_ms())
        if Stage.STAYS < self.stage < Stage.OVER:
            due = min(due, self._deadline_ms)
        for stand_in in self.stand_ins.values():
            due = min(due, stand_in.next_deadline_ms())
        return due

    def take_effects(self) -> list[Effect]:
        effects, self._out = self._out, []
        for stand_in in self.stand_ins.values():
            effects += stand_in.take_effects()
        return effects

    # --- events -----------------------------------------------------------------------------

    def on_link_up(self, event: LinkUp) -> None:
        """Send a newly connected peer the announcements that it may have missed."""
        known = self._links.get(event.peer)
        self._links[event.peer] = event
        if known is None or known.boot != event.boot:
            self._leaving.pop(event.peer, None)
        if not event.hands_over:
            self._end_stand_in(event.peer, event.boot)  # a legacy node never sends Serving
            return
        self._send(event.peer, Forgot(self._own.epoch, event.boot, self._agent.lease_ms))
        for home in self.stands_in_for:
            self._send(event.peer, StandsIn(self._own.epoch, home, self.stand_ins[home].home_boot))
        if self._announced and self.stage is Stage.STAYS and not self._own.withdrawn:
            self._send(event.peer, Serves(self._own.epoch, self._own.boot))
        if Stage.STAYS < self.stage < Stage.OVER:
            self._send(event.peer, Leaving(self._own.epoch, self._own.boot))

    def on_link_down(self, event: LinkDown) -> None:
        self._links.pop(event.peer, None)
        self._moving.pop(event.peer, None)
        if self.stage is Stage.ASKED and self._asked == event.peer:
            self._ask_heir()

    def on_leave(self, now_ms: int) -> None:
        """Start the handover, or skip it if this home is not serving or cannot have a successor."""
        if self.stage is not Stage.STAYS:
            return
        able = self._links and all(link.hands_over for link in self._links.values())
        if not able or self._own.why_not_serving(now_ms):
            self.stage = Stage.OVER
            return
        self.stage = Stage.CLEARING
        self._deadline_ms = now_ms + limits.CACHE_HAND_OVER_MS
        self._own.leave()
        self._agent.stop_keeping()
        self._tell(Leaving(self._own.epoch, self._own.boot))

    def on_message(self, event: Receive, now_ms: int) -> None:
        """Handle a handover message. Ignore it if the sending process is no longer connected."""
        message, peer = event.message, event.peer
        link = self._links.get(peer)
        if link is None or link.boot != event.boot or message.epoch != self._own.epoch:
            return
        if type(message) is Noted:
            self._noted(peer, message)
        elif type(message) is Forgot:
            self._agent.on_lease_of(peer, message.lease_ms)
            if message.home_boot == self._own.boot and self._readers:
                self._readers.pop(peer, None)
        elif type(message) is StandsIn:
            self._stands_in(peer, message, now_ms)
        elif type(message) is Leaving:
            self._leaving[peer] = None
            self._own.on_leaving(peer)
            self._agent.on_leaving(peer)
            self._send(peer, Noted(self._own.epoch, event.boot, moved=False))
            if self.stage is Stage.ASKED and self._asked == peer:
                self._ask_heir()
        elif type(message) is TakeOver:
            if self.stage is Stage.STAYS:
                self._out.append(ClaimAfter(peer, event.boot))
        elif type(message) is Serves:
            self._end_stand_in(peer, event.boot)
            self._agent.on_serves(peer, now_ms)

    def stand_in(self, home: str, boot: str, sequences: dict[int, int], now_ms: int) -> None:
        """Start serving the given slots of `home`, and announce it to all peers.

        The caller guarantees that no copy granted by that home is still readable.
        """
        if self.stage is not Stage.STAYS:
            return
        if not self._agent.routes.may_stand_in(home, boot):
            return  # the home has already sent Serving, so nothing would end this failover
        if home not in self.stand_ins:
            self.stand_ins[home] = StandIn(self._own)
        self.stand_ins[home].begin(boot, Claimed(sequences))
        self._agent.on_stands_in(home, boot, self._own.me, now_ms)
        self._story.append(f"{now_ms}: stands in for {home}")
        self._tell(StandsIn(self._own.epoch, home, boot))

    def on_claim_after_failed(self, event: ClaimAfterFailed) -> None:
        """Retry taking over the slots, unless the home's next process has connected."""
        link = self._links.get(event.home)
        if self.stage is Stage.STAYS and (link is None or link.boot == event.home_boot):
            self._out.append(ClaimAfter(event.home, event.home_boot))

    def look(self, now_ms: int) -> None:
        """Advance the startup, the failover homes and the shutdown. Called after every event."""
        if self.stage is Stage.STAYS and not self._announced:
            self._begin(now_ms)
        if self.stand_ins:
            for home, stand_in in list(self.stand_ins.items()):
                stand_in.on_tick(now_ms)
                if not stand_in.home_boot and not stand_in.open_transactions:
                    self._out += stand_in.take_effects()
                    del self.stand_ins[home]
        if self.stage in (Stage.STAYS, Stage.OVER):
            return
        if self.stage is Stage.CLEARING:
            if not self._heirs():
                self.stage = Stage.OVER  # every peer is shutting down too
            elif self._own.copies_until_ms() <= now_ms:
                self._ask_heir()
        if self.stage is Stage.MOVING and not self._moving and not self._own.open_transactions:
            self.stage = Stage.OVER
        if now_ms >= self._deadline_ms:
            self._story.append(f"{now_ms}: hand-over given up in stage {self.stage.name}")
            self.stage = Stage.OVER

    # --- steps ------------------------------------------------------------------------------

    def _begin(self, now_ms: int) -> None:
        """Acquire this home's slots once the previous process's copies are gone, then announce it.

        If there is a successor, it serves the keys until then.
        """
        own = self._own
        if self._readers is not None and not self._readers:
            self._readers = None
            own.serving_from_ms = min(own.serving_from_ms, now_ms)
        if now_ms >= own.serving_from_ms and not self._claiming:
            self._claiming = True
            if not own.claimed:
                self._out.append(Claim())
        if not own.why_not_serving(now_ms):
            self._announced = True
            self._tell(Serves(own.epoch, own.boot))
            self._agent.on_serves(own.me, now_ms)

    def _heirs(self) -> list[str]:
        """Return the possible successors in ring order by name, starting after this node."""
        here = [
            peer
            for peer, link in self._links.items()
            if link.hands_over and peer not in self._leaving
        ]
        return sorted(here, key=lambda peer: (peer < self._own.me, peer))

    def _ask_heir(self) -> None:
        heirs = self._heirs()
        if not heirs:
            self.stage = Stage.OVER
            return
        self.stage = Stage.ASKED
        self._asked = heirs[0]
        self._moved = {}
        self._send(self._asked, TakeOver(self._own.epoch, self._own.boot))

    def _noted(self, peer: str, message: Noted) -> None:
        if message.home_boot != self._own.boot or self.stage is Stage.STAYS:
            return
        if message.moved:
            self._moving.pop(peer, None)
            self._moved[peer] = self._links[peer].boot
        else:
            self._own.copies_gone(peer)

    def _stands_in(self, peer: str, message: StandsIn, now_ms: int) -> None:
        home, boot = message.home, message.home_boot
        self._agent.on_stands_in(home, boot, peer, now_ms)
        if home != self._own.me:
            if home in self._links and self._links[home].boot == boot:
                self._send(home, Noted(self._own.epoch, boot, moved=True))
        elif boot == self._own.boot and Stage.STAYS < self.stage < Stage.MOVING:
            self.stage = Stage.MOVING
            self.heir = peer
            self._moving = {
                node: None
                for node, link in self._links.items()
                if node != peer and self._moved.get(node) != link.boot
            }

    def _end_stand_in(self, home: str, boot: str) -> None:
        stand_in = self.stand_ins.get(home)
        if stand_in is not None and stand_in.home_boot != boot:
            stand_in.end()

    def _tell(self, message: HandOverMessage) -> None:
        """Send `message` to every connected peer that supports failover."""
        for peer, link in self._links.items():
            if link.hands_over:
                self._send(peer, message)

    def _send(self, peer: str, message: HandOverMessage) -> None:
        self._out.append(Send(peer, message))

    def check_invariants(self) -> None:
        """Raise AssertionError if a failover home or a home that is handing over allows caching."""
        for home, stand_in in self.stand_ins.items():
            assert stand_in.uncached, home
            stand_in.check_invariants()
        assert not self._asked or self._own.uncached, self.stage
