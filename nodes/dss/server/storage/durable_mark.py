"""A small file next to the WAL (the side file) that records how much of the WAL is durable.

Recovery uses this WAL position to tell corruption of synced data from a torn write at the tail.

The file has three 36-byte slots, each of which stores a WAL position in its own disk sector. The
first slot is written and synced when a WAL segment starts. The other two are written alternately
after each fsync of the WAL, and are not synced. If a power loss damages those two, the first slot
still holds an older but valid position. The WAL is durable at least up to the position in any slot
with a valid checksum, so recovery uses the largest such position.
"""

import struct
from typing import Final, NamedTuple

from dss.server.storage.files import File, Files
from dss.server.storage.records import extend_crc

NAME: Final = "durable"
_SLOT: Final = struct.Struct("<8sQQQ")
_CRC: Final = struct.Struct("<I")
_MAGIC: Final = b"DSSDUR1\n"
_SLOT_STEP: Final = 4096
"""The distance between the file's three copies of the WAL position.

It is one 4 KiB physical sector, so that a torn write damages only one copy.
"""
_SLOTS: Final = 3


class Position(NamedTuple):
    """A byte offset within a WAL segment. Positions compare in log order."""

    segment: int
    offset: int


START: Final = Position(0, 0)


class DurableMark:
    """Reads and updates the small file that records how much of the WAL is durable.

    Attributes:
        bound: the position up to which the WAL was known to be durable when the file was opened, or
            None if the file held no valid position.
    """

    def __init__(self, file: File, bound: Position | None, sequence: int) -> None:
        self._file = file
        self._sequence = sequence
        self._next_slot = 1
        self.bound = bound

    @classmethod
    def open(cls, files: Files, *, fresh: bool) -> DurableMark:
        """Open or create the file that records how much of the WAL is durable, and read it.

        Pass `fresh=True` if the directory has no WAL segments yet; an empty file is then
        initialized. Otherwise an empty or missing file counts as damaged, and `bound` is None.
        """
        missing = not files.exists(NAME)
        file = files.open(NAME, create=True)
        best: Position | None = None
        sequence = 0
        for slot in range(_SLOTS):
            found = _decode(file.pread(_SLOT.size + _CRC.size, slot * _SLOT_STEP))
            if found is not None:
                sequence = max(sequence, found[0])
                best = found[1] if best is None else max(best, found[1])
        slot_2_written = file.pread((_SLOTS - 1) * _SLOT_STEP, _SLOT_STEP).strip(b"\0")
        if best is None and fresh and not slot_2_written:
            # The file is new, or a crash interrupted its creation.
            file.allocate(_SLOTS * _SLOT_STEP)
            mark = cls(file, START, sequence)
            mark.write_synced(START)
            files.sync_dir()
            return mark
        mark = cls(file, best, sequence)
        if missing:
            file.allocate(_SLOTS * _SLOT_STEP)
            files.sync_dir()
        return mark

    def write_synced(self, position: Position) -> None:
        """Record that the WAL is durable up to `position`, and fsync that record.

        This is called for each new WAL segment, and after recovery.
        """
        self._file.pwrite(self.encode(*position), 0)
        self._file.datasync()

    def write_unsynced(self, encoded: bytes) -> None:
        """Record that the WAL is durable up to a position from `encode`, without an fsync."""
        self._file.pwrite(encoded, self._next_slot * _SLOT_STEP)
        self._next_slot = 3 - self._next_slot

    def encode(self, segment: int, offset: int) -> bytes:
        """Return the content of a slot that holds this WAL position."""
        self._sequence += 1
        body = _SLOT.pack(_MAGIC, self._sequence, segment, offset)
        return body + _CRC.pack(extend_crc(0, body))

    def close(self) -> None:
        self._file.close()


def _decode(data: bytes) -> tuple[int, Position] | None:
    body = data[: _SLOT.size]
    if len(data) != _SLOT.size + _CRC.size or _CRC.unpack_from(data, _SLOT.size)[0] != extend_crc(
        0, body
    ):
        return None
    magic, sequence, segment, offset = _SLOT.unpack(body)
    return (sequence, Position(segment, offset)) if magic == _MAGIC else None
