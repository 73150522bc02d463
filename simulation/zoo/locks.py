"""Planted bugs in lock sessions, fencing tokens and the leader behaviour that they rely on."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final
from unittest import mock

from dss.server.core.locks.commands import ExpireSessions, SessionKeepalive
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.state import Session
from dss.server.core.raft.leadership import Leadership
from dss.server.engine.engine import Engine
from dss.server.engine.ports import Sink


class _SessionsWithEnded(dict[str, Session]):
    """A session table for a planted bug, in which `table[id]` still finds ended sessions.

    `id in table` is False for those sessions.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.ended: dict[str, Session] = {}

    def __missing__(self, key: str) -> Session:
        return self.ended[key]


@contextlib.contextmanager
def grant_after_the_session_ended() -> Iterator[None]:
    """Planted bug: ending a session leaves its waiters in the wait queues."""
    original = LockMachine._end_session

    def broken(self: LockMachine, session: Session, *args: Any) -> None:
        table = self.sessions_by_id
        assert isinstance(table, _SessionsWithEnded)
        waits = [each for owner_waits in session.waits.values() for each in owner_waits.values()]
        if any(each.kind != "one" for each in waits):
            original(self, session, *args)
            return
        table.ended[session.id] = session
        with mock.patch.object(self, "_end_wait"):
            original(self, session, *args)

    def get(self: LockMachine) -> dict[str, Session]:
        return vars(self)["table"]  # type: ignore[no-any-return]

    def put(self: LockMachine, sessions: dict[str, Session]) -> None:
        vars(self)["table"] = _SessionsWithEnded(sessions)

    with (
        mock.patch.object(LockMachine, "_end_session", broken),
        mock.patch.object(LockMachine, "sessions_by_id", property(get, put), create=True),
    ):
        yield


@contextlib.contextmanager
def expiry_is_unconditional() -> Iterator[None]:
    """Planted bug: expire a session even if it was renewed after the leader proposed the expiry."""
    original = LockMachine._expire_sessions

    def broken(self: LockMachine, command: ExpireSessions, position: int) -> Any:
        floor_ms, self.floor_ms = self.floor_ms, -(10**9)
        for name, renewals in command.sessions:
            session = self.sessions_by_id.get(name)
            if session is not None:
                session.renewals, session.deadline_ms = renewals, 0
        result = original(self, command, position)
        self.floor_ms = floor_ms
        return result

    with mock.patch.object(LockMachine, "_expire_sessions", broken):
        yield


@contextlib.contextmanager
def new_leader_gives_no_grace_period() -> Iterator[None]:
    """Planted bug: a new leader gives sessions no grace period."""
    original = LockMachine.leader_changed

    def broken(self: LockMachine, index: int, log_ms: int) -> None:
        floor_ms = self.floor_ms
        original(self, index, log_ms)
        self.floor_ms = floor_ms

    with mock.patch.object(LockMachine, "leader_changed", broken):
        yield


@contextlib.contextmanager
def lease_by_a_local_clock() -> Iterator[None]:
    """Planted bug: timestamp log entries with the leader's local clock.

    A new leader should continue from the log's last timestamp. With the bug, the timestamps can
    jump ahead at an election, so sessions expire early.
    """

    def broken(self: Leadership, now_ms: int) -> int:
        return max(now_ms, self._log.last_log_ms)

    with mock.patch.object(Leadership, "log_ms", broken):
        yield


@contextlib.contextmanager
def token_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore resets the fencing token counter to the largest held token.

    The counter should continue from the last token that was issued, even if that lock was released.
    """
    original = LockMachine.restore

    def broken(self: LockMachine, data: bytes) -> None:
        original(self, data)
        held = [token for session in self.sessions_by_id.values() for token in session.holds]
        self.last_token = max(held, default=0)

    with mock.patch.object(LockMachine, "restore", broken):
        yield


class _NullSink:
    """Discards the real response to a keepalive that the planted bug has already acknowledged."""

    def respond(self, request_id: int, status: int, body: Any) -> None: ...

    def flush(self) -> None: ...


@contextlib.contextmanager
def keepalive_acknowledged_at_once() -> Iterator[None]:
    """Planted bug: a node that believes it leads acknowledges keepalives without a quorum."""
    original = Engine.propose

    def broken(
        self: Engine,
        gid: int,
        rids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
    ) -> None:
        group = self.groups[gid]
        if isinstance(commands[0], SessionKeepalive) and group.raft.role == "leader":
            sink.respond(rids[0], 200, {})
            sink = _NullSink()
        original(self, gid, rids, items, commands, sink)

    with mock.patch.object(Engine, "propose", broken):
        yield


BUGS: Final[tuple[Callable[[], contextlib.AbstractContextManager[None]], ...]] = (
    grant_after_the_session_ended,
    expiry_is_unconditional,
    new_leader_gives_no_grace_period,
    lease_by_a_local_clock,
    token_lost_in_a_snapshot,
    keepalive_acknowledged_at_once,
)
