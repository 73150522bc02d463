"""Single-flight loading: the home picks one client to load a missing or expiring value.

This prevents a cache stampede. The home grants one *load lease* per key at a time (the public API
calls it a `claim`), and other clients that need the missing value wait in FIFO order. The lease's
token is allocated from the slot's version sequence, so it is never reused. A lease ends:

* as soon as any write or delete of the key begins. The waiters read the key again.
* when its holder releases it. The next waiter gets a lease, unless the load failed.
* when the home's ownership lease expires, because another node may serve the key (ownership.py).
* when the home shuts down, or another process takes over its keys.

When a lease times out, the next client that wants the value gets a lease too. The first holder may
still store its value if it finishes first. In every case, a loaded value is stored only if the key
has not been written since the lease was granted. A value loaded before a delete can therefore never
reappear after it.

The requester's side is in load_requests.py.
"""

from __future__ import annotations

from collections.abc import Callable

from dss.base import limits
from dss.core.mesi.agent import RETRY_AFTER_MS
from dss.core.mesi.deadlines import Deadlines
from dss.core.mesi.entries import Claim, Entry, Waiter, Window
from dss.core.mesi.messages import ClaimReply, GetClaim

OVERDUE_MS = 600_000
"""How long a timed-out lease can still store its value. It equals the longest allowed load."""
TOO_MANY = "too many values are being loaded at once: this one is not stored"
TOO_MANY_WAIT = "too many wait for this value at once: load it without storing it"
LOAD_FAILED = "the load that this request waited for produced no value"


class Claims:
    """The load leases of one directory, and the requests that wait for them.

    Args:
        boot: this process's boot id.
        next_number: allocates the next number in the version sequence of the key's slot.
        send: sends a reply to a node.
        is_alive: returns True if the given boot id is the node's latest known process.
        forget: is called with an entry whose lease has ended, so the directory can remove it.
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
        """True if this table no longer grants leases."""
        self.waiting = 0
        """The number of requests that wait for a lease, across all keys."""
        self._epoch = epoch
        self._boot = boot
        self._next_number = next_number
        self._send = send
        self._is_alive = is_alive
        self._forget = forget
        self._windows: dict[str, Window] = {}
        self._open: dict[Claim, None] = {}
        self._overdue: dict[Claim, None] = {}
        """The open leases that have timed out with no waiter to take them, oldest first."""
        self._ends: Deadlines[Claim | Waiter] = Deadlines()

    def window(self, peer: str, boot: str) -> Window:
        """Return the window that deduplicates the load lease requests of a peer's process."""
        window = self._windows.get(peer)
        if window is None or window.boot != boot:
            window = self._windows[peer] = Window(boot)
        return window

    def ask(self, entry: Entry, peer: str, boot: str, message: GetClaim, now_ms: int) -> None:
        """Grant the key's load lease, queue the request behind the current holder, or deny it.

        The caller has checked that the requester saw the key's current version.
        """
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
        """End the key's lease because a write or delete has begun. Tell the waiters to reread."""
        claim = entry.claim
        if claim is not None:
            self._end(claim)
            for waiter in list(claim.waiters):
                self._look_again(claim, waiter)

    def given_back(self, entry: Entry, number: int, now_ms: int, *, failed: bool = False) -> None:
        """Release the lease, if it is still open, and pass it to the first waiter.

        After a failed load, all waiters return without a lease instead. The next load would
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
        """Remove the waiters of a disconnected peer. The peer resends its requests by itself."""
        if self.waiting:
            for claim in self._open:
                for waiter in [one for one in claim.waiters if one.peer == peer]:
                    self._remove(claim, waiter)

    def close(self) -> None:
        """Revoke all leases and grant no more, because another process is taking over the keys."""
        self.closed = True
        self.end_all()

    def end_all(self) -> None:
        """Revoke all leases, because another node may have written their keys."""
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
            elif item is claim:  # timed out, and no other client is waiting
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
            return  # the peer's new process may be a legacy release that cannot decode the reply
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
        """End the lease and grant a new one to the first waiter whose process is still alive.

        After a timeout, `first_number` is the oldest token that can still store a value.
        """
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
        """Free capacity by ending the lease that timed out first. Return False if there is none."""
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
        """Raise AssertionError if the leases, entries and waiter count are inconsistent."""
        assert all(claim.entry.claim is claim for claim in self._open)
        assert self.waiting == sum(len(claim.waiters) for claim in self._open)
