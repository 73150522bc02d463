"""Single-flight loading: a key's home node picks one client to load a missing or expiring value.

This prevents a cache stampede. The home grants one *load lease* per key at a time (the public API
calls it a `claim`), and other clients that need the missing value wait in FIFO order. Each lease
has a token, a number from the same counter as the key's versions, so a token is never reused. A
load lease ends:

* as soon as any write or delete of the key begins. The waiters read the key again.
* when its holder releases it. The next waiter gets a lease, unless the load failed.
* when the home can no longer be sure that no other node serves the key, because its ownership lease
  has expired (ownership.py).
* when the home shuts down, or another process takes over its keys.

When a lease times out, the next client that wants the value gets a lease too. The first holder may
still store its value if it finishes first. In every case, a loaded value is stored only if the key
has not been written since the lease was granted. A value loaded before a delete can therefore never
reappear after it.

The requester's side is in load_requests.py. A request can also just wait for a write (watches.py).
"""

from collections.abc import Callable

from dss.base import limits
from dss.server.core.mesi.agent import RETRY_AFTER_MS
from dss.server.core.mesi.deadlines import Deadlines
from dss.server.core.mesi.entries import DedupWindow, Entry, LoadLease, Waiter
from dss.server.core.mesi.messages import GetLoadLease, LoadLeaseReply
from dss.server.core.mesi.watches import WatchTable

OVERDUE_MS = 600_000
"""How long a client may still store its loaded value after its load lease has timed out. It equals
the longest load time that a client may request.
"""
TOO_MANY_LOADS = "too many values are being loaded at once: this one is not stored"
TOO_MANY_WAITERS = "too many clients are waiting for this value: load it without storing it"
LOAD_FAILED = "the load that this request waited for produced no value"


class LoadLeaseTable:
    """Decides, at a key's home node, which client may load the key's value from its source.

    That exclusive right is a *load lease*. Other clients wait for the load (single-flight loading).

    Args:
        next_number: allocates a lease token, from the sequence that also numbers the key's
            versions.
        send: sends a reply to a node.
        is_alive: returns True if the given boot id is the node's latest known process.
        forget: is called with an entry whose lease has ended, so the directory can remove it.
    """

    def __init__(
        self,
        epoch: int,
        *,
        next_number: Callable[[str], int],
        send: Callable[[str, LoadLeaseReply], None],
        is_alive: Callable[[str, str], bool],
        forget: Callable[[Entry], None],
    ) -> None:
        self.closed = False
        """True if this table no longer grants load leases."""
        self.waiting = 0
        """The number of requests that wait for a lease, across all keys."""
        self.watches = WatchTable(
            lambda watch: self.reply(watch.peer, watch.boot, watch.message, reread=True)
        )
        self._epoch = epoch
        self._next_number = next_number
        self._send = send
        self._is_alive = is_alive
        self._forget = forget
        self._windows: dict[str, DedupWindow] = {}
        self._open: dict[LoadLease, None] = {}
        self._overdue: dict[LoadLease, None] = {}
        """The load leases that timed out while no other client was waiting, oldest first. Their
        holders may still store a value.
        """
        self._deadlines: Deadlines[LoadLease | Waiter] = Deadlines()

    def window(self, peer: str, boot: str) -> DedupWindow:
        """Return the ids of the `GetLoadLease` requests seen from `peer`, to detect duplicates.

        The record starts empty again when the peer restarts (when `boot` changes).
        """
        window = self._windows.get(peer)
        if window is None or window.boot != boot:
            window = self._windows[peer] = DedupWindow(boot)
        return window

    def acquire(
        self, entry: Entry, peer: str, boot: str, message: GetLoadLease, now_ms: int
    ) -> None:
        """Grant, queue or deny a request for a load lease: the right to load the key's value.

        The caller has checked that the key has not changed since the requester read it.
        """
        lease = entry.load_lease
        if self.closed:
            self.reply(peer, boot, message, reread=True, backoff_ms=RETRY_AFTER_MS)
        elif not message.load_ms:
            self.watches.add(Waiter(entry, peer, boot, message, now_ms + message.park_ms))
        elif lease is None or lease.overdue:
            if lease is not None:
                self._end(lease)
            if len(self._open) >= limits.CACHE_LOAD_LEASES_MAX and not self._end_overdue():
                self.reply(peer, boot, message, reason=TOO_MANY_LOADS)
            else:
                first_number = lease.first_number if lease is not None else 0
                self._grant(entry, peer, boot, message, {}, now_ms, first_number)
        elif message.version or not message.park_ms:
            self.reply(peer, boot, message, reason="another client is loading this value")
        elif (
            len(lease.waiters) >= limits.CACHE_LOAD_KEY_WAITERS_MAX
            or self.waiting >= limits.CACHE_LOAD_WAITERS_MAX
        ):
            self.reply(peer, boot, message, reason=TOO_MANY_WAITERS)
        else:
            waiter = Waiter(entry, peer, boot, message, now_ms + message.park_ms)
            lease.waiters[waiter] = None
            self.waiting += 1
            self._deadlines.add(waiter, waiter.end_ms)

    def on_write(self, entry: Entry) -> None:
        """Revoke any client's right to load the key's value, because a write or delete has begun.

        The clients that were waiting for that load, or for a write, are told to read the key again.
        """
        if self.watches.count:
            self.watches.on_write(entry.key)
        lease = entry.load_lease
        if lease is not None:
            self._end(lease)
            for waiter in list(lease.waiters):
                self._wake_to_reread(lease, waiter)

    def release(self, entry: Entry, number: int, now_ms: int, *, failed: bool = False) -> None:
        """Release a client's right to load the key's value, and pass it to the first waiter.

        `number` is the token of that right (the load lease). Do nothing if the lease has already
        ended. If `failed` is True, deny the lease to all waiters instead of passing it on. Their
        loads would probably fail too, one after another, and the last waiter would have to wait for
        all of those failures.
        """
        lease = entry.load_lease
        if lease is None or lease.number != number:
            return
        if failed:
            for waiter in list(lease.waiters):
                self._remove(lease, waiter)
                self.reply(waiter.peer, waiter.boot, waiter.message, reason=LOAD_FAILED)
        self._grant_to_next(lease, now_ms)

    def on_link_down(self, peer: str) -> None:
        """Drop a disconnected peer's waiting requests for the right to load a value.

        The peer retries those requests.
        """
        if self.waiting:
            for lease in self._open:
                for waiter in [one for one in lease.waiters if one.peer == peer]:
                    self._remove(lease, waiter)

    def close(self) -> None:
        """Permanently stop letting clients load values, as another process is taking over the keys.

        The rights to load that clients already hold are revoked.
        """
        self.closed = True
        self.revoke_all()

    def revoke_all(self) -> None:
        """Revoke all clients' rights to load values, as another node may have written the keys."""
        self.watches.fire_all()
        for lease in list(self._open):
            self.on_write(lease.entry)
            self._forget(lease.entry)

    def on_tick(self, now_ms: int) -> None:
        self.watches.on_tick(now_ms)
        for item in self._deadlines.due(now_ms):
            lease = item.entry.load_lease
            if type(item) is Waiter:
                if lease is not None and item in lease.waiters:
                    self._wake_to_reread(lease, item)
            elif item is lease and (lease.waiters or lease.overdue):
                self._grant_to_next(lease, now_ms, lease.first_number)
            elif item is lease:  # timed out, and no other client is waiting
                lease.overdue = True
                lease.end_ms = now_ms + OVERDUE_MS
                self._overdue[lease] = None
                self._deadlines.add(lease, lease.end_ms)

    def next_deadline_ms(self) -> int:
        return min(self._deadlines.next_ms(), self.watches.next_deadline_ms())

    def reply(
        self,
        peer: str,
        boot: str,
        message: GetLoadLease,
        *,
        claim: int = 0,
        reread: bool = False,
        backoff_ms: int = 0,
        reason: str = "",
    ) -> None:
        if not self._is_alive(peer, boot):
            return
        self._send(
            peer,
            LoadLeaseReply(
                message.key,
                self._epoch,
                message.home_boot,
                message.request,
                boot,
                claim,
                reread,
                backoff_ms,
                reason,
            ),
        )

    def _grant(
        self,
        entry: Entry,
        peer: str,
        boot: str,
        message: GetLoadLease,
        waiters: dict[Waiter, None],
        now_ms: int,
        first_number: int,
    ) -> None:
        number = self._next_number(entry.key)
        end_ms = now_ms + message.load_ms
        lease = entry.load_lease = LoadLease(entry, number, end_ms, waiters, first_number or number)
        self._open[lease] = None
        self._deadlines.add(lease, lease.end_ms)
        self.reply(peer, boot, message, claim=number)

    def _grant_to_next(self, lease: LoadLease, now_ms: int, first_number: int = 0) -> None:
        """Pass the load lease (the right to load the key's value) to the first waiter still alive.

        The new lease gets a new token. A client whose lease timed out may still finish loading and
        store its value, so tokens from `first_number` upward stay valid. If `first_number` is 0,
        only the new token is valid.
        """
        self._end(lease)
        while lease.waiters:
            waiter = next(iter(lease.waiters))
            self._remove(lease, waiter)
            if self._is_alive(waiter.peer, waiter.boot):
                self._grant(
                    lease.entry, waiter.peer, waiter.boot, waiter.message, lease.waiters, now_ms,
                    first_number,
                )  # fmt: skip
                return
        self._forget(lease.entry)

    def _end(self, lease: LoadLease) -> None:
        lease.entry.load_lease = None
        del self._open[lease]
        self._overdue.pop(lease, None)
        self._deadlines.remove(lease, lease.end_ms)

    def _end_overdue(self) -> bool:
        """Make room in the table by removing the oldest timed-out lease to load a key's value.

        Return False if no lease has timed out.
        """
        for lease in self._overdue:
            self._end(lease)
            self._forget(lease.entry)
            return True
        return False

    def _wake_to_reread(self, lease: LoadLease, waiter: Waiter) -> None:
        self._remove(lease, waiter)
        self.reply(waiter.peer, waiter.boot, waiter.message, reread=True)

    def _remove(self, lease: LoadLease, waiter: Waiter) -> None:
        del lease.waiters[waiter]
        self.waiting -= 1
        self._deadlines.remove(waiter, waiter.end_ms)

    def check_invariants(self) -> None:
        """Raise AssertionError if the table disagrees with the directory or miscounts waiters."""
        assert all(lease.entry.load_lease is lease for lease in self._open)
        assert self.waiting == sum(len(lease.waiters) for lease in self._open)
