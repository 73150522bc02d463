"""The coherence protocol at a key's home node: a blocking, write-through directory.

Theory of operation
-------------------

A key's home is the node that orders its operations and tracks its *sharers*, the nodes that have it
cached. Each key has at most one open transaction, and later requests wait in a bounded FIFO queue.
A transaction is a state machine whose phase says what it is waiting for. The usual paths are:

    read:   READING (from the backing store) or FETCHING (from a sharer) -> GRANTED
    write:  READING (if it needs the old value) -> INVALIDATING -> WRITING -> GRANTED
    direct write:  WRITING_DIRECTLY

The transaction closes when the requester acknowledges the response (GrantAck), or when the
requester's lease on its cached copies expires. `_table` lists the legal transitions. Stale and
duplicate messages are dropped before the table is consulted, so an event with no transition from
the current phase indicates a bug.

A write is granted only after the backing store has acknowledged it. State M therefore means
"exclusive and newest" rather than "dirty", and a crash loses nothing.

A *direct write* is an unconditional put from a client of the home itself, to an idle key that no
other node holds. It has nothing to read or to invalidate, so it goes straight to the backing store,
and its success closes the transaction without a GrantAck. It is a transaction like any other: later
requests queue behind it, a handover waits for it, and a failure takes the usual transitions.

A key's sharers are a superset of the nodes that hold a copy. A sharer is removed when it
acknowledges an invalidation, evicts the copy, declines the Grant, or lets its lease expire.
Messages are retransmitted until one of these happens, so a dead sharer delays a write by at most
one lease.

Each write gets a version number. When this node acquires a hash slot, the backing store returns a
number above all earlier versions in that slot (`SlotsAcquired`). New versions start above that
number, so they keep rising across deletes and restarts.

A write whose outcome is unknown is *fenced*, so that it cannot take effect later. In one atomic
step, the backing store reads the key and starts to reject writes with that version or a lower one.
The transaction stays open until the fence succeeds, so reads of the key wait meanwhile.

The backing store may lose a value through eviction, a flush or a rollback. Existing copies are
still correct, so the directory fetches the value from a sharer. The key counts as missing only when
no copy is left. No client therefore sees a miss while others still read the value.

Degraded modes
--------------

A directory that finds another process owning its slots *withdraws* permanently. It grants no copies
and extends no leases, and its own node's copies expire immediately (node.py).

An *uncached* directory still serves requests, but grants no copies, extends no leases and ignores
what it remembers about each key. Every operation goes to the backing store, which checks that this
process still owns the key's hash slot. The directory therefore cannot serve a stale value. If
another node has taken over the slot, the requester is told to retry at that node. A home is
uncached during a graceful shutdown and while it has no ownership lease (ownership.py). A directory
that serves a failed node's keys (failover_home.py) is always uncached.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from dss.base import limits
from dss.server.core.mesi.agent import BUSY_KEY, ID_EXPIRED, LOAD_LEASE_ENDED, RETRY_AFTER_MS
from dss.server.core.mesi.conditions import (
    condition_text,
    conditions_hold,
    counter_type,
    increment_error,
)
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    DeleteStore,
    DirectGrant,
    Effect,
    FenceStore,
    LinkUp,
    ReadStore,
    Receive,
    Send,
    SlotsAcquired,
    StoreFailed,
    StoreRead,
    StoreWritten,
    WriteStore,
)
from dss.server.core.mesi.entries import DedupWindow, Entry, Txn
from dss.server.core.mesi.leases import PeerLeases
from dss.server.core.mesi.load_leases import LoadLeaseTable
from dss.server.core.mesi.messages import (
    DELETE,
    INCR,
    PUT,
    TAGS,
    TOUCH,
    CacheMessage,
    Downgrade,
    EndLoadLease,
    Evict,
    FetchReply,
    GetExclusive,
    GetLoadLease,
    GetShared,
    Grant,
    GrantAck,
    Invalidate,
    InvalidateAck,
    LeaseGrant,
    Record,
    Refuse,
    Renew,
    Request,
    describe_key,
)
from dss.server.core.mesi.request_ids import (
    FINAL_REFUSAL,
    REFUSED,
    UNKNOWN,
    Outcomes,
    OutcomeTable,
    with_log,
    without_log,
)
from dss.server.core.mesi.states import (
    EXCLUSIVE,
    EXPIRING,
    FETCHING,
    GRANTED,
    IDLE,
    INVALID,
    INVALIDATING,
    MODIFIED,
    READING,
    RESOLVING,
    SHARED,
    WRITING,
    WRITING_DIRECTLY,
    IllegalTransition,
    Phase,
    State,
)

Handler = Callable[["Directory", Entry, Txn, Any, str, int], None]


def _table() -> dict[tuple[Phase, type], Handler]:
    """Build the transition table, which maps (transaction phase, event type) to a handler."""
    return {
        (READING, StoreRead): Directory._record_read,
        (READING, StoreFailed): Directory._read_failed,
        (FETCHING, FetchReply): Directory._fetched,
        (INVALIDATING, InvalidateAck): Directory._acked,
        (WRITING, StoreWritten): Directory._written,
        (WRITING, StoreFailed): Directory._write_failed,
        (WRITING_DIRECTLY, StoreWritten): Directory._written_directly,
        (WRITING_DIRECTLY, StoreFailed): Directory._write_failed,
        (EXPIRING, StoreWritten): Directory._expired,
        (EXPIRING, StoreFailed): Directory._write_failed,
        (RESOLVING, StoreRead): Directory._resolved,
        (RESOLVING, StoreFailed): Directory._resolve_failed,
        (GRANTED, GrantAck): Directory._grant_acked,
    }


EXPECTED_REPLY: Final[dict[type, type]] = {
    Downgrade: FetchReply,
    Invalidate: InvalidateAck,
    Grant: GrantAck,
}
ID_NOT_CHECKED: Final = (
    "its home cannot tell whether another attempt with this request_id was executed, so this "
    "attempt did nothing. If it was the first one, send the request without request_id"
)
RESOLVE_RETRY_MS: Final = 100
SWEEP_ENTRIES: Final = 4
"""The number of directory entries that are checked for removal each time an entry is added. An
entry is obsolete once no node caches its key. At this rate, at most half of all entries are
obsolete.
"""


class Directory:
    """Orders the operations on the keys whose home is this node, and tracks who caches each key.

    Args:
        me: this node's id.
        boot: this process's boot id (new at every restart), which every message carries.
        slot_of: maps a key to its hash slot.
        owns: returns True if this directory is responsible for the key.
        lease_ms: how long another node may read its cached copies without renewing its lease.
        started_ms: this process's start time. Copies granted by the previous process may stay
            readable for `lease_ms` after it.
        windows: the request ids seen from each peer, for deduplication. Pass them to share them
            with another directory on this node.
    """

    def __init__(
        self,
        me: str,
        boot: str,
        *,
        slot_of: Callable[[str], int],
        owns: Callable[[str], bool],
        lease_ms: int,
        started_ms: int,
        epoch: int,
        trace: deque[str],
        windows: dict[str, DedupWindow] | None = None,
    ) -> None:
        self.me = me
        self.boot = boot
        self.epoch = epoch
        self.withdrawal_reason = ""
        """The reason that this directory has stopped serving, or "" if it has not."""
        self.uncached = False
        self.left = False
        """True once this node has started to hand its keys over for a shutdown. Never reset."""
        self.open_transactions = 0
        self.slot_of = slot_of
        self._owns = owns
        self._leases = PeerLeases(me, lease_ms)
        self._retry_ms = max(10, lease_ms // 4)
        self._started_ms = started_ms
        self.serving_from_ms = started_ms + self._leases.length_ms
        self._entries: dict[str, Entry] = {}
        self._sweep_keys: list[str] = []
        self.windows: dict[str, DedupWindow] = {} if windows is None else windows
        self._leaving: dict[str, None] = {}
        """The peers that are shutting down, and so must not be allowed to cache values."""
        self._sequences: dict[int, int] = {}
        self._outcomes = OutcomeTable()
        self._timed: dict[int, Entry] = {}
        """The transactions that wait for peers or for a retry timer, by transaction id."""
        self._wake_ms = FOREVER_MS
        self.slots_acquired = False
        self._draining: Entry | None = None
        self._next_txn = 1
        self._first_trusted_txn = 0
        """The lowest id of a transaction whose reads of the backing store can be trusted.

        Earlier transactions may have read stale values, because another node may have taken over
        and written this node's keys since they began (see `distrust_entries`).
        """
        self.trace = trace
        self.effects: list[Effect] = []
        self.load_leases = LoadLeaseTable(
            epoch,
            next_number=lambda key: self._next_version(slot_of(key)),
            send=self._send,
            is_alive=lambda peer, boot: self.windows[peer].boot == boot,
            forget=self._forget_if_idle,
        )

    # --- queries for the driver -------------------------------------------------------------

    def unavailable_reason(self, now_ms: int) -> str:
        """Return a readable reason why this directory cannot serve requests, or "" if it can."""
        if self.withdrawal_reason:
            return f"withdrawn as the home of its keys: {self.withdrawal_reason}"
        if now_ms < self.serving_from_ms:
            left = self.serving_from_ms - now_ms
            return f"waiting {left} ms for the copies granted before the restart to expire"
        return "" if self.slots_acquired else "the backing store has not been reached yet"

    def serves(self, key: str, now_ms: int) -> bool:
        """Return True if this directory is available, and has acquired the key's hash slot."""
        return self._owns(key) and not self.unavailable_reason(now_ms)

    def view(self, key: str, now_ms: int) -> tuple[State, str | None, list[str], Phase]:
        """Return a key's MESI state, exclusive owner, caching nodes and transaction phase."""
        entry = self._entries.get(key)
        if entry is None:
            return INVALID, None, [], IDLE
        live = [peer for peer in entry.sharers if self._is_live(entry, peer, now_ms)]
        owner = live[0] if live and entry.state in (EXCLUSIVE, MODIFIED) else None
        phase = WRITING if entry.phase is WRITING_DIRECTLY else entry.phase
        return entry.state if live else INVALID, owner, sorted(live), phase

    def allows_direct_write(self, key: str, now_ms: int) -> bool:
        """Return True if this node may cache its own `key`, which is idle and has no other copy."""
        if self.uncached or self.unavailable_reason(now_ms):
            return False
        entry = self._entries.get(key)
        if entry is None:
            return self._owns(key)
        sharers = entry.sharers
        is_held_elsewhere = len(sharers) > (self.me in sharers)
        # An expired value must be deleted first, so that the write counts as creating the key.
        return entry.txn is None and not is_held_elsewhere and now_ms < entry.expires_ms

    @property
    def entry_count(self) -> int:
        return len(self._entries)

    def awaits(self, peer: str) -> bool:
        """Return True if a transaction waits for a reply from `peer`, or for its lease to end."""
        return any(entry.txn and peer in entry.txn.waiting for entry in self._timed.values())

    def tracked_keys(self) -> Iterable[str]:
        """Return the keys that some node may have cached, or is loading."""
        return self._entries

    def loading_keys(self) -> list[str]:
        """Return the keys whose value a client is loading from its source, or has just loaded.

        A delete by prefix needs these keys, because they may not be in the backing store yet when
        it scans the store. A key stays in the list until its loaded value has been written.
        """
        return [key for key, entry in self._entries.items() if _is_loading(entry)]

    def take_effects(self) -> list[Effect]:
        effects, self.effects = self.effects, []
        return effects

    # --- events -----------------------------------------------------------------------------

    def on_slots_acquired(self, event: SlotsAcquired) -> None:
        self.slots_acquired = True
        self._sequences.update(event.sequences)
        self._outcomes.on_slots_acquired(event.sequences, event.unix_ms)

    def on_link_up(self, event: LinkUp) -> None:
        """Handle a new link. If the peer has restarted, forget what its old process had cached."""
        window = self.windows.get(event.peer)
        if window is None or window.boot != event.boot:
            self.windows[event.peer] = DedupWindow(event.boot)
            self._leaving.pop(event.peer, None)
            self.on_copies_dropped(event.peer)

    def on_leaving(self, peer: str) -> None:
        """Stop granting cached copies to a peer that is shutting down, and forget those it had."""
        self._leaving[peer] = None
        self.on_copies_dropped(peer)

    def leave(self) -> None:
        """Permanently stop granting cached copies, because another node is taking over the keys."""
        self.left = self.uncached = True
        self.load_leases.close()

    def set_trusted(self, trusted: bool) -> None:
        """Allow or forbid caching of this directory's keys.

        `trusted` is True while this node holds its ownership lease, which guarantees that no other
        node serves these keys.
        """
        self.uncached = self.left or not trusted

    def distrust_entries(self) -> None:
        """Treat the values read so far as possibly stale, and cancel clients' loads in progress.

        Call this while another node may have taken over this directory's keys and written them,
        that is, while this node's ownership lease is expired. The backing store cannot be relied on
        to reveal a takeover, because it can lose data. Values read earlier must therefore not be
        cached, or used to check a write's preconditions.
        """
        self._first_trusted_txn = self._next_txn
        self.load_leases.revoke_all()

    def knows_copy(self, peer: str, key: str, txn: int) -> bool:
        """Return True if the directory records that `peer` cached `key` in transaction `txn`."""
        entry = self._entries.get(key)
        return entry is not None and entry.sharers.get(peer, (0, 0))[0] == txn

    @property
    def has_slots(self) -> bool:
        return bool(self._sequences)

    def next_heartbeat(self) -> tuple[int, int]:
        """Return the (hash slot, sequence number) to write in this node's next heartbeat.

        A heartbeat raises the slot's sequence number in the backing store, which shows other nodes
        that this node is alive.
        """
        slot = min(self._sequences)
        return slot, self._next_version(slot)

    def withdraw(self, reason: str, now_ms: int) -> None:
        """Permanently stop serving this directory's keys, as another process does or soon will."""
        if not self.withdrawal_reason:
            self.withdrawal_reason = reason or "no reason given"
            self.trace.append(f"{now_ms}: withdrawn: {reason}")
            self.load_leases.close()

    def on_copies_dropped(self, peer: str) -> None:
        """Record that `peer` can no longer read any cached copy that this directory granted."""
        self._leases.end(peer)
        self._wake_ms = 0  # let transactions that wait for this peer proceed

    def copies_until_ms(self) -> int:
        """Return the time after which no peer can read a cached copy that this directory granted.

        This is the latest expiry of the leases that this directory has granted. While caching is
        enabled, the leases can be extended, so a later call may return a later time.
        """
        return self._leases.until_ms()

    def on_message(self, event: Receive, now_ms: int) -> None:
        """Handle a node's message about this directory's keys. Drop it if stale or a duplicate."""
        message: Any = event.message
        window = self.windows.get(event.peer)
        if window is None or window.boot != event.boot:
            return
        kind = type(message)
        if kind in (GetShared, GetExclusive, GetLoadLease):
            if kind is GetLoadLease:
                window = self.load_leases.window(event.peer, event.boot)
            self._on_request(event.peer, window, message, now_ms)
            return
        if message.epoch != self.epoch or message.home_boot != self.boot:
            return
        if kind is Renew:
            if self.withdrawal_reason:
                return
            request = 0  # id 0 extends no lease, but shows that this home is alive
            if not self.uncached:
                request = message.request
                self._leases.extend(event.peer, now_ms)
            self._send(event.peer, LeaseGrant(self.epoch, self.boot, request, event.boot))
            return
        entry = self._entries.get(message.key)
        if entry is None:
            return
        if kind is EndLoadLease:
            self.load_leases.release(entry, message.claim, now_ms, failed=message.failed)
            return
        if kind is Evict:
            if entry.sharers.get(event.peer, (0, 0))[0] == message.txn:
                self._remove_sharer(entry, event.peer)
                self._forget_if_idle(entry)
            return
        txn = entry.txn
        if txn is None or txn.id != message.txn:
            return
        sent = txn.waiting.get(event.peer)
        # A duplicate reply to an earlier phase of this transaction.
        if sent is None or EXPECTED_REPLY[type(sent)] is not kind:
            return
        self._handle(entry, txn, message, event.peer, now_ms)

    def on_direct_write(self, message: GetExclusive, now_ms: int) -> None:
        """Send a put to the backing store at once. `allows_direct_write` must have allowed it."""
        entry = self._entries.get(message.key) or self._add_entry(message.key, now_ms)
        txn = self._open(entry, self.me, self.boot, message)
        self.load_leases.on_write(entry)
        self._write(entry, txn, now_ms)
        entry.phase = WRITING_DIRECTLY

    def on_memory(self, event: StoreRead | StoreWritten | StoreFailed, now_ms: int) -> None:
        """Handle the result of a backing store operation, unless the request for it has ended."""
        entry = self._entries.get(event.key)
        txn = entry.txn if entry is not None else None
        if entry is None or txn is None or txn.id != event.txn:
            return
        if type(event) is StoreFailed and event.lost and not self.uncached:
            self.withdraw(event.reason, now_ms)
        self._handle(entry, txn, event, self.me, now_ms)

    def on_tick(self, now_ms: int, congested: tuple[str, ...] = ()) -> None:
        """Retransmit the messages that peers have not acknowledged, such as invalidations.

        Stop waiting for a peer once the lease on its cached copies has expired.
        """
        self.load_leases.on_tick(now_ms)
        if now_ms < self._wake_ms:
            return
        for txn_id, entry in list(self._timed.items()):
            txn = entry.txn
            if txn is None or txn.id != txn_id or now_ms < self._due_ms(txn):
                continue
            for peer in [p for p in txn.waiting if not self._leases.is_valid(p, now_ms)]:
                if txn.waiting.pop(peer, None) is not None:
                    self._remove_sharer(entry, peer)
            if txn.waiting or entry.phase is RESOLVING:
                self._retransmit(entry, txn, now_ms, congested)
            else:
                self._advance(entry, txn, now_ms)
        self._wake_ms = FOREVER_MS
        for entry in self._timed.values():
            if entry.txn is not None:
                self._wake_ms = min(self._wake_ms, self._due_ms(entry.txn))

    def next_deadline_ms(self) -> int:
        """Return the next time at which `on_tick` may have work. It can be early but never late."""
        return min(self._wake_ms, self.load_leases.next_deadline_ms())

    # --- requests ---------------------------------------------------------------------------

    def _on_request(self, peer: str, window: DedupWindow, message: Request, now_ms: int) -> None:
        if not window.is_new(message.request, message.floor):
            return
        reason = self.unavailable_reason(now_ms)
        if message.epoch != self.epoch or message.home_boot != self.boot:
            reason = f"{self.me} has restarted"
        elif not self._owns(message.key):
            reason = f"{self.me} does not serve this key"
        if reason:
            self._refuse_unavailable(peer, window.boot, message, reason, now_ms)
            return
        # Extend even while uncached: the ownership lease may be back when the Grant is sent.
        if not self.left:
            self._leases.extend(peer, now_ms)
        entry = self._entries.get(message.key) or self._add_entry(message.key, now_ms)
        if entry.txn is None:
            self._begin(entry, peer, window.boot, message, now_ms)
        elif entry.queue is None or len(entry.queue) < limits.CACHE_LINE_QUEUE_MAX:
            entry.queue = deque() if entry.queue is None else entry.queue
            entry.queue.append((now_ms + message.wait_ms, peer, window.boot, message))
        else:
            self._refuse(peer, window.boot, message, 0, 429, "overloaded", BUSY_KEY, RETRY_AFTER_MS)

    def _add_entry(self, key: str, now_ms: int) -> Entry:
        self._sweep_entries(now_ms)
        entry = self._entries[key] = Entry(key)
        return entry

    def _open(self, entry: Entry, peer: str, boot: str, message: Request) -> Txn:
        assert entry.phase is IDLE, entry.key
        txn = entry.txn = Txn(self._next_txn, peer, boot, message)
        self._next_txn += 1
        self.open_transactions += 1
        return txn

    def _begin(self, entry: Entry, peer: str, boot: str, message: Request, now_ms: int) -> None:
        """Start executing a request: open a transaction for its key, and take the first step."""
        txn = self._open(entry, peer, boot, message)
        for other in tuple(entry.sharers):
            if not self._is_live(entry, other, now_ms):
                self._remove_sharer(entry, other)
        if self.uncached and not entry.sharers:
            entry.known = False  # another node may have written the key in the meantime
        if entry.known and entry.expires_ms <= now_ms:
            self._expire(entry, txn)
        elif type(message) is GetShared:
            if peer in entry.sharers:  # it would not miss if it still had its copy
                self._remove_sharer(entry, peer)
            source = self._source(entry)
            if source is None:
                self._read(entry, txn)
            else:
                self._fetch(entry, txn, source, now_ms)
        elif type(message) is GetLoadLease:
            if self._is_trusted(entry):
                self._request_load_lease(entry, txn, now_ms)
            else:
                self._read(entry, txn)
        elif self._needs_record(entry, message):
            self._read(entry, txn)
        else:
            self._check_and_write(entry, txn, now_ms)

    def _needs_record(self, entry: Entry, message: Request) -> bool:
        assert type(message) is GetExclusive, message
        if message.op in (INCR, TOUCH) or message.request_ids:
            return True
        return (_has_conditions(message) or message.op == DELETE) and not self._is_trusted(entry)

    def _is_trusted(self, entry: Entry) -> bool:
        return entry.known and entry.known_txn >= self._first_trusted_txn

    def _source(self, entry: Entry) -> str | None:
        """Return the node whose cached copy should supply the value, or None for the backing store.

        Prefer a node that holds the key exclusively (state E or M), because it must be contacted
        anyway to downgrade its copy to S. Otherwise use this node's own copy, if it has one.
        """
        if entry.state in (EXCLUSIVE, MODIFIED):
            return next(iter(entry.sharers), None)
        return self.me if self.me in entry.sharers else None

    def _check_and_write(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        """Check the write's preconditions. If they hold, invalidate other nodes' cached copies."""
        message = txn.message
        assert type(message) is GetExclusive, message
        version = entry.version if entry.known else 0
        if message.request_ids and self._finish_if_not_new(entry, txn, message, now_ms):
            return
        if not conditions_hold(message, version):
            is_final = bool(message.request_ids) and not _has_tags(txn.record)
            refused = (REFUSED if is_final else UNKNOWN, 0)
            self._remember(entry, [(request, refused) for request in message.request_ids])
            code = FINAL_REFUSAL if is_final else "precondition_failed"
            self._finish_refused(entry, txn, 412, code, condition_text(version), now_ms)
            return
        lease = entry.load_lease
        if message.claim and not (lease and lease.first_number <= message.claim <= lease.number):
            self._finish_refused(entry, txn, 412, "claim_ended", LOAD_LEASE_ENDED, now_ms)
            return
        if message.op == TOUCH and txn.record is None:
            self._finish_refused(entry, txn, 404, "not_found", "no such key", now_ms)
            return
        if message.op == INCR:
            reason = increment_error(txn.record, message.delta)
            if reason:
                self._finish_refused(entry, txn, 422, "invalid", reason, now_ms)
                return
        self.load_leases.on_write(entry)
        if not entry.sharers or (len(entry.sharers) == 1 and txn.peer in entry.sharers):
            self._write(entry, txn, now_ms)
            return
        entry.phase = INVALIDATING
        order = Invalidate(entry.key, self.epoch, self.boot, txn.id)
        others = {p: order for p in entry.sharers if p != txn.peer}
        self._send_and_await(entry, txn, dict(others), now_ms)

    def _finish_if_not_new(
        self, entry: Entry, txn: Txn, message: GetExclusive, now_ms: int
    ) -> bool:
        """End a write, and return True, unless all its request ids are certainly new.

        A single request with a recorded outcome gets that outcome again. A combined request is
        refused, and the requester then sends its parts one by one.
        """
        key, slot, table = entry.key, self.slot_of(entry.key), self._outcomes
        if txn.log is not None:
            table.inherit(key, slot, txn.log)
        is_tagged = _has_tags(txn.record)
        inherited = message.op == INCR and not is_tagged
        horizon_ms = table.horizon_ms(
            key, slot, None if is_tagged else txn.log, inherited=inherited
        )
        found = table.find(key, message.request_ids, txn.log)
        if not any(found) and min(message.request_ids)[0] > horizon_ms:
            return False
        version, total = (found[0] if len(found) == 1 else None) or (UNKNOWN, 0)
        if version == UNKNOWN:
            self._finish_refused(entry, txn, 409, ID_EXPIRED, ID_NOT_CHECKED, now_ms)
        elif version == REFUSED:
            reason = "the condition did not hold at an earlier attempt"
            self._finish_refused(entry, txn, 412, FINAL_REFUSAL, reason, now_ms)
        else:
            txn.created = message.op == PUT
            self._send_grant(entry, txn, INVALID, Record(b"%d" % total, version), now_ms)
            self._finish(entry, now_ms)
        return True

    def _remember(self, entry: Entry, outcomes: Outcomes) -> None:
        if outcomes:
            self._outcomes.record(entry.key, self.slot_of(entry.key), outcomes)

    def _write(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        """Send the write to the backing store, now that no other node caches the key."""
        message = txn.message
        assert type(message) is GetExclusive, message
        if txn.id < self._first_trusted_txn and _depends_on_old_state(message):
            code, reason = "home_unavailable", f"{self.me} was cut off, so nothing was written"
            self._refuse(
                txn.peer,
                txn.boot,
                message,
                txn.id,
                503,
                code,
                reason,
                RETRY_AFTER_MS,
                should_retry=True,
            )
            self._finish(entry, now_ms)
            return
        entry.phase = WRITING
        slot = self.slot_of(entry.key)
        txn.version = self._next_version(slot, message.count)
        if message.op == DELETE:
            self.effects.append(DeleteStore(entry.key, txn.id, slot, txn.version))
            return
        value, kind = message.value, message.content_type
        expires_ms = now_ms + message.ttl_ms if message.ttl_ms else 0
        if message.op == INCR:
            old = txn.record
            value = b"%d" % (int(old.value if old else b"0") + message.delta)
            kind = counter_type(old.content_type if old else "")
            if old and (message.keep_ttl or not message.ttl_ms):
                expires_ms = old.expires_ms
        elif message.op == TOUCH:
            assert txn.record is not None, entry.key
            value, kind = txn.record.value, txn.record.content_type
        log = None if message.op == PUT else txn.log
        if message.request_ids:
            txn.outcomes = _outcomes_of(message, txn.record, txn.version)
            log = (log or self._outcomes.new_log(slot)).extended(txn.outcomes)
        txn.record = Record(value, txn.version, kind, expires_ms)
        if log is not None:
            kind = with_log(kind, log)
        self.effects.append(
            WriteStore(entry.key, txn.id, slot, txn.version, value, kind, expires_ms)
        )

    def _fetch(self, entry: Entry, txn: Txn, source: str, now_ms: int) -> None:
        entry.phase = FETCHING
        order = Downgrade(entry.key, self.epoch, self.boot, txn.id)
        self._send_and_await(entry, txn, {source: order}, now_ms)

    def _read(self, entry: Entry, txn: Txn) -> None:
        entry.phase = READING
        self.effects.append(ReadStore(entry.key, txn.id, self.slot_of(entry.key)))

    def _expire(self, entry: Entry, txn: Txn) -> None:
        """Delete an expired value, and then continue the request as if the key were missing.

        No invalidation is needed, because the cached copies have a TTL too, and have already
        expired.
        """
        entry.phase = EXPIRING
        slot = self.slot_of(entry.key)
        txn.version = self._next_version(slot)
        self.effects.append(DeleteStore(entry.key, txn.id, slot, txn.version))

    # --- transition handlers ----------------------------------------------------------------

    def _handle(self, entry: Entry, txn: Txn, event: Any, peer: str, now_ms: int) -> None:
        handler = TABLE.get((entry.phase, type(event)))
        if handler is None:
            raise IllegalTransition(
                f"{self.me}'s directory of {entry.key!r}",
                entry.phase.name,
                type(event).__name__,
                self.trace,
            )
        handler(self, entry, txn, event, peer, now_ms)

    def _record_read(
        self, entry: Entry, txn: Txn, event: StoreRead, peer: str, now_ms: int
    ) -> None:
        """Continue the transaction with the record that was read from the backing store.

        If the backing store has lost a value that a node still caches, fetch the value from that
        node instead.
        """
        version = event.record.version if event.record is not None else 0
        if entry.sharers and version != entry.version:
            self.trace.append(f"{now_ms}: {entry.key!r} txn {txn.id}: the store lost the value")
            self._fetch(entry, txn, next(iter(entry.sharers)), now_ms)
            return
        self._learn(entry, event.record)
        if event.record is not None and entry.expires_ms <= now_ms:
            self._expire(entry, txn)
            return
        txn.record, txn.log = without_log(event.record)
        self._serve(entry, txn, now_ms)

    def _serve(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        if type(txn.message) is GetShared:
            self._grant_read(entry, txn, now_ms)
        elif type(txn.message) is GetLoadLease:
            self._request_load_lease(entry, txn, now_ms)
        else:
            self._check_and_write(entry, txn, now_ms)

    def _read_failed(
        self, entry: Entry, txn: Txn, event: StoreFailed, peer: str, now_ms: int
    ) -> None:
        self._finish_not_applied(entry, txn, event, now_ms)

    def _request_load_lease(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        """Request the load lease (the right to load the key's value) for the requesting client.

        If the key's version has changed since the requester read it, tell the requester to read the
        key again instead.
        """
        message = txn.message
        assert type(message) is GetLoadLease, message
        if message.version == entry.version:
            self.load_leases.acquire(entry, txn.peer, txn.boot, message, now_ms)
        else:
            self.load_leases.reply(txn.peer, txn.boot, message, reread=True)
        self._finish(entry, now_ms)

    def _expired(self, entry: Entry, txn: Txn, event: StoreWritten, peer: str, now_ms: int) -> None:
        entry.sharers.clear()
        entry.state = INVALID
        self._learn(entry, None)
        txn.record = None
        self._serve(entry, txn, now_ms)

    def _written(self, entry: Entry, txn: Txn, event: StoreWritten, peer: str, now_ms: int) -> None:
        """Respond to the requester now that the write is committed: WRITING -> GRANTED."""
        message = txn.message
        assert type(message) is GetExclusive, message
        entry.sharers.clear()
        entry.state = INVALID
        if message.op == DELETE:
            self._learn(entry, None)
            if event.existed:
                self._send_grant(entry, txn, INVALID, None, now_ms)
                self._finish(entry, now_ms)
            else:
                self._finish_refused(entry, txn, 404, "not_found", "no such key", now_ms)
            return
        txn.created = not event.existed
        self._remember(entry, txn.outcomes)
        self._learn(entry, txn.record)
        self._grant(entry, txn, MODIFIED, txn.record, now_ms)

    def _written_directly(
        self, entry: Entry, txn: Txn, event: StoreWritten, peer: str, now_ms: int
    ) -> None:
        """Close a direct write's transaction, and let this node keep the value in state M.

        No GrantAck is needed, because the agent receives the DirectGrant before any message of a
        later transaction. If the agent does not keep the value, it sends an Evict.
        """
        if not self._may_grant_copy(txn):
            self._written(entry, txn, event, peer, now_ms)
            return
        self._learn(entry, txn.record)
        entry.state = MODIFIED
        entry.sharers[self.me] = (txn.id, 0)  # The home's own copies need no lease number.
        request, created = txn.message.request, not event.existed
        self.effects.append(
            DirectGrant(entry.key, request, txn.id, txn.version, entry.expires_ms, created)
        )
        self._finish(entry, now_ms)

    def _write_failed(
        self, entry: Entry, txn: Txn, event: StoreFailed, peer: str, now_ms: int
    ) -> None:
        """Fail the request with 503 if nothing was written, or with 504 if the outcome is unknown.

        After an unknown outcome, the transaction stays open (phase RESOLVING) until the backing
        store guarantees that the write can no longer take effect.

        The directory also deletes an expired value before it executes a request. If that delete
        fails, the request itself has not run, so it always gets 503.
        """
        if not event.unknown:
            self._finish_not_applied(entry, txn, event, now_ms)
            return
        reason = f"{event.reason}; the write may or may not have happened"
        expiring_read = entry.phase is EXPIRING
        self.trace.append(f"{now_ms}: {entry.key!r} txn {txn.id}: outcome unknown: {event.reason}")
        if expiring_read:
            self._refuse(
                txn.peer,
                txn.boot,
                txn.message,
                txn.id,
                503,
                event.code,
                event.reason,
                RETRY_AFTER_MS,
            )
        else:
            self._refuse(txn.peer, txn.boot, txn.message, txn.id, 504, "indeterminate", reason)
        entry.known = False
        entry.sharers.clear()
        entry.state = INVALID
        entry.phase = RESOLVING
        self._retransmit(entry, txn, now_ms)

    def _resolved(self, entry: Entry, txn: Txn, event: StoreRead, peer: str, now_ms: int) -> None:
        """Close the transaction of a write whose outcome was unknown.

        The backing store has returned the key's current value, and guarantees that the write cannot
        take effect later.
        """
        if event.record is None:  # the value may have been written, and then expired or been lost
            self._remember(entry, [(request, (UNKNOWN, 0)) for request, _ in txn.outcomes])
        elif event.record.version == txn.version:
            self._remember(entry, txn.outcomes)
        self._learn(entry, event.record)
        self.trace.append(f"{now_ms}: {entry.key!r} txn {txn.id}: resolved, {entry.version}")
        self._finish(entry, now_ms)

    def _resolve_failed(
        self, entry: Entry, txn: Txn, event: StoreFailed, peer: str, now_ms: int
    ) -> None:
        if event.lost:
            self._finish(entry, now_ms)
            return
        # The queued requests would time out with an unknown outcome, so let them retry elsewhere.
        queued, entry.queue = entry.queue or (), None
        for _, waiter, boot, message in queued:
            if self.windows[waiter].boot == boot:
                self._refuse(
                    waiter, boot, message, 0, 503, event.code, event.reason, RETRY_AFTER_MS
                )
        txn.retry_ms = now_ms + RESOLVE_RETRY_MS
        self._watch(entry, txn)

    def _acked(self, entry: Entry, txn: Txn, event: InvalidateAck, peer: str, now_ms: int) -> None:
        del txn.waiting[peer]
        self._remove_sharer(entry, peer)
        if not txn.waiting:
            self._advance(entry, txn, now_ms)

    def _fetched(self, entry: Entry, txn: Txn, event: FetchReply, peer: str, now_ms: int) -> None:
        """Continue the transaction with the value that `peer` sent from its cache.

        If the peer no longer had a copy, remove the peer from the list of nodes that cache the key.
        """
        del txn.waiting[peer]
        if event.version:
            assert entry.known, entry.key
            assert event.version == entry.version, (entry.key, event.version, entry.version)
            # The sharer may already be gone: its later Evict can overtake this reply.
            entry.state = SHARED if entry.sharers else INVALID
            expires_ms = entry.expires_ms if entry.expires_ms < FOREVER_MS else 0
            txn.record = Record(event.value, event.version, event.content_type, expires_ms)
        else:
            self._remove_sharer(entry, peer)
        self._advance(entry, txn, now_ms)

    def _grant_acked(self, entry: Entry, txn: Txn, event: GrantAck, peer: str, now_ms: int) -> None:
        del txn.waiting[peer]
        if not event.kept:
            self._remove_sharer(entry, peer)
        self._finish(entry, now_ms)

    def _advance(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        """Move the transaction to its next phase, once it no longer waits for any peer."""
        self._timed.pop(txn.id, None)
        txn.retry_ms = FOREVER_MS
        if entry.phase is INVALIDATING:
            self._write(entry, txn, now_ms)
        elif entry.phase is FETCHING:
            if txn.record is not None and entry.expires_ms > now_ms:
                self._serve(entry, txn, now_ms)
            elif txn.record is not None:
                self._expire(entry, txn)
            else:
                self._read(entry, txn)
        else:
            assert entry.phase is GRANTED, (entry.key, entry.phase)
            self._finish(entry, now_ms)

    # --- completing transactions ------------------------------------------------------------

    def _grant_read(self, entry: Entry, txn: Txn, now_ms: int) -> None:
        record = txn.record
        if record is None:
            self._finish_refused(entry, txn, 404, "not_found", "no such key", now_ms)
        elif len(self._entries) > limits.CACHE_DIRECTORY_LINES_MAX and not entry.sharers:
            self._send_grant(entry, txn, INVALID, record, now_ms)
            self._finish(entry, now_ms)
        else:
            self._grant(entry, txn, SHARED if entry.sharers else EXCLUSIVE, record, now_ms)

    def _may_grant_copy(self, txn: Txn) -> bool:
        return not (
            self.withdrawal_reason
            or self.uncached
            or txn.peer in self._leaving
            or txn.id < self._first_trusted_txn
        )

    def _grant(
        self, entry: Entry, txn: Txn, state: State, record: Record | None, now_ms: int
    ) -> None:
        if not self._may_grant_copy(txn):
            self._send_grant(entry, txn, INVALID, record, now_ms)
            self._finish(entry, now_ms)
            return
        entry.phase = GRANTED
        entry.state = state
        entry.sharers[txn.peer] = (txn.id, self._leases.of(txn.peer).number)
        grant = self._grant_message(entry, txn, state, record, now_ms)
        self._send_and_await(entry, txn, {txn.peer: grant}, now_ms)

    def _send_grant(
        self, entry: Entry, txn: Txn, state: State, record: Record | None, now_ms: int
    ) -> None:
        self._send(txn.peer, self._grant_message(entry, txn, state, record, now_ms))

    def _grant_message(
        self, entry: Entry, txn: Txn, state: State, record: Record | None, now_ms: int
    ) -> Grant:
        message = txn.message
        # Do not echo the value of a PUT: the requester already has it.
        echo = record is not None and not (type(message) is GetExclusive and message.op == PUT)
        # An expired value gets a negative TTL, never 0, which would mean "no expiry".
        ttl_left_ms = (entry.expires_ms - now_ms or -1) if entry.expires_ms < FOREVER_MS else 0
        return Grant(
            entry.key,
            self.epoch,
            self.boot,
            txn.id,
            message.request,
            int(state),
            record.version if record else 0,
            record.value if echo and record else b"",
            record.content_type if echo and record else "",
            ttl_left_ms,
            txn.created,
            txn.boot,
        )

    def _finish_refused(
        self,
        entry: Entry,
        txn: Txn,
        status: int,
        code: str,
        reason: str,
        now_ms: int,
        retry_after_ms: int = 0,
    ) -> None:
        self._refuse(txn.peer, txn.boot, txn.message, txn.id, status, code, reason, retry_after_ms)
        self._finish(entry, now_ms)

    def _finish_not_applied(self, entry: Entry, txn: Txn, event: StoreFailed, now_ms: int) -> None:
        """Fail a request with 503, because its backing store operation failed without any effect.

        The response asks the requester to retry at another node if the key has moved. The key
        counts as moved if another process owns its hash slot and caching is already disabled here.
        """
        moved = event.lost and self.uncached
        code = "home_unavailable" if moved else event.code
        peer, boot, message = txn.peer, txn.boot, txn.message
        self._refuse(
            peer, boot, message, txn.id, 503, code, event.reason, RETRY_AFTER_MS, should_retry=moved
        )
        self._finish(entry, now_ms)

    def _finish(self, entry: Entry, now_ms: int) -> None:
        """End the key's current request, and begin its next queued one that has not timed out."""
        assert entry.txn is not None, entry.key
        self._timed.pop(entry.txn.id, None)
        self.open_transactions -= 1
        entry.txn = None
        entry.phase = IDLE
        if self._draining is entry:
            return  # the loop below is already running further up the stack
        self._draining = entry
        while entry.queue and entry.txn is None:
            until_ms, peer, boot, message = entry.queue.popleft()
            if self.windows[peer].boot != boot:
                continue  # the requester has restarted, so no response is expected
            reason = self.unavailable_reason(now_ms)
            if reason:
                self._refuse_unavailable(peer, boot, message, reason, now_ms)
            elif until_ms <= now_ms:
                self._refuse(peer, boot, message, 0, 429, "overloaded", BUSY_KEY, RETRY_AFTER_MS)
            else:
                self._begin(entry, peer, boot, message, now_ms)
        self._draining = None
        entry.queue = entry.queue or None
        if not entry.sharers:
            self._forget_if_idle(entry)

    def _refuse_unavailable(
        self, peer: str, boot: str, message: Request, reason: str, now_ms: int
    ) -> None:
        """Refuse a request with 503, and ask for a retry if some node will soon serve the key."""
        soon = not self._owns(message.key)
        if not self.withdrawal_reason:
            # Just after a start, the peers' Hello messages may still cut the lease wait short.
            soon = soon or now_ms < self._started_ms + limits.CACHE_HAND_OVER_MS
            soon = soon or abs(now_ms - self.serving_from_ms) < limits.CACHE_HAND_OVER_MS
        code = "home_unavailable"
        self._refuse(peer, boot, message, 0, 503, code, reason, RETRY_AFTER_MS, should_retry=soon)

    def _refuse(
        self,
        peer: str,
        boot: str,
        message: Request,
        txn: int,
        status: int,
        code: str,
        reason: str,
        retry_after_ms: int = 0,
        *,
        should_retry: bool = False,
    ) -> None:
        if type(message) is GetLoadLease:
            self.load_leases.reply(
                peer, boot, message, reread=should_retry, backoff_ms=retry_after_ms, reason=reason
            )
            return
        entry = self._entries.get(message.key)
        self._send(
            peer,
            Refuse(
                message.key,
                self.epoch,
                message.home_boot,
                txn,
                message.request,
                status,
                code,
                f"{describe_key(message.key)}: {reason}",
                entry.version if entry is not None and entry.known else 0,
                retry_after_ms,
                boot,
                should_retry,
            ),
        )

    # --- bookkeeping ------------------------------------------------------------------------

    def _send_and_await(
        self, entry: Entry, txn: Txn, messages: dict[str, CacheMessage], now_ms: int
    ) -> None:
        """Send each peer its message, and make the transaction wait for all the replies."""
        txn.waiting = messages
        txn.retry_ms = now_ms + self._retry_ms
        self._watch(entry, txn)
        for peer, message in messages.items():
            self._send(peer, message)

    def _watch(self, entry: Entry, txn: Txn) -> None:
        self._timed[txn.id] = entry
        if (due_ms := self._due_ms(txn)) < self._wake_ms:
            self._wake_ms = due_ms

    def _retransmit(
        self, entry: Entry, txn: Txn, now_ms: int, congested: tuple[str, ...] = ()
    ) -> None:
        if entry.phase is RESOLVING:
            txn.retry_ms = FOREVER_MS  # set again if this fence fails
            slot = self.slot_of(entry.key)
            self.effects.append(FenceStore(entry.key, txn.id, slot, txn.version))
            return
        if now_ms >= txn.retry_ms:
            txn.retry_ms = now_ms + self._retry_ms
            # A Grant, or the reply to a Downgrade, carries a value that may still be in transit.
            # The wait is limited, because an earlier connection may have lost the message.
            may_wait = bool(congested) and txn.postponed_ms < limits.CACHE_REQUEST_MS
            txn.postponed_ms = txn.postponed_ms + self._retry_ms if may_wait else 0
            for peer, message in txn.waiting.items():
                if not (may_wait and peer in congested) or type(message) is Invalidate:
                    self._send(peer, message)

    def _due_ms(self, txn: Txn) -> int:
        due = txn.retry_ms
        for peer in txn.waiting:
            if peer != self.me:
                due = min(due, self._leases.of(peer).end_ms)
        return due

    def _next_version(self, slot: int, count: int = 1) -> int:
        self._sequences[slot] += count
        return self._sequences[slot]

    def _learn(self, entry: Entry, record: Record | None) -> None:
        assert entry.txn is not None, entry.key
        entry.known = True
        entry.known_txn = entry.txn.id
        entry.version = record.version if record is not None else 0
        entry.expires_ms = record.expires_ms if record and record.expires_ms else FOREVER_MS

    def _is_live(self, entry: Entry, peer: str, now_ms: int) -> bool:
        if peer == self.me:
            return not self.uncached
        lease = self._leases.of(peer)
        return now_ms < lease.end_ms and entry.sharers[peer][1] == lease.number

    def _remove_sharer(self, entry: Entry, peer: str) -> None:
        entry.sharers.pop(peer, None)
        if not entry.sharers:
            entry.state = INVALID

    def _sweep_entries(self, now_ms: int) -> None:
        """Check the next few directory entries, and remove those whose key no node caches now.

        The sweep is needed because the directory is not notified when a cached copy's TTL or lease
        expires, or when the process that holds the copy dies.
        """
        keys = self._sweep_keys or list(self._entries)
        self._sweep_keys = keys
        for key in keys[-SWEEP_ENTRIES:]:
            entry = self._entries.get(key)
            if entry is None or entry.txn is not None:
                continue
            expired = entry.expires_ms <= now_ms
            for peer in tuple(entry.sharers):
                if expired or not self._is_live(entry, peer, now_ms):
                    self._remove_sharer(entry, peer)
            if not entry.sharers:
                self._forget_if_idle(entry)
        del keys[-SWEEP_ENTRIES:]

    def _forget_if_idle(self, entry: Entry) -> None:
        if entry.txn is None and not entry.sharers and not entry.queue and entry.load_lease is None:
            self._entries.pop(entry.key, None)

    def _send(self, peer: str, message: CacheMessage) -> None:
        self.effects.append(Send(peer, message))

    def check_invariants(self) -> None:
        """Raise AssertionError if a directory entry is inconsistent."""
        self.load_leases.check_invariants()
        opened = sum(entry.txn is not None for entry in self._entries.values())
        assert opened == self.open_transactions, (opened, self.open_transactions)
        for entry in self._entries.values():
            assert (entry.txn is None) == (entry.phase is IDLE), (entry.key, entry.phase)
            assert entry.txn is not None or not entry.queue, entry.key
            if entry.state in (EXCLUSIVE, MODIFIED):
                assert len(entry.sharers) == 1, (entry.key, entry.state, entry.sharers)
            assert (entry.state is INVALID) == (not entry.sharers), (entry.key, entry.state)
            assert not entry.sharers or entry.known, (entry.key, entry.sharers)


def _is_loading(entry: Entry) -> bool:
    message = entry.txn.message if entry.txn is not None else None
    return entry.load_lease is not None or (type(message) is GetExclusive and message.claim > 0)


def _has_tags(record: Record | None) -> bool:
    return record is not None and TAGS in record.content_type


def _outcomes_of(message: GetExclusive, old: Record | None, last_version: int) -> Outcomes:
    """Return the outcome of each client request in a write that replaces the record `old`."""
    if _has_tags(old):
        return [(request, (UNKNOWN, 0)) for request in message.request_ids]
    total = int(old.value) if old is not None and message.op == INCR else 0
    first_version = last_version - len(message.request_ids) + 1
    outcomes = []
    for index, request in enumerate(message.request_ids):
        total += message.deltas[index] if message.deltas else 0
        outcomes.append((request, (first_version + index, total)))
    return outcomes


def _has_conditions(message: GetExclusive) -> bool:
    return message.if_match is not None or message.if_none_match is not None


def _depends_on_old_state(message: GetExclusive) -> bool:
    """Return True if the write needs the key's old value or version, or stores a loaded value.

    A loaded value may be stored only while the client still has the right to load it (`claim`).
    """
    return message.op in (INCR, TOUCH) or bool(message.claim) or _has_conditions(message)


TABLE: Final = _table()  # built last, because it refers to the methods of Directory
