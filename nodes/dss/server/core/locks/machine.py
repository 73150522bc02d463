"""The lock group's state machine: sessions, locks, wait queues and fencing tokens.

The effect of each command is a deterministic function of the log. It must not depend on anything
that differs between nodes. This file dispatches commands and handles sessions and releases; the
package docstring lists the other parts.

The rules (docs/guides/locks.md, docs/guides/guarantees.md):

* A holder is a `(session, owner)` pair. Different owners in one session exclude each other.
* Locks are re-entrant. A holder that acquires again in the same mode gets the same fencing token
  and must release once more. A holder that acquires in another mode would wait for itself, so it
  gets 409 `deadlock`. A request without an owner never re-enters (unnamed.py).
* Shared holders exclude exclusive ones. The permits held on a semaphore never exceed its limit.
* Waiters of equal priority are served in FIFO order.
* All locks share one fencing token counter. A lock's tokens therefore strictly increase, even
  though its state is deleted whenever it has no holder or waiter.
* A session ends by `session.end` or by expiry. An expiry is ignored if the session's deadline has
  not passed, or if the session was renewed after the expiry was proposed. When a session ends, its
  waits end first, then its locks are released.
* A new leader gives every session a grace period, which starts at `floor_ms`.
* A command with a sequence number or idempotency key is executed once. Retries get the same result.

Source: Gray & Reuter 1992 ch. 7-8 (lock queues); Burrows 2006 (Chubby: sessions, sequencers);
Ongaro 2014 §6.3 (exactly once).
"""

from collections.abc import Callable, Iterator, Sequence
from heapq import heappop
from typing import Any, Final

from dss.base.levels import HOLDERS_LEVEL, TIMERS_LEVEL
from dss.base.limits import SAVED_POSITION_TTL_MS, SESSIONS_MAX
from dss.server.common.internal_limits import EXPIRY_RETRY_MS
from dss.server.core.locks import rejections, snapshots, views
from dss.server.core.locks.commands import (
    LOG_CODEC,
    Acquire,
    AcquireMany,
    Break,
    Cancel,
    Confirm,
    Downgrade,
    ExpireGrants,
    ExpireSessions,
    ExpireWaits,
    Keyed,
    Release,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
    Upgrade,
    Withdraw,
)
from dss.server.core.locks.history import BROKEN, ENDED, EXPIRED, RELEASED
from dss.server.core.locks.rejections import OK, problem, session_expired
from dss.server.core.locks.revocations import LockRevocations
from dss.server.core.locks.state import Expiring, Session
from dss.server.core.locks.waiters import Reservation, Waiter
from dss.server.core.machine import CommandCodec, Result, SnapshotData, Wake

EXPIRY_BATCH_MAX: Final = 500
"""How many sessions and waits one log entry may expire, so that it applies within milliseconds."""
DEADLOCK_EDGES_ENTRY_MAX: Final = 50_000
"""How many edges of the wait-for graph deadlock detection examines for all lock waits in one log
entry, so that one client cannot stall the others. Waits beyond the limit are checked for deadlock
when their clients retry.
"""
HOLDS_PER_EXPIRY: Final = 4
"""The weight of a session's locks in a batch of session expiries, which is limited to
EXPIRY_BATCH_MAX items. A session counts as one extra item for each group of this many locks that it
holds or waits for.
"""


class LockMachine(LockRevocations):
    """The state machine of the lock Raft group. Implements `core.machine.Machine`.

    Several attributes serve as metrics. The counters `grants`, `releases`, `timeouts`,
    `expirations`, `deadlocks` and `expired_reservations` count events since this process started.
    The gauges `held`, `waiting`, `sessions` and `locks` describe the current state.
    """

    def __init__(self) -> None:
        super().__init__()
        self.codec: CommandCodec = LOG_CODEC
        self.expirations = 0
        self._postponed: dict[int, Expiring] = {}
        self._handlers: dict[type, Callable[[Any, int], Result]] = {
            Acquire: self._acquire,
            AcquireMany: self._acquire_many,
            Release: self._release,
            Upgrade: self._upgrade,
            Downgrade: self._downgrade,
            Confirm: self._confirm,
            Cancel: self._cancel,
            Break: self._break,
            Keyed: self._keyed,
            SessionCreate: self._create,
            SessionKeepalive: self._keepalive,
            SessionEnd: self._end,
            ExpireSessions: self._expire_sessions,
            ExpireWaits: self._expire_waits,
            ExpireGrants: self._expire_grants,
            Withdraw: self._withdraw,
        }

    # --- the Machine protocol -----------------------------------------------------------

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        """Apply the commands of one log entry in order, and return one result for each."""
        self._index = index
        self._now_ms = log_ms
        handlers = self._handlers
        suspects = self._suspects
        self._edges_left = DEADLOCK_EDGES_ENTRY_MAX
        results: list[Result] = []
        for command in commands:
            position = len(results)
            results.append(handlers[type(command)](command, position))
            if suspects:
                self._resolve_deadlocks()
            if self._head_changed:
                self._head_changed.clear()
        self.journal.trim()
        self.ended_holds.compact()
        return results

    @property
    def applied_index(self) -> int:
        return self._index

    def take_wakes(self) -> list[Wake]:
        """Return and clear the final results of the lock requests that have stopped waiting."""
        wakes = self._wakes
        if not wakes:
            return []  # not `wakes`: the machine keeps appending to that list
        self._wakes = []
        return wakes

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Start every session's grace period at `log_ms`, so that a failover expires none.

        This stores a single timestamp that applies to all sessions, instead of updating each one.
        """
        self._index = index
        self._now_ms = log_ms
        self.floor_ms = log_ms
        # `due` postpones the expiries that it proposes, based on the leader's log time. A deposed
        # leader's log time may have run ahead, so restore the real deadlines.
        for item in self._postponed.values():
            deadline_ms = self._deadline_of(item)
            if deadline_ms is not None:
                self._push_due(deadline_ms, item)
        self._postponed.clear()

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        """Raise the feature level, which enables the behaviour of newer releases.

        Also give an expiry time to each wait queue position that is reserved for a client's retry
        and has none. Such reservations did not expire at feature level 1.
        """
        self._index = index
        self._now_ms = log_ms
        if self.level < TIMERS_LEVEL <= level:
            # The grace period shrinks, but clients may already have been given its old end.
            for session in self.sessions_by_id.values():
                session.deadline_ms = self.session_deadline_ms(session)
        if self.level < HOLDERS_LEVEL <= level:
            # Otherwise an empty `revoked` would tell an earlier victim that its lock is safe.
            for hold in self.ended_holds.rows():
                if hold.end_reason.startswith(BROKEN):
                    self._report_in_keepalives(hold)
        self.level = level
        for session in self.sessions_by_id.values():
            for reservation in (session.reservations or {}).values():
                if not reservation.until_ms:
                    reservation.until_ms = log_ms + SAVED_POSITION_TTL_MS
                    self._reservations[reservation.ticket] = reservation
                    self._schedule(reservation.until_ms, reservation)

    def snapshot(self) -> bytes:
        """Encode the whole state. Equal states produce equal bytes."""
        return snapshots.encode(self)

    def snapshot_rows(self) -> int:
        """Estimate a snapshot's size as its number of sessions, locks, waiters and other items."""
        kept = self.ended_holds.size + len(self.keys)
        return (
            len(self.sessions_by_id) + len(self.locks_by_name) + len(self.waiters_by_ticket) + kept
        )

    def snapshot_pieces(self) -> Iterator[bytes]:
        """Encode the snapshot incrementally, with a bounded amount of work per piece."""
        return snapshots.pieces(self)

    def restore(self, data: SnapshotData) -> None:
        """Replace the state with a snapshot. Raise CorruptData if `data` is not a lock snapshot."""
        self.prepare(data)()

    def prepare(self, data: SnapshotData) -> Callable[[], None]:
        """Decode a snapshot without changing the state, and return a function that installs it."""
        fresh = snapshots.decode(data)

        def replace() -> None:
            snapshots.install(self, fresh)
            self._wakes = []
            self._postponed.clear()

        return replace

    @property
    def counter_max(self) -> int:
        """The larger of the last fencing token issued and the number of the last lock event."""
        return max(self.last_token, self.journal.newest)

    def reset_for_restore(self, log_ms: int, floor: int) -> None:
        """Reset the state for a cluster restored from backup, keeping only the lock history.

        New fencing tokens and event numbers will be greater than `floor`. All locks start out free,
        because the old cluster may have granted them to other clients after the backup was taken.
        """
        assert self.counter_max < floor, (self.counter_max, floor)
        self._now_ms = log_ms
        # Remove the waiters first, so that ending the sessions grants nothing.
        for _, waiter in sorted(self.waiters_by_ticket.items(), reverse=True):
            self._dequeue(waiter, self.sessions_by_id[waiter.session])
        for _, session in sorted(self.sessions_by_id.items()):
            self._end_session(session, EXPIRED)
        self.ended_holds.compact()
        fresh = LockMachine()
        fresh.level, fresh.ended_holds, fresh.last_token = self.level, self.ended_holds, floor
        fresh.journal.reset(floor)
        snapshots.install(self, fresh)

    # --- sessions -----------------------------------------------------------------------

    def _create(self, command: SessionCreate, position: int) -> Result:
        session_id = command.session
        if session_id is None:
            return problem(422, "invalid", "session.create in the log must name its session")
        if session_id in self.sessions_by_id:
            return problem(409, "session_exists", "this session exists: use a fresh random id")
        if len(self.sessions_by_id) >= SESSIONS_MAX:
            return problem(429, "overloaded", f"there are {SESSIONS_MAX} sessions: end some")
        ttl_ms = command.ttl_ms
        session = Session(session_id, command.name, ttl_ms, self._now_ms + ttl_ms, 0, {}, {})
        session.process = command.process
        self.sessions_by_id[session_id] = session
        self._schedule(session.deadline_ms, session)
        return 201, {"session": session_id, "ttl_ms": ttl_ms}

    def _keepalive(self, command: SessionKeepalive, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        session.renewals += 1
        # Leave the heap entry alone. `due` reschedules it when the old deadline arrives.
        session.deadline_ms = self._now_ms + session.ttl_ms
        body: dict[str, Any] = {"session": session.id, "ttl_ms": session.ttl_ms}
        if self.level >= HOLDERS_LEVEL:
            body["revoked"] = [{"name": name, "token": token} for name, token in session.revoked]
        return 200, body

    def _end(self, command: SessionEnd, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        self._end_session(session, ENDED)
        return OK

    def _expire_sessions(self, command: ExpireSessions, position: int) -> Result:
        for session_id, renewals in command.sessions:
            session = self.sessions_by_id.get(session_id)
            # A keepalive may have entered the log just before this expiry. The client was then told
            # that its session is alive, so the expiry must have no effect.
            if (
                session is not None
                and session.renewals == renewals
                and self.session_deadline_ms(session) <= self._now_ms
            ):
                self.expirations += 1
                self._end_session(session, EXPIRED)
        return OK

    def _end_session(self, session: Session, reason: str) -> None:
        """End a session: fail its waiting requests, then release its locks.

        Waits are processed in arrival order and locks in fencing token order, so that a replica
        restored from a snapshot behaves identically.
        """
        # The waits must end first. If one owner holds a lock that another owner in the session
        # waits for, releasing it first would grant it to the session that is ending.
        touched: dict[str, None] = {}
        waits = {
            each.ticket: each
            for owner_waits in session.waits.values()
            for each in owner_waits.values()
        }
        for ticket in sorted(waits):
            touched.update(dict.fromkeys(waits[ticket].names))
            self._end_wait(waits[ticket], session, session_expired(session.id))
        for token in sorted(session.holds):
            touched[self._end_hold(session.holds[token], session, reason).name] = None
        for owner, names in list(session.reservations or ()):
            self._drop_reservation(session, owner, names)
        del self.sessions_by_id[session.id]
        self.results_bytes -= session.results_bytes
        self.journal.record_loss((session.id, "", 0, "", reason))
        for name in touched:
            self._serve_queue_of(name)

    def _serve_queue_of(self, name: str) -> None:
        lock = self.locks_by_name.get(name)
        if lock is not None:
            self._serve_queue(lock)

    # --- release, downgrade and confirm -------------------------------------------------

    def _release(self, command: Release, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        if command.seq:
            return self._deduplicate(session, command, position, self._release_one)
        return self._release_one(command, session, position)

    def _release_one(self, command: Release, session: Session, position: int) -> Result:
        hold = session.holds.get(command.token)
        # Releases are frequent, so the common case skips the call.
        if hold is None or hold.name != command.name or hold.owner != (command.owner or session.id):
            hold = self._find_hold(session, command)
        if hold is None:
            return rejections.not_holder(command.name, command.token)
        hold.count -= 1
        if hold.count == 0:
            lock = self._end_hold(hold, session, RELEASED)
            if lock.waiters:
                self._serve_queue(lock)
            elif not lock.holders:
                del self.locks_by_name[lock.name]
        return OK

    def _downgrade(self, command: Downgrade, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        if command.seq:
            return self._deduplicate(session, command, position, self._downgrade_one)
        return self._downgrade_one(command, session, position)

    def _downgrade_one(self, command: Downgrade, session: Session, position: int) -> Result:
        hold = self._find_hold(session, command)
        if hold is None:
            return rejections.not_holder(command.name, command.token)
        lock = self.locks_by_name[hold.name]
        if lock.mode == "semaphore":
            return rejections.wrong_mode(lock, "an exclusive hold")
        lock.mode = "shared"
        self._serve_queue(lock)
        if lock.waiters:
            # A multi-lock request by this owner that includes this lock now waits for itself.
            self._suspects.append(lock.waiters[0])
        return self._grant_result(hold, lock, session)

    def _confirm(self, command: Confirm, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        hold = self._find_hold(session, command)
        if hold is None:
            return rejections.not_holder(command.name, command.token)
        self._clear_confirm_deadline(hold)
        return self._grant_result(hold, self.locks_by_name[hold.name], session)

    # --- expiry -------------------------------------------------------------------------

    def next_due_ms(self) -> int | None:
        """Return when the leader should next check for expiries, or None if there are no deadlines.

        The time is on the leader's clock as recorded in the Raft log. It is never later than the
        next expiry, but may be earlier, for example after a session was renewed.
        """
        self._drop_ended_deadlines()
        return self.due_bound_ms()

    def due_bound_ms(self) -> int | None:
        """Return a lower bound of `next_due_ms`. See core.machine.due_bound_of."""
        return self._due[0][0] if self._due else None

    def _drop_ended_deadlines(self) -> None:
        heap = self._due
        while heap and self._deadline_of(heap[0][2]) is None:
            heappop(heap)

    def due(self, log_ms: int) -> list[Any]:
        """Return the expiry commands that the leader should propose at `log_ms`.

        The list has at most one ExpireSessions, one ExpireWaits and one ExpireGrants command. A
        proposal can be lost, so an expiry that has not taken effect after EXPIRY_RETRY_MS is
        proposed again.
        """
        heap = self._due
        sessions: list[tuple[str, int]] = []
        tickets: list[int] = []
        tokens: list[int] = []
        retries: list[tuple[int, Expiring]] = []
        budget = EXPIRY_BATCH_MAX
        while heap and heap[0][0] <= log_ms and budget > 0:
            _, _, item = heappop(heap)
            deadline_ms = self._deadline_of(item)
            if deadline_ms is None:
                continue
            if deadline_ms > log_ms:
                if isinstance(item, Session):
                    self._push_due(deadline_ms, item)
                # A waiter whose deadline was extended already has a second heap entry.
                continue
            budget -= 1
            if isinstance(item, Session):
                budget -= (len(item.holds) + item.wait_count) // HOLDS_PER_EXPIRY
                sessions.append((item.id, item.renewals))
            elif isinstance(item, Waiter | Reservation):
                tickets.append(item.ticket)
            else:
                tokens.append(item.token)
            # This leader may be deposed before the proposal commits, and be re-elected later. An
            # item that it had removed from the heap permanently would then never expire.
            retries.append((log_ms + EXPIRY_RETRY_MS, item))
        for at_ms, item in retries:
            self._push_due(at_ms, item)
            self._postponed[self._due_serial] = item
        # Otherwise the leader would wake up once for each wait that has already ended.
        self._drop_ended_deadlines()
        if len(self._postponed) > 2 * EXPIRY_BATCH_MAX:
            self._postponed = {
                number: item
                for number, item in self._postponed.items()
                if (deadline_ms := self._deadline_of(item)) is not None and deadline_ms <= log_ms
            }
        commands: list[Any] = []
        if sessions:
            commands.append(ExpireSessions(sessions))
        if tickets:
            commands.append(ExpireWaits(tickets))
        if tokens:
            commands.append(ExpireGrants(tokens))
        return commands

    def checkpoint(self, logged_ms: int) -> ExpireWaits | None:
        """See core.machine.Machine.checkpoint. Every wait and grant belongs to a session."""
        return ExpireWaits([]) if self.sessions_by_id or self.keys.until_ms > logged_ms else None

    # --- reads --------------------------------------------------------------------------

    def describe(self, name: str, log_ms: int) -> dict[str, Any]:
        """Return a lock's holders and waiters. See `views.describe`."""
        return views.describe(self, name, log_ms)

    def list(self, prefix: str, limit: int, cursor: str, log_ms: int) -> dict[str, Any]:
        """Return one page of held locks, in name order. See `views.list_held`."""
        return views.list_held(self, prefix, limit, cursor, log_ms)

    def describe_session(self, session_id: str, log_ms: int) -> dict[str, Any] | None:
        """Describe a session, or return None if it does not exist. See `views.describe_session`."""
        return views.describe_session(self, session_id, log_ms)

    def explain(self, name: str, log_ms: int) -> dict[str, Any]:
        """Describe a lock and what blocks each of its waiters. See `views.explain`."""
        return views.explain(self, name, log_ms)

    def history(self, name: str, log_ms: int) -> dict[str, Any]:
        """Return a lock's current and past holders. See `views.history`."""
        return views.history(self, name, log_ms)

    def verify(self, name: str, token: int) -> dict[str, Any]:
        """Report whether the lock is currently held with this fencing token. See `views.verify`."""
        return views.verify(self, name, token)
