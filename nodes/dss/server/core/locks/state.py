"""The replicated lock state: sessions, locks, wait queues, the expiry heap and their invariants."""

from bisect import bisect_left
from collections.abc import Iterable
from heapq import heapify, heappush
from typing import Any, Final

import msgspec

from dss.base.levels import BASE_LEVEL, TIMERS_LEVEL
from dss.base.session_ids import short_id
from dss.server.core.locks.history import History, Hold
from dss.server.core.locks.idempotency_keys import IdempotencyKeys
from dss.server.core.locks.journal import Journal
from dss.server.core.locks.sizes import hold_text_bytes, size_of_waiter
from dss.server.core.locks.waiters import Reservation, Waiter, queue_index, queue_key

SESSION_GRACE_MS: Final = 4_000
"""After a leader change, a client has at least this long, or its TTL if that is shorter, to renew
its session with the new leader. The value is a replicated rule of feature level 5.
"""


class Lock(msgspec.Struct, eq=False, gc=False):
    """The state of one lock. It exists only while the lock has a holder or a waiter.

    `mode`, `limit` and `used` (the permits in use) describe the current holders, and are
    meaningless while there are none.
    """

    name: str
    mode: str
    holders: dict[tuple[str, str], Hold]
    waiters: list[Waiter] | None = None
    """The wait queue, sorted by arrival time adjusted for priority. None if it is empty."""
    limit: int = 0
    used: int = 0


class Session(msgspec.Struct, eq=False, gc=False):
    """A client session, with the locks that it holds and waits for.

    `holds` maps each fencing token to the record of its grant. A session can have several *owners*,
    such as tasks, which hold locks independently. `waits[owner][lock name]` is an owner's waiting
    request. A request for several locks appears once under each name.
    """

    id: str
    name: str
    ttl_ms: int
    deadline_ms: int
    renewals: int
    holds: dict[int, Hold]
    waits: dict[str, dict[str, Waiter]]
    wait_count: int = 0
    acked_seq: int = 0
    """The client has acknowledged the results of all commands up to this sequence number."""
    results: dict[int, tuple[int, Any]] | None = None
    """Maps a command's sequence number to its (status, body) result, until the client acknowledges
    that result. A retried command gets its result from here.

    A command that is still waiting for a lock has the entry (0, bytes reserved for its result).
    """
    reservations: dict[tuple[str, tuple[str, ...]], Reservation] | None = None
    """Maps (owner, lock names) to the wait queue position reserved for that request's retry."""
    results_bytes: int = 0
    """The estimated size of `results`. It is derived, so snapshots omit it."""
    default_holder: tuple[str, str] = ("", "")
    """The key in `Lock.holders` for requests that name no owner: (session id, session id). All such
    locks of the session share this one tuple, to save memory.
    """
    process: str = ""
    """The client's `host:pid`, or "" if it is unknown."""
    revoked: tuple[tuple[str, int], ...] = ()
    """The (lock name, fencing token) of the most recent force-released holds, oldest first."""

    def __post_init__(self) -> None:
        self.default_holder = (self.id, self.id)


Expiring = Session | Waiter | Hold | Reservation


class LockState:
    """All sessions, locks and waiters, and a heap of their deadlines.

    Only this package may change the attributes, because they are replicated.

    Attributes:
        held: the number of holders, summed over all locks.
        level: the feature level (base/levels.py), which enables newer behaviour once all nodes
            support it.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "_due", "_due_serial", "_head_changed", "_reservations", "ended_holds", "floor_ms", "held",
        "journal", "keys", "last_ticket", "last_token", "level", "locks_by_name", "results_bytes",
        "sessions_by_id", "text_bytes", "unconfirmed", "waiters_by_ticket", "waits_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.level = BASE_LEVEL
        self.sessions_by_id: dict[str, Session] = {}
        self.locks_by_name: dict[str, Lock] = {}
        self.waiters_by_ticket: dict[int, Waiter] = {}
        self.unconfirmed: dict[int, Hold] = {}
        self._reservations: dict[int, Reservation] = {}  # by ticket; only those with an expiry
        self.last_token = 0
        self.last_ticket = 0
        self.floor_ms = 0
        # The expiry heap of (deadline, tie-breaker, item). Stale entries are removed lazily.
        self._due: list[tuple[int, int, Expiring]] = []
        self._due_serial = 0
        # The locks whose wait queue lost its head during the command being applied.
        self._head_changed: dict[str, None] = {}
        self.held = 0
        self.text_bytes = 0  # of all holds
        self.results_bytes = 0  # total over all sessions
        self.waits_bytes = 0  # estimated size of all waiters and reservations
        self.ended_holds = History()
        self.keys = IdempotencyKeys()
        self.journal = Journal()

    @property
    def waiting(self) -> int:
        return len(self.waiters_by_ticket)

    @property
    def sessions(self) -> int:
        return len(self.sessions_by_id)

    @property
    def locks(self) -> int:
        return len(self.locks_by_name)

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the state and of its encoded snapshot.

        No command's result depends on it. It omits the history and the events, which are small.
        tests/unit/server/core/locks/test_lock_memory.py compares it with what CPython allocates.
        """
        holds = 370 * len(self.locks_by_name) + 370 * self.held + 3 * self.text_bytes
        results = 5 * (self.results_bytes + self.keys.bytes)
        return 1_280 * len(self.sessions_by_id) + holds + 3 * self.waits_bytes + results

    def find_lock(self, name: str) -> Lock | None:
        """Return the lock, or None if it has no holder or waiter. Callers must not modify it."""
        return self.locks_by_name.get(name)

    def find_session(self, session_id: str) -> Session | None:
        """Return the session, or None if it does not exist. Callers must not modify it."""
        return self.sessions_by_id.get(session_id)

    def is_held(self, name: str) -> bool:
        lock = self.locks_by_name.get(name)
        return lock is not None and bool(lock.holders)

    def is_contended(self, name: str) -> bool:
        lock = self.locks_by_name.get(name)
        return lock is not None and bool(lock.waiters and lock.holders)

    def all_waiters(self) -> Iterable[Waiter]:
        """Return all waiting requests. Callers must not modify them."""
        return self.waiters_by_ticket.values()

    def lock_names(self) -> Iterable[str]:
        """Return the names of all locks, unsorted."""
        return self.locks_by_name.keys()

    def session_deadline_ms(self, session: Session) -> int:
        """Return the earliest time at which the session may expire.

        The time is on the leader's clock as recorded in the Raft log. No session expires in the
        grace period after a leader change, which is a whole TTL below TIMERS_LEVEL.
        """
        grace_ms = session.ttl_ms
        if grace_ms > SESSION_GRACE_MS and self.level >= TIMERS_LEVEL:
            grace_ms = SESSION_GRACE_MS
        floor_ms = self.floor_ms + grace_ms
        return floor_ms if floor_ms > session.deadline_ms else session.deadline_ms

    def label(self, session_id: str, owner: str) -> str:
        """Return a display name for a holder or waiter.

        The name never contains the full session id, because the id is a credential.
        """
        session = self.sessions_by_id.get(session_id)
        return format_label(session_id, session.name if session else "", owner)

    def process(self, session_id: str) -> str | None:
        """Return the `host:pid` of a holder's or waiter's session, or None if it is unknown."""
        return self.sessions_by_id[session_id].process or None

    # --- wait queues --------------------------------------------------------------------

    def enqueue(self, waiter: Waiter, session: Session) -> None:
        """Register the waiter, and add it to the wait queue of each lock that it requests.

        The locks must already exist.
        """
        for name in waiter.names:
            lock = self.locks_by_name[name]
            queue = lock.waiters
            if queue is None:
                lock.waiters = [waiter]
            elif queue_key(queue[-1]) < queue_key(waiter):
                queue.append(waiter)
            else:
                queue.insert(bisect_left(queue, queue_key(waiter), key=queue_key), waiter)
        owner_waits = session.waits.setdefault(waiter.owner, {})
        owner_waits.update(dict.fromkeys(waiter.names, waiter))
        session.wait_count += len(waiter.names)
        self.waiters_by_ticket[waiter.ticket] = waiter
        waiter.size = size_of_waiter(waiter.names, waiter.owner)
        self.waits_bytes += waiter.size

    def _dequeue(self, waiter: Waiter, session: Session) -> None:
        """Unregister the waiter, and remove it from its wait queues.

        The caller must then call `_serve_queue`, because the next waiters may now be grantable.
        """
        for name in waiter.names:
            lock = self.locks_by_name[name]
            queue = lock.waiters
            assert queue is not None
            if queue[0] is waiter:
                del queue[0]
                self._head_changed[name] = None
            else:
                del queue[queue_index(queue, waiter)]
            if not queue:
                lock.waiters = None
        owner_waits = session.waits[waiter.owner]
        if len(owner_waits) == len(waiter.names):
            del session.waits[waiter.owner]
        else:
            for name in waiter.names:
                del owner_waits[name]
        session.wait_count -= len(waiter.names)
        del self.waiters_by_ticket[waiter.ticket]
        self.waits_bytes -= waiter.size

    def add_reservation(self, reservation: Reservation, session: Session) -> None:
        """Store a wait queue position reserved for a client's retry, and schedule any expiry."""
        if session.reservations is None:
            session.reservations = {}
        session.reservations[reservation.owner, reservation.names] = reservation
        self.waits_bytes += size_of_waiter(reservation.names, reservation.owner)
        if reservation.until_ms:
            self._reservations[reservation.ticket] = reservation
            self._schedule(reservation.until_ms, reservation)

    def _drop_reservation(
        self, session: Session, owner: str, names: tuple[str, ...]
    ) -> Reservation | None:
        """Remove and return the queue position reserved for a retry by `owner`, if there is one.

        `names` lists the locks that the original request waited for.
        """
        reservation = (
            session.reservations.pop((owner, names), None) if session.reservations else None
        )
        if reservation is not None:
            self._reservations.pop(reservation.ticket, None)
            self.waits_bytes -= size_of_waiter(names, owner)
        return reservation

    # --- expiry heap --------------------------------------------------------------------

    def _push_due(self, at_ms: int, item: Expiring) -> None:
        self._due_serial += 1
        heappush(self._due, (at_ms, self._due_serial, item))

    def _schedule(self, at_ms: int, item: Expiring) -> None:
        self._push_due(at_ms, item)
        # Ended sessions and granted waits leave stale entries. Rebuild once most are stale.
        alive = len(self.sessions_by_id) + len(self.waiters_by_ticket) + len(self.unconfirmed)
        alive += len(self._reservations)
        if len(self._due) > 1_024 + 2 * alive:
            self.rebuild_due()

    def rebuild_due(self) -> None:
        entries: list[tuple[int, int, Expiring]] = []
        ends: list[tuple[int, Expiring]] = [
            *((self.session_deadline_ms(each), each) for each in self.sessions_by_id.values()),
            *((each.deadline_ms, each) for each in self.waiters_by_ticket.values()),
            *((each.confirm_by_ms, each) for each in self.unconfirmed.values()),
            *((each.until_ms, each) for each in self._reservations.values()),
        ]
        for at_ms, item in ends:
            self._due_serial += 1
            entries.append((at_ms, self._due_serial, item))
        heapify(entries)
        self._due = entries

    def _deadline_of(self, item: Expiring) -> int | None:
        """Return when a session, waiter, reserved queue position or unconfirmed grant expires.

        Return None if `item` has ended, or no longer has a deadline.
        """
        if isinstance(item, Session):
            alive = self.sessions_by_id.get(item.id) is item
            return self.session_deadline_ms(item) if alive else None
        if isinstance(item, Waiter):
            return item.deadline_ms if self.waiters_by_ticket.get(item.ticket) is item else None
        if isinstance(item, Reservation):
            return item.until_ms if self._reservations.get(item.ticket) is item else None
        return item.confirm_by_ms if self.unconfirmed.get(item.token) is item else None

    # --- invariants ---------------------------------------------------------------------

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent."""
        tokens: dict[int, str] = {}
        queued = 0
        for name, lock in self.locks_by_name.items():
            assert lock.name == name, (name, lock)
            assert lock.holders or lock.waiters, f"lock {name!r} has no holder or waiter: {lock}"
            self._check_holders(lock, tokens)
            queued += self._check_queue(lock)
        sessions = self.sessions_by_id.values()
        assert len(tokens) == self.held == sum(len(each.holds) for each in sessions)
        holds = [hold for each in sessions for hold in each.holds.values()]
        assert self.text_bytes == sum(map(hold_text_bytes, holds))
        assert queued == sum(len(each.names) for each in self.waiters_by_ticket.values())
        assert queued == sum(each.wait_count for each in sessions)
        assert queued == sum(
            len(owner_waits) for session in sessions for owner_waits in session.waits.values()
        ), "the index of waits is inconsistent"
        self._check_reservations()
        scheduled = {id(item) for _, _, item in self._due}
        ends = (*sessions, *self.waiters_by_ticket.values(), *self.unconfirmed.values())
        for item in (*ends, *self._reservations.values()):
            assert id(item) in scheduled, f"would never expire: {item}"
        self.ended_holds.check_invariants()

    def _check_reservations(self) -> None:
        reservations = [
            each
            for one in self.sessions_by_id.values()
            for each in (one.reservations or {}).values()
        ]
        expiring = {each.ticket: each for each in reservations if each.until_ms}
        assert expiring == self._reservations, "the index of reservations is inconsistent"
        for reservation in reservations:
            assert reservation.ticket not in self.waiters_by_ticket, (
                f"both waiting and reserved: {reservation}"
            )
        entries: list[Reservation | Waiter] = [*reservations, *self.waiters_by_ticket.values()]
        size = sum(size_of_waiter(each.names, each.owner) for each in entries)
        assert size == self.waits_bytes, (size, self.waits_bytes)

    def _check_holders(self, lock: Lock, tokens: dict[int, str]) -> None:
        holders = lock.holders
        assert len(holders) <= 1 or lock.mode != "exclusive", f"two exclusive holders: {lock}"
        if holders and lock.mode == "semaphore":
            assert lock.used == sum(hold.permits for hold in holders.values()), lock
            assert lock.used <= lock.limit, f"semaphore limit exceeded: {lock}"
        for key, hold in holders.items():
            assert key == (hold.session, hold.owner), hold
            assert hold.name == lock.name, hold
            assert not hold.end_reason, f"an ended hold is still held: {hold}"
            assert hold.count >= 1, hold
            assert 1 <= hold.token <= self.last_token, (hold, self.last_token)
            assert hold.token not in tokens, f"two holders share a token: {hold}"
            tokens[hold.token] = lock.name
            assert hold.session in self.sessions_by_id, f"held by an ended session: {hold}"
            assert self.sessions_by_id[hold.session].holds.get(hold.token) is hold, hold
            waits_for_confirm = self.unconfirmed.get(hold.token) is hold
            assert waits_for_confirm == bool(hold.confirm_by_ms), hold

    def _check_queue(self, lock: Lock) -> int:
        queue = lock.waiters or []
        sort_keys = [queue_key(waiter) for waiter in queue]
        assert sort_keys == sorted(set(sort_keys)), f"the wait queue is not sorted: {queue}"
        for waiter in queue:
            assert waiter.ticket <= self.last_ticket, waiter
            assert lock.name in waiter.names, waiter
            assert self.waiters_by_ticket.get(waiter.ticket) is waiter, waiter
            assert waiter.session in self.sessions_by_id, f"waiter of an ended session: {waiter}"
            owner_waits = self.sessions_by_id[waiter.session].waits[waiter.owner]
            assert owner_waits.get(lock.name) is waiter, waiter
            if waiter.kind != "many":
                is_holder = (waiter.session, waiter.owner) in lock.holders
                assert is_holder == (waiter.kind == "upgrade"), waiter
        if queue:
            assert not self._can_grant(queue[0]), f"waiting but grantable: {queue[0]}"
        return len(queue)

    def _can_grant(self, waiter: Waiter) -> bool:
        """Return True if this waiter, the head of a wait queue, can be granted its request now."""
        if waiter.kind == "upgrade":
            return len(self.locks_by_name[waiter.names[0]].holders) == 1
        if waiter.kind == "one":
            lock = self.locks_by_name[waiter.names[0]]
            return not lock.holders or is_compatible(
                lock, waiter.mode, waiter.permits, waiter.limit
            )
        holder_id = (waiter.session, waiter.owner)
        return all(
            (lock := self.locks_by_name[name]).waiters is not None
            and lock.waiters[0] is waiter
            and (not lock.holders or (lock.mode == "exclusive" and holder_id in lock.holders))
            for name in waiter.names
        )


def is_compatible(lock: Lock, mode: str, permits: int, limit: int) -> bool:
    """Return True if a request with these parameters can share `lock` with its current holders."""
    if mode == "shared":
        return lock.mode == "shared"
    return (
        mode == "semaphore"
        and lock.mode == "semaphore"
        and lock.limit == limit
        and lock.used + permits <= limit
    )


def format_label(session_id: str, session_name: str, owner: str) -> str:
    """Format the display name of a lock's holder or waiter.

    Examples are `worker-7`, `worker-7/task 3` and, for an unnamed session, `session 0123abcd…`.
    """
    name = session_name or f"session {short_id(session_id)}…"
    return name if owner == session_id else f"{name}/{owner}"
