"""A planned stop: while a home is away, another cache node stands in for it.

    H, which stops                     every other node A                G, one of them
    uncached from now on; its agent
    gives all its copies up
    Leaving ------------------------>  ends its copies from H, keeps
                                       none any more; H's copies are
                                       gone
            <------------------ Noted
    waits for all, or for the end of
    their leases; serves meanwhile
    TakeOver --------------------------------------------------------->  claims H's slots, if they
                                                                         are still this process's
                                       asks G for H's keys  <----------  StandsIn
            <----------- Noted(moved)
    has answered all that it was
    asked: it may go

H's next process waits until no copy from the one before can be read: every node says so (Forgot),
or a lease has passed. G goes on meanwhile. Then that process claims what it finds, and says Serves.

Main memory decides at each operation who may do it, H or G or H's next process, and all that is
kept of a key meanwhile is there. So none of these messages needs to come, or to come in time:
without them a request is refused, has done nothing, and is asked again.

No copy may be readable when G begins, because G will not ask for its end: that is what H waits for.

Every connected cache node must know these messages, else the home stops without a stand-in. So it
does when anything here takes too long: it goes on serving until it ends. What must not live here:
copies (agent.py), transactions (directory.py).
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
    """How far this node's own planned stop is."""

    STAYS = 0
    CLEARING = 1
    """Copies from here may be readable elsewhere."""
    ASKED = 2
    """A node has been asked to stand in."""
    MOVING = 3
    """It does; not every node has said yet that it asks there."""
    OVER = 4
    """This node may end: its keys are served elsewhere, or that is not to be had."""


class HandOver:
    """One node's part in planned stops: its own, and those of others.

    Args:
        own: the directory of this node's own keys; `agent`: this node's.
        home_of: key -> node id of its home.
        peers: all other cache nodes; None: they are not known.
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
        """By home. One that has ended goes when all that it has begun is answered."""
        self._own = own
        self._agent = agent
        self._home_of = home_of
        self._story = story
        self._links: dict[str, LinkUp] = {}
        self._leaving: dict[str, None] = {}
        self._readers = None if peers is None else dict.fromkeys(peers)
        """Who may still read copies from the process before this one; None: a lease tells."""
        self._claiming = False
        self._announced = False
        self.heir = ""
        """The node that stands in for this one."""
        self._asked = ""
        self._moving: dict[str, None] = {}
        """Nodes that may still ask this one for its keys."""
        self._moved: dict[str, str] = {}
        """Nodes that do not, and their processes: they may say so before the heir does."""
        self._deadline_ms = FOREVER_MS
        self._out: list[Effect] = []

    # --- what the node reads ----------------------------------------------------------------

    def directory_of(self, key: str) -> Directory:
        """The one that serves `key` here, or says that none does."""
        if not self.stand_ins:
            return self._own
        return self.stand_ins.get(self._home_of(key), self._own)

    @property
    def stands_in_for(self) -> list[str]:
        """Homes whose keys this node serves."""
        return sorted(home for home, at in self.stand_ins.items() if at.home_boot)

    @property
    def rests(self) -> bool:
        """Nothing happens here until a link, a message or a claim changes, or this node leaves."""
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
        """Tell the peer what it has missed."""
        known = self._links.get(event.peer)
        self._links[event.peer] = event
        if known is None or known.boot != event.boot:
            self._leaving.pop(event.peer, None)
        if not event.hands_over:
            self._end_stand_in(event.peer, event.boot)  # it will not say when it serves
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
        """This node is about to stop."""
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
        """From a peer; what it says of a process that is gone changes nothing."""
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
        """Serve these slots of a home whose copies have all ended, and say so."""
        if self.stage is not Stage.STAYS:
            return
        if not self._agent.routes.may_stand_in(home, boot):
            return  # the home is back, and has said so: nothing would end this stand-in
        if home not in self.stand_ins:
            self.stand_ins[home] = StandIn(self._own)
        self.stand_ins[home].begin(boot, Claimed(sequences))
        self._agent.on_stands_in(home, boot, self._own.me, now_ms)
        self._story.append(f"{now_ms}: stands in for {home}")
        self._tell(StandsIn(self._own.epoch, home, boot))

    def on_claim_after_failed(self, event: ClaimAfterFailed) -> None:
        """Try again until the home's next process is here."""
        link = self._links.get(event.home)
        if self.stage is Stage.STAYS and (link is None or link.boot == event.home_boot):
            self._out.append(ClaimAfter(event.home, event.home_boot))

    def look(self, now_ms: int) -> None:
        """Go on where something has come about; after every event."""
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
                self.stage = Stage.OVER  # all stop: nobody is left to wait for
            elif self._own.copies_until_ms() <= now_ms:
                self._ask_heir()
        if self.stage is Stage.MOVING and not self._moving and not self._own.open_transactions:
            self.stage = Stage.OVER
        if now_ms >= self._deadline_ms:
            self._story.append(f"{now_ms}: hand-over given up in stage {self.stage.name}")
            self.stage = Stage.OVER

    # --- steps ------------------------------------------------------------------------------

    def _begin(self, now_ms: int) -> None:
        """Claim this home's slots once no copy from the process before can be read; then serve.

        A stand-in serves them until then.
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
        """Who may stand in, in the order of their names, from this node's on."""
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
        """Every node that knows these messages."""
        for peer, link in self._links.items():
            if link.hands_over:
                self._send(peer, message)

    def _send(self, peer: str, message: HandOverMessage) -> None:
        self._out.append(Send(peer, message))

    def check_invariants(self) -> None:
        """Raise AssertionError when this node's parts contradict each other."""
        for home, stand_in in self.stand_ins.items():
            assert stand_in.uncached, home
            stand_in.check_invariants()
        assert not self._asked or self._own.uncached, self.stage
