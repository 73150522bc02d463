"""One memory limit for the Raft logs of all groups of a node.

A group keeps two kinds of applied entries in memory: those since its last snapshot, and some from
before the snapshot, called the *tail*. The tail lets a slow follower catch up without a snapshot
transfer. When all logs together exceed the limit (the budget), the node frees memory in this order,
cheapest first:

1. It drops the tails that no follower needs.
2. It drops tails that followers need, until the remaining tails take at most half of the budget.
3. It snapshots the groups with the most entries since their last snapshot. Those entries then
   become a tail, which the next budget check drops.

While a snapshot is being sent to a follower, the entries after that snapshot are kept, because the
follower might otherwise never catch up. They count as used memory when the node decides whether to
accept new queue messages, so it refuses messages before it runs out of memory.

WAL segments on disk are freed oldest first, so one old entry of an idle group prevents all later
segments from being freed. The budget check therefore also limits the size of the WAL, by
snapshotting such groups. Finally, it limits the number of entries that a restart must replay.
"""

import math
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from dss.base.limits import LOG_BUDGET_BYTES_MAX
from dss.server.common.internal_limits import WAL_SEGMENT_BYTES
from dss.server.core.machine import PiecewiseMachine
from dss.server.core.raft import effects as fx
from dss.server.core.raft.log import RaftLog
from dss.server.engine.group import Group

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

REPLAY_ENTRIES_MAX: Final = 20_000
"""A queue node takes snapshots once its partitions together have this many entries since their last
ones. After a restart, the node must replay those entries before it can serve.
"""
LOG_ENTRY_BYTES: Final = 200
"""The memory of a log entry apart from its payload."""
CHECKS_PER_BUDGET: Final = 64
"""The log memory budget is checked this many times per budget's worth of bytes written to the
WAL.
"""
WAL_PER_BUDGET: Final = 4
"""The WAL on disk is limited to this multiple of the log memory budget, plus all snapshot sizes."""
SNAPSHOTS_MAX: Final = 4
"""No snapshot is started while this many are in progress, as each holds a state copy in memory."""
REPLAY_SHARES: Final = 50
"""A group with less than one such share of REPLAY_ENTRIES_MAX does not prolong a restart much."""


class LogBudget:
    """Keeps the in-memory Raft logs of all groups within `limit_bytes`, unless that is None."""

    def __init__(self, engine: Engine, limit_bytes: int | None) -> None:
        self._engine = engine
        self._limit_bytes = limit_bytes
        self.check_at_bytes = math.inf if limit_bytes is None else 0
        """The engine calls `enforce` once the WAL has written this many bytes."""
        self._idle_bytes = 0
        """The memory of the idle groups' logs, as of `_idle_version`."""
        self._idle_version = 0

    def usage(self) -> int:
        """Return the number of bytes that the logs of all groups occupy in memory."""
        idle = self._engine.ticker.idle_groups()
        if self._idle_version != idle.version:
            self._idle_version = idle.version
            groups = self._engine.groups.values()
            self._idle_bytes = logs_bytes(
                [group for group in groups if group.gid not in idle.active]
            )
        return self._idle_bytes + logs_bytes(idle.active.values())

    def is_overrun(self) -> bool:
        """Return True if the logs take far more memory than snapshots normally let them."""
        return 2 * self.usage() > 3 * (self._limit_bytes or LOG_BUDGET_BYTES_MAX)

    def leave_behind(self, full: Collection[str], stuck: Collection[str]) -> None:
        """Drop the tails that are kept only for followers that cannot store them.

        A follower with a `full` disk then gets a snapshot, which lets it delete obsolete payloads.
        A `stuck` follower has a snapshot that it cannot install, in at least one group.
        """
        for group in self._engine.groups.values():
            raft, lags = group.raft, group.raft.follower_lags()
            left = {*full, *stuck} if raft.snapshot_in_transfer is not None else full
            matches = {peer: raft.commit_index - lag for peer, lag in lags.items()}
            needed = [
                at for p, at in matches.items() if p not in left and at >= raft.log.base_index
            ]
            index = min([_snapshot_index(raft.log), *needed])
            if index > raft.log.base_index and any(matches.get(p, index) < index for p in left):
                self._engine.post_event(group.gid, fx.TrimLog(index))

    def check_soon(self) -> None:
        """Check the memory limit of the Raft logs at the end of the next group commit."""
        if self._limit_bytes is not None:
            self.check_at_bytes = 0

    def enforce(self) -> None:
        limit = self._limit_bytes
        if limit is None:
            return
        self.check_at_bytes = self._engine.wal.bytes_written + limit // CHECKS_PER_BUDGET
        excess = self.usage() - limit
        if excess > 0:
            excess -= self._trim_tails(limit // 2)
            self._take_snapshots(excess)
            self._engine.hooks.wake()
        self._bound_wal(limit)
        self._bound_replay()

    def _bound_replay(self) -> None:
        """Snapshot the groups with the most entries to replay, until few enough remain."""
        groups = self._engine.groups.values()
        excess = sum([group.entries_since_snapshot for group in groups]) - REPLAY_ENTRIES_MAX
        if excess <= 0:
            return
        longest = sorted(groups, key=lambda group: -group.entries_since_snapshot)
        for group in self._startable(filter(_is_worth_a_snapshot, longest)):
            if excess <= 0:
                return
            excess -= group.entries_since_snapshot
            self._engine.snapshotter.take(group)

    def _bound_wal(self, limit: int) -> None:
        """If the WAL exceeds its size limit, snapshot the groups that keep it from shrinking.

        The WAL may hold a multiple of `limit` (the memory limit for Raft logs) plus the total size
        of all snapshots. Including the snapshots' size bounds the extra I/O: the new snapshots
        write no more bytes than the WAL has already written.
        """
        wal, groups = self._engine.wal, self._engine.groups
        if wal.segments <= 2 + WAL_PER_BUDGET * limit // WAL_SEGMENT_BYTES:
            return  # The WAL is within its limit even without the snapshots' share.
        snapshots = (group.raft.log.snapshot for group in groups.values())
        bound = WAL_PER_BUDGET * limit + sum(meta.size for meta in snapshots if meta is not None)
        segments_max = 2 + bound // WAL_SEGMENT_BYTES
        if wal.segments > segments_max:
            pinned = [gid for gid, count in wal.pinned().items() if count >= segments_max]
            for group in self._startable(groups[gid] for gid in pinned if gid in groups):
                self._engine.snapshotter.take(group)

    def _trim_tails(self, needed_max: int) -> int:
        """Drop from memory the log entries that snapshots already cover.

        Up to `needed_max` bytes of those entries are kept if lagging followers still need them.
        Return the number of bytes to subtract from the logs' memory usage.
        """
        freed = needed = 0
        for group in sorted(self._engine.groups.values(), key=_needed_tail):
            log = group.raft.log
            needed += _needed_tail(group)
            index = _snapshot_index(log) if needed > needed_max else _unneeded_index(group)
            freed += _memory(log, log.base_index, index)
            transfer = group.raft.needed_by_transfers()
            if transfer is not None:
                index = min(index, transfer)
            if index > log.base_index:
                self._engine.push(group, fx.TrimLog(index))
        return freed

    def _take_snapshots(self, excess: int) -> None:
        groups = self._engine.groups.values()
        excess -= sum(_since_snapshot(group) for group in groups if group.snapshot_busy)
        for group in self._startable(sorted(groups, key=_since_snapshot, reverse=True)):
            if excess <= 0:
                return
            excess -= _since_snapshot(group)
            self._engine.snapshotter.take(group)

    def _startable(self, groups: Iterable[Group]) -> Iterator[Group]:
        """Return those of `groups` that can take a snapshot now, in order.

        The result is limited so that at most SNAPSHOTS_MAX snapshots run at once.
        """
        busy = sum(group.snapshot_busy for group in self._engine.groups.values())
        possible = filter(self._engine.snapshotter.can_take, groups)
        return islice(possible, max(0, SNAPSHOTS_MAX - busy))


def logs_bytes(groups: Iterable[Group]) -> int:
    """Return the bytes of memory that the logs of `groups` occupy."""
    total = 0
    for group in groups:
        log = group.raft.log
        total += _memory(log, log.base_index, log.last_index)
    return total


def _memory(log: RaftLog, after: int, last: int) -> int:
    """Return the bytes of memory that the log entries from `after + 1` to `last` occupy."""
    return log.bytes_between(after, last) + (last - after) * LOG_ENTRY_BYTES


def _is_worth_a_snapshot(group: Group) -> bool:
    """Return True if a snapshot costs little compared with the entries that it would replace."""
    machine = group.machine
    rows = machine.snapshot_rows() if isinstance(machine, PiecewiseMachine) else 0
    return group.entries_since_snapshot >= max(rows, REPLAY_ENTRIES_MAX // REPLAY_SHARES)


def _snapshot_index(log: RaftLog) -> int:
    return log.snapshot.index if log.snapshot is not None else 0


def _unneeded_index(group: Group) -> int:
    """Return the index up to which log entries can be dropped without affecting any follower.

    Only entries that the group's snapshot covers can be dropped.
    """
    log = group.raft.log
    return max(log.base_index, min(_snapshot_index(log), group.raft.replicated_index))


def _needed_tail(group: Group) -> int:
    log = group.raft.log
    return _memory(log, _unneeded_index(group), _snapshot_index(log))


def _since_snapshot(group: Group) -> int:
    log = group.raft.log
    return _memory(log, _snapshot_index(log), group.applied_index)
