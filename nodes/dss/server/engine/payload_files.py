"""The payload files of one Raft group, and the decision which of them to delete or rewrite."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Final

import msgspec

from dss.base.limits import KIB
from dss.server.core.payloads import BUFFER_ENTRY_BYTES, LivePayloads, PayloadMachine
from dss.server.engine.group import Group
from dss.server.engine.mutex import Mutex
from dss.server.engine.payload_holds import Holds
from dss.server.storage.payloads import PayloadFile

Range = tuple[int, int]
"""The sequence numbers above the first item, up to and including the second."""

FILE_OVERHEAD_BYTES: Final = 4 * KIB
"""About how much disk space a file takes apart from its contents."""
GARBAGE_DIVISOR: Final = 4
"""Files are rewritten only if deleted payloads take a quarter as much space as the remaining ones.

While a large backlog drains in order, its oldest file is therefore not rewritten just before it
would have been deleted.
"""
MERGE_FILES_MIN: Final = 8
"""This many adjacent files are merged if their payloads fit into one."""

_through: Final = attrgetter("through")


class GroupFiles:
    """The payload files of one group, and the state of the work on them.

    Attributes:
        files: the files in sequence order. Their ranges do not overlap.
        live: the payloads that the group's newest durable snapshot needs. After a crash the group
            restarts from that snapshot, so only other payloads may be deleted.
        saved: the same for a newer snapshot that may not be durable yet, with its log index.
        writing: a mutex for the jobs that change `files`.
        reading: a mutex for reads, so that a read can use the pages that the previous one cached.
        repairs: the ranges that must be fetched again, because their file is damaged or lost.
        compactions: the ranges whose files should be rewritten without the deleted payloads.
        holds: the payloads that running backups need.
        postponed: the ranges that the last survey would have freed if no backup had held them.
        kept_until_ms: until this time, files are kept even though no state refers to them, so that
            an interrupted catch-up can resume.
    """

    def __init__(self, group: Group, machine: PayloadMachine, files: list[PayloadFile]) -> None:
        self.group = group
        self.machine = machine
        self.files = files
        self.size = sum(file.size for file in files)
        self.live = machine.live_payloads()
        self.saved: tuple[int, LivePayloads] | None = None
        self.surveyed: LivePayloads | None = None
        """The value of `live` from which `repairs` and `compactions` were derived."""
        self.writing = Mutex()
        self.reading = Mutex()
        self.repairs: deque[Range] = deque()
        self.compactions: deque[Range] = deque()
        self.holds = Holds()
        self.postponed: list[Range] = []
        self.kept_until_ms = self.retry_at_ms = 0
        self.spilling = False
        self.working = False
        """True while a repair or compaction is running."""
        self.checked_memory = 0
        """The buffer's memory when the node last compared all buffers with its budget."""
        self.newest, self.quiet_at_ms = machine.payloads.newest, 0
        """The newest payload that maintenance has seen, and when the group then counts as quiet."""
        self.stored_bytes = self.spilled_bytes
        """The spilled bytes that the last snapshot needed, plus those that were spilled since."""
        self._generation = max((file.generation for file in files), default=0)

    @property
    def spilled_bytes(self) -> int:
        """About how many bytes of the files the group's current state needs."""
        return max(0, self.machine.payload_bytes - self.machine.payloads.size)

    @property
    def spillable(self) -> int:
        """The memory that a spill would free."""
        return self.machine.payloads.memory if self.machine.can_spill else 0

    @property
    def has_surplus_files(self) -> bool:
        """True if a restart or catch-up has left files for payloads that are in the buffer again.

        A snapshot says nothing about such files, so they can be freed only after a spill.
        """
        buffer = self.machine.payloads
        through = self.files[-1].through if self.files else 0
        return self.machine.can_spill and buffer.spilled < through <= buffer.newest

    def new_file(self, after: int, through: int) -> PayloadFile:
        self._generation += 1
        return PayloadFile(self.group.gid, after, through, self._generation)

    def position(self, after: int) -> int:
        """Return the position of the first file that covers a sequence number above `after`."""
        return bisect_right(self.files, after, key=_through)

    def covering(self, sequence: int) -> PayloadFile | None:
        at = self.position(sequence - 1)
        return self.files[at] if at < len(self.files) and self.files[at].after < sequence else None

    def overlapping(self, after: int, through: int) -> list[PayloadFile]:
        start = self.position(after)
        return [
            each for each in self.files[start : self.position(through) + 1] if each.after < through
        ]

    def gaps(self, after: int, through: int) -> list[Range]:
        """Return the parts of a range that no file covers."""
        return list(_gaps(self.overlapping(after, through), after, through))

    def add(self, file: PayloadFile) -> list[PayloadFile]:
        """Add a durable file, and return the files that it replaces."""
        replaced = self.overlapping(file.after, file.through)
        assert all(file.after <= old.after and old.through <= file.through for old in replaced)
        start = self.position(file.after)
        self.files[start : start + len(replaced)] = [file]
        self.size += file.size - sum(old.size for old in replaced)
        return replaced

    def discard(self, files: Iterable[PayloadFile]) -> None:
        gone = dict.fromkeys(files)
        self.files = [file for file in self.files if file not in gone]
        self.size = sum(file.size for file in self.files)


class Survey(msgspec.Struct):
    """The result of comparing a group's files with the payloads that a snapshot needs."""

    unneeded: list[PayloadFile] = []
    """The files that hold no needed payload."""
    missing: list[Range] = []
    """The ranges that have needed payloads but no file."""
    compactions: list[Range] = []


def survey(files: Sequence[PayloadFile], live: LivePayloads, file_bytes: int) -> Survey:
    """Find the work that `files` need. This is slow for a large backlog, so run it in a thread."""
    usage, missing = _compare(files, live)
    found = Survey(missing=missing)
    needed: list[PayloadFile] = []
    for file in files:
        if file.through <= live.through:  # The snapshot says nothing about newer messages.
            (needed if usage[file.through][0] else found.unneeded).append(file)
    if found.missing:
        return found  # A compaction across a gap would have to hold the whole gap in memory.
    live_bytes = sum(usage[file.through][1] for file in needed)
    has_garbage = GARBAGE_DIVISOR * (_disk_bytes(needed) - live_bytes) > live_bytes
    for run in _runs(needed, usage, file_bytes):
        rewritten = FILE_OVERHEAD_BYTES + sum(usage[file.through][1] for file in run)
        if len(run) >= MERGE_FILES_MIN or (has_garbage and 2 * rewritten <= _disk_bytes(run)):
            found.compactions.append((run[0].after, run[-1].through))
    return found


class Shortfall(msgspec.Struct, frozen=True):
    """What a replica must do before it can install a snapshot that needs the payloads `live`."""

    live: LivePayloads
    missing: list[Range]
    missing_bytes: int
    obsolete: list[Range]
    """The files that are at most half needed. The emptiest is first, as the disk may be full."""


def find_shortfall(files: Sequence[PayloadFile], live: LivePayloads) -> Shortfall | None:
    """Return None if `files` have all payloads of `live`. Run this in a thread."""
    usage, missing = _compare(files, live)
    if not missing:
        return None
    obsolete = [
        (file.after, file.through)
        for file in sorted(files, key=lambda file: usage[file.through][1])
        if file.through <= live.through
        and file.ends  # A file without pages has been emptied already.
        and 2 * usage[file.through][1] + FILE_OVERHEAD_BYTES <= file.size
    ]
    return Shortfall(live, missing, sum(usage[through][1] for _, through in missing), obsolete)


def _compare(
    files: Sequence[PayloadFile], live: LivePayloads
) -> tuple[dict[int, tuple[int, int]], list[Range]]:
    """Return the (messages, bytes) of each file and gap by its end, and the gaps with messages."""
    gaps = list(_gaps(files, 0, live.through))
    bounds = sorted([*(file.through for file in files), *(through for _, through in gaps)])
    usage = dict(zip(bounds, live.usage(bounds), strict=True))
    return usage, [gap for gap in gaps if usage[gap[1]][0]]


def _disk_bytes(files: Iterable[PayloadFile]) -> int:
    return sum(file.size + FILE_OVERHEAD_BYTES for file in files)


def _runs(
    files: Iterable[PayloadFile], usage: dict[int, tuple[int, int]], file_bytes: int
) -> Iterator[list[PayloadFile]]:
    """Divide `files` into runs of adjacent files whose needed payloads fit into one file."""
    run: list[PayloadFile] = []
    filled = 0
    for file in files:
        count, size = usage[file.through]
        memory = size + count * BUFFER_ENTRY_BYTES
        if run and filled + memory > file_bytes:
            yield run
            run, filled = [], 0
        run.append(file)
        filled += memory
    if run:
        yield run


def _gaps(files: Iterable[PayloadFile], after: int, through: int) -> Iterator[Range]:
    for file in files:
        if after < min(file.after, through):
            yield after, min(file.after, through)
        after = max(after, file.through)
    if after < through:
        yield after, through
