"""Checks the lock service's guarantees against every Raft log entry, using a reference model.

* Fencing tokens strictly increase across all locks, and each identifies one holder.
* Conflicting holders never coexist, and a semaphore never exceeds its limit. A multi-lock request
  is granted all of its locks in one entry.
* Only live sessions get grants. A session ends only on request or when its TTL expires. A new
  leader restarts every TTL. Only an ended session gets `session_expired`.
* Waiters are served in order of arrival, adjusted for priority, so none starves. No request waits
  for a lock that it could be granted.
* A wait ends only when it is granted, times out (never early) or is cancelled, when its session
  ends, or when it is aborted as the youngest wait in a real deadlock. Every deadlock is resolved
  within the log entry that created it.
* A command with a `seq` or an idempotency key is executed once and has one result
  (deduplication.py).
* If a grant requires the client's confirmation and does not get it, the grant is revoked at its
  deadline and not before. A confirmed grant is not revoked at that deadline.
* From feature level 8, requests without an owner never share a hold. If the session has such a hold
  on the lock, another request without an owner is granted or refused at once.
* A force-release that names fencing tokens ends no other hold, and keepalives report its victims.

The checker shares only the command structs with the real state machine.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from dss.server.core.locks.commands import (
    KEYED_CODEC,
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
from dss.server.core.machine import Result, Wake
from simulation.locks.acquires import (
    AcquireCommand,
    AcquireRules,
    Effect,
    LockSession,
    Watcher,
)
from simulation.locks.deduplication import DedupId
from simulation.locks.model import Hold, HolderId, Wait
from simulation.workload import Timer

DUPLICATES_MAX: Final = 8
"""The maximum number of attempts of one acquire that can share its wait queue position."""

REVOKED_MAX: Final = 16
"""How many of a session's force-released holds a keepalive reports."""

GRACE_MS: Final = 4_000
"""How long a new leader lets every session live. See docs/guides/guarantees.md."""


class LockRules(AcquireRules):
    """Checks each command that the lock state machine applies. Implements `witness.EntryChecks`."""

    def __init__(self, watcher: Watcher) -> None:
        super().__init__(watcher)
        self._expired = False
        self._checks: dict[type, Callable[[Any, Result], None]] = {
            SessionCreate: self._create,
            SessionKeepalive: self._keepalive,
            SessionEnd: self._end_session,
            ExpireSessions: self._expire_sessions,
            ExpireWaits: self._expire_waits,
            ExpireGrants: self._expire_grants,
            Withdraw: lambda command, result: None,
            Release: self._release,
            Downgrade: self._downgrade,
            Confirm: self._confirm,
            Cancel: self._cancel,
            Break: self._break,
            Acquire: self._note_acquire,
            AcquireMany: self._note_acquire,
            Upgrade: self._note_acquire,
        }

    @property
    def sessions(self) -> int:
        return len(self._sessions)

    def timers(self) -> Iterator[Timer]:
        for name, session in self._sessions.items():
            yield Timer(f"session {name}", self._expiry_ms(session))
        for wait in self.model.waits.values():
            yield Timer(f"wait {wait.number}", wait.deadline_ms)
        for lock in self.model.locks.values():
            for hold in lock.holders.values():
                if hold.confirm_by_ms:
                    yield Timer(f"grant {hold.token}", hold.confirm_by_ms)

    def _expiry_ms(self, session: LockSession) -> int:
        grace_ms = min(session.ttl_ms, GRACE_MS)
        return max(session.deadline_ms, self._floor_ms + grace_ms)

    # --- the log ---

    def leader_changed(self, index: int, log_ms: int) -> None:
        assert log_ms >= self._log_ms, f"log time went back at {index}"
        self._floor_ms = self._log_ms = log_ms

    def level_raised(self, index: int, log_ms: int, level: int) -> None:
        assert log_ms >= self._log_ms, f"log time went back at {index}"
        self._log_ms = log_ms
        self._level = level

    def applied(
        self, index: int, log_ms: int, steps: Sequence[tuple[Any, Result, Sequence[Wake]]]
    ) -> None:
        assert log_ms >= self._log_ms, f"log time went back at {index}"
        self._log_ms = log_ms
        self._changed = False
        for position, (command, result, wakes) in enumerate(steps):
            try:
                self._check_command((index, position), command, result, wakes)
            except AssertionError as error:
                raise AssertionError(f"index {index}, {command}: {error}") from error
        if self._changed and len(self.model.waits) > 1:
            stuck = self.model.stuck()
            assert not stuck, f"index {index}: unresolved deadlock: {stuck}"

    def _check_command(
        self, at: tuple[int, int], command: Any, result: Result, wakes: Sequence[Wake]
    ) -> None:
        self._ending, self._touched, self._key = {}, {}, ""
        inner, name, joined = self._unwrap(command, result)
        self.counts[type(inner).__name__] += 1
        if joined is None:
            self._checks[type(inner)](inner, result)
            request = inner if isinstance(inner, AcquireCommand) else None
            self._check_deferred_results(at, command, inner, request, result, wakes)
            if name is not None and result[0]:
                self.dedup.record_result(name, result)
        elif isinstance(joined, Wait):
            assert result[0] == 0, f"a retry of a waiting command returned {result}"
            self._join(joined, at, wakes)
        else:
            assert not wakes, f"a retry had side effects: {wakes}"
            code = joined[1].get("code")
            same = result == joined or (set(joined[1]) == {"code"} and result[1]["code"] == code)
            assert same, f"a retry returned {result}, but the stored result is {joined}"
        assert not self._expected, f"duplicates got no result: {list(self._expected)}"
        self._remove_ended_sessions()
        for each in self._touched:
            self._check_queue(each)

    def _join(self, wait: Wait, at: tuple[int, int], wakes: Sequence[Wake]) -> None:
        """Check that a retried acquire request keeps its existing wait queue entry, `wait`.

        Several attempts may wait on one entry. When there are too many, the oldest must fail with
        `superseded`.
        """
        wait.duplicates.append(wait.at)
        oldest = []
        if len(wait.duplicates) >= DUPLICATES_MAX:
            oldest = [wait.duplicates.pop(0)]
        assert [(wake.index, wake.position) for wake in wakes] == oldest, wakes
        for wake in wakes:
            assert wake.body["code"] == "superseded", f"a retry ended the wait: {wake}"
        wait.joined_ms = self._log_ms
        self.model.move(wait, at)

    def _unwrap(self, command: Any, result: Result) -> tuple[Any, DedupId | None, Any]:
        """Strip any idempotency key wrapper from a command, and check whether it is a retry.

        Returns:
            A tuple (inner command, deduplication id, earlier). `earlier` is None for a new command.
            For a retry, it is the first attempt's result or, if that attempt is still waiting for a
            lock, its entry in the wait queue. For a refused deduplication id, it is the error.
        """
        digest: bytes = b""
        name: DedupId
        if isinstance(command, Keyed):
            name, digest, self._key = ("", command.key), command.digest, command.key
            command = KEYED_CODEC.decode_args(command.op, command.args)
            joined = self.dedup.begin(name, digest, 0, self._log_ms)
            if joined is not None:
                self._key = ""
            return command, name, joined
        seq = getattr(command, "seq", 0)
        if seq and command.session in self._sessions:
            name = (command.session, seq)
            return command, name, self.dedup.begin(name, b"", command.ack, self._log_ms)
        return command, None, None

    # --- holding ---

    def _check_hold(self, command: Release | Downgrade | Confirm, result: Result) -> Hold | None:
        """Check that `command` succeeded only if its sender holds the lock.

        Return the sender's grant, or None if the command was rejected.
        """
        if self._check_session(command.session, result):
            return self._check_holder(command, held=True)
        if result[1]["code"] == "not_holder":
            self._check_holder(command, held=False)
        return None

    def _dedup_ids(self, command: Release | Downgrade) -> tuple[DedupId, ...]:
        if self._key:
            return (("", self._key),)
        return ((command.session, command.seq),) if command.seq else ()

    def _release(self, command: Release, result: Result) -> None:
        hold = self._check_hold(command, result)
        if hold is None:
            return
        holder = (command.session, command.owner or command.session)
        dedup_ids = self._dedup_ids(command)
        hold.count -= 1
        if not hold.count:
            self._drop(command.name, self._holder_of_token(command))
        effect = Effect("release", command.name, *holder, token=command.token, dedup_ids=dedup_ids)
        self._watcher.done(effect, command.token)

    def _downgrade(self, command: Downgrade, result: Result) -> None:
        hold = self._check_hold(command, result)
        if hold is None:
            return
        assert hold.mode != "semaphore", "a semaphore hold was downgraded"
        holder = (command.session, command.owner or command.session)
        dedup_ids = self._dedup_ids(command)
        hold.mode = "shared"
        self._touch(command.name)
        effect = Effect(
            "downgrade", command.name, *holder, token=command.token, dedup_ids=dedup_ids
        )
        self._watcher.done(effect, command.token)

    def _confirm(self, command: Confirm, result: Result) -> None:
        hold = self._check_hold(command, result)
        if hold is not None:
            hold.confirm_by_ms = 0

    def _cancel(self, command: Cancel, result: Result) -> None:
        if self._check_session(command.session, result) and not result[1]["cancelled"]:
            holder = (command.session, command.owner or command.session)
            waits = self.model.waits_of(holder, [command.name])
            remaining = [
                each for each in waits if each.joined_ms <= (command.before_ms or self._log_ms)
            ]
            back = [each for each in remaining if each.duplicates and command.before_ms]
            assert remaining == back, f"not cancelled: {remaining}"
            if not waits:
                self._sessions[holder[0]].reservations.pop((holder[1], (command.name,)), None)

    def _break(self, command: Break, result: Result) -> None:
        holders = dict(self.model.lock(command.name).holders)
        if command.tokens:
            holders = {who: hold for who, hold in holders.items() if hold.token in command.tokens}
            self.counts["broken_by_token" if holders else "holder_changed"] += 1
        assert (result[0] == 200) == bool(holders), f"{result}, held by {holders}"
        tokens = sorted(each["token"] for each in result[1].get("broken", ()))
        assert tokens == sorted(hold.token for hold in holders.values()), "broke the wrong holds"
        self._touch(command.name)
        for holder, hold in sorted(holders.items(), key=lambda item: item[1].token):
            self._drop(command.name, holder)
            self._sessions[holder[0]].broken.append({"name": command.name, "token": hold.token})
            self._watcher.lost(command.name, holder, hold.token, broken=True)

    def _expire_waits(self, command: ExpireWaits, result: Result) -> None:
        """Drop expired reservations, which keep a request's wait queue position for its retry.

        `_check_deferred_results` checks the requests that this command times out.
        """
        for session in self._sessions.values():
            for key, (number, _, until_ms) in list(session.reservations.items()):
                if number in command.tickets and until_ms <= self._log_ms:
                    self.counts["lapsed"] += 1
                    del session.reservations[key]

    def _expire_grants(self, command: ExpireGrants, result: Result) -> None:
        for name, lock in list(self.model.locks.items()):
            for holder, hold in list(lock.holders.items()):
                if hold.token in command.tokens and 0 < hold.confirm_by_ms <= self._log_ms:
                    self.counts["unconfirmed"] += 1
                    self._drop(name, holder)
                    self._watcher.lost(name, holder, hold.token, broken=False)

    def _drop(self, name: str, holder: HolderId) -> None:
        del self.model.locks[name].holders[holder]
        self._touch(name)

    def _touch(self, name: str) -> None:
        self._changed = True
        self._touched[name] = None

    def _check_queue(self, name: str) -> None:
        lock = self.model.lock(name)
        if lock.waits:
            for wait in lock.waits:
                assert wait.holder[0] in self._sessions, f"{wait} waits, but its session has ended"
            assert not self.model.ready(lock.first), f"waiting but grantable: {lock.first}"
        elif not lock.holders:
            del self.model.locks[name]

    # --- sessions ---

    def _create(self, command: SessionCreate, result: Result) -> None:
        if result[0] == 201:
            assert command.session is not None
            assert command.session not in self._sessions, "the session was created twice"
            ttl_ms = command.ttl_ms
            self._sessions[command.session] = LockSession(
                ttl_ms, self._log_ms + ttl_ms, reservations={}
            )

    def _keepalive(self, command: SessionKeepalive, result: Result) -> None:
        if self._check_session(command.session, result):
            session = self._sessions[command.session]
            session.renewals += 1
            session.deadline_ms = self._log_ms + session.ttl_ms
            expected = session.broken[-REVOKED_MAX:]
            assert result[1].get("revoked") == expected, f"{result}, but lost {expected}"

    def _end_session(self, command: SessionEnd, result: Result) -> None:
        if self._check_session(command.session, result):
            self._ending[command.session] = None
            self._expired = False

    def _expire_sessions(self, command: ExpireSessions, result: Result) -> None:
        self._expired = True
        for name, renewals in command.sessions:
            session = self._sessions.get(name)
            if session is None or session.renewals != renewals:
                continue
            if self._expiry_ms(session) <= self._log_ms:
                self._ending[name] = None

    def _remove_ended_sessions(self) -> None:
        """Remove the sessions that the current command ends, and release all of their locks."""
        ending, self._ending = self._ending, {}
        for session in ending:
            for name, lock in self.model.locks.items():
                session_holders = [holder for holder in lock.holders if holder[0] == session]
                for holder in session_holders:
                    del lock.holders[holder]
                if session_holders or any(wait.holder[0] == session for wait in lock.waits):
                    self._touch(name)
            del self._sessions[session]
            self.dedup.ended(session)
            self._watcher.ended(session, expired=self._expired)
