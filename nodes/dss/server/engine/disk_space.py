"""Keeps a node running, within its memory, when its disk is full.

A *suspended* replica stores no new entries and starts no election. It only drops Raft messages,
which Raft tolerates at any time. It still accepts the snapshots that fit, because they show which
payload files it can delete. A replica is suspended in two cases:

* The disk is *full*, meaning that half of its reserve is used or a write has found no space, and
  the group has a quorum without this node. If the group needs this node, the replica continues, so
  that consumers can drain a cluster whose disks are all full.
* The node is *exhausted*: its WAL cannot grow, or its logs outgrow their memory because no snapshot
  can be saved. It then also stops voting and proposing.

See docs/internals/consensus.md#full-disks.
"""

import errno
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Final

from dss.base import limits
from dss.base.ids import META_GROUP
from dss.server.common import internal_limits
from dss.server.core.machine import Result
from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.engine.group import Group
from dss.server.storage.files import NO_SPACE

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

RETRY_MS: Final = 4_000
"""How long a group takes no snapshot and spills no payloads after finding no space for either."""
FAILURE_MS: Final = RETRY_MS + 2_000
"""How long a failed write makes the disk count as full. The next attempt ends within this time."""
MUTE_MS: Final = 1_000
"""How long a replica leaves heartbeats unanswered after dropping data. Every response would make
the leader send the data again.
"""
ENTRY_OVERHEAD_BYTES: Final = 64
"""An upper bound on the WAL space that an entry takes apart from its payload."""
MARGIN_DIVISOR: Final = 32
"""Entries leave this fraction of a WAL segment free, for terms, votes and snapshot records."""


class DiskSpace:
    """Decides what the engine may write. Before the first `update`, a lack of space is fatal.

    Attributes:
        dispensable: the groups that have a quorum with disk space without this node.
        promised_bytes: the WAL space for the entries that the next cycle will write.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.is_full = self.is_exhausted = False
        self.dispensable: Collection[int] = ()
        self.promised_bytes = 0
        self._is_measured = False
        self._free_bytes = self._reserve_bytes = self._failing_until_ms = 0
        self._margin_bytes = engine.wal.segment_bytes // MARGIN_DIVISOR
        self._retry_at_ms: dict[int, int] = {}
        self._muted_until_ms: dict[int, int] = {}

    def update(self, total_bytes: int, free_bytes: int) -> None:
        """Adopt a measurement of the disk, and retry the failed writes that are due."""
        engine, wal, now_ms = self._engine, self._engine.wal, self._engine.hooks.now_ms()
        reserve = min(
            limits.DISK_RESERVE_BYTES, total_bytes // internal_limits.DISK_RESERVE_DIVISOR
        )
        self._is_measured, self._free_bytes, self._reserve_bytes = True, free_bytes, reserve
        is_failing = now_ms < self._failing_until_ms
        usable = free_bytes + (wal.spares - 1) * wal.segment_bytes
        self.is_exhausted = (self.is_exhausted and usable < 0) or (
            is_failing and engine.log_budget.is_overrun()
        )
        is_low = usable < reserve if self.is_full else max(usable, free_bytes) < reserve // 2
        self.is_full = is_low or is_failing or self.is_exhausted
        if wal.spares > 1 and (is_failing or 0 < free_bytes < reserve):
            wal.release_spare()
        for gid in [gid for gid, at_ms in self._retry_at_ms.items() if at_ms <= now_ms]:
            del self._retry_at_ms[gid]
            if engine.snapshotter.can_take(engine.groups[gid]):
                engine.snapshotter.take(engine.groups[gid])

    def is_suspended(self, gid: int) -> bool:
        return self.is_exhausted or (self.is_full and gid in self.dispensable)

    # --- the WAL -------------------------------------------------------------------------

    def reserve(self, size: int) -> bool:
        """Set WAL space aside for an entry of `size` bytes. Return False if there is none."""
        if self.is_exhausted:
            return False
        wal, promised = self._engine.wal, self.promised_bytes + size + ENTRY_OVERHEAD_BYTES
        needed = promised + self._margin_bytes
        if needed > wal.remaining_bytes and self._is_measured:
            # A record never spans segments, so a large write can leave up to half of each unused.
            fits = needed <= wal.segment_bytes or 2 * needed <= self._free_bytes
            if not (fits and wal.prepare()):
                self.is_full = self.is_exhausted = True
                return False
        self.promised_bytes = promised
        return True

    def refusal(self) -> Result:
        """Return the response to a command for which `reserve` has failed."""
        message = (
            f"{self._engine.node_id} has a full disk; nothing was done. Free some space, or "
            "enlarge the volume"
        )
        return 503, {"code": "unavailable", "message": message, "retry_after_ms": 200}

    # --- Raft messages -------------------------------------------------------------------

    def admits(self, group: Group, message: msg.RaftMessage) -> bool:
        """Return False if a message from a peer must be dropped."""
        if type(message) is msg.AppendRequest and message.entries:
            size = 0
            for entry in message.entries:
                size += len(entry.payload) + ENTRY_OVERHEAD_BYTES
            # Metadata entries are rare and small, and other nodes may be watching this replica.
            is_skipped = self.is_full and group.gid in self.dispensable and group.gid != META_GROUP
            if not is_skipped and self.reserve(size):
                return True
        elif not self.is_full:
            return True
        elif not self._can_write_records():
            self.is_exhausted = True
        elif type(message) is not msg.SnapshotChunk:
            return not (self.is_exhausted and type(message) in (msg.VoteRequest, msg.TimeoutNow))
        elif self._make_space_for(group, message):
            return True
        self._mute(group)
        return False

    def _can_write_records(self) -> bool:
        wal = self._engine.wal
        if wal.prepared or wal.remaining_bytes >= self._margin_bytes // 2:
            return True
        return not self.is_exhausted and wal.prepare()

    def _make_space_for(self, group: Group, chunk: msg.SnapshotChunk) -> bool:
        """Return True if the rest of a snapshot fits. If not, free space for the next attempt.

        Without any free space, the node could never learn that its payload files are obsolete.
        The node gives up a spare WAL segment if it can do without one, and otherwise its ballast.
        """
        wal = self._engine.wal
        lacking = chunk.size - chunk.offset + self._margin_bytes - self._free_bytes
        if lacking <= 0:
            return True
        can_spare = wal.prepared and wal.remaining_bytes >= self.promised_bytes + self._margin_bytes
        if can_spare and lacking <= wal.segment_bytes:
            wal.release_spare()
        elif lacking <= wal.ballast.size_bytes:
            wal.ballast.release()
        return False

    def _mute(self, group: Group) -> None:
        self._muted_until_ms[group.gid] = self._engine.hooks.now_ms() + MUTE_MS

    def filter_effects(self, group: Group, effects: Sequence[fx.Effect]) -> list[fx.Effect]:
        """Return `effects` without the messages that a replica on a full disk must not send."""
        dropped: list[type] = [msg.VoteRequest] if self.is_suspended(group.gid) else []
        if self._engine.hooks.now_ms() < self._muted_until_ms.get(group.gid, 0):
            dropped.append(msg.HeartbeatResponse)
        return [e for e in effects if type(e) is not fx.Send or type(e.message) not in dropped]

    # --- snapshots and payload files -----------------------------------------------------

    def may_write(self, group: Group) -> bool:
        """Return False while the group's snapshots and spills wait for their next attempt."""
        return group.gid not in self._retry_at_ms

    def check_spill(self, group: Group, size: int) -> None:
        """Raise ENOSPC if a suspended replica would use up the space for receiving snapshots."""
        if self.is_full and group.gid in self.dispensable:
            _, free_bytes = self._engine.snapshots.files.space()
            if free_bytes - size < self._reserve_bytes // 4:
                raise OSError(errno.ENOSPC, "the rest of the disk is reserved")

    def offload(self, group: Group, work: Callable[[], None], done: Callable[[bool], None]) -> None:
        """Write files in a thread. Then call `done` with True, or False if they did not fit."""
        errors: list[OSError] = []

        def attempt() -> None:
            try:
                work()
            except OSError as error:
                if not self._tolerates(error):
                    raise
                errors.append(error.with_traceback(None))  # The traceback holds the data.

        def finish() -> None:
            if errors:
                self.write_failed(group, errors[0])
            done(not errors)

        self._engine.hooks.offload(attempt, finish)

    def write_failed(self, group: Group, error: OSError) -> None:
        """Record that a file of the group did not fit. Raise `error` if it has another cause."""
        if not self._tolerates(error):
            raise error
        now_ms = self._engine.hooks.now_ms()
        self.is_full, self._failing_until_ms = True, now_ms + FAILURE_MS
        self._retry_at_ms.setdefault(group.gid, now_ms + RETRY_MS)

    def _tolerates(self, error: OSError) -> bool:
        return self._is_measured and error.errno in NO_SPACE
