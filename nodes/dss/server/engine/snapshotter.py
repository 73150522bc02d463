"""Takes, sends, receives and installs the snapshots of all Raft groups on a node."""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from dss.base import limits
from dss.server.common import internal_limits
from dss.server.core.machine import Machine, PiecewiseMachine
from dss.server.core.raft import effects as fx
from dss.server.core.raft.membership import effective_configuration
from dss.server.core.raft.messages import Configuration, SnapshotChunk, SnapshotResponse
from dss.server.engine import levels
from dss.server.engine.group import Group
from dss.server.engine.mutex import Mutex
from dss.server.engine.snapshot_installer import SnapshotInstaller, is_last
from dss.server.storage.snapshots import SnapshotStore

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

SNAPSHOT_RETRY_BYTES: Final = 256
"""The size of a chunk that may be sent many times: a retry, or the end of a snapshot."""
SNAPSHOT_INLINE_ROWS: Final = 2_000
"""A state machine with at most this many rows is snapshotted directly on the event loop. For so few
rows, that is faster than a snapshot in a thread, during which no entries can be applied.
"""
SNAPSHOTS_PER_RECLAIM: Final = 2
"""The maximum number of snapshots that are started at once in order to free WAL segments.

Each may serialize a state machine on the event loop, so many at once would delay heartbeats.
"""
SMALL_BYTES: Final = 16 * limits.KIB
SMALL_SHARE: Final = 1 / 16
"""The fraction of a snapshot that one below SMALL_BYTES counts as, in SNAPSHOTS_PER_RECLAIM.

Most queue partitions are nearly empty, so their snapshots are cheap and many can be taken at once.
Taking them soon matters, because a WAL segment can be reused only after every partition with
entries in it has a snapshot. Until then, every new segment needs a new file, which must be
zero-filled.
"""
LOG_PER_SNAPSHOT: Final = 16
"""Limits how often a high write volume may trigger snapshots in order to free WAL segments.

After a snapshot, the WAL must first grow by this many times the snapshot's size. Otherwise a
growing queue backlog would be written to snapshots over and over, at quadratic cost.
"""


class SnapshotMark(msgspec.Struct, frozen=True):
    """The log position of a snapshot, and the configuration at that position."""

    index: int
    term: int
    log_ms: int
    configuration: Configuration


class Export(msgspec.Struct, frozen=True):
    """The serialized state of a machine after the entry at `index`, for use in a backup."""

    index: int
    log_ms: int
    pieces: list[bytes]
    release: Callable[[], None] = lambda: None
    """Frees the exported state. Call it exactly once: other large snapshots wait until then."""


class Snapshotter:
    """Manages the snapshots of all Raft groups on this node.

    Args:
        every_entries: a group takes a snapshot after applying this many log entries.
        every_bytes: a group also takes one after applying this many bytes of log entries.

    Attributes:
        chunk_bytes: the size of the chunks sent to followers.
        inline_rows: a state machine with more items than this, such as messages, is encoded in a
            thread instead of on the event loop.
        refused: the number of snapshots that were too large to save.
    """

    def __init__(
        self, engine: Engine, store: SnapshotStore, every_entries: int, every_bytes: int
    ) -> None:
        self._engine = engine
        self._store = store
        self._every_entries = every_entries
        self._every_bytes = every_bytes
        self.chunk_bytes = internal_limits.SNAPSHOT_CHUNK_BYTES
        self.inline_rows = SNAPSHOT_INLINE_ROWS
        self.taken = 0
        self.installed = 0
        self.refused = 0
        self._retry_at: dict[int, int] = {}
        self._early_snapshot_at_bytes = 0
        """A high write volume triggers no snapshots until `wal.bytes_written` reaches this
        value.
        """
        self._slot = Mutex()
        self._installer = SnapshotInstaller(engine, store, self._slot)

    def take_if_due(self, group: Group) -> None:
        if group.snapshot_busy or group.applied_index == group.snapshot_index:
            return
        if group.has_old_data:
            self._replace_old_data(group)
            return
        align = self._engine.settings.apply_align_entries
        # A few large entries must not wait for an aligned index.
        bytes_max = self._every_bytes + self._every_bytes // 4
        if (
            group.applied_index % align
            and self._every_entries >= align
            and group.applied_bytes < bytes_max
        ):
            return  # Wait for an aligned index, so that all replicas take the same snapshot.
        if (
            group.entries_since_snapshot >= self._every_entries
            or group.applied_bytes >= self._every_bytes
        ):
            self.take(group)

    def _replace_old_data(self, group: Group) -> None:
        """Take the snapshot after which a restart needs no rules of an earlier release."""
        if group.has_old_data and self.can_take(group):
            self.take(group)

    def can_take(self, group: Group) -> bool:
        """Return True if the Raft group may start a snapshot now.

        It must have applied entries since its last snapshot, and must not be taking one already.
        After a snapshot that was too large to save, it must also wait until a retry is due.
        """
        return (
            not group.snapshot_busy
            and group.machine.level >= self._engine.level_min
            and self._engine.space.may_write(group)
            and group.applied_index > group.snapshot_index
            and group.applied_index >= self._retry_at.get(group.gid, 0)
        )

    def take_pinned(self) -> None:
        """Snapshot a few of the groups whose old entries keep WAL segments from being freed."""
        pinned = self._engine.wal.pinned()
        taken = 0.0
        for gid in sorted(pinned, key=lambda gid: (-pinned[gid], gid)):
            group = self._engine.groups.get(gid)
            if (
                group is not None
                and pinned[gid] >= 2
                and taken < SNAPSHOTS_PER_RECLAIM
                and self.can_take(group)
            ):
                taken += SMALL_SHARE if self.take(group) else 1

    def take(self, group: Group) -> bool:
        """Start a snapshot of the Raft group so that its log can be compacted.

        Return True if a snapshot was started and was cheap, meaning smaller than SMALL_BYTES.

        The call does nothing in four cases, and a later call retries:

        * The group still replays a log of an earlier release, whose format it cannot write.
        * This node has just joined and does not yet know the group's members, which a snapshot must
          record (consensus/bootstrap.py).
        * The group's state is large, and another large state is already being copied in memory.
        * The disk has just had no space for one of the group's files.
        """
        if not self._may_start(group):
            return False
        if self._engine.payloads.should_spill(group):
            group.snapshot_busy = True
            self._engine.payloads.spill(group, partial(self._take_after_spill, group))
            return False
        return self._take(group)

    def _may_start(self, group: Group) -> bool:
        if group.machine.level < self._engine.level_min:
            return False
        must_wait = self._slot.busy and self._large(group.machine) is not None
        may_write = self._engine.space.may_write(group)
        return bool(group.configuration.voters) and may_write and not must_wait

    def _take_after_spill(self, group: Group) -> None:
        group.snapshot_busy = False
        if self.can_take(group) and self._may_start(group):
            self._take(group)

    def _take(self, group: Group) -> bool:
        # The store keeps one file per index. If the log has overtaken a catch-up, the leader's file
        # must not stand in for this snapshot, because it needs payload files that this node lacks.
        if group.incoming is not None and group.incoming.chunk.index == group.applied_index:
            return False
        self._installer.discard_if_abandoned(group)
        machine = self._large(group.machine)
        index, log_ms = group.applied_index, group.applied_log_ms
        term = group.raft.log.term_at(index)
        assert term is not None, "the applied entry must be in the log or the snapshot"
        group.snapshot_busy = True
        group.entries_since_snapshot = 0
        group.applied_bytes = 0
        mark = SnapshotMark(index, term, log_ms, group.configuration)
        if machine is not None:
            self._slot.acquire(
                partial(self._encode_in_thread, group, mark, machine.snapshot_pieces())
            )
            return False
        state = group.machine.snapshot()
        self._save(group, mark, [state], lambda: None)
        return len(state) < SMALL_BYTES

    def _large(self, machine: Machine) -> PiecewiseMachine | None:
        """Return `machine` if its state is large enough to be encoded in a thread, or else None."""
        if isinstance(machine, PiecewiseMachine) and machine.snapshot_rows() > self.inline_rows:
            return machine
        return None

    def _release(self, pieces: list[bytes]) -> None:
        pieces.clear()
        self._slot.release()

    def _encode_in_thread(self, group: Group, mark: SnapshotMark, pieces: Iterator[bytes]) -> None:
        """Encode a snapshot of a large state machine in a thread, then save the snapshot.

        Meanwhile the Raft group applies no entries, so clients see a short delay. Log replication
        and heartbeats continue, so the leader keeps its leadership.
        """
        group.encoding_snapshot = True
        encoded: list[bytes] = []

        def work() -> None:
            encoded.extend(pieces)

        def done() -> None:
            if mark.index <= group.snapshot_index:
                group.snapshot_busy = False
                self._release(encoded)
                return  # A snapshot from the leader replaced the state during encoding.
            group.encoding_snapshot = False
            self._save(group, mark, encoded, partial(self._release, encoded))
            self._resume_applying(group)

        self._engine.hooks.offload(work, done)

    def _resume_applying(self, group: Group) -> None:
        applier = self._engine.applier
        applier.apply(group)
        applier.flush()
        self._engine.hooks.wake()

    def export(
        self, group: Group, deliver: Callable[[Export | None], None], backup: str = ""
    ) -> None:
        """Serialize the group's current state for a backup, and pass it to `deliver`.

        Nothing is saved to disk. `deliver` receives None if the group is already taking a snapshot,
        or if its state is replaced meanwhile, for example by a snapshot from the leader. The
        payload files of the state are held under the id `backup` (payload_holds.py).
        """

        def hold(exported: Export | None) -> None:
            if exported is not None:
                self._engine.payloads.hold(group, backup)
            deliver(exported)

        machine = self._large(group.machine)
        if machine is None:
            hold(Export(group.applied_index, group.applied_log_ms, [group.machine.snapshot()]))
        else:
            self._slot.acquire(partial(self._export_large, group, machine, hold))

    def _export_large(
        self, group: Group, machine: PiecewiseMachine, deliver: Callable[[Export | None], None]
    ) -> None:
        if group.snapshot_busy or self._engine.groups[group.gid] is not group:
            self._slot.release()
            deliver(None)
            return
        group.snapshot_busy = group.encoding_snapshot = True
        encoded: list[bytes] = []
        exported = Export(
            group.applied_index, group.applied_log_ms, encoded, partial(self._release, encoded)
        )
        pieces = machine.snapshot_pieces()

        def done() -> None:
            group.snapshot_busy = group.encoding_snapshot = False
            if group.applied_index == exported.index:
                deliver(exported)
            else:  # A snapshot from a new leader replaced the state during encoding.
                exported.release()
                deliver(None)
            self._resume_applying(group)

        self._engine.hooks.offload(lambda: encoded.extend(pieces), done)

    def _save(
        self, group: Group, mark: SnapshotMark, pieces: list[bytes], release: Callable[[], None]
    ) -> None:
        index, term, log_ms, configuration = msgspec.structs.astuple(mark)
        size = sum(map(len, pieces))
        if size > limits.SNAPSHOT_BYTES_MAX:
            self._refuse(group, index, size)
            release()
            return
        self._retry_at.pop(group.gid, None)
        # The state is still the one that `pieces` holds, because no entry was applied since.
        live = self._engine.payloads.live_now(group)
        resume_at_bytes = self._engine.wal.bytes_written + LOG_PER_SNAPSHOT * size
        self._early_snapshot_at_bytes = max(self._early_snapshot_at_bytes, resume_at_bytes)

        def work() -> None:
            self._store.save(group.gid, index, term, log_ms, configuration, pieces)

        def done(is_saved: bool) -> None:
            group.snapshot_busy = False
            release()
            if not is_saved:
                return
            if index <= group.snapshot_index:
                return  # A newer snapshot from the leader was installed in the meantime.
            group.snapshot_index = index
            group.has_old_data = False
            self._engine.payloads.snapshot_saved(group, live)
            self.taken += 1
            self._engine.wal.snapshot(group.gid, index, term, log_ms, configuration)
            self._engine.unsynced = True
            self._engine.push(group, fx.SnapshotTaken(index, term, log_ms, size))
            self._engine.log_budget.check_soon()
            self._engine.hooks.wake()

        self._engine.space.offload(group, work, done)

    def _refuse(self, group: Group, index: int, size: int) -> None:
        """Log an error for a snapshot that is too large to save, and schedule a later attempt.

        The group keeps running and its log keeps growing. Stopping the node would not help, because
        the state would be just as large after a restart.
        """
        group.snapshot_busy = False
        self.refused += 1
        self._retry_at[group.gid] = index + self._every_entries
        log.error(
            "group %d: the state at index %d takes %d MiB, above the snapshot limit of %d MiB. "
            "No snapshot is saved and the log keeps growing, so watch the disk. To shrink the "
            "state, have clients release locks, end sessions, acknowledge responses (`ack`) or "
            "drain queues",
            group.gid,
            index,
            size // limits.MIB,
            limits.SNAPSHOT_BYTES_MAX // limits.MIB,
        )

    def reclaim(self, *, early: bool) -> None:
        """Free the WAL segments and snapshot files that are no longer needed.

        Args:
            early: True if heavy writing triggered this call ahead of the periodic one. Such a call
                starts snapshots only if the WAL has grown enough.
        """
        wal = self._engine.wal
        wal.reclaim()
        if not early or wal.bytes_written >= self._early_snapshot_at_bytes:
            self.take_pinned()
        for gid, group in self._engine.groups.items():
            self._installer.discard_if_abandoned(group)
            self._replace_old_data(group)  # An idle group has no other occasion to retry.
            # Prune only up to a snapshot whose WAL record is durable, because recovery may still
            # need the older file.
            keep_index = wal.durable_snapshot(gid)
            in_transfer = group.raft.snapshot_in_transfer
            if in_transfer is not None:
                keep_index = min(keep_index, in_transfer)
            if group.incoming is not None:
                keep_index = min(keep_index, group.incoming.chunk.index)
            if keep_index:
                self._store.prune(gid, keep_index)

    def send_chunk(self, group: Group, effect: fx.SendSnapshot) -> None:
        meta = self._store.meta(group.gid, effect.index)
        if meta is None:
            # The transfer stalled and the file was pruned. The core will switch to the newest
            # snapshot.
            return
        # A retry is short, because the chunk may still be crossing a slow link. So is the last
        # chunk, which must be resent whole for as long as the follower fetches payloads.
        short = SNAPSHOT_RETRY_BYTES
        before_last = meta.size - effect.offset - short
        length = short if effect.is_retry else max(short, before_last)
        data, size = self._store.read(
            group.gid, effect.index, effect.offset, min(length, self.chunk_bytes)
        )
        self._engine.hooks.send(
            effect.peer,
            SnapshotChunk(
                group.gid,
                effect.term,
                effect.index,
                meta.term,
                meta.log_ms,
                meta.configuration,
                size,
                effect.offset,
                data,
                self._store.checksum(group.gid, effect.index),
            ),
        )

    def discard_if_rejected(self, group: Group) -> None:
        """Discard a decoded snapshot from the leader if the Raft core declined to install it."""
        self._installer.discard_if_rejected(group)

    def withhold_chunk(self, group: Group, peer: str, chunk: SnapshotChunk) -> bool:
        """Return True if a snapshot chunk from the leader must be kept from the Raft core for now.

        Chunks are withheld while a thread decodes a fully received snapshot of this group.
        """
        try:
            return self._installer.withhold_chunk(group, peer, chunk)
        except OSError as error:
            self._abandon_transfer(group, error)
            return True

    def _abandon_transfer(self, group: Group, error: OSError) -> None:
        self._engine.space.write_failed(group, error)
        if group.receiver is not None:
            group.receiver.abandon()
            group.receiver = None

    def store_chunk(self, group: Group, effect: fx.StoreChunk) -> None:
        """Store and acknowledge a snapshot chunk that the Raft core has accepted.

        The last chunk arrives here only once the snapshot is ready to install (see
        snapshot_installer.py).
        """
        chunk = effect.chunk
        level = chunk.configuration.feature_level
        levels.check_level(group.gid, level, self._engine.feature_level)
        if self._installer.is_ready(group, chunk):
            group.install = chunk
            return
        if group.incoming is not None:
            return  # A thread is using the file, which this chunk would start over.
        self._engine.payloads.keep(group)
        try:
            receiver = self._installer.receiver(group, chunk)
            if chunk.offset == receiver.received and not is_last(chunk):
                receiver.write_chunk(chunk.offset, chunk.data)
        except OSError as error:
            self._abandon_transfer(group, error)
            return
        response = SnapshotResponse(group.gid, group.raft.term, chunk.index, receiver.received)
        self._engine.after_sync.append((effect.peer, response))

    def install(self, group: Group, chunk: SnapshotChunk) -> fx.SnapshotInstalled:
        """Install a snapshot from the leader that has been fully received and decoded.

        The caller must pass the returned event to the Raft core.
        """
        # The core accepts only snapshots beyond its commit index.
        assert chunk.index > group.applied_index
        assert not group.to_apply or chunk.index > group.to_apply[-1].index
        group.to_apply.clear()  # The snapshot covers all of these entries.
        group.encoding_snapshot = False
        self._engine.applier.fail_in_flight(group)  # The snapshot hides their outcomes.
        self._installer.swap_in(group)
        level = chunk.configuration.feature_level
        assert group.machine.level == level, (group.gid, group.machine.level, level)
        group.has_old_data = level < self._engine.level_min
        group.applied_index = group.snapshot_index = chunk.index
        self._engine.payloads.snapshot_saved(group, self._engine.payloads.live_now(group))
        group.applied_log_ms = chunk.log_ms
        group.entries_since_snapshot = group.applied_bytes = 0
        group.configuration = effective_configuration(
            group.configuration, chunk.index, chunk.configuration
        )
        self._engine.wal.snapshot(
            group.gid, chunk.index, chunk.snapshot_term, chunk.log_ms, group.configuration
        )
        self._engine.unsynced = True
        self.installed += 1
        log.info("group %d: installed the snapshot at %d", group.gid, chunk.index)
        return fx.SnapshotInstalled(
            chunk.index, chunk.snapshot_term, chunk.log_ms, chunk.size, chunk.configuration
        )
