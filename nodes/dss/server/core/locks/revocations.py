"""Commands that end a wait without granting the lock, or take a lock away from its holder.

They cover cancellation, node shutdown, an administrator's forced release and wait timeouts. They
also expire wait queue positions that were reserved for a retry that never came, and locks whose
client never confirmed receiving them. Session expiry is in machine.py.
"""

from typing import Final

from dss.base.levels import HOLDERS_LEVEL
from dss.server.core.locks import rejections
from dss.server.core.locks.acquires import LockAcquires
from dss.server.core.locks.commands import Break, Cancel, ExpireGrants, ExpireWaits, Withdraw
from dss.server.core.locks.history import BROKEN, UNCONFIRMED, Hold
from dss.server.core.locks.journal import LAPSED, NOT_RENEWED
from dss.server.core.locks.rejections import OK, problem, session_expired
from dss.server.core.locks.state import Lock
from dss.server.core.locks.waiters import Reservation, Waiter
from dss.server.core.machine import Result, Wake

SESSION_REVOKED_MAX: Final = 16
"""How many of a session's force-released locks its keepalives report. They are replicated state,
and every keepalive's response repeats them.
"""


class LockRevocations(LockAcquires):
    """The part of `LockMachine` that cancels waits and takes locks away from their holders."""

    def _cancel(self, command: Cancel, position: int) -> Result:
        session = self.sessions_by_id.get(command.session)
        if session is None:
            return session_expired(command.session)
        owner = command.owner or command.session
        waiter = session.waits.get(owner, {}).get(command.name)
        if waiter is None:
            self._drop_reservation(session, owner, (command.name,))
        # A client may lose its connection to node 1 and resume the wait through node 2 before node
        # 1 notices. Node 1's late cancel refers to the older request and must be ignored.
        if waiter is None or (command.before_ms and waiter.joined_ms > command.before_ms):
            return 200, {"cancelled": False}
        if command.before_ms and self.level >= 2:
            # A node sent this for a disconnected client, which may have reconnected elsewhere.
            if waiter.duplicates:
                return 200, {"cancelled": False}
            if waiter.seq or waiter.key:
                self._abort_wait(waiter, rejections.client_gone(waiter.names))
                return 200, {"cancelled": True}
        self._abort_wait(waiter, rejections.cancelled(waiter.names))
        return 200, {"cancelled": True}

    def _withdraw(self, command: Withdraw, position: int) -> Result:
        withdrawn = set(command.places)
        found = [
            each
            for each in self.waiters_by_ticket.values()
            if (each.index, each.position) in withdrawn
            or (each.duplicates and not withdrawn.isdisjoint(each.duplicates))
        ]
        found.sort(key=lambda each: each.ticket)
        for waiter in found:
            if self.waiters_by_ticket.get(waiter.ticket) is not waiter:
                continue  # granted when an earlier waiter was withdrawn
            requests = waiter.requests
            remaining = [each for each in requests if each not in withdrawn]
            result = rejections.stopping(waiter.names)
            if not remaining:
                self._abort_wait(waiter, result)
                self._reserve_position(waiter)
                continue
            self._wakes += [Wake(*each, *result) for each in requests if each in withdrawn]
            waiter.index, waiter.position = remaining.pop()
            waiter.duplicates = remaining or None
        return OK

    def _break(self, command: Break, position: int) -> Result:
        lock = self.locks_by_name.get(command.name)
        holds = sorted(lock.holders.values(), key=lambda each: each.token) if lock else []
        if command.tokens:
            named = set(command.tokens)
            holds = [hold for hold in holds if hold.token in named]
            if not holds:
                return rejections.holder_changed(self, command.name)
        if lock is None or not holds:
            return problem(404, "not_found", f'lock "{command.name}": nobody holds it')
        reason = f"{BROKEN} by {command.by or 'an administrator'}"
        if command.reason:
            reason += f": {command.reason}"
        broken = []
        for hold in holds:
            label = self.label(hold.session, hold.owner)
            held_ms = self._now_ms - hold.since_ms
            broken.append({"holder": label, "token": hold.token, "held_ms": held_ms})
            self._revoke(hold, reason)
            if self.level >= HOLDERS_LEVEL:
                self._report_in_keepalives(hold)
        self._serve_queue(lock)
        return 200, {"broken": broken}

    def _report_in_keepalives(self, hold: Hold) -> None:
        """Add a force-released hold to those that its session's keepalives report."""
        session = self.sessions_by_id.get(hold.session)
        if session is not None:
            session.revoked = (*session.revoked, (hold.name, hold.token))[-SESSION_REVOKED_MAX:]

    def _revoke(self, hold: Hold, reason: str) -> Lock:
        """Take a lock away from its holder, and record the loss so that the client is notified."""
        self.journal.record_loss((hold.session, hold.name, hold.token, hold.owner, reason))
        return self._end_hold(hold, self.sessions_by_id[hold.session], reason)

    def _expire_waits(self, command: ExpireWaits, position: int) -> Result:
        for ticket in command.tickets:
            waiter = self.waiters_by_ticket.get(ticket)
            if waiter is None and (reservation := self._reservations.get(ticket)) is not None:
                self._expire_reservation(reservation)
            # The owner may have extended the wait since this expiry was proposed.
            if waiter is None or waiter.deadline_ms > self._now_ms:
                continue
            lock = self._blocking_lock(waiter)
            self.timeouts += 1
            self._abort_wait(waiter, rejections.lock_timeout(self, lock, waiter, self._now_ms))
        return OK

    def _expire_reservation(self, reservation: Reservation) -> None:
        """Drop a reserved queue position if the client has not retried by its deadline."""
        if reservation.until_ms > self._now_ms:
            return
        session = self.sessions_by_id[reservation.session]
        self._drop_reservation(session, reservation.owner, reservation.names)
        self.expired_reservations += 1
        for name in reservation.names:
            self.journal.record(
                (
                    LAPSED, name, session.id, session.name, reservation.owner, NOT_RENEWED,
                    self._now_ms,
                )
            )  # fmt: skip

    def _blocking_lock(self, waiter: Waiter) -> Lock:
        """Return the first of the waiter's locks that is blocking it, for the timeout message."""
        holder_id = (waiter.session, waiter.owner)
        locks = [self.locks_by_name[name] for name in waiter.names]
        for lock in locks:
            queue = lock.waiters
            others = lock.holders and holder_id not in lock.holders
            if others or (queue is not None and queue[0] is not waiter):
                return lock
        return locks[0]

    def _expire_grants(self, command: ExpireGrants, position: int) -> Result:
        for token in command.tokens:
            hold = self.unconfirmed.get(token)
            if hold is not None and hold.confirm_by_ms <= self._now_ms:
                self._serve_queue(self._revoke(hold, UNCONFIRMED))
        return OK
