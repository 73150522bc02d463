"""Planted bugs in lock modes, wait queues and deduplication."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

import msgspec

from dss.server.core.locks import snapshots
from dss.server.core.locks.acquires import LockAcquires
from dss.server.core.locks.commands import AcquireMany, Break, ExpireGrants, Release
from dss.server.core.locks.deduplication import LockDeduplication
from dss.server.core.locks.history import Hold
from dss.server.core.locks.idempotency_keys import IdempotencyKeys, KeyEntry
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.rejections import OK
from dss.server.core.locks.revocations import LockRevocations
from dss.server.core.locks.state import Lock, LockState, Session, is_compatible
from dss.server.core.locks.wait_queues import LockWaitQueues
from dss.server.core.locks.waiters import Waiter
from dss.server.core.machine import Result, Wake


@contextlib.contextmanager
def semaphore_off_by_one() -> Iterator[None]:
    """Planted bug: a semaphore grants one permit more than its limit."""

    def broken(lock: Lock, mode: str, permits: int, limit: int) -> bool:
        return is_compatible(lock, mode, permits - 1 if mode == "semaphore" else permits, limit)

    with (
        mock.patch("dss.server.core.locks.state.is_compatible", broken),
        mock.patch("dss.server.core.locks.wait_queues.is_compatible", broken),
    ):
        yield


@contextlib.contextmanager
def upgrade_beside_another_reader() -> Iterator[None]:
    """Planted bug: grant an upgrade to exclusive mode while other readers hold the lock."""
    original = LockState._can_grant

    def broken(self: LockState, waiter: Waiter) -> bool:
        return waiter.kind == "upgrade" or original(self, waiter)

    with mock.patch.object(LockState, "_can_grant", broken):
        yield


@contextlib.contextmanager
def upgrade_keeps_its_token() -> Iterator[None]:
    """Planted bug: upgrading a shared lock to exclusive does not issue a new fencing token.

    The exclusive holder's token can then be smaller than that of a former shared holder.
    """

    def broken(self: LockWaitQueues, lock: Lock, hold: Hold, session: Session) -> Result:
        self._clear_confirm_deadline(hold)
        lock.mode = "exclusive"
        return self._grant_result(hold, lock, session)

    with mock.patch.object(LockWaitQueues, "_upgrade_now", broken):
        yield


@contextlib.contextmanager
def many_takes_a_part() -> Iterator[None]:
    """Planted bug: a multi-lock request takes the free locks at once and waits for the rest."""
    original = LockAcquires._acquire_all

    def broken(self: LockAcquires, command: AcquireMany, session: Session, at: int) -> Result:
        result = original(self, command, session, at)
        if result[0] == 0:
            for lock in [self.locks_by_name[name] for name in command.locks]:
                if not lock.holders:
                    self._set_mode(lock, "exclusive", 0)
                    self._grant(lock, session, command.owner or command.session)
        return result

    with mock.patch.object(LockAcquires, "_acquire_all", broken):
        yield


@contextlib.contextmanager
def priority_without_ageing() -> Iterator[None]:
    """Planted bug: a higher-priority request overtakes all waiters, however long they waited."""

    def broken(since_ms: int, priority: int) -> int:
        return since_ms - priority * 10**12

    with (
        mock.patch("dss.server.core.locks.waiters.rank", broken),
        mock.patch("dss.server.core.locks.wait_queues.rank", broken),
    ):
        yield


@contextlib.contextmanager
def readers_pass_a_waiting_writer() -> Iterator[None]:
    """Planted bug: a new reader joins the current readers even though a writer is waiting."""
    original = LockWaitQueues._outranks

    def broken(self: LockWaitQueues, lock: Lock, sort_key: tuple[int, int]) -> bool:
        return lock.mode == "shared" or original(self, lock, sort_key)

    with mock.patch.object(LockWaitQueues, "_outranks", broken):
        yield


@contextlib.contextmanager
def unconfirmed_never_passes_on() -> Iterator[None]:
    """Planted bug: never revoke a lock grant that its client fails to confirm in time."""

    def broken(self: LockRevocations, command: ExpireGrants, position: int) -> Result:
        return OK

    with mock.patch.object(LockRevocations, "_expire_grants", broken):
        yield


@contextlib.contextmanager
def confirmation_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore loses the deadlines for clients to confirm lock grants.

    A grant that never reached its client is then not revoked at its deadline.
    """
    original = snapshots._fill_lock

    def broken(state: LockState, lock: Lock, holds: list[Hold]) -> None:
        for hold in holds:
            hold.confirm_by_ms = 0
        original(state, lock, holds)

    with mock.patch("dss.server.core.locks.snapshots._fill_lock", broken):
        yield


@contextlib.contextmanager
def window_drops_a_result() -> Iterator[None]:
    """Planted bug: drop a command's stored result while the client may still retry the command."""
    original = LockDeduplication._deduplicate

    def broken(self: LockDeduplication, session: Session, command: Any, *args: Any) -> Result:
        result = original(self, session, command, *args)
        stored = session.results or {}
        for seq in [seq for seq, entry in stored.items() if entry[0] and seq < command.seq]:
            del stored[seq]
        return result

    with mock.patch.object(LockDeduplication, "_deduplicate", broken):
        yield


@contextlib.contextmanager
def results_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: snapshots omit the command results that are stored for retries."""
    original = snapshots._session_row

    def broken(session: Session) -> Any:
        row = original(session)
        return (*row[:6], [], *row[7:])

    with mock.patch("dss.server.core.locks.snapshots._session_row", broken):
        yield


@contextlib.contextmanager
def key_is_not_looked_up() -> Iterator[None]:
    """Planted bug: execute a request again when it is retried with the same Idempotency-Key."""

    def broken(self: IdempotencyKeys, key: str, now_ms: int) -> KeyEntry | None:
        entry = original(self, key, now_ms)
        return None if entry is not None and entry.result[0] else entry

    original = IdempotencyKeys.find
    with mock.patch.object(IdempotencyKeys, "find", broken):
        yield


@contextlib.contextmanager
def deadlock_is_not_found() -> Iterator[None]:
    """Planted bug: deadlock detection never runs."""

    def broken(self: LockWaitQueues) -> None:
        self._suspects.clear()

    with mock.patch.object(LockWaitQueues, "_resolve_deadlocks", broken):
        yield


@contextlib.contextmanager
def oldest_is_the_victim() -> Iterator[None]:
    """Planted bug: break a deadlock by aborting its oldest request instead of its youngest."""

    def broken(self: LockWaitQueues) -> None:
        with mock.patch("dss.server.core.locks.wait_queues.max", min, create=True):
            original(self)

    original = LockWaitQueues._resolve_deadlocks
    with mock.patch.object(LockWaitQueues, "_resolve_deadlocks", broken):
        yield


@contextlib.contextmanager
def one_release_is_enough() -> Iterator[None]:
    """Planted bug: one release frees a lock that its owner acquired several times."""

    def broken(self: LockMachine, command: Release, session: Session, position: int) -> Result:
        hold = session.holds.get(command.token)
        if hold is not None:
            hold.count = 1
        return original(self, command, session, position)

    original = LockMachine._release_one
    with mock.patch.object(LockMachine, "_release_one", broken):
        yield


@contextlib.contextmanager
def break_does_not_release_the_lock() -> Iterator[None]:
    """Planted bug: a forced release reports success but leaves the lock with its holder."""

    def broken(self: LockRevocations, hold: Hold, reason: str) -> Lock:
        return self.locks_by_name[hold.name]

    with mock.patch.object(LockRevocations, "_revoke", broken):
        yield


@contextlib.contextmanager
def break_hits_the_next_holder() -> Iterator[None]:
    """Planted bug: a forced release ignores the fencing tokens that it names."""
    original = LockRevocations._break

    def broken(self: LockRevocations, command: Break, position: int) -> Result:
        return original(self, msgspec.structs.replace(command, tokens=()), position)

    with mock.patch.object(LockRevocations, "_break", broken):
        yield


@contextlib.contextmanager
def revocations_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: snapshots omit the force-released locks that keepalives report."""
    original = snapshots._session_row

    with mock.patch.object(snapshots, "_session_row", lambda *args: original(*args)[:9]):
        yield


@contextlib.contextmanager
def only_newest_duplicate_gets_the_result() -> Iterator[None]:
    """Planted bug: if a waiting acquire is retried, only its latest attempt gets the result."""

    def broken(self: LockWaitQueues, waiter: Waiter, result: Result) -> None:
        self._wakes.append(Wake(waiter.index, waiter.position, *result))

    with mock.patch.object(LockWaitQueues, "_wake_requests", broken):
        yield


BUGS: Final[tuple[Callable[[], contextlib.AbstractContextManager[None]], ...]] = (
    semaphore_off_by_one,
    upgrade_beside_another_reader,
    upgrade_keeps_its_token,
    many_takes_a_part,
    priority_without_ageing,
    readers_pass_a_waiting_writer,
    unconfirmed_never_passes_on,
    confirmation_lost_in_a_snapshot,
    window_drops_a_result,
    results_lost_in_a_snapshot,
    key_is_not_looked_up,
    deadlock_is_not_found,
    oldest_is_the_victim,
    one_release_is_enough,
    break_does_not_release_the_lock,
    break_hits_the_next_holder,
    revocations_lost_in_a_snapshot,
    only_newest_duplicate_gets_the_result,
)
