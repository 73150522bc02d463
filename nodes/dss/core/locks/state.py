"""The lock group's state: sessions, locks, wait queues, the expiry heap and their invariants."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from heapq import heapify, heappush
from typing import Any

import msgspec

from dss.base.levels import BASE_LEVEL
from dss.base.session_ids import short_id
from dss.core.locks.history import History, Hold
from dss.core.locks.idempotency_keys import Keys
from dss.core.locks.journal import Journal
from dss.core.locks.places import Place, Waiter, place_in, place_of
from dss.core.locks.sizes import size_of_place


class Lock(msgspec.Struct, eq=False, gc=False):
    """The state of one lock. It exists only while the lock has a holder or a waiter.

    `mode`, `limit` and `used` (the permits in use) describe the current holders, and are
    meaningless while there are none.
    """

    name: str
    mode: str
    holders: dict[tuple[str, str], Hold]
    waiters: list[Waiter] | None = None
    """The wait queue, sorted by (rank, ticket). None if it is empty."""
    limit: int = 0
    used: int = 0


class Session(msgspec.Struct, eq=False, gc=False):
    """A client session, with the locks that it holds and waits for.

    `holds` is keyed by fencing token. `waits` is keyed by owner and then by lock name, so a waiter
    for several locks appears once under each name.
    """

    id: str
    name: str
    ttl_ms: int
    deadline_ms: int
    renewals: int
    holds: dict[int, Hold]
    waits: dict[str, dict[str, Waiter]]
    wait_count: int = 0
    floor: int = 0
    """The client has acknowledged the results of all commands up to this sequence number."""
    answers: dict[int, tuple[int, Any]] | None = None
    """The stored results of unacknowledged commands, by sequence number.

    A command that is still waiting has the entry (0, bytes reserved for its result).
    """
    places: dict[tuple[str, tuple[str, ...]], Place] | None = None
    """Reserved wait queue positions by (owner, lock names), for requests that will be retried."""
    answers_bytes: int = 0
    """The estimated size of `results`. It is derived, so snapshots omit it."""
    me: tuple[str, str] = ("", "")
    """The (session id, owner) key of the default owner. Its holds share this tuple to save memory.
    """

    def __post_init__(self) -> None:
        self.me = (self.id, self.id)


Due = Session | Waiter | Hold | Place


class LockState:
    """All sessions, locks and waiters, and a heap of their deadlines.

    Attributes:
        held: the number of holds across all locks.
        level: the feature level (base/levels.py). Behaviour that differs between levels checks it.
    """

    def __init__(self) -> None:
        self.level = BASE_LEVEL
        self._sessions: dict[str, Session] = {}
        self._locks: dict[str, Lock] = {}
        self._waiters: dict[int, Waiter] = {}
        self._unconfirmed: dict[int, Hold] = {}
        self._places: dict[int, Place] = {}  # by ticket; only those with an expiry
        self._token = 0
        self._ticket = 0
        self._floor_ms = 0
        # The expiry heap of (deadline, tie-breaker, item). Stale entries are removed lazily.
        self._due: list[tuple[int, int, Due]] = []
        self._due_ticket = 0
        # The locks whose wait queue lost its head during the command being applied.
        self._moved_up: dict[str, None] = {}
        self.held = 0
        self.answers_bytes = 0  # total over all sessions
        self.waits_bytes = 0  # estimated size of all waiters and reservations
        self.past = History()
        self.keys = Keys()
        self.journal = Journal()

    @property
    def waiting(self) -> int:
        return len(self._waiters)

    @property
    def sessions(self) -> int:
        return len(self._sessions)

    @property
    def locks(self) -> int:
        return len(self._locks)

    def find_lock(self, name: str) -> Lock | None:
        """Return the lock, or None if it has no holder or waiter. Callers must not modify it."""
        return self._locks.get(name)

    def find_session(self, session_id: str) -> Session | None:
        """Return the session, or None if it does not exist. Callers must not modify it."""
        return self._sessions.get(session_id)

    def is_held(self, name: str) -> bool:
        lock = self._locks.get(name)
        return lock is not None and bool(lock.holders)

    def lock_names(self) -> Iterable[str]:
        """Return the names of all locks, unsorted."""
        return self._locks.keys()

    def session_deadline_ms(self, session: Session) -> int:
        """Return the earliest log time at which the session may expire.

        A new leader restarts every session's TTL, so the deadline is never less than one TTL after
        the last leader change (`_floor_ms`).
        """
        floor = self._floor_ms + session.ttl_ms
        return floor if floor > session.deadline_ms else session.deadline_ms

    def label(self, session_id: str, owner: str) -> str:
        """Return a display name for a holder or waiter.

        The name never contains the full session id, because the id is a credential.
        """
        session = self._sessions.get(session_id)
        return label_of(session_id, session.name if session else "", owner)

    # --- wait queues --------------------------------------------------------------------

    def _enter(self, waiter: Waiter, session: Session) -> None:
        """Add the waiter to the indexes and to the queue of each of its locks, which must exist."""
        for name in waiter.names:
            lock = self._locks[name]
            line = lock.waiters
            if line is None:
                lock.waiters = [waiter]
            elif place_of(line[-1]) < place_of(waiter):
                line.append(waiter)
            else:
                line.insert(bisect_left(line, place_of(waiter), key=place_of), waiter)
        mine = session.waits.setdefault(waiter.owner, {})
        mine.update(dict.fromkeys(waiter.names, waiter))
        session.wait_count += len(waiter.names)
        self._waiters[waiter.ticket] = waiter
        waiter.size = size_of_place(waiter.names, waiter.owner)
        self.waits_bytes += waiter.size

    def _leave(self, waiter: Waiter, session: Session) -> None:
        """Remove the waiter from its queues and the indexes. The caller must serve those queues."""
        for name in waiter.names:
            lock = self._locks[name]
            line = lock.waiters
            assert line is not None
            if line[0] is waiter:
                del line[0]
                self._moved_up[name] = None
            else:
                del line[place_in(line, waiter)]
            if not line:
                lock.waiters = None
        mine = session.waits[waiter.owner]
        if len(mine) == len(waiter.names):
            del session.waits[waiter.owner]
        else:
            for name in waiter.names:
                del mine[name]
        session.wait_count -= len(waiter.names)
        del self._waiters[waiter.ticket]
        self.waits_bytes -= waiter.size

    def _keep(self, place: Place, session: Session) -> None:
        """Store a reserved queue position, and schedule its expiry if it has one."""
        if session.places is None:
            session.places = {}
        session.places[place.owner, place.names] = place
        self.waits_bytes += size_of_place(place.names, place.owner)
        if place.until_ms:
            self._places[place.ticket] = place
            self._schedule(place.until_ms, place)

    def _forget_place(self, session: Session, owner: str, names: tuple[str, ...]) -> Place | None:
        """Remove and return the owner's reservation for `names`, or None if there is none."""
        place = session.places.pop((owner, names), None) if session.places else None
        if place is not None:
            self._places.pop(place.ticket, None)
            self.waits_bytes -= size_of_place(names, owner)
        return place

    # --- expiry heap --------------------------------------------------------------------

    def _push_due(self, at_ms: int, what: Due) -> None:
        self._due_ticket += 1
        heappush(self._due, (at_ms, self._due_ticket, what))

    def _schedule(self, at_ms: int, what: Due) -> None:
        self._push_due(at_ms, what)
        # Ended sessions and granted waits leave stale entries. Rebuild once most are stale.
        alive = len(self._sessions) + len(self._waiters) + len(self._unconfirmed)
        alive += len(self._places)
        if len(self._due) > 1_024 + 2 * alive:
            self._rebuild_due()

    def _rebuild_due(self) -> None:
        entries: list[tuple[int, int, Due]] = []
        ends: list[tuple[int, Due]] = [
            *((self.session_deadline_ms(each), each) for each in self._sessions.values()),
            *((each.deadline_ms, each) for each in self._waiters.values()),
            *((each.confirm_by_ms, each) for each in self._unconfirmed.values()),
            *((each.until_ms, each) for each in self._places.values()),
        ]
        for at_ms, what in ends:
            self._due_ticket += 1
            entries.append((at_ms, self._due_ticket, what))
        heapify(entries)
        self._due = entries

    def _when(self, what: Due) -> int | None:
        """Return the item's current deadline, or None if the item no longer exists."""
        if isinstance(what, Session):
            alive = self._sessions.get(what.id) is what
            return self.session_deadline_ms(what) if alive else None
        if isinstance(what, Waiter):
            return what.deadline_ms if self._waiters.get(what.ticket) is what else None
        if isinstance(what, Place):
            return what.until_ms if self._places.get(what.ticket) is what else None
        return what.confirm_by_ms if self._unconfirmed.get(what.token) is what else None

    # --- invariants ---------------------------------------------------------------------

    def check_invariants(self) -> None:
        """Raise AssertionError if the state is inconsistent."""
        tokens: dict[int, str] = {}
        standing = 0
        for name, lock in self._locks.items():
            assert lock.name == name, (name, lock)
            assert lock.holders or lock.waiters, f"lock {name!r} has state for nobody: {lock}"
            self._check_holders(lock, tokens)
            standing += self._check_line(lock)
        sessions = self._sessions.values()
        assert len(tokens) == self.held == sum(len(each.holds) for each in sessions)
        assert standing == sum(len(each.names) for each in self._waiters.values())
        assert standing == sum(each.wait_count for each in sessions)
        assert standing == sum(
            len(mine) for session in sessions for mine in session.waits.values()
        ), "an index of waits is wrong"
        self._check_places()
        scheduled = {id(what) for _, _, what in self._due}
        ends = (*sessions, *self._waiters.values(), *self._unconfirmed.values())
        for what in (*ends, *self._places.values()):
            assert id(what) in scheduled, f"would never expire: {what}"
        self.past.check_invariants()

    def _check_places(self) -> None:
        kept = [each for one in self._sessions.values() for each in (one.places or {}).values()]
        lapsing = {each.ticket: each for each in kept if each.until_ms}
        assert lapsing == self._places, "an index of kept places is wrong"
        for place in kept:
            assert place.ticket not in self._waiters, f"waits, and its place is kept: {place}"
        standing: list[Place | Waiter] = [*kept, *self._waiters.values()]
        size = sum(size_of_place(each.names, each.owner) for each in standing)
        assert size == self.waits_bytes, (size, self.waits_bytes)

    def _check_holders(self, lock: Lock, tokens: dict[int, str]) -> None:
        holders = lock.holders
        assert len(holders) <= 1 or lock.mode != "exclusive", f"two exclusive holders: {lock}"
        if holders and lock.mode == "semaphore":
            assert lock.used == sum(hold.permits for hold in holders.values()), lock
            assert lock.used <= lock.limit, f"more permits than there are: {lock}"
        for key, hold in holders.items():
            assert key == (hold.session, hold.owner), hold
            assert hold.name == lock.name, hold
            assert not hold.how, f"held after its end: {hold}"
            assert hold.count >= 1, hold
            assert 1 <= hold.token <= self._token, (hold, self._token)
            assert hold.token not in tokens, f"token of two holders: {hold}"
            tokens[hold.token] = lock.name
            assert hold.session in self._sessions, f"held by an ended session: {hold}"
            assert self._sessions[hold.session].holds.get(hold.token) is hold, hold
            waits_for_confirm = self._unconfirmed.get(hold.token) is hold
            assert waits_for_confirm == bool(hold.confirm_by_ms), hold

    def _check_line(self, lock: Lock) -> int:
        line = lock.waiters or []
        places = [place_of(waiter) for waiter in line]
        assert places == sorted(set(places)), f"not by rank, then first come: {line}"
        for waiter in line:
            assert waiter.ticket <= self._ticket, waiter
            assert lock.name in waiter.names, waiter
            assert self._waiters.get(waiter.ticket) is waiter, waiter
            assert waiter.session in self._sessions, f"an ended session waits: {waiter}"
            mine = self._sessions[waiter.session].waits[waiter.owner]
            assert mine.get(lock.name) is waiter, waiter
            if waiter.kind != "many":
                is_holder = (waiter.session, waiter.owner) in lock.holders
                assert is_holder == (waiter.kind == "upgrade"), waiter
        if line:
            assert not self._ready(line[0]), f"could be granted: {line[0]}"
        return len(line)

    def _ready(self, waiter: Waiter) -> bool:
        """Return True if this waiter, the head of a wait queue, can be granted its request now."""
        if waiter.kind == "upgrade":
            return len(self._locks[waiter.names[0]].holders) == 1
        if waiter.kind == "one":
            lock = self._locks[waiter.names[0]]
            return not lock.holders or joins(lock, waiter.mode, waiter.permits, waiter.limit)
        me = (waiter.session, waiter.owner)
        return all(
            (lock := self._locks[name]).waiters is not None
            and lock.waiters[0] is waiter
            and (not lock.holders or (lock.mode == "exclusive" and me in lock.holders))
            for name in waiter.names
        )


def joins(lock: Lock, mode: str, permits: int, limit: int) -> bool:
    """Return True if a request with these parameters can share `lock` with its current holders."""
    if mode == "shared":
        return lock.mode == "shared"
    return (
        mode == "semaphore"
        and lock.mode == "semaphore"
        and lock.limit == limit
        and lock.used + permits <= limit
    )


def label_of(session_id: str, session_name: str, owner: str) -> str:
    """Format a display name, such as `worker-7`, `worker-7/task 3` or `session 0123abcd…`."""
    name = session_name or f"session {short_id(session_id)}…"
    return name if owner == session_id else f"{name}/{owner}"
