"""The acquire, acquire-many and upgrade commands.

A request is granted immediately, rejected, or added to the wait queue. If the same owner is already
waiting for the lock, the new request supersedes the old one.
"""

from dss.base.levels import UNNAMED_HOLDS_LEVEL
from dss.base.limits import LOCKS_MAX, SESSION_HOLDS_MAX
from dss.server.core.locks import rejections
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Confirm,
    Downgrade,
    Release,
    Upgrade,
)
from dss.server.core.locks.deduplication import LockDeduplication
from dss.server.core.locks.history import Hold
from dss.server.core.locks.rejections import session_expired
from dss.server.core.locks.state import Lock, Session
from dss.server.core.locks.unnamed import additional_owner, is_unnamed, unnamed_holds
from dss.server.core.locks.waiters import Waiter
from dss.server.core.machine import Result


class LockAcquires(LockDeduplication):
    """The part of `LockMachine` that handles `Acquire`, `AcquireMany` and `Upgrade`."""

    def _acquire(self, command: Acquire, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        if command.seq:
            return self._deduplicate(session, command, position, self._acquire_one)
        return self._acquire_one(command, session, position)

    def _acquire_one(self, command: Acquire, session: Session, position: int) -> Result:
        name = command.name
        owner = command.owner or session.id
        mode = command.mode
        lock = self.locks_by_name.get(name)
        if lock is None:
            if len(self.locks_by_name) >= LOCKS_MAX:
                return rejections.too_many_locks()
            if len(session.holds) + session.wait_count >= SESSION_HOLDS_MAX:
                return rejections.too_many_holds()
            if session.reservations:
                self._drop_reservation(session, owner, (name,))
            lock = Lock(name, mode, {}, None, command.limit)
            self.locks_by_name[name] = lock
            return self._grant(lock, session, owner, command.permits, command.confirm_ms)
        if not command.owner and self._has_unnamed_hold(lock, session):
            return self._acquire_additional(lock, session, command)
        hold = lock.holders.get((session.id, owner))
        if hold is not None:
            return self._acquire_reentrant(lock, hold, session, command)
        if session.waits:
            older = session.waits.get(owner, {}).get(name)
            if older is not None:
                return self._replace_wait(older, session, command, position)
        shares = mode == "semaphore" and lock.mode == mode and lock.holders
        if shares and lock.limit != command.limit:
            return rejections.limit_mismatch(lock, command.limit)
        first = not lock.waiters or self._outranks(
            lock, self._queue_key_for(session, owner, (name,), command.priority)
        )
        if first and self._can_hold(lock, mode, command.permits, command.limit):
            if rejection := self._check_hold_limits(session, 1):
                return rejection
            if not lock.holders:
                self._set_mode(lock, mode, command.limit)
            if lock.waiters:
                # Overtaking the queue can create a deadlock. Suppose a writer waits behind a reader
                # of lock A while holding lock B. An owner that waits for B now joins A as a second
                # reader, passing the writer by priority. Each then waits for the other.
                self._suspects.append(lock.waiters[0])
            self._drop_reservation(session, owner, (name,))
            return self._grant(lock, session, owner, command.permits, command.confirm_ms)
        if command.wait_ms == 0:
            self.timeouts += 1
            return rejections.lock_timeout(self, lock, None, self._now_ms)
        if rejection := self._check_wait_limits(session, (name,)):
            return rejection
        return self._start_wait(self._new_waiter("one", (name,), owner, command, position), session)

    def _new_waiter(
        self,
        kind: str,
        names: tuple[str, ...],
        owner: str,
        command: Acquire | AcquireMany | Upgrade,
        position: int,
    ) -> Waiter:
        """Build a waiter for `command`. `_start_wait` assigns its ticket (serial number) later."""
        plain = command if isinstance(command, Acquire) else None
        return Waiter(
            0,
            names,
            command.session,
            owner,
            kind,
            plain.mode if plain else "exclusive",
            plain.permits if plain else 1,
            plain.limit if plain else 0,
            0 if isinstance(command, Upgrade) else command.priority,
            self._now_ms,
            self._now_ms + command.wait_ms,
            self._now_ms,
            plain.confirm_ms if plain else 0,
            self._index,
            position,
            command.seq,
            self._key,
            campaign=plain is not None and plain.campaign,
        )

    def _acquire_reentrant(
        self, lock: Lock, hold: Hold, session: Session, command: Acquire
    ) -> Result:
        if lock.mode != command.mode:
            return rejections.self_deadlock(lock, hold)
        if lock.mode == "semaphore":
            if lock.limit != command.limit:
                return rejections.limit_mismatch(lock, command.limit)
            if hold.permits != command.permits:
                return rejections.permits_mismatch(lock, hold)
        hold.count += 1
        return self._grant_result(hold, lock, session)

    def _has_unnamed_hold(self, lock: Lock, session: Session) -> bool:
        """Return True if the rules of unnamed.py apply to a request that names no owner."""
        return self.level >= UNNAMED_HOLDS_LEVEL and any(unnamed_holds(lock, session))

    def _acquire_additional(self, lock: Lock, session: Session, command: Acquire) -> Result:
        """Grant the session another unnamed hold on the lock, or refuse it. Never wait."""
        if lock.mode == command.mode == "semaphore" and lock.limit != command.limit:
            return rejections.limit_mismatch(lock, command.limit)
        # A reader passes the wait queue, as a re-entrant reader does, because the waiters are
        # blocked by its session anyway. Permits, however, belong to the waiters first.
        may_pass = command.mode == "shared" or not lock.waiters
        if not (may_pass and self._can_hold(lock, command.mode, command.permits, command.limit)):
            return rejections.held_without_owner(lock)
        owner = additional_owner(self.last_token + 1)
        if (session.id, owner) in lock.holders or owner in session.waits:
            # A client has chosen this very name, and one owner cannot have two holds on a lock.
            return rejections.held_without_owner(lock)
        if rejection := self._check_hold_limits(session, 1):
            return rejection
        return self._grant(lock, session, owner, command.permits, command.confirm_ms)

    def _replace_wait(
        self, older: Waiter, session: Session, command: Acquire, position: int
    ) -> Result:
        """Handle an acquire from an owner that is already waiting for the lock.

        A request with the same parameters takes over the existing wait and keeps its position in
        the wait queue. A request with other parameters ends the existing wait, and is then handled
        as a new request.
        """
        same = (
            older.kind == "one"
            and (older.mode, older.permits, older.limit, older.priority)
            == (command.mode, command.permits, command.limit, command.priority)
        )  # fmt: skip
        if same and command.wait_ms:
            return self._extend_wait(older, session, command, position)
        # The new request does not wait, or has other parameters, so the position is forfeited.
        self._abort_wait(older, rejections.superseded(older.names))
        return self._acquire_one(command, session, position)

    def _extend_wait(
        self,
        waiter: Waiter,
        session: Session,
        command: Acquire | AcquireMany | Upgrade,
        position: int,
    ) -> Result:
        """Let a new request take over `waiter`, an earlier waiting request of the same lock owner.

        The waiter keeps its position in the wait queue. It gets the new request's deadline,
        sequence number and idempotency key.
        """
        if waiter.seq != command.seq or waiter.key != self._key:
            # A retry of the older request must get `superseded`, so store that as its result.
            self._store_wait_result(waiter, session, rejections.superseded(waiter.names))
            waiter.seq = command.seq
            waiter.key = self._key
        waiter.deadline_ms = self._now_ms + command.wait_ms
        if isinstance(command, Acquire):
            waiter.confirm_ms, waiter.campaign = command.confirm_ms, command.campaign
        self._schedule(waiter.deadline_ms, waiter)
        return self._supersede(waiter, position)

    def _acquire_many(self, command: AcquireMany, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        if command.seq:
            return self._deduplicate(session, command, position, self._acquire_all)
        return self._acquire_all(command, session, position)

    def _acquire_all(self, command: AcquireMany, session: Session, position: int) -> Result:
        names = tuple(command.locks)
        owner = command.owner or session.id
        holder_id = (session.id, owner)
        if not command.owner:
            for name in names:
                lock = self.locks_by_name.get(name)
                if lock is not None and self._has_unnamed_hold(lock, session):
                    return rejections.held_without_owner(lock)
        for name in names:
            older = session.waits.get(owner, {}).get(name)
            if older is None:
                continue
            same = (older.names, older.kind, older.priority) == (names, "many", command.priority)
            if same and command.wait_ms:
                return self._extend_wait(older, session, command, position)
            self._abort_wait(older, rejections.superseded(older.names))
        sort_key = self._queue_key_for(session, owner, names, command.priority)
        busy = None
        new = 0
        for name in names:
            lock = self.locks_by_name.get(name)
            if lock is None:
                new += 1
                continue
            if holder_id in lock.holders and lock.mode != "exclusive":
                return rejections.self_deadlock(lock, lock.holders[holder_id])
            free = not lock.holders or holder_id in lock.holders
            if busy is None and not (free and self._outranks(lock, sort_key)):
                busy = lock
        if len(self.locks_by_name) + new > LOCKS_MAX:
            return rejections.too_many_locks()
        if busy is not None and command.wait_ms == 0:
            self.timeouts += 1
            return rejections.lock_timeout(self, busy, None, self._now_ms)
        rejection = (
            self._check_hold_limits(session, len(names))
            if not busy
            else self._check_wait_limits(session, names)
        )
        if rejection is not None:
            return rejection
        for name in names:
            if name not in self.locks_by_name:
                self.locks_by_name[name] = Lock(name, "exclusive", {})
            elif busy is None and (waiters := self.locks_by_name[name].waiters):
                self._suspects.append(waiters[0])
        if busy is None:
            self._drop_reservation(session, owner, names)
            return self._grant_all(session, owner, names)
        return self._start_wait(self._new_waiter("many", names, owner, command, position), session)

    def _find_hold(
        self, session: Session, command: Release | Upgrade | Downgrade | Confirm
    ) -> Hold | None:
        """Return the hold with the command's fencing token, if the command's owner has it."""
        hold = session.holds.get(command.token)
        if hold is None or hold.name != command.name:
            return None
        if hold.owner == (command.owner or session.id):
            return hold
        if not command.owner and self.level >= UNNAMED_HOLDS_LEVEL and is_unnamed(hold):
            return hold
        return None

    def _upgrade(self, command: Upgrade, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        if command.seq:
            return self._deduplicate(session, command, position, self._upgrade_one)
        return self._upgrade_one(command, session, position)

    def _upgrade_one(self, command: Upgrade, session: Session, position: int) -> Result:
        hold = self._find_hold(session, command)
        if hold is None:
            return rejections.not_holder(command.name, command.token)
        lock = self.locks_by_name[hold.name]
        if lock.mode == "exclusive":
            return self._grant_result(hold, lock, session)
        if lock.mode != "shared":
            return rejections.wrong_mode(lock, "a shared hold")
        if not command.owner and self.level >= UNNAMED_HOLDS_LEVEL:
            # An additional hold may be the caller's own, so the upgrade must not wait for it. A
            # count above 1 dates from a lower level, and may stand for other threads that read.
            has_additional = any(held.owner != session.id for held in unnamed_holds(lock, session))
            if has_additional or hold.count > 1:
                return rejections.held_without_owner(lock)
        older = session.waits.get(hold.owner, {}).get(hold.name)
        if older is not None:
            if older.kind == "upgrade" and command.wait_ms:
                return self._extend_wait(older, session, command, position)
            self._abort_wait(older, rejections.superseded(older.names))
        if len(lock.holders) == 1:
            return self._upgrade_now(lock, hold, session)
        if command.wait_ms == 0:
            self.timeouts += 1
            return rejections.lock_timeout(self, lock, None, self._now_ms)
        names = (hold.name,)
        if rejection := self._check_wait_limits(session, names):
            return rejection
        return self._start_wait(
            self._new_waiter("upgrade", names, hold.owner, command, position), session
        )
