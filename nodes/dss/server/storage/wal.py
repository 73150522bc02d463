"""The write-ahead log (WAL), which all Raft groups of a process share.

The WAL uses group commit: callers buffer records for any number of groups, `write` writes them with
one pwrite, and `sync` makes them durable with one fdatasync. docs/internals/disk-format.md
describes the format, and recovery.py reads it back.

All methods run on one thread, with two exceptions. `sync` may run in another thread while the main
thread buffers records (`append`, `save_state`, …), but not during `prepare_write`, `write`,
`reclaim` or `close`. `prepare` may run in another thread at any time.
"""

import time
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import msgspec

from dss.base.errors import StorageFailed
from dss.server.common import internal_limits
from dss.server.common.internal_limits import SNAPSHOT_EVERY_BYTES, WAL_SEGMENT_BYTES
from dss.server.core.raft.messages import Configuration, Entry
from dss.server.storage import segments as fmt
from dss.server.storage import synced_records
from dss.server.storage.ballast import Ballast
from dss.server.storage.durable_mark import DurableMark, Position
from dss.server.storage.files import File, Files
from dss.server.storage.group_logs import GroupLog, GroupState
from dss.server.storage.records import HEAD_BYTES, TERMINATOR, frame, warn_if_slow
from dss.server.storage.recovery import recover

WAL_SPARES_MAX: Final = SNAPSHOT_EVERY_BYTES // WAL_SEGMENT_BYTES + 1
"""How many reclaimed WAL segments are kept for reuse: as many as one snapshot frees, plus one."""
BALLAST_DIVISOR: Final = 8
"""The ballast file has this fraction of a segment's size. A drained partition's snapshot fits."""

__all__ = ["GroupState", "Wal"]

_SYNCED_BYTES: Final = HEAD_BYTES + synced_records.PAYLOAD_BYTES
_CHECK_DISK: Final = "check the disk (space, health), then restart the node"


class Wal:
    """The write-ahead log of all Raft groups in a process. Create one with `Wal.open`.

    A failed write or sync poisons the WAL: that call and every later one raise StorageFailed. The
    node must then stop, because the state of the kernel's dirty pages is unknown.

    Attributes:
        ballast: the file beside the segments that holds space for a snapshot.
        torn_bytes: the length of the torn tail that `open` truncated; 0 after a clean shutdown.
        syncs: the number of fsyncs of log data so far.
        bytes_written: the number of bytes written to segments so far.
        remaining_bytes: the space that is left in the current segment.
        last_sync_ns: the duration of the latest `sync`.
        sync_started_ns: the `perf_counter_ns` at which the running `sync` began, or 0.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "__dict__", "__weakref__", "_durable_offset", "_file", "_logs", "_mark", "_number",
        "_offset", "_poison", "_seed", "_sizes", "_snapshots_written", "_spares", "_unsynced",
    )  # fmt: skip

    def __init__(self, files: Files, segment_bytes: int, mark: DurableMark) -> None:
        self._files = files
        self.segment_bytes = segment_bytes
        self._mark = mark
        self._spares = fmt.SparePool(files, segment_bytes, WAL_SPARES_MAX)
        self.ballast = Ballast(files, segment_bytes // BALLAST_DIVISOR)
        self._logs: dict[int, GroupLog] = {}
        self._sizes: dict[int, int] = {}
        self._number = 0
        self._file: File | None = None
        self._offset = 0
        self.remaining_bytes = 0
        self._seed = 0
        self._key = 0
        """The key for the checksums of this segment's SYNCED (fsync progress) records."""
        self._allows_synced_records = True
        """True if the current segment's format allows records of fsync progress (SYNCED)."""
        self._version = fmt.FORMAT_VERSION
        """The format version for new segments."""
        self._allows_resets = False
        """True if the current segment's format allows records that clear a group (RESET)."""
        self._durable_offset = self._announced_offset = 0
        self._synced_record = b""
        """The first record of the next write, if it is ready. `_seed` already covers it."""
        self._pending: list[tuple[int, tuple[Any, ...]]] = []
        """The buffered records, as (kind, fields). The first field is the group."""
        self._unsynced = False
        self._snapshots_written: dict[int, int] = {}
        self._snapshots_durable: dict[int, int] = {}
        self._poison = ""
        self._encode = msgspec.msgpack.Encoder().encode
        self.torn_bytes = 0
        self.syncs = 0
        self.bytes_written = 0
        self.last_sync_ns = self.sync_started_ns = 0
        self.prepare_error = ""

    @classmethod
    def open(
        cls,
        files: Files,
        *,
        segment_bytes: int = internal_limits.WAL_SEGMENT_BYTES,
        after_segment: int = 0,
    ) -> tuple[Wal, dict[int, GroupState]]:
        """Recover the WAL in `files`, or create one. Return it with the state of each group.

        Args:
            after_segment: the last segment of the log that a new WAL replaces. The numbers continue
                from there, so that a copy with leftovers of that log can tell them apart.

        Raises:
            CorruptData: durable data is damaged, so the node must not start.
            ConfigProblem: a newer release wrote the WAL.
            StorageFailed: reading or writing the disk failed.
        """
        warn_if_slow()
        try:
            return cls._open(files, segment_bytes, after_segment)
        except OSError as error:
            raise StorageFailed(
                f"the WAL in {files.where} cannot be opened: {error}. The node stops; {_CHECK_DISK}"
            ) from error

    @classmethod
    def _open(
        cls, files: Files, segment_bytes: int, after_segment: int
    ) -> tuple[Wal, dict[int, GroupState]]:
        # A killed process may have left directory changes that are not on disk yet.
        files.sync_dir()
        fresh = not any(fmt.segment_number(name) is not None for name in files.list())
        mark = DurableMark.open(files, fresh=fresh)
        found = recover(files, mark)
        wal = cls(files, segment_bytes, mark)
        if found is None:
            wal._number = after_segment
            wal._roll(0)
            return wal, {}
        wal._logs, wal._sizes, wal._number = found.logs, found.sizes, found.number
        wal._file, wal._seed, wal.torn_bytes = found.file, found.seed, found.torn_bytes
        wal._offset = wal._durable_offset = wal._announced_offset = found.offset
        wal._key, wal._allows_synced_records = found.key, found.version >= fmt.FORMAT_VERSION
        wal._version = max(found.version, fmt.FORMAT_VERSION)
        wal._allows_resets = found.version >= fmt.FORMAT_WITH_RESETS
        wal.remaining_bytes = found.sizes[found.number] - len(TERMINATOR) - found.offset
        wal._snapshots_durable = {group: log.snapshot_index for group, log in wal._logs.items()}
        mark.write_synced(Position(found.number, found.offset))
        return wal, found.states()

    # --- buffering: nothing reaches a file before `write` ------------------------------------

    def create_group(self, group: int, configuration: Configuration) -> None:
        """Buffer the creation of `group` with its initial membership, term 0 and an empty log."""
        self._buffer(fmt.CREATE, (group, configuration))

    def save_state(self, group: int, term: int, voted_for: str | None) -> None:
        """Buffer the group's current term and vote."""
        self._buffer(fmt.STATE, (group, term, voted_for))

    def append(self, group: int, entries: Sequence[Entry]) -> None:
        """Buffer consecutive Raft log entries for `group`.

        Any stored entries at or after the index of `entries[0]` are replaced. The caller must not
        change `entries` before `write`, which encodes them.
        """
        if self._poison:
            raise self._unusable()
        if entries:
            self._pending.append((fmt.APPEND, (group, entries)))

    def snapshot(
        self, group: int, index: int, term: int, log_ms: int, configuration: Configuration
    ) -> None:
        """Buffer a WAL record stating that a durable snapshot covers the log up to `index`.

        The covered entries can then be reclaimed. If the local log has no entry at `index` with
        this `term`, the later entries are discarded too. That can happen when the snapshot comes
        from the leader.
        """
        # The payload includes the log's last index, which is known only in `write`.
        self._buffer(fmt.SNAPSHOT, (group, index, term, log_ms, configuration))

    def reset_group(self, group: int, left_at: int) -> None:
        """Buffer a WAL record that erases a Raft group's state, after this node has left the group.

        The membership, entries and snapshot are cleared, but the term and vote are kept. `left_at`
        is a committed log index at which this node was no longer a member.
        """
        self._buffer(fmt.RESET, (group, left_at))

    def _buffer(self, kind: int, fields: tuple[Any, ...]) -> None:
        if self._poison:
            raise self._unusable()
        self._pending.append((kind, fields))

    # --- writing ------------------------------------------------------------------------------

    def write(self) -> None:
        """Write all buffered records with one pwrite per segment, without syncing them."""
        if self._poison:
            raise self._unusable()
        pending, self._pending = self._pending, []
        if not pending:
            return
        if not self._synced_record:
            self.prepare_write()
        parts, self._synced_record = [self._synced_record], b""
        used = len(parts[0])
        try:
            for kind, fields in pending:
                if kind == fmt.SNAPSHOT:
                    group, index, term, *_ = fields
                    fields = (*fields, self._logs[group].last_after_snapshot(index, term))
                payload = self._encode(fields)
                size = HEAD_BYTES + len(payload)
                if kind == fmt.RESET:
                    self._version = fmt.FORMAT_WITH_RESETS
                fits = used + size <= self.remaining_bytes
                if not fits or (kind == fmt.RESET and not self._allows_resets):
                    self._write_parts(parts, used)
                    parts, used = [], 0
                    self._roll(size)
                if kind == fmt.APPEND:
                    group, entries = fields
                    self._logs[group].append(entries, self._number)
                else:
                    self._update_group_log(kind, fields)
                head, self._seed = frame(self._seed, kind, payload)
                parts += (head, payload)
                used += size
            self._write_parts(parts, used)
        except (OSError, ValueError, KeyError) as error:
            self._fail("write", error)

    def prepare_write(self) -> None:
        """Encode the SYNCED record that starts the next write, so that `write` takes less time.

        The record states how much of this segment is durable. It is omitted if the segment is full,
        or if its format is too old. This call is optional.
        """
        is_allowed = self._allows_synced_records and self.remaining_bytes >= _SYNCED_BYTES
        if is_allowed and self._durable_offset > self._announced_offset:
            assert not self._synced_record, "the durable offset has advanced without a write"
            self._announced_offset = self._durable_offset
            payload = synced_records.encode(self._key, self._durable_offset)
            head, self._seed = frame(self._seed, fmt.SYNCED, payload)
            self._synced_record = head + payload

    def _update_group_log(self, kind: int, fields: tuple[Any, ...]) -> None:
        """Update the group's in-memory metadata for a record, other than an APPEND record."""
        group, *args = fields
        if kind == fmt.STATE:
            self._logs[group].save_state(*args)
        elif kind == fmt.SNAPSHOT:
            self._logs[group].snapshot(*args)
            self._snapshots_written[group] = args[0]
        elif kind == fmt.RESET:
            self._logs[group].reset(*args)
            self._snapshots_written[group] = 0
        elif group in self._logs:
            raise ValueError(f"group {group} exists already")
        else:
            self._logs[group] = GroupLog(group, args[0])

    def _write_parts(self, parts: list[bytes], size: int) -> None:
        if not size:
            return
        assert self._file is not None
        parts.append(TERMINATOR)
        self._file.pwrite(b"".join(parts), self._offset)
        self._offset += size
        self.remaining_bytes -= size
        self._unsynced = True
        self.bytes_written += size

    def _roll(self, record_bytes: int) -> None:
        """Start the next segment, large enough for a record of `record_bytes`.

        The old segment is synced first, because recovery assumes that every segment but the last is
        complete. The new file gets its segment name only after its first records, the header and
        the Raft groups' metadata, are durable (`SparePool.activate`).
        """
        old = self._file
        if old is not None:
            if self._unsynced:
                old.datasync()
                self.syncs += 1
                self._unsynced = False
            self._snapshots_durable.update(self._snapshots_written)
            old.close()
        number = self._number + 1
        checkpoints = [log.checkpoint() for _, log in sorted(self._logs.items())]
        previous = (self._offset, self._seed)
        version = self._version
        preamble_bytes = len(fmt.encode_preamble(number, *previous, True, checkpoints, version)[0])
        size = max(self.segment_bytes, preamble_bytes + record_bytes)
        spare, recycled = self._spares.take(size)
        content, length, self._seed = fmt.encode_preamble(
            number, *previous, recycled, checkpoints, version
        )
        self._file = self._spares.activate(spare, number, content)
        self._number, self._offset = number, length
        self._key, self._allows_synced_records = self._seed, True
        self._allows_resets = version >= fmt.FORMAT_WITH_RESETS
        self._durable_offset = self._announced_offset = length
        self.remaining_bytes = size - len(TERMINATOR) - length
        self._sizes[number] = size
        self.bytes_written += length
        self._mark.write_synced(Position(number, length))

    def sync(self) -> None:
        """Make everything written so far durable, with one fdatasync."""
        if self._poison:
            raise self._unusable()
        if not self._unsynced:
            return
        assert self._file is not None
        self._unsynced = False
        offset = self._offset
        # Encode the mark before the sync, which leaves the CPU caches cold.
        mark = self._mark.encode(self._number, offset)
        snapshots, self._snapshots_written = self._snapshots_written, {}
        started = self.sync_started_ns = time.perf_counter_ns()
        try:
            self._file.datasync()
            self._mark.write_unsynced(mark)
        except OSError as error:
            self._fail("sync", error)
        self.last_sync_ns = time.perf_counter_ns() - started
        self.sync_started_ns = 0
        self.syncs += 1
        self._durable_offset = offset
        if snapshots:
            self._snapshots_durable.update(snapshots)

    def prepare(self) -> bool:
        """Preallocate a spare file, so that starting the next segment costs only two small syncs.

        If no spare exists yet, this blocks while it zero-fills one, so call it in a thread or when
        idle. The call is optional: the WAL creates the file itself if it finds no spare.

        Return True if a spare is ready. A failure, such as a full disk, is stored in
        `prepare_error`. Unlike a failed write, it leaves the WAL usable.
        """
        if self._poison:
            raise self._unusable()
        try:
            self._spares.prepare()
        except OSError as error:
            self.prepare_error = str(error)
            return False
        self.prepare_error = ""
        return True

    @property
    def prepared(self) -> bool:
        """True if a spare segment file is ready. If not, call `prepare`."""
        return len(self._spares) > 0

    @property
    def spares(self) -> int:
        """The number of spare segment files."""
        return len(self._spares)

    def release_spare(self) -> None:
        """Return the space of one spare segment file, if there is any, to the file system."""
        self._spares.release()

    # --- reclaiming ---------------------------------------------------------------------------

    def reclaim(self) -> int:
        """Free the oldest segments that no group needs, and return how many were freed.

        Pending writes are synced first: the records that make a segment obsolete must be durable
        before the segment is removed.
        """
        if self._poison:
            raise self._unusable()
        needed = min(self._oldest(log) for log in self._logs.values()) if self._logs else 0
        freed = 0
        try:
            for number in sorted(self._sizes):
                if number >= needed or number == self._number:
                    break
                self.sync()
                # Remove the oldest first, each durably, so that a crash leaves no gap.
                self._spares.recycle(number, self._sizes[number])
                del self._sizes[number]
                freed += 1
        except OSError as error:
            self._fail("reclaim", error)
        return freed

    def _oldest(self, log: GroupLog) -> int:
        oldest = log.oldest_segment()
        return self._number if oldest is None else oldest

    def pinned(self) -> dict[int, int]:
        """Return, for each group, how many old segments it prevents from being reclaimed.

        Groups that need only the current segment are omitted. To free the most space, snapshot the
        group with the largest count and then call `reclaim`.
        """
        counts = {group: self._number - self._oldest(log) for group, log in self._logs.items()}
        return {group: count for group, count in counts.items() if count > 0}

    def durable_snapshot(self, group: int) -> int:
        """Return the index of the group's newest snapshot whose WAL record is durable, or 0.

        Recovery would load this snapshot, so older snapshot files can be pruned.
        """
        return self._snapshots_durable.get(group, 0)

    @property
    def segment_name(self) -> str:
        """The name of the file that is being written. Any thread may read this."""
        return fmt.segment_name(self._number)

    @property
    def segments(self) -> int:
        """The number of segments in the WAL, including the current one."""
        return len(self._sizes)

    # --- closing and failure ------------------------------------------------------------------

    def close(self) -> None:
        """Close the files. Records that have not been synced may be lost."""
        if self._file is not None:
            self._file.close()
            self._file = None
            self._mark.close()
        self._poison = self._poison or "it is closed"

    def _unusable(self) -> StorageFailed:
        return StorageFailed(f"the WAL in {self._files.where} cannot be used: {self._poison}")

    def _fail(self, operation: str, error: Exception) -> NoReturn:
        if isinstance(error, OSError):
            problem, remedy = str(error), _CHECK_DISK
        else:  # an inconsistent record, which was not written
            problem = f"unknown group {error}" if isinstance(error, KeyError) else str(error)
            remedy = "this is a defect of DSS; please report it with the log"
        self._poison = f"{operation} failed: {problem}"
        message = f"the WAL in {self._files.where}: {self._poison}. The node stops; {remedy}"
        raise StorageFailed(message) from error
