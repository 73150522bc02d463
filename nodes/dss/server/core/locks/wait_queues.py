"""Wait queues: granting locks, starting and ending waits, and resolving deadlocks.

A lock's wait queue is sorted by rank, which is the arrival time adjusted for priority. It is served
strictly from the head: while the head cannot be granted, no waiter behind it is. This prevents
starvation of writers by readers, of large semaphore requests by small ones, and of multi-lock
requests.

A multi-lock waiter is in the queue of each of its locks, with the same rank in all of them. It
holds nothing while it waits, and is granted all of the locks in a single log entry
(docs/internals/decisions.md#multi-lock-grants).
"""

from collections.abc import Iterable
from typing import Final

from dss.base.limits import (
    HOLDS_MAX,
    SAVED_POSITION_TTL_MS,
    SAVED_POSITIONS_MAX,
    SESSION_HOLDS_MAX,
    TOKEN_MAX,
    WAITERS_MAX,
    WAITERS_PER_LOCK_MAX,
    WAITS_BYTES_MAX,
)
from dss.server.core.locks import rejections
from dss.server.core.locks.history import UPGRADED, Hold
from dss.server.core.locks.journal import GAVE_UP, WAITING
from dss.server.core.locks.sizes import hold_text_bytes, size_of
from dss.server.core.locks.state import Lock, LockState, Session, is_compatible
from dss.server.core.locks.wait_graph import find_deadlock, is_waited_for, precheck_cost
from dss.server.core.locks.waiters import Reservation, Waiter, queue_index, queue_key, rank
from dss.server.core.machine import PENDING, Result, Wake

NO_KEY: Final = ""
RETRYABLE_STATUSES: Final = (429, 503)
"""The statuses that mean "nothing was done, retry". Such results are not stored for deduplication,
so that a retry is executed again and can succeed.
"""


class LockWaitQueues(LockState):
    """The part of `LockMachine` that grants locks and manages their wait queues.

    Three attributes describe the command being applied: `_index` is its log index, `_now_ms` is the
    leader's timestamp for it, and `_key` is its idempotency key. `_suspects` lists the waiters to
    check for deadlock after that command. `_edges_left` is the number of wait-for graph edges that
    deadlock detection may still visit for this log entry.
    """

    def __init__(self) -> None:
        super().__init__()
        self._index = 0
        self._now_ms = 0
        self._key = NO_KEY
        self._wakes: list[Wake] = []
        self._suspects: list[Waiter] = []
        self._pending_waiter: Waiter | None = None
        self._edges_left = 0
        self.grants = 0
        self.releases = 0
        self.timeouts = 0
        self.deadlocks = 0
        self.expired_reservations = 0

    # --- grants -------------------------------------------------------------------------

    def _grant(
        self, lock: Lock, session: Session, owner: str, permits: int = 1, confirm_ms: int = 0
    ) -> Result:
        """Add a holder to `lock` with a new fencing token, and return the grant result.

        The caller must have set the lock's mode and checked that the new holder is compatible.
        """
        token = self.last_token + 1
        assert token <= TOKEN_MAX, "the grant counter is exhausted"
        self.last_token = token
        self.grants += 1
        self.held += 1
        session_id, mode, now_ms = session.id, lock.mode, self._now_ms
        hold = Hold(lock.name, session_id, session.name, owner, mode, token, now_ms)
        lock.holders[session.default_holder if owner == session_id else (session_id, owner)] = hold
        session.holds[token] = hold
        self.text_bytes += hold_text_bytes(hold)
        if mode == "semaphore":
            hold.permits = permits
            lock.used += permits
        if confirm_ms:
            hold.confirm_by_ms = now_ms + confirm_ms
            self.unconfirmed[token] = hold
            self._schedule(hold.confirm_by_ms, hold)
        self.journal.record(hold)
        return self._grant_result(hold, lock, session)

    def _grant_result(self, hold: Hold, lock: Lock, session: Session) -> Result:
        left_ms = self.session_deadline_ms(session) - self._now_ms
        body = {
            "token": hold.token,
            "mode": lock.mode,
            "expires_in_ms": left_ms if left_ms > 0 else 0,
        }
        if hold.confirm_by_ms:
            body["confirm_in_ms"] = hold.confirm_by_ms - self._now_ms
        return 200, body

    def _grant_all(self, session: Session, owner: str, names: Iterable[str]) -> Result:
        """Grant the named locks exclusively. Each must be free or already held by this owner."""
        found = []
        for name in names:
            lock = self.locks_by_name[name]
            hold = lock.holders.get((session.id, owner))
            if hold is None:
                self._set_mode(lock, "exclusive", 0)
                self._grant(lock, session, owner)
                hold = lock.holders[session.id, owner]
            else:
                hold.count += 1
            found.append({"name": name, "token": hold.token})
        left_ms = max(0, self.session_deadline_ms(session) - self._now_ms)
        return 200, {"locks": found, "expires_in_ms": left_ms}

    def _upgrade_now(self, lock: Lock, hold: Hold, session: Session) -> Result:
        """Upgrade a shared lock to exclusive, and issue a new fencing token for it.

        The old token may be too low. Another client may have acquired the shared lock later and
        used its higher token at the protected resource, which would then reject the old token.
        """
        self._clear_confirm_deadline(hold)
        del session.holds[hold.token]
        del lock.holders[session.id, hold.owner]
        self.held -= 1
        self.text_bytes -= hold_text_bytes(hold)
        self._record_end(hold, UPGRADED)
        self._set_mode(lock, "exclusive", 0)
        result = self._grant(lock, session, hold.owner)
        lock.holders[session.id, hold.owner].count = hold.count
        return result

    def _end_hold(self, hold: Hold, session: Session, reason: str) -> Lock:
        """Remove a holder from its lock, and return the lock.

        The history of past holders records `reason` as the cause. The caller must then call
        `_serve_queue`, to grant the lock to the next waiters.
        """
        lock = self.locks_by_name[hold.name]
        del session.holds[hold.token]
        del lock.holders[session.id, hold.owner]
        self.held -= 1
        self.text_bytes -= hold_text_bytes(hold)
        self.releases += 1
        if lock.mode == "semaphore":
            lock.used -= hold.permits
        if hold.confirm_by_ms:
            self._clear_confirm_deadline(hold)
        self._record_end(hold, reason)
        if session.waits:
            # One of the owner's tasks may be waiting to upgrade the hold that just ended.
            upgrade = session.waits.get(hold.owner, {}).get(hold.name)
            if upgrade is not None and upgrade.kind == "upgrade":
                self._end_wait(upgrade, session, rejections.not_holder(lock.name, hold.token))
        return lock

    def _clear_confirm_deadline(self, hold: Hold) -> None:
        """Cancel the deadline, if any, by which the client must confirm that it received the lock.

        Call this when the client confirms, or when the lock is released, revoked or upgraded.
        """
        if hold.confirm_by_ms:
            hold.confirm_by_ms = 0
            del self.unconfirmed[hold.token]

    def _record_end(self, hold: Hold, reason: str) -> None:
        hold.until_ms = self._now_ms
        hold.end_reason = reason
        self.ended_holds.record(hold)
        self.journal.record((hold,))

    def _serve_queue(self, lock: Lock) -> None:
        """Grant the lock to waiters from the head of its queue until one must keep waiting.

        Delete the lock if it is left with no holder or waiter.
        """
        while lock.waiters:
            waiter = lock.waiters[0]
            if not self._can_grant(waiter):
                if lock.mode != "exclusive" and lock.name in self._head_changed:
                    # A new head now waits for the holders directly. Deadlock detection ignored
                    # those edges while it was further back, so check it. An unchanged head needs no
                    # check: a departing holder only reduces what it waits for.
                    self._suspects.append(waiter)
                return
            session = self.sessions_by_id[waiter.session]
            self._dequeue(waiter, session)
            self._complete_wait(waiter, session, self._grant_waiter(waiter, session))
        if not lock.holders:
            del self.locks_by_name[lock.name]

    def _grant_waiter(self, waiter: Waiter, session: Session) -> Result:
        """Grant a dequeued waiter the lock, locks or upgrade that it requested."""
        if waiter.kind == "many":
            return self._grant_all(session, waiter.owner, waiter.names)
        lock = self.locks_by_name[waiter.names[0]]
        if waiter.kind == "upgrade":
            hold = lock.holders[session.id, waiter.owner]
            return self._upgrade_now(lock, hold, session)
        if not lock.holders:
            self._set_mode(lock, waiter.mode, waiter.limit)
        return self._grant(lock, session, waiter.owner, waiter.permits, waiter.confirm_ms)

    @staticmethod
    def _set_mode(lock: Lock, mode: str, limit: int) -> None:
        """Set the mode and semaphore limit of a lock that is about to get its first holder."""
        lock.mode = mode
        lock.limit = limit
        lock.used = 0

    # --- waits --------------------------------------------------------------------------

    def _check_wait_limits(self, session: Session, names: tuple[str, ...]) -> Result | None:
        """Return a 429 result if another waiter for these locks would exceed a limit, else None."""
        for name in names:
            lock = self.locks_by_name.get(name)
            on_lock = len(lock.waiters or ()) if lock is not None else 0
            if on_lock >= WAITERS_PER_LOCK_MAX or len(self.waiters_by_ticket) >= WAITERS_MAX:
                return rejections.too_many_waiters(name, on_lock, self.waiting)
        if self.level >= 2 and self.waits_bytes >= WAITS_BYTES_MAX:
            return rejections.waits_full()
        return self._check_hold_limits(session, len(names))

    def _check_hold_limits(self, session: Session, count: int) -> Result | None:
        if len(session.holds) + session.wait_count + count > SESSION_HOLDS_MAX:
            return rejections.too_many_holds()
        if self.level >= 2 and self.held + count > HOLDS_MAX:
            return rejections.too_many_holders()
        return None

    def _start_wait(self, waiter: Waiter, session: Session) -> Result:
        """Add the waiter to its wait queues, and return PENDING.

        If the request is a retry for which a queue position was reserved, it takes that position.
        """
        reservation = self._drop_reservation(session, waiter.owner, waiter.names)
        if reservation is None:
            self.last_ticket += 1
            waiter.ticket = self.last_ticket
        else:
            waiter.ticket, waiter.since_ms = reservation.ticket, reservation.since_ms
            waiter.__post_init__()
        self.enqueue(waiter, session)
        self._schedule(waiter.deadline_ms, waiter)
        self._pending_waiter = waiter
        if self._edges_left > 0:
            self._edges_left -= precheck_cost(session)
            if is_waited_for(self, waiter):
                self._suspects.append(waiter)
                # Any waiter that it overtook now waits for it too.
                self._suspects += self._next_waiters(waiter)
        for name in waiter.names:
            self.journal.record(
                (
                    WAITING, name, session.id, session.name, waiter.owner, waiter.mode,
                    self._now_ms,
                )
            )  # fmt: skip
        return PENDING

    def _end_wait(self, waiter: Waiter, session: Session, result: Result) -> None:
        """End a wait with the error `result`.

        The caller must then call `_serve_queue`, because the next waiters may now be grantable.
        """
        if waiter.mode != "exclusive":
            self._suspects += self._next_waiters(waiter)
        self._dequeue(waiter, session)
        self._complete_wait(waiter, session, result)
        reason = result[1]["code"]
        for name in waiter.names:
            self.journal.record(
                (GAVE_UP, name, session.id, session.name, waiter.owner, reason, self._now_ms)
            )

    def _abort_wait(self, waiter: Waiter, result: Result) -> None:
        """Fail a waiting request with `result`, then grant its locks to any waiters it blocked."""
        self._end_wait(waiter, self.sessions_by_id[waiter.session], result)
        for name in waiter.names:
            lock = self.locks_by_name.get(name)
            if lock is not None:
                self._serve_queue(lock)

    def _next_waiters(self, waiter: Waiter) -> list[Waiter]:
        """Return the waiter directly behind this one in each of its queues."""
        queues = [self.locks_by_name[name].waiters or [] for name in waiter.names]
        return [
            queue[queue_index(queue, waiter) + 1] for queue in queues if queue[-1] is not waiter
        ]

    def _complete_wait(self, waiter: Waiter, session: Session, result: Result) -> None:
        """Deliver a waiting request's final result, and store it if the request is deduplicated."""
        if waiter.seq or waiter.key:
            self._store_wait_result(waiter, session, result)
        self._wake_requests(waiter, result)

    def _wake_requests(self, waiter: Waiter, result: Result) -> None:
        """Deliver `result` to the waiter's request, and to all retries of that request."""
        self._wakes.append(Wake(waiter.index, waiter.position, *result))
        if waiter.duplicates:
            self._wakes += [Wake(*request, *result) for request in waiter.duplicates]

    def _store_wait_result(self, waiter: Waiter, session: Session, result: Result) -> None:
        """Store a waiting request's final result under its sequence number or idempotency key.

        For status 429 or 503, delete the deduplication entry instead, so that a retry is executed
        again.
        """
        stored = session.results
        if waiter.seq and stored is not None and waiter.seq in stored:
            growth = -size_of(stored[waiter.seq])
            if result[0] in RETRYABLE_STATUSES:
                del stored[waiter.seq]
            else:
                stored[waiter.seq] = result
                growth += size_of(result)
            session.results_bytes += growth
            self.results_bytes += growth
        if waiter.key and result[0] in RETRYABLE_STATUSES:
            self.keys.remove(waiter.key)
        elif waiter.key:
            self.keys.set_result(waiter.key, result, size_of(result))

    def _queue_key_for(
        self, session: Session, owner: str, names: tuple[str, ...], priority: int
    ) -> tuple[int, int]:
        """Return the sort key that a new request would have in a wait queue.

        If the request is a retry for which a queue position was reserved, return the sort key of
        that position.
        """
        reservation = session.reservations.get((owner, names)) if session.reservations else None
        if reservation is not None:
            return rank(reservation.since_ms, priority), reservation.ticket
        return rank(self._now_ms, priority), self.last_ticket + 1

    def _outranks(self, lock: Lock, sort_key: tuple[int, int]) -> bool:
        """Return True if a request with this sort key would be at the head of the lock's queue."""
        return not lock.waiters or sort_key < queue_key(lock.waiters[0])

    def _can_hold(self, lock: Lock, mode: str, permits: int, limit: int) -> bool:
        return not lock.holders or is_compatible(lock, mode, permits, limit)

    # --- deadlocks ----------------------------------------------------------------------

    def _resolve_deadlocks(self) -> None:
        """Check for deadlocks among the waiters that the current command has affected.

        Break each deadlock by failing its newest request.
        """
        suspects: dict[int, Waiter] = {}
        while True:
            suspects |= {waiter.ticket: waiter for waiter in self._suspects}
            self._suspects.clear()
            suspects = {
                ticket: waiter
                for ticket, waiter in suspects.items()
                if self.waiters_by_ticket.get(ticket) is waiter
            }
            deadlocks = []
            for waiter in suspects.values():
                if self._edges_left <= 0:
                    break
                found, visited = find_deadlock(self, waiter, self._edges_left)
                self._edges_left -= visited
                if found is not None:
                    deadlocks.append(found)
            if not deadlocks:
                return
            # A waiter can be on several cycles, so check all of them again after this victim.
            involved = {ticket: each for each in deadlocks for ticket in each.tickets}
            suspects |= {ticket: self.waiters_by_ticket[ticket] for ticket in involved}
            ticket = max(involved)
            cycle = involved[ticket].cycle(ticket)
            victim = self.waiters_by_ticket[ticket]
            result = rejections.deadlock(self, [self.waiters_by_ticket[each] for each in cycle])
            self.deadlocks += 1
            self._abort_wait(victim, result)
            # The victim will release its locks and retry. At the back of the queue it would be the
            # youngest wait again, and could be chosen as the victim forever.
            self._reserve_position(victim)

    def _reserve_position(self, waiter: Waiter) -> None:
        """Reserve the queue position of a wait that has just ended, for the client's retry."""
        session = self.sessions_by_id[waiter.session]
        if session.reservations and len(session.reservations) >= SAVED_POSITIONS_MAX:
            self._drop_reservation(session, *next(iter(session.reservations)))
        until_ms = self._now_ms + SAVED_POSITION_TTL_MS if self.level >= 2 else 0
        self.add_reservation(
            Reservation(
                waiter.ticket, session.id, waiter.owner, waiter.names, waiter.since_ms, until_ms
            ),
            session,
        )  # fmt: skip
