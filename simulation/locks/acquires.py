"""Checks the lock service's acquires, waits, grants and deadlocks against a reference model.

Commands are checked in Raft log order. rules.py adds the checks of all other commands.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from dss.base.levels import UNNAMED_HOLDS_LEVEL
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Cancel,
    Confirm,
    Downgrade,
    ExpireWaits,
    Release,
    Upgrade,
    Withdraw,
)
from dss.server.core.machine import Result, Wake
from simulation.locks.deduplication import DeduplicationModel, dedup_ids_of
from simulation.locks.model import (
    Hold,
    HolderId,
    LockModel,
    Wait,
    additional_holder,
    conflicts,
    requested_hold,
    requester,
)

RESERVATIONS_MAX: Final = 64
"""How many wait queue positions a session can keep reserved for retries of aborted waits."""
RESERVATION_MS: Final = 30_000
"""How long an aborted wait's queue position stays reserved for a retry."""
CYCLE_SHOWN_MAX: Final = 10
"""A `deadlock` error may list only part of a wait-for cycle that is longer than this."""


class Effect(NamedTuple):
    """The effect of a command on one lock. Equivalent requests, such as retries, compare equal.

    Attributes:
        token: the fencing token that the command supplied, as a release does. 0 for an acquire.
        dedup_ids: the command's deduplication ids, if any, so that its retries count only once.
    """

    kind: str
    lock: str
    session: str
    owner: str
    mode: str = ""
    permits: int = 1
    limit: int = 0
    token: int = 0
    dedup_ids: tuple[Any, ...] = ()


class Watcher(Protocol):
    """Receives the lock events that the checker finds in the log. Implemented in load.py."""

    def granted(self, lock: str, holder: HolderId, hold: Hold) -> None:
        """Report that `holder` got a lock, or upgraded it to exclusive with a new fencing token."""

    def ended(self, session: str, *, expired: bool) -> None: ...

    def done(self, effect: Effect, token: int) -> None:
        """Report that a lock command took effect. `token` is the resulting fencing token."""

    def lost(self, lock: str, holder: HolderId, token: int, *, broken: bool) -> None:
        """Report that `holder` lost a lock that it had not released.

        `broken` is True if an administrator force-released the lock. It is False if the lock was
        revoked because the client had to confirm receiving it, and missed the deadline.
        """


class LockSession(msgspec.Struct):
    ttl_ms: int
    deadline_ms: int
    renewals: int = 0
    reservations: dict[tuple[str, tuple[str, ...]], tuple[int, int, float]] = {}
    """Wait queue positions that are kept for retries of aborted waits.

    Maps (owner, lock names) to (the wait's arrival number, its start time, the expiry time).
    """
    broken: list[dict[str, Any]] = []
    """The session's force-released holds, oldest first, as its keepalives must report them."""


AcquireCommand = Acquire | AcquireMany | Upgrade


class AcquireRules:
    """Checks the results of acquires against the reference model, and updates the model."""

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher
        self.model = LockModel()
        self.dedup = DeduplicationModel()
        self.counts: Counter[str] = Counter()
        self._sessions: dict[str, LockSession] = {}
        self._last_token = 0
        self._number = 0
        self._floor_ms = 0
        self._log_ms = 0
        self._key = ""
        self._ending: dict[str, None] = {}
        """The sessions that the current command ends.

        They end one at a time, so their locks can be granted to others before the command is done.
        """
        self._touched: dict[str, None] = {}
        self._changed = False
        self._level = 1
        self._expected: dict[tuple[int, int], Result] = {}
        """The results expected for retries of an acquire whose wait for the lock has just ended.

        The key is each retry's (log index, position in the entry).
        """

    # --- deferred results ---

    def _check_deferred_results(
        self,
        at: tuple[int, int],
        command: Any,
        inner: Any,
        request: AcquireCommand | None,
        result: Result,
        wakes: Sequence[Wake],
    ) -> None:
        """Check the responses (`wakes`) that applying a command produces for queued lock requests.

        For example, a release can grant the lock to a waiter. If the command is itself an acquire
        (`request`), also check its own `result`. All results are checked in the order in which the
        state machine must have produced them.
        """
        unchecked = request is not None
        for wake in wakes:
            code = wake.body.get("code", "") if wake.status != 200 else ""
            location = (wake.index, wake.position)
            expected = self._expected.pop(location, None)
            if expected is not None:
                assert expected == (wake.status, wake.body), f"got {wake}, not {expected}"
                continue
            if code == "stopping" and self._check_withdrawn(location, inner):
                continue
            if unchecked and request is not None:
                older = self.model.waits.get(location)
                same_owner = (
                    code == "superseded"
                    and older is not None
                    and older.holder == _holder_of(request)
                )
                if (
                    same_owner
                    and older is not None
                    and self._continues_wait(older, request, result)
                ):
                    self._take_over(older, request, at, (wake.status, wake.body))
                    unchecked = False
                    continue
                later = code == "deadlock" or (
                    result[0] == 200
                    and wake.status == 200
                    and _max_token(wake.body) > _max_token(result[1])
                )
                if later:
                    self._check_immediate_result(at, request, result)
                    unchecked = False
            wait = self.model.waits.get(location)
            assert wait is not None, f"no wait at {location}: {wake}"
            if code == "deadlock":
                self._remove_ended_sessions()
            self._woken(wait, wake, code, inner)
        if unchecked and request is not None:
            self._check_immediate_result(at, request, result)

    def _check_withdrawn(self, location: tuple[int, int], inner: Any) -> bool:
        """Check the `stopping` error that a queued lock request gets when its node shuts down.

        A request and its retries, which may have come through other nodes, share one entry in the
        lock's wait queue. Return True if any of them is still waiting, so that the entry stays.
        """
        assert isinstance(inner, Withdraw), "`stopping` without a Withdraw"
        wait = self.model.joined_at(location)
        assert wait is not None, f"no wait at {location}"
        assert location in inner.places, "the request was not withdrawn"
        remaining = [each for each in (*wait.duplicates, wait.at) if each not in inner.places]
        if not remaining:
            return False
        if location == wait.at:
            self.model.move(wait, remaining[-1])
            wait.duplicates.remove(remaining[-1])
        else:
            wait.duplicates.remove(location)
        return True

    def _continues_wait(self, wait: Wait, request: AcquireCommand, result: Result) -> bool:
        """Return True if `request` takes over the queue position of `wait`, an earlier request.

        Both requests come from the same requester. The position is taken over only if `request`
        also has to wait, and asks for the same locks with the same options.
        """
        if result[0] or not request.wait_ms:
            return False
        new = self._wait_of(request, wait.at)
        return (wait.kind, wait.names, wait.mode, wait.permits, wait.limit, wait.priority) == (
            new.kind, new.names, new.mode, new.permits, new.limit, new.priority,
        )  # fmt: skip

    def _take_over(
        self, wait: Wait, request: AcquireCommand, at: tuple[int, int], wake_result: Result
    ) -> None:
        self._expect_for_duplicates(wait, wake_result)
        if (wait.seq, wait.key) != (request.seq, self._key):
            self.dedup.woken(wait, wake_result)
            wait.seq, wait.key = request.seq, self._key
        wait.deadline_ms = self._log_ms + request.wait_ms
        wait.joined_ms = self._log_ms
        if isinstance(request, Acquire):
            wait.confirm_ms = request.confirm_ms
        self.model.move(wait, at)
        for name in dedup_ids_of(wait):
            self.dedup.waits(name, wait)

    def _expect_for_duplicates(self, wait: Wait, wake_result: Result) -> None:
        self._expected.update(dict.fromkeys(wait.duplicates, wake_result))
        wait.duplicates = []

    def _woken(self, wait: Wait, wake: Wake, code: str, inner: Any) -> None:
        self._changed = True
        self._touched.update(dict.fromkeys(wait.names))
        self.counts[code or "granted_late"] += 1
        if code == "deadlock":
            self._check_deadlock(wait, wake.body["cycle"])
            self._reserve_position(wait)
        elif code == "stopping":
            places = inner.places if isinstance(inner, Withdraw) else []
            assert wait.at in places, "the request was not withdrawn"
            self._reserve_position(wait)
        elif code:
            self._check_end(wait, code, inner)
        else:
            assert wait.holder[0] in self._sessions, f"granted to {wait.holder}, which has ended"
            self._check_order(wait)
        self._expect_for_duplicates(wait, (wake.status, wake.body))
        self.model.leave(wait)
        self.dedup.woken(wait, (wake.status, wake.body))
        if not code:
            self._grant(wait, wake.body)

    def _check_end(self, wait: Wait, code: str, inner: Any) -> None:
        session, owner = wait.holder
        if code == "lock_timeout":
            assert isinstance(inner, ExpireWaits), "a timeout without an ExpireWaits"
            assert wait.deadline_ms <= self._log_ms, "the wait timed out early"
        elif code == "session_expired":
            ended = session in self._ending or session not in self._sessions
            assert ended, "session_expired for a live session"
        elif code == "superseded":
            assert isinstance(inner, AcquireCommand), "superseded without a newer request"
            assert _holder_of(inner) == wait.holder, f"superseded by {inner}"
        elif code == "cancelled":
            assert isinstance(inner, Cancel), "cancelled without a Cancel"
            assert (inner.session, inner.owner or inner.session) == (session, owner)
            assert inner.name in wait.names, "another lock's wait was cancelled"
            assert not inner.before_ms or wait.joined_ms <= inner.before_ms, (
                "the client had reconnected"
            )
        elif code == "client_gone":
            assert isinstance(inner, Cancel), "client_gone without a Cancel"
            assert inner.before_ms >= wait.joined_ms, "the client had reconnected"
            assert dedup_ids_of(wait), f"the wait has no seq or key: {wait}"
            assert not wait.duplicates, f"the client had reconnected: {wait}"
        else:
            assert code == "not_holder", f"a wait ended as {code}"
            assert wait.kind == "upgrade", "not_holder for a wait that is not an upgrade"
            gone = self.model.hold(wait.names[0], wait.holder) is None
            assert gone or session in self._ending, "not_holder for a holder"

    def _check_order(self, wait: Wait) -> None:
        ahead = [each for each in self.model.ahead(wait) if each.holder[0] not in self._ending]
        assert not ahead, f"{wait} overtook {ahead}"

    def _check_deadlock(self, victim: Wait, cycle: Sequence[dict[str, Any]]) -> None:
        """Check that a reported deadlock cycle exists.

        `victim` is the waiting request that was aborted to break the deadlock. It must be listed
        first in `cycle`, and must have started waiting last.
        """
        stuck = self.model.stuck()
        assert any(each is victim for each in stuck), f"{victim} was in no deadlock"
        if len(cycle) >= CYCLE_SHOWN_MAX:
            return
        waits = []
        for step in cycle:
            holder, names = (step["session"], step["owner"]), tuple(step["names"])
            found = [w for w in self.model.waits.values() if (w.holder, w.names) == (holder, names)]
            assert found, f"the cycle names {step}, which does not wait"
            waits += found
        assert waits[0] is victim, "the victim is not the first of its cycle"
        assert victim.number == max(wait.number for wait in waits), "the victim is not the youngest"
        for wait, after in zip(waits, [*waits[1:], waits[0]], strict=True):
            nodes = self.model.blockers(wait)[0]
            assert after.number in nodes or after.holder in nodes, (
                f"{wait} does not wait for {after}"
            )

    def _reserve_position(self, wait: Wait) -> None:
        reservations = self._sessions[wait.holder[0]].reservations
        if len(reservations) >= RESERVATIONS_MAX:
            del reservations[next(iter(reservations))]
        until_ms = self._log_ms + RESERVATION_MS
        reservations[wait.holder[1], wait.names] = (wait.number, wait.since_ms, until_ms)

    # --- acquire requests ---

    def _note_acquire(self, command: AcquireCommand, result: Result) -> None:
        self._check_session(command.session, result)
        self._changed = True
        self._touched.update(dict.fromkeys(_names(command)))

    def _wait_of(self, command: AcquireCommand, at: tuple[int, int]) -> Wait:
        """Build the wait queue entry that `command` would get if it had to wait for its locks.

        When a waiting request is aborted, its queue position may be reserved for a retry. If
        `command` is such a retry, the entry gets the reserved position.
        """
        names = _names(command)
        holder = _holder_of(command)
        kind = {Acquire: "one", AcquireMany: "many", Upgrade: "upgrade"}[type(command)]
        number, since_ms, _ = self._sessions[holder[0]].reservations.get(
            (holder[1], names), (self._number + 1, self._log_ms, 0)
        )
        plain = command if isinstance(command, Acquire) else None
        return Wait(
            number, names, holder, kind,
            plain.mode if plain else "exclusive",
            plain.permits if plain else 1,
            plain.limit if plain else 0,
            0 if isinstance(command, Upgrade) else command.priority,
            since_ms, self._log_ms + command.wait_ms, self._log_ms,
            plain.confirm_ms if plain else 0, at, command.seq, self._key,
        )  # fmt: skip

    def _check_immediate_result(
        self, at: tuple[int, int], command: AcquireCommand, result: Result
    ) -> None:
        """Check the result of applying an acquire command: granted, rejected, or queued to wait."""
        status, body = result
        if command.session not in self._sessions:
            return
        wait = self._wait_of(command, at)
        if self._meets_unnamed_hold(command):
            self._check_unnamed(command, wait, result)
            return
        reservations = self._sessions[command.session].reservations
        reservation_key = (wait.holder[1], wait.names)
        if status == 0:
            self._number = max(self._number, wait.number)
            reservations.pop(reservation_key, None)
            self.model.enter(wait)
            assert not self.model.ready(wait), "waiting but grantable"
            for name in dedup_ids_of(wait):
                self.dedup.waits(name, wait)
        elif status == 200:
            if wait.kind == "many" or (wait.kind == "one" and not self._already_holds(command)):
                reservations.pop(reservation_key, None)
                self._check_order(wait)
            self._grant(wait, body)
        elif body["code"] == "lock_timeout":
            assert command.wait_ms == 0, "timed out without waiting"
            free = not any(
                conflicts(self.model.lock(name).holders, wait.holder, requested_hold(wait))
                for name in wait.names
            )
            assert not free or self.model.ahead(wait), "lock_timeout for a free lock"
        elif body["code"] == "deadlock":
            held = [self.model.hold(name, wait.holder) for name in wait.names]
            other = any(hold is not None and hold.mode != wait.mode for hold in held)
            assert other, "an immediate deadlock without a hold in another mode"
        elif body["code"] == "not_holder":
            assert isinstance(command, Upgrade), "not_holder for an acquire"
            self._check_holder(command, held=False)
        elif body["code"] == "already_held":
            hold = self.model.hold(wait.names[0], wait.holder)
            assert hold is not None, "already_held without a hold"
            assert hold.permits != wait.permits, "already_held for a re-entrant acquire"

    def _meets_unnamed_hold(self, command: AcquireCommand) -> bool:
        """Return True if `command` has no owner, and another such request holds its lock."""
        if command.owner or self._level < UNNAMED_HOLDS_LEVEL:
            return False
        holds = {
            holder: hold
            for name in _names(command)
            for holder, hold in self.model.lock(name).holders.items()
            if requester(holder, hold.token) == _holder_of(command)
        }
        if not isinstance(command, Upgrade):
            return bool(holds)
        own = [hold for hold in holds.values() if hold.token == command.token]
        if not own or own[0].mode != "shared":
            return False
        return list(holds) != [_holder_of(command)] or own[0].count > 1

    def _check_unnamed(self, command: AcquireCommand, wait: Wait, result: Result) -> None:
        """Check that the request gets a hold of its own if it fits, and is refused otherwise."""
        status, body = result
        assert status, "a request without an owner may be waiting for itself"
        lock = self.model.lock(wait.names[0])
        wait.holder = additional_holder(command.session, self._last_token + 1)
        fits = not conflicts(lock.holders, wait.holder, requested_hold(wait))
        if wait.kind == "one" and fits and (wait.mode == "shared" or not lock.waits):
            assert status == 200, f"a request that fits got {result}"
            self.counts["grants_additional"] += 1
            self._grant(wait, body)
        else:
            assert body.get("code") in ("already_held", "limit_mismatch"), f"got {result}"
            self.counts["already_held"] += 1

    def _already_holds(self, command: AcquireCommand) -> bool:
        """Return True if the requester already holds every lock that `command` asks for."""
        return all(
            self.model.hold(name, _holder_of(command)) is not None for name in _names(command)
        )

    def _grant(self, wait: Wait, body: Any) -> None:
        """Check that a 200 result grants all of the requested locks, and record the grants."""
        tokens = {each["name"]: each["token"] for each in body.get("locks", ())}
        if not tokens:
            tokens = {wait.names[0]: body["token"]}
        assert list(tokens) == list(wait.names), f"granted {list(tokens)}, not {wait.names}"
        for name, token in tokens.items():
            self._grant_one(name, wait, token)

    def _grant_one(self, name: str, wait: Wait, token: int) -> None:
        lock = self.model.lock(name)
        holder, dedup_ids = wait.holder, tuple(dedup_ids_of(wait))
        if wait.kind != "upgrade":
            done = Effect(
                "acquire", name, *requester(holder, token), wait.mode, wait.permits, wait.limit, 0,
                dedup_ids,
            )  # fmt: skip
            hold = lock.holders.get(holder)
            if hold is not None:
                assert hold.token == token, "a re-entrant acquire got another token"
                request = (wait.mode, wait.permits, wait.limit)
                same = (hold.mode, hold.permits, hold.limit) == request
                assert same, f"a re-entrant acquire of {request}, it holds {hold}"
                hold.count += 1
                self._watcher.done(done, token)
                return
            by_ms = self._log_ms + wait.confirm_ms if wait.confirm_ms else 0
            hold = requested_hold(wait, token, by_ms)
        else:
            older = lock.holders.get(holder)
            assert older is not None, f"{holder} does not hold what it upgrades"
            done = Effect("upgrade", name, *holder, token=older.token, dedup_ids=dedup_ids)
            if older.mode == "exclusive":
                assert older.token == token, "an upgrade of an exclusive hold changed its token"
                self._watcher.done(done, token)
                return
            hold = Hold(token, "exclusive", count=older.count)
        assert token > self._last_token, f"token {token} after {self._last_token}"
        self._last_token = token
        for other in conflicts(lock.holders, holder, hold):
            # The holder's session ended earlier in this same command.
            if other[0] in self._ending:
                del lock.holders[other]
        remaining = conflicts(lock.holders, holder, hold)
        assert not remaining, (
            f"granted to {holder}, {[(each, lock.holders[each]) for each in remaining]}"
        )
        lock.holders[holder] = hold
        self.counts["grants"] += 1
        self.counts[f"grants_{wait.kind if wait.kind != 'one' else wait.mode}"] += 1
        self._watcher.done(done, token)
        self._watcher.granted(name, holder, hold)

    # --- helpers shared with rules.py ---

    def _holder_of_token(self, command: Release | Upgrade | Downgrade | Confirm) -> HolderId:
        """Return the holder for which a command with a fencing token acts."""
        additional = additional_holder(command.session, command.token)
        if not command.owner and self.model.hold(command.name, additional) is not None:
            return additional
        return command.session, command.owner or command.session

    def _check_holder(
        self, command: Release | Upgrade | Downgrade | Confirm, *, held: bool
    ) -> Hold:
        hold = self.model.hold(command.name, self._holder_of_token(command))
        holds = hold is not None and hold.token == command.token
        assert holds == held, f"the result implies held={held}, but the model has {hold}"
        return hold or Hold(0, "")

    def _check_session(self, session: str, result: Result) -> bool:
        """Check that `result` is `session_expired` if and only if the session has ended.

        Return True if the result's status is 200.
        """
        status, body = result
        known = session in self._sessions
        expired = status == 409 and body["code"] == "session_expired"
        assert known or expired, f"got {result} for a session that has ended"
        assert not (known and expired), "session_expired for a live session"
        return bool(status == 200)

    def _remove_ended_sessions(self) -> None:
        """Remove from the model each session that the current command ended, and free its locks."""
        raise NotImplementedError


def _holder_of(command: AcquireCommand) -> HolderId:
    return command.session, command.owner or command.session


def _names(command: AcquireCommand) -> tuple[str, ...]:
    return tuple(command.locks) if isinstance(command, AcquireMany) else (command.name,)


def _max_token(body: Any) -> int:
    """Return the largest fencing token in a grant result."""
    tokens = [each["token"] for each in body.get("locks", ())]
    return int(max(tokens, default=body.get("token", 0)))
