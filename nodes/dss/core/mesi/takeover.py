"""A home that is gone without a word: another cache node takes its keys over.

    H, dead or cut off                 G, another cache node
                                       no link to H, or no question from it for a lease
                                       Look: main memory still names H's process, and its number
                                       stands still: H does not beat
                                       ClaimAfter: main memory refuses H from now on
                                       Gone: the other nodes end their copies from H
                                       waits until H has surely noticed (tenure.py), and until no
                                       copy that H has granted can be read
                                       Look: H's first slot is still this node's
                                       stands in for H, as after a planned stop (handover.py)

Only that wait keeps old values from being read: H trusts what it knows for a lease after it has
asked whether it may, and the copies that it grants live for one lease more, unless every other node
has said that it has ended them. Looking first is there so that a home that lives, but has no
link to this node, keeps its keys.

The last look proves that the wait has worked. Main memory may forget the claim of the first slot:
H's next beat then renews that slot, and its tenure and copies go on. A stand-in renews nothing, so
a slot that is still its own has refused every beat. One look is enough: H's copies have ended for
good, and for a new one H needs the slot of that very key, which main memory gives to one of them.

The nodes take turns, in the order of their names from the home's on: each waits a lease longer than
the one before it. If two claim all the same, main memory gives the keys to one.

H's process that finds its keys taken begins anew, as a new process would. What must not live here:
serving the keys (standin.py), who is asked for them (routes.py).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dss.core.mesi.effects import (
    FOREVER_MS,
    ClaimAfter,
    ClaimedAfter,
    Effect,
    LinkUp,
    Look,
    Looked,
    Send,
)
from dss.core.mesi.leases import there_ms
from dss.core.mesi.messages import Gone, GoneNoted, Vouch, Vouched

EXPECTED_LEASES: Final = 4
"""How long requests wait for somebody to take over, by the length of a lease."""


class Home:
    """One that this node has met: its process, and signs of life."""

    __slots__ = (
        "boot",
        "claimed",
        "due_ms",
        "from_ms",
        "lease_ms",
        "looked_ms",
        "readers",
        "sequence",
        "sequences",
        "silent",
        "since_ms",
    )

    def __init__(self, boot: str, now_ms: int, lease_ms: int) -> None:
        self.boot = boot
        self.lease_ms = lease_ms
        self.due_ms = now_ms + lease_ms
        """When to look at its number; for ever: it is no matter of this node."""
        self.silent = False
        self.sequence = 0
        self.since_ms = 0
        """Since when main memory has had that number."""
        self.looked_ms = 0
        """When it said so last."""
        self.claimed = False
        """This node has begun to take over, and cannot go back."""
        self.from_ms = 0
        """Since when it has the keys."""
        self.sequences: dict[int, int] = {}
        """The slots that it has claimed, while it waits to serve them."""
        self.readers: dict[str, None] = {}
        """Nodes that may still read copies from it then."""

    @property
    def is_watched(self) -> bool:
        """Whether a look at its first slot may decide anything."""
        return not self.claimed or bool(self.sequences)


class TakeOvers:
    """Of one node.

    Args:
        peers: all other cache nodes.
        lease_ms: this node's own length of a lease.
        out: takes what is to be done.
    """

    def __init__(
        self, me: str, epoch: int, peers: Iterable[str], lease_ms: int, out: list[Effect]
    ) -> None:
        self._me = me
        self._epoch = epoch
        self._peers = tuple(peers)
        self._lease_ms = lease_ms
        self._homes: dict[str, Home] = {}
        self._linked: dict[str, None] = {}
        self._slots: dict[str, int] = {}
        """By home: the first one, which its tenure hangs on."""
        self._begun: dict[str, str] = {}
        """By home: its process whose keys this node takes over without its word."""
        self._stopped = False
        self._out = out

    # --- what the node reads ----------------------------------------------------------------

    def next_deadline_ms(self) -> int:
        due_ms = FOREVER_MS
        if self._stopped:
            return due_ms
        for home in self._homes.values():
            if home.is_watched:
                due_ms = min(due_ms, home.due_ms)
        return due_ms

    def has_begun(self, home: str, boot: str) -> bool:
        """Whether this node has claimed the keys of that process without its word."""
        return self._begun.get(home) == boot

    # --- events -----------------------------------------------------------------------------

    def on_claimed_after(self, event: ClaimedAfter, now_ms: int) -> bool:
        """Whether the wait for the end of the home's copies begins."""
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot:
            return False  # its next process is here, and claims them back
        if not event.sequences and not home.from_ms:
            del self._begun[event.home]
            home.claimed = False  # somebody else has its keys
            return False
        if self._slots[event.home] not in event.sequences:
            return False  # main memory has forgotten it, and the home may have it again
        home.from_ms, home.sequences = now_ms, event.sequences
        home.due_ms = self._waits_until_ms(home)
        # Not before: a home that keeps its keys would be gone for the others until it restarts.
        for peer in self._linked:
            if peer != event.home:
                self._out.append(Send(peer, Gone(self._epoch, event.home, home.boot)))
        return True

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        if not event.hands_over:
            self._homes.pop(event.peer, None)
            self._linked.pop(event.peer, None)
            return
        self._linked[event.peer] = None
        home = self._homes.get(event.peer)
        if home is None or home.boot != event.boot:
            home = self._homes[event.peer] = Home(event.boot, now_ms, self._lease_ms)
        if not home.claimed:
            self._heard(home, now_ms)

    def on_link_down(self, peer: str, now_ms: int) -> None:
        self._linked.pop(peer, None)
        home = self._homes.get(peer)
        if home is not None and not home.claimed:
            home.silent, home.due_ms = True, now_ms

    def on_lease_of(self, peer: str, lease_ms: int) -> None:
        """How long that home counts on copies, and on its tenure."""
        home = self._homes.get(peer)
        if home is not None:
            home.lease_ms = lease_ms

    def on_vouch(self, peer: str, boot: str, message: Vouch, now_ms: int) -> None:
        home = self._homes.get(peer)
        if home is None or home.boot != boot or home.claimed:
            return
        self._heard(home, now_ms)
        self._out.append(Send(peer, Vouched(self._epoch, boot, message.asked_ms)))

    def on_looked(self, event: Looked, now_ms: int) -> None:
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot or home.claimed or not home.silent:
            return
        paused = now_ms - home.looked_ms >= 2 * self._lease_ms // 3
        home.looked_ms = now_ms
        if not event.sequence:
            home.due_ms = FOREVER_MS  # somebody else has its keys, or its next process
        elif paused or event.sequence != home.sequence:
            # Where main memory was away for this node, the home could not beat either.
            home.sequence, home.since_ms = event.sequence, now_ms
        elif now_ms - home.since_ms >= self._patience_ms(event.home):
            home.claimed = True
            self._begun[event.home] = event.home_boot
            self._slots[event.home] = event.slot
            home.readers = {peer: None for peer in self._peers if peer != event.home}
            self._out.append(ClaimAfter(event.home, event.home_boot))

    def on_last_look(self, event: Looked, now_ms: int) -> dict[int, int] | None:
        """The slots to serve from now on; None: this look ends no wait.

        Without the first slot there are none. The node stands in all the same: the others take the
        home for gone until it begins anew, and it does when it hears of a stand-in.
        """
        home = self._homes.get(event.home)
        if home is None or home.boot != event.home_boot or not home.sequences:
            return None
        if event.asked_ms < self._waits_until_ms(home):
            return None
        if event.own_sequence not in (0, home.sequences[event.slot]):
            # A claim that was given up has arrived after all. The home may have beaten before it.
            home.sequences = home.sequences | {event.slot: event.own_sequence}
            home.from_ms = now_ms
            home.due_ms = self._waits_until_ms(home)
            return None
        sequences, home.sequences = home.sequences, {}
        return sequences if event.own_sequence else {}

    def stop(self) -> None:
        """This node is about to end."""
        self._stopped = True

    def on_gone_noted(self, peer: str, message: GoneNoted) -> None:
        """That node has ended its copies, so the wait may be shorter."""
        home = self._homes.get(message.home)
        if home is None or home.boot != message.home_boot or not home.sequences:
            return
        home.readers.pop(peer, None)
        home.due_ms = self._waits_until_ms(home)

    def on_tick(self, now_ms: int) -> None:
        for name, home in self._homes.items():
            if now_ms < home.due_ms or not home.is_watched or self._stopped:
                continue
            home.silent, home.due_ms = True, now_ms + max(1, self._lease_ms // 3)
            self._out.append(Look(name, home.boot, now_ms))

    # --- steps ------------------------------------------------------------------------------

    def _heard(self, home: Home, now_ms: int) -> None:
        """It lives. It asks three times a lease."""
        home.silent, home.sequence = False, 0
        home.due_ms = now_ms + max(home.lease_ms, self._lease_ms)

    def _waits_until_ms(self, home: Home) -> int:
        leases = 2 if home.readers else 1
        return home.from_ms + leases * there_ms(home.lease_ms)

    def _patience_ms(self, home: str) -> int:
        """How long the number must stand still: the home beats three times a lease."""
        others = [peer for peer in (self._me, *self._linked) if peer != home]
        turn = sorted(others, key=lambda peer: (peer < home, peer)).index(self._me)
        return 2 * self._lease_ms // 3 + turn * self._lease_ms
