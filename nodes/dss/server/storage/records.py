"""Record framing and checksums for the write-ahead log.

    u32 length (of type + payload) | u32 CRC32C | u8 type | payload          little endian

The CRC covers the type and the payload. It is *chained*: each record's CRC is seeded with the CRC
of the previous record, and the first record's CRC is seeded with a constant. A segment's first
record contains the segment's number and salt, so every later CRC depends on them. As a result,
stale records in a recycled segment fail their checksum, and a lost, duplicated or reordered record
breaks the chain.

A length of zero marks the end of the records (docs/internals/disk-format.md).
"""

import functools
import logging
import struct
from collections.abc import Callable
from typing import Final, NamedTuple

import google_crc32c

log = logging.getLogger("dss.storage.records")

_HEAD: Final = struct.Struct("<IIB")
_LENGTH_CRC: Final = struct.Struct("<II")
HEAD_BYTES: Final = _HEAD.size
TERMINATOR: Final = bytes(_LENGTH_CRC.size)
"""Written after the last record, so that a reader can tell a clean end from a torn write."""
FIRST_SEED: Final = 0x44535357
"""The CRC seed of a segment's first record ("DSSW"). It is nonzero so that zeros fail the CRC."""
_KIND_BYTES: Final = [bytes([kind]) for kind in range(256)]

extend_crc: Callable[[int, bytes], int] = google_crc32c.extend
"""`extend_crc(seed, data)` continues a CRC32C over `data`, which must be bytes, not a view."""


@functools.cache
def warn_if_slow() -> None:
    """Log a warning, once, if google-crc32c is using its slow pure Python implementation."""
    if getattr(google_crc32c, "implementation", "c") == "python":
        log.warning(
            "google-crc32c was installed without its C extension: log and snapshot checksums"
            " are about 500 times slower. Install a binary wheel (pip install --force-reinstall"
            " --only-binary :all: google-crc32c), or use a version of Python that has one"
        )


class Record(NamedTuple):
    """A WAL record that passed its checksum."""

    kind: int
    payload: bytes
    offset: int


def frame(seed: int, kind: int, payload: bytes) -> tuple[bytes, int]:
    """Return the header for a record with `payload`, and the CRC seed for the next record."""
    crc = extend_crc(extend_crc(seed, _KIND_BYTES[kind]), payload)
    return _HEAD.pack(len(payload) + 1, crc, kind), crc


class Reader:
    """Iterates over the records of a WAL segment that has been read into memory.

    Attributes:
        offset: the start of the next record. After `next` returns None, this is where the valid
            records end.
        seed: the initial CRC value for a record at `offset`.
        problem: why reading stopped, or "" if it reached the end-of-records marker or the exact end
            of the data.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.offset = 0
        self.seed = FIRST_SEED
        self.problem = ""

    def next(self) -> Record | None:
        """Return the next record, or None if no valid record follows."""
        data, at = self._data, self.offset
        if at + len(TERMINATOR) > len(data):
            self.problem = "" if at == len(data) else "truncated inside a record header"
            return None
        length, crc = _LENGTH_CRC.unpack_from(data, at)
        if length == 0:
            self.problem = "" if crc == 0 else "length 0 with a checksum"
            return None
        start = at + len(TERMINATOR)
        end = start + length
        if end > len(data):
            self.problem = f"a record of {length} bytes does not fit into the segment"
            return None
        body = data[start:end]
        if extend_crc(self.seed, body) != crc:
            self.problem = "checksum mismatch"
            return None
        self.offset, self.seed = end, crc
        return Record(body[0], body[1:], at)
