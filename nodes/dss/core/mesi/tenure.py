"""How long a home may trust what it knows of its keys: its tenure.

A home that is cut off may have been replaced without hearing of it (takeover.py). So it grants
copies, extends leases and reads its own copies only while it is sure that nobody else serves its
keys. One of two things tells it, and both count from when it *asked*:

* every other cache node has vouched: it has not begun to take these keys over;
* main memory still has this process as the owner of the home's first slot. That is asked for when a
  node does not vouch, by a write: whoever thinks that this home is gone sees there that it is not.

So neither a node that is away nor main memory that is away costs a home its copies; both together
do. When the tenure has ended the home goes on, *uncached* (directory.py). Only main memory begins
another one: the node that took the keys over may have restarted, and know nothing of it.

Main memory may have forgotten it, too. So what the home has found out ends with its tenure, and
without one after each lease: an heir writes no sooner than a lease after its claim.

What must not live here: who takes over (takeover.py).
"""

from __future__ import annotations

from collections.abc import Iterable

from dss.core.mesi.agent import Agent
from dss.core.mesi.directory import Directory
from dss.core.mesi.effects import FOREVER_MS, Beat, Beaten, Effect, LinkUp, Send
from dss.core.mesi.leases import here_ms
from dss.core.mesi.messages import Vouch

NEVER_MS = -FOREVER_MS


class Tenure:
    """Of one home.

    Args:
        peers: all other cache nodes.
        lease_ms: a tenure lasts as long as a lease.
        out: takes what is to be done.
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
        self._vouched_ms = dict.fromkeys(peers, NEVER_MS)
        """Of each node: when it was asked what it has answered last."""
        self._beaten_ms = NEVER_MS
        self._ended_ms = NEVER_MS
        """When a tenure ended last."""
        self._doubt_ms = now_ms
        """Without a tenure: when what the home has found out ends next."""
        self._replaced = False
        self._links: dict[str, None] = {}
        self._due_ms = now_ms
        self._out = out
        self.until_ms = 0
        self._own.trust(False)
        self._count(now_ms)

    # --- what the node reads ----------------------------------------------------------------

    def next_deadline_ms(self) -> int:
        return min(self._due_ms, self.until_ms if not self._own.uncached else FOREVER_MS)

    # --- events -----------------------------------------------------------------------------

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        if event.hands_over:
            self._links[event.peer] = None
            self._ask(event.peer, now_ms)
        else:
            self._links.pop(event.peer, None)

    def on_link_down(self, peer: str) -> None:
        self._links.pop(peer, None)

    def on_vouched(self, peer: str, asked_ms: int, now_ms: int) -> None:
        """`peer` has not begun to take this home's keys over."""
        if asked_ms > self._vouched_ms.get(peer, FOREVER_MS):
            self._vouched_ms[peer] = asked_ms
            self._count(now_ms)

    def on_beaten(self, event: Beaten, now_ms: int) -> None:
        """Main memory has answered."""
        if event.lost or (self._replaced and not self._own.left):
            self._own.withdraw("another process serves these keys", now_ms)
            self._agent.end_own_copies()
        elif event.asked_ms > self._beaten_ms:
            self._beaten_ms = event.asked_ms
            self._count(now_ms)

    def on_replaced(self, now_ms: int) -> None:
        """Another node says that it serves these keys. The others ask there until this home has
        begun anew, so it must, even if main memory has forgotten that node's claim.

        The beat comes first: an older copy may name an earlier process of this node, which would
        pass for a second one that runs.
        """
        self._replaced = True
        self._beat(now_ms)

    def on_tick(self, now_ms: int) -> None:
        """Ask anew, three times a tenure."""
        if now_ms < self._due_ms:
            return
        for peer in self._links:
            self._ask(peer, now_ms)
        missing = len(self._links) < len(self._vouched_ms)
        oldest_ms = min(self._vouched_ms.values(), default=now_ms)
        unsure = self._replaced or self._own.uncached
        if missing or unsure or oldest_ms <= now_ms - self._lease_ms // 2:
            self._beat(now_ms)
        self._due_ms = now_ms + max(1, self._lease_ms // 3) if self._vouched_ms else FOREVER_MS

    def look(self, now_ms: int) -> None:
        """Before anything else is done at this time."""
        if now_ms < self.until_ms:
            return
        if not self._own.uncached:
            self._own.trust(False)
            self._ended_ms = self._doubt_ms = now_ms
        if now_ms >= self._doubt_ms:
            self._own.doubt()
            self._doubt_ms = now_ms + here_ms(self._lease_ms)

    # --- steps ------------------------------------------------------------------------------

    def _ask(self, peer: str, now_ms: int) -> None:
        self._out.append(Send(peer, Vouch(self._own.epoch, self._own.boot, now_ms)))

    def _beat(self, now_ms: int) -> None:
        own = self._own
        if own.has_slots and not (own.withdrawn or own.left):
            slot, version = own.beat()
            self._out.append(Beat(slot, version, now_ms))

    def _count(self, now_ms: int) -> None:
        if self._own.withdrawn:
            return
        since_ms = self._beaten_ms
        if self._beaten_ms >= self._ended_ms:
            since_ms = max(since_ms, min(self._vouched_ms.values(), default=FOREVER_MS))
        self.until_ms = min(FOREVER_MS, since_ms + here_ms(self._lease_ms))
        if now_ms < self.until_ms:
            self._own.trust(True)
            self._agent.on_tenure(self.until_ms, now_ms)
