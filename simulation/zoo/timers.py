"""Planted bugs that make timers fire at the wrong time, or leave requests without a response."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import Wake
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft.base import NEVER_MS
from dss.server.engine.idle_groups import IdleGroups
from dss.server.engine.ticker import Ticker
from dss.server.engine.waits import Waits


@contextlib.contextmanager
def quiet_partition_forgets_time() -> Iterator[None]:
    """Planted bug: a partition writes no checkpoints, so a leader change restarts its timers."""
    with mock.patch("dss.server.engine.ticker.CHECKPOINT_EVERY_MS", 10**9):
        yield


@contextlib.contextmanager
def quiet_lock_group_forgets_time() -> Iterator[None]:
    """Planted bug: the lock group writes no checkpoints, so a leader change restarts its timers."""
    with mock.patch.object(LockMachine, "checkpoint", return_value=None):
        yield


@contextlib.contextmanager
def delay_ignores_downtime() -> Iterator[None]:
    """Planted bug: later leaders continue from the wall clock that the first one recorded."""
    original = QueueMachine.clock_update

    def broken(self: QueueMachine, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> Any:
        stale_ms = log_ms + self._wall_offset_ms
        return original(self, log_ms, stale_ms if self._wall_offset_ms else wall_ms, own_ms)

    with mock.patch.object(QueueMachine, "clock_update", broken):
        yield


@contextlib.contextmanager
def ids_need_an_agreed_clock() -> Iterator[None]:
    """Planted bug: a leader without an agreed time continues from the last message id."""
    original = QueueMachine.clock_update

    def broken(self: QueueMachine, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> Any:
        return original(self, log_ms, wall_ms, 0 if wall_ms is None else own_ms)

    with mock.patch.object(QueueMachine, "clock_update", broken):
        yield


@contextlib.contextmanager
def delay_counts_earlier_downtime() -> Iterator[None]:
    """Planted bug: update the wall clock only once the partition has a delayed message."""
    original = QueueMachine.clock_update

    def broken(self: QueueMachine, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> Any:
        is_needed = not self._wall_offset_ms or self._timers.wall.next_ms() is not None
        stale_ms = log_ms + self._wall_offset_ms
        return original(self, log_ms, wall_ms if is_needed else stale_ms, own_ms)

    with mock.patch.object(QueueMachine, "clock_update", broken):
        yield


@contextlib.contextmanager
def failed_wait_gets_no_response() -> Iterator[None]:
    """Planted bug: a node responds to a waiting lock request only if the lock is granted."""
    original = Waits.resolve

    def broken(self: Waits, wake: Wake) -> Any:
        return original(self, wake) if wake.status == 200 else None

    with mock.patch.object(Waits, "resolve", broken):
        yield


@contextlib.contextmanager
def visit_never_moves_forward() -> Iterator[None]:
    """Planted bug: a group that is in the heap keeps its place when it gets an earlier deadline."""
    original = Ticker._push

    def broken(self: Ticker, gid: int, due_ms: int) -> None:
        if self._visits[gid].at_ms == NEVER_MS:
            original(self, gid, due_ms)

    with mock.patch.object(Ticker, "_push", broken):
        yield


@contextlib.contextmanager
def idle_group_watches_no_peer() -> Iterator[None]:
    """Planted bug: a group that becomes quiescent does not depend on any peer's heartbeats."""
    with mock.patch.object(IdleGroups, "_depends_on", return_value=[]):
        yield


BUGS: Final = (visit_never_moves_forward, idle_group_watches_no_peer)
QUEUE_BUGS: Final = (
    quiet_partition_forgets_time,
    delay_ignores_downtime,
    delay_counts_earlier_downtime,
    ids_need_an_agreed_clock,
)
LOCK_BUGS: Final = (quiet_lock_group_forgets_time, failed_wait_gets_no_response)
