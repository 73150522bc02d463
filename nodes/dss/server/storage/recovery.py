"""WAL recovery: replays the segments, truncates a torn write and refuses corrupt data.

Data is known to have been synced in three cases: it is in any segment but the last, it lies before
the durable position stored in a separate file (durable_mark.py), or a later SYNCED record confirms
it (synced_records.py). Damage to such data is corruption, and the node refuses to start. Any other
damage at the end of the last segment is a torn write from a crash, and is truncated.

A copy of the directory can also hold *leftovers*: segments that the node has freed since an earlier
pass copied them, perhaps half-written. Recovery therefore starts again after a gap or a damaged
segment, and accepts the result only if no group needs an entry from before that point.

docs/internals/disk-format.md explains why these rules are safe.
"""

import logging
from itertools import pairwise
from typing import Any, Final, NoReturn

import msgspec

from dss.base.errors import ConfigProblem, CorruptData
from dss.server.core.raft.messages import Configuration, Entry
from dss.server.storage import segments as fmt
from dss.server.storage import synced_records
from dss.server.storage.advice import IF_COPY, IF_LOST
from dss.server.storage.durable_mark import DurableMark, Position
from dss.server.storage.files import File, Files
from dss.server.storage.group_logs import Checkpoint, GroupLog, GroupState
from dss.server.storage.records import TERMINATOR, Reader, Record

logger = logging.getLogger("dss.raft")

_HEADER_BYTES_MAX: Final = 4096
"""How much is read to get a segment's header: one page, although a header is under 100 bytes."""
_SCAN_BYTES: Final = 64 * 1024

_header = msgspec.msgpack.Decoder(fmt.Header)
_checkpoint = msgspec.msgpack.Decoder(Checkpoint)
_create = msgspec.msgpack.Decoder(tuple[int, Configuration])
_state = msgspec.msgpack.Decoder(tuple[int, int, str | None])
_append = msgspec.msgpack.Decoder(tuple[int, list[Entry]])
_snapshot = msgspec.msgpack.Decoder(tuple[int, int, int, int, Configuration, int])
_reset = msgspec.msgpack.Decoder(tuple[int, int])


class Recovered(msgspec.Struct):
    """The result of `recover`: each group's log, and the position at which writing resumes."""

    logs: dict[int, GroupLog]
    entries: dict[int, list[Entry]]
    sizes: dict[int, int]
    number: int
    file: File
    offset: int
    seed: int
    torn_bytes: int
    key: int
    version: int

    def states(self) -> dict[int, GroupState]:
        return {
            group: GroupState(
                group,
                log.configuration,
                log.term,
                log.voted_for,
                log.snapshot_index,
                log.snapshot_term,
                log.snapshot_log_ms,
                self.entries[group],
            )
            for group, log in sorted(self.logs.items())
        }


def recover(files: Files, mark: DurableMark) -> Recovered | None:
    """Replay all segments and durably truncate a torn tail. Return None if there is no WAL yet.

    Raises:
        CorruptData: data that was known to be durable is damaged.
        ConfigProblem: a newer version of DSS wrote the WAL.
    """
    numbers = [n for n in map(fmt.segment_number, files.list()) if n is not None]
    bound = mark.bound
    if not numbers:
        if bound is None or bound.segment > 0:
            where = "is damaged" if bound is None else f"names segment {bound.segment}"
            _refuse(files, "durable", 0, f"the side file {where}, but there are no segments")
        return None
    if bound is not None and bound.segment > numbers[-1]:
        name = fmt.segment_name(bound.segment)
        _refuse(files, name, bound.offset, "was durable up to here, but the file is missing")
    replay = _Replay(files, numbers[0])
    for number, following in pairwise(numbers):
        try:
            if following != number + 1:
                _refuse(files, fmt.segment_name(number), 0, "a segment after this one is missing")
            _read_sealed(replay, number)
        except CorruptData as error:
            # The segment that the durable mark names is current. Skipping it could start the node
            # on the leftovers of a former log, whose numbers were higher.
            if bound is None or number >= bound.segment:
                raise
            replay = _Replay(files, following, skipped=error)
    recovered = _read_last(replay, numbers[-1], bound)
    _remove_leftovers(files, [number for number in numbers if number not in recovered.sizes])
    return recovered


def _remove_leftovers(files: Files, numbers: list[int]) -> None:
    """Delete the segments that recovery has skipped. The records that obsolete them are durable."""
    for name in map(fmt.segment_name, numbers):
        logger.warning("ignoring %s/%s, which the log no longer needs", files.where, name)
        files.remove(name)
    if numbers:
        files.sync_dir()


def _read(files: Files, number: int, size: int | None = None) -> tuple[bytes, int]:
    """Return the first `size` bytes of a segment (all by default) and the file's length."""
    file = files.open(fmt.segment_name(number), create=False)
    try:
        length = file.size()
        return file.pread(length if size is None else size, 0), length
    finally:
        file.close()


def _read_sealed(replay: _Replay, number: int) -> None:
    """Replay a WAL segment other than the last.

    Its records must end at the offset that is stored in the next segment's header.
    """
    successor = Reader(_read(replay.files, number + 1, _HEADER_BYTES_MAX)[0]).next()
    header = None if successor is None else _decode_header(successor)
    if header is None:
        _refuse(replay.files, fmt.segment_name(number + 1), 0, "its header is damaged")
    replay.check_header(number + 1, header)
    contents, length = _read(replay.files, number, header.previous_end)
    reader = Reader(contents)
    replay.segment(number, length, reader)
    if reader.offset != header.previous_end:
        problem = reader.problem or "its records end early"
        replay.refuse(number, reader.offset, f"{problem} (written up to {header.previous_end})")
    if reader.seed != header.previous_crc:
        replay.refuse(number, reader.offset, "its last record is not the one that was written")


def _read_last(replay: _Replay, number: int, bound: Position | None) -> Recovered:
    contents, length = _read(replay.files, number)
    reader = Reader(contents)
    replay.segment(number, length, reader)
    end = reader.offset
    problem = reader.problem
    if bound is not None and bound.segment == number and end < bound.offset:
        problem = problem or "its records end early"
        replay.refuse(number, end, f"{problem}; it was durable up to {bound.offset}")
    synced_offset = synced_records.max_synced_offset(contents, end, replay.key)
    if synced_offset > end:
        problem = problem or "its records end early"
        replay.refuse(
            number, end, f"{problem}; a later write says it was durable up to {synced_offset}"
        )
    tail_bytes = _nonzero_end(contents, end) - end
    torn_bytes = 0
    if problem or (tail_bytes and not replay.recycled):
        torn_bytes = tail_bytes
    if bound is None and torn_bytes:
        problem = problem or "bytes after the last record"
        replay.refuse(
            number, end, f"{problem}, and the side file needed to identify a torn write is damaged"
        )
    replay.check_complete(number)
    file = replay.files.open(fmt.segment_name(number), create=False)
    _make_durable(file, contents[:end], tail_bytes)
    return Recovered(
        replay.logs,
        replay.entries,
        replay.sizes,
        number,
        file,
        end,
        reader.seed,
        torn_bytes,
        replay.key,
        replay.version,
    )


def _make_durable(file: File, records: bytes, tail_bytes: int) -> None:
    """Rewrite and sync the last segment's records, and zero the `tail_bytes` after them.

    Recovery may have read the records from the page cache, so they may not be on disk yet. An fsync
    alone is not always enough: if an earlier fsync failed, the kernel has marked the unwritten
    pages as clean, and would skip them. Rewriting the records makes those pages dirty again.
    """
    # Zero the tail, so that its stale bytes cannot pass as records after later writes.
    file.pwrite(records + bytes(max(tail_bytes, len(TERMINATOR))), 0)
    file.datasync()


def _nonzero_end(data: bytes, start: int) -> int:
    """Return the offset just past the last nonzero byte, or `start` if only zeros follow it."""
    end = len(data)
    while end > start:
        piece = data[max(start, end - _SCAN_BYTES) : end]
        kept = len(piece.rstrip(b"\0"))
        if kept:
            return end - len(piece) + kept
        end -= len(piece)
    return start


def _decode_header(record: Record) -> fmt.Header | None:
    try:
        header = _header.decode(record.payload)
    except msgspec.MsgspecError:
        return None
    if record.kind != fmt.HEADER or header.magic != fmt.MAGIC:
        return None
    if header.version not in fmt.FORMATS_READ:
        raise ConfigProblem(
            f"the WAL has format {header.version}, this version of DSS reads"
            f" {fmt.FORMATS_READ[-1]}: start the version that wrote it"
        )
    return header


def _refuse(files: Files, name: str, offset: int, problem: str) -> NoReturn:
    raise CorruptData(f"{files.where}/{name} at byte {offset}: {problem}. {IF_COPY} {IF_LOST}")


class _Replay:
    """Rebuilds each group's log from WAL records. An inconsistent record counts as corruption.

    Args:
        skipped: why the replay does not include the segment before `first`, if there is one.
    """

    def __init__(self, files: Files, first: int, skipped: CorruptData | None = None) -> None:
        self.files = files
        self.logs: dict[int, GroupLog] = {}
        self.entries: dict[int, list[Entry]] = {}
        self.sizes: dict[int, int] = {}
        self.recycled = False
        """True if the most recently read segment reuses the file of an older one."""
        self.version = 0
        """The format version of the most recently read segment."""
        self.key = 0
        """The checksum key for the last segment's SYNCED records, which log fsync progress."""
        self._first = first
        self._skipped = skipped
        self._missing_to: dict[int, int] = {}
        """Maps each Raft group to the last log index whose entry was in a deleted WAL segment.

        Replay must show that such entries were overwritten or are covered by a snapshot. Otherwise
        a segment that is still needed has been lost.
        """
        self._group: int | None = None

    def refuse(self, number: int, offset: int, problem: str) -> NoReturn:
        group = "" if self._group is None else f" (last record: group {self._group})"
        _refuse(self.files, fmt.segment_name(number), offset, problem + group)

    def segment(self, number: int, size: int, reader: Reader) -> None:
        """Replay one WAL segment up to its last valid record.

        The records that start the segment must be complete: the header, and a checkpoint of each
        Raft group's metadata.
        """
        self.sizes[number] = size
        self._group = None
        record = reader.next()
        header = None if record is None else _decode_header(record)
        if header is None:
            self.refuse(number, 0, f"its header is damaged ({reader.problem or 'not a header'})")
        self.check_header(number, header)
        self.recycled = header.recycled
        self._read_preamble(number, header, reader)
        self.version, self.key = header.version, reader.seed
        while (record := reader.next()) is not None:
            try:
                self._apply(record, number)
            except (msgspec.MsgspecError, ValueError, KeyError) as error:
                self.refuse(number, record.offset, f"record of kind {record.kind}: {error}")

    def check_header(self, number: int, header: fmt.Header) -> None:
        if header.segment != number or header.salt != fmt.salt_of(number):
            self.refuse(number, 0, f"its header belongs to segment {header.segment}")

    def _read_preamble(self, number: int, header: fmt.Header, reader: Reader) -> None:
        checkpoints: dict[int, Checkpoint] = {}
        for _ in range(header.groups):
            record = reader.next()
            if record is None or record.kind != fmt.CHECKPOINT:
                self.refuse(number, reader.offset, f"its checkpoint is damaged: {reader.problem}")
            try:
                checkpoint = _checkpoint.decode(record.payload)
            except msgspec.MsgspecError as error:
                self.refuse(number, record.offset, f"its checkpoint is damaged: {error}")
            checkpoints[checkpoint.group] = checkpoint
        if number == self._first:
            for group, checkpoint in checkpoints.items():
                self.logs[group] = GroupLog.from_checkpoint(checkpoint)
                self.entries[group] = []
                self._missing_to[group] = checkpoint.last_index
        elif checkpoints != {group: log.checkpoint() for group, log in self.logs.items()}:
            self.refuse(number, 0, "its checkpoint contradicts the segments before it")

    def _apply(self, record: Record, number: int) -> None:
        kind = record.kind
        if kind == fmt.APPEND:
            group, entries = _append.decode(record.payload)
            self._group = group
            self._append(group, entries, number)
        elif kind == fmt.STATE:
            group, term, voted_for = _state.decode(record.payload)
            self._group = group
            self.logs[group].save_state(term, voted_for)
        elif kind == fmt.SNAPSHOT:
            group, *fields = _snapshot.decode(record.payload)
            self._group = group
            self._snapshot(group, fields)
        elif kind == fmt.CREATE:
            group, configuration = _create.decode(record.payload)
            self._group = group
            if group in self.logs:
                raise ValueError("the group exists already")
            self.logs[group] = GroupLog(group, configuration)
            self.entries[group] = []
            self._missing_to[group] = 0
        elif kind == fmt.RESET:
            group, left_at = _reset.decode(record.payload)
            self._group = group
            self.logs[group].reset(left_at)
            self.entries[group] = []
            self._missing_to[group] = 0
        elif kind == fmt.SYNCED:
            offset = synced_records.decode(self.key, record.payload)
            if offset is None or offset > record.offset:
                raise ValueError("invalid synced offset")
        else:
            raise ValueError("unknown kind")

    def _append(self, group: int, entries: list[Entry], number: int) -> None:
        self.logs[group].append(entries, number)
        first = entries[0].index
        stored = self.entries[group]
        if stored and first <= stored[-1].index:
            del stored[max(0, first - stored[0].index) :]
        stored.extend(entries)
        self._missing_to[group] = min(self._missing_to[group], first - 1)

    def _snapshot(self, group: int, fields: Any) -> None:
        log = self.logs[group]
        log.snapshot(*fields)
        self._missing_to[group] = min(self._missing_to[group], log.last_index)
        self.entries[group] = [
            entry
            for entry in self.entries[group]
            if log.snapshot_index < entry.index <= log.last_index
        ]

    def check_complete(self, number: int) -> None:
        """Raise CorruptData if a group lacks entries between its snapshot and its last entry."""
        for group, log in self.logs.items():
            if self._missing_to[group] > log.snapshot_index:
                if self._skipped is not None:
                    raise self._skipped
                self._group = group
                self.refuse(
                    number,
                    0,
                    f"group {group} lacks entries {log.snapshot_index + 1}"
                    f" to {self._missing_to[group]}: an older segment is missing",
                )
