"""Claims at a key's home: who in the cluster loads a value that is missing, or is about to end.

One claim is open for a key, and others who want it wait, in order. It is a number of the slot's
sequence, used up without a write, so it is never given twice. It ends

* with any write or delete of the key, from the moment when that begins: whoever waits reads again;
* when it is given back: the next waiter gets it, or, after a failed load, no waiter does;
* when the home cannot tell whether it has been replaced (tenure.py);
* with this directory: when the home stops, or another process or a stand-in serves its keys.

When its time is over the next one gets a claim, too; that may be somebody who comes later. What the
first one loads is stored all the same if it comes first. So a value is stored under a claim only if
the key has not been written since it was given. What was loaded before a change that has deleted
the key can therefore not come back.

What must not live here: what main memory has (directory.py), the clients' side (claiming.py).
"""

from __future__ import annotations

from collections.abc import Callable

from dss.base import limits
from dss.core.mesi.agent import RETRY_AFTER_MS
from dss.core.mesi.deadlines import Deadlines
from dss.core.mesi.entries import Claim, Entry, Waiter, Window
from dss.core.mesi.messages import ClaimReply, GetClaim

OVERDUE_MS = 600_000
"""For so long what comes late is still stored: the longest time that a load may have."""
TOO_MANY = "too many values are being loaded at once: this one is not stored"
TOO_MANY_WAIT = "too many wait for this value at once: load it without storing it"
LOAD_FAILED = "the load that this request waited for produced no value"


class Claims:
    """Of one directory.

    Args:
        boot: this process's.
        next_number: key -> the next number of its slot's sequence.
        send: to a node.
        is_alive: whether a process of a node still runs, for all that is known.
        forget: called with an entry that has no claim any more.
    """

    def __init__(
        self,
        epoch: int,
        boot: str,
        *,
        next_number: Callable[[str], int],
        send: Callable[[str, ClaimReply], None],
        is_alive: Callable[[str, str], bool],
        forget: Callable[[Entry], None],
    ) -> None:
        self.closed = False
        """No claim is given here any more."""
        self.waiting = 0
        """Requests that wait for a claim."""
        self._epoch = epoch
        self._boot = boot
        self._next_number = next_number
        self._send = send
        self._is_alive = is_alive
        self._forget = forget
        self._windows: dict[str, Window] = {}
        self._open: dict[Claim, None] = {}
        self._overdue: dict[Claim, None] = {}
        """Those of them whose time is over while nobody else wants the value."""
        self._ends: Deadlines[Claim | Waiter] = Deadlines()

    def window(self, peer: str, boot: str) -> Window:
        """Which of that process's requests for claims have been seen."""
        window = self._windows.get(peer)
        if window is None or window.boot != boot:
            window = self._windows[peer] = Window(boot)
        return window

    def ask(self, entry: Entry, peer: str, boot: str, message: GetClaim, now_ms: int) -> None:
        """The key's value is what the requester knows: give it the claim, or have it wait."""
        claim = entry.claim
        if self.closed:
            self.reply(peer, boot, message, look_again=True, pause_ms=RETRY_AFTER_MS)
        elif claim is None or claim.overdue:
            if claim is not None:
                self._end(claim)
            if len(self._open) >= limits.CACHE_LOAD_LEASES_MAX and not self._end_overdue():
                self.reply(peer, boot, message, why=TOO_MANY)
            else:
                since = claim.since if claim is not None else 0
                self._give(entry, peer, boot, message, {}, now_ms, since)
        elif message.version or not message.park_ms:
            self.reply(peer, boot, message, why="another one loads it")
        elif (
            len(claim.waiters) >= limits.CACHE_LOAD_KEY_WAITERS_MAX
            or self.waiting >= limits.CACHE_LOAD_WAITERS_MAX
        ):
            self.reply(peer, boot, message, why=TOO_MANY_WAIT)
        else:
            waiter = Waiter(entry, peer, boot, message, now_ms + message.park_ms)
            claim.waiters[waiter] = None
            self.waiting += 1
            self._ends.add(waiter, waiter.end_ms)

    def written(self, entry: Entry) -> None:
        """A write or delete of the key begins: what was loaded before it is not stored."""
        claim = entry.claim
        if claim is not None:
            self._end(claim)
            for waiter in list(claim.waiters):
                self._look_again(claim, waiter)

    def given_back(self, entry: Entry, number: int, now_ms: int, *, failed: bool = False) -> None:
        """Release the claim, if it is still open, and pass it to the first waiter.

        After a failed load, all waiters return without a claim instead. The next load would
        probably fail too, and the last waiter would have to sit through one failure per waiter.
        """
        claim = entry.claim
        if claim is None or claim.number != number:
            return
        if failed:
            for waiter in list(claim.waiters):
                self._remove(claim, waiter)
                self.reply(waiter.peer, waiter.boot, waiter.message, why=LOAD_FAILED)
        self._pass_on(claim, now_ms)

    def gone(self, peer: str) -> None:
        """No link to `peer`: whoever waited there asks again, if anybody is left."""
        if self.waiting:
            for claim in self._open:
                for waiter in [one for one in claim.waiters if one.peer == peer]:
                    self._remove(claim, waiter)

    def close(self) -> None:
        """Another process serves the keys, or soon will: whoever waits asks there."""
        self.closed = True
        self.end_all()

    def end_all(self) -> None:
        """Another node may have written their keys."""
        for claim in list(self._open):
            self.written(claim.entry)
            self._forget(claim.entry)

    def on_tick(self, now_ms: int) -> None:
        for item in self._ends.due(now_ms):
            claim = item.entry.claim
            if type(item) is Waiter:
                if claim is not None and item in claim.waiters:
                    self._look_again(claim, item)
            elif item is claim and (claim.waiters or claim.overdue):
                self._pass_on(claim, now_ms, claim.since)
            elif item is claim:  # nobody else wants it
                claim.overdue = True
                claim.end_ms = now_ms + OVERDUE_MS
                self._overdue[claim] = None
                self._ends.add(claim, claim.end_ms)

    def next_deadline_ms(self) -> int:
        return self._ends.next_ms()

    def reply(
        self,
        peer: str,
        boot: str,
        message: GetClaim,
        *,
        claim: int = 0,
        look_again: bool = False,
        pause_ms: int = 0,
        why: str = "",
    ) -> None:
        if not self._is_alive(peer, boot):
            return  # the node's next process may be of a release that knows no claims
        self._send(
            peer,
            ClaimReply(
                message.key,
                self._epoch,
                message.home_boot,
                message.request,
                boot,
                claim,
                look_again,
                pause_ms,
                why,
            ),
        )

    def _give(
        self,
        entry: Entry,
        peer: str,
        boot: str,
        message: GetClaim,
        waiters: dict[Waiter, None],
        now_ms: int,
        since: int,
    ) -> None:
        number = self._next_number(entry.key)
        end_ms = now_ms + message.load_ms
        claim = entry.claim = Claim(entry, number, end_ms, waiters, since or number)
        self._open[claim] = None
        self._ends.add(claim, claim.end_ms)
        self.reply(peer, boot, message, claim=number)

    def _pass_on(self, claim: Claim, now_ms: int, since: int = 0) -> None:
        """To the next one who still waits. `since`: of those whose time was over."""
        self._end(claim)
        while claim.waiters:
            waiter = next(iter(claim.waiters))
            self._remove(claim, waiter)
            if self._is_alive(waiter.peer, waiter.boot):
                self._give(
                    claim.entry, waiter.peer, waiter.boot, waiter.message, claim.waiters, now_ms,
                    since,
                )  # fmt: skip
                return
        self._forget(claim.entry)

    def _end(self, claim: Claim) -> None:
        claim.entry.claim = None
        del self._open[claim]
        self._overdue.pop(claim, None)
        self._ends.remove(claim, claim.end_ms)

    def _end_overdue(self) -> bool:
        """Make room: the one that has been overdue for longest."""
        for claim in self._overdue:
            self._end(claim)
            self._forget(claim.entry)
            return True
        return False

    def _look_again(self, claim: Claim, waiter: Waiter) -> None:
        self._remove(claim, waiter)
        self.reply(waiter.peer, waiter.boot, waiter.message, look_again=True)

    def _remove(self, claim: Claim, waiter: Waiter) -> None:
        del claim.waiters[waiter]
        self.waiting -= 1
        self._ends.remove(waiter, waiter.end_ms)

    def check_invariants(self) -> None:
        """Raise AssertionError when claims, waiters and their ends disagree."""
        assert all(claim.entry.claim is claim for claim in self._open)
        assert self.waiting == sum(len(claim.waiters) for claim in self._open)
