"""WAL segment files: naming, preallocation, reuse, and the preamble that starts each segment.

The preamble is a header followed by one checkpoint record per Raft group, which holds the group's
term, vote and log metadata.
"""

import itertools
import re
from collections.abc import Sequence
from typing import Final

import msgspec

from dss.server.storage.files import File, Files, remove_if_exists
from dss.server.storage.group_logs import Checkpoint
from dss.server.storage.records import FIRST_SEED, TERMINATOR, frame

MAGIC: Final = "DSS WAL"
FORMAT_VERSION: Final = 2
FORMAT_WITH_RESETS: Final = 3
FORMATS_READ: Final = (1, FORMAT_VERSION, FORMAT_WITH_RESETS)
"""The WAL segment formats that this release can read.

Version 2 added records of fsync progress (SYNCED), and version 3 added records that clear a Raft
group (RESET). The WAL stays at version 2 until it needs a RESET record, so that a downgrade remains
possible. A segment's version never changes.
"""

HEADER: Final = 1
CHECKPOINT: Final = 2
CREATE: Final = 3
STATE: Final = 4
APPEND: Final = 5
SNAPSHOT: Final = 6
SYNCED: Final = 7
RESET: Final = 8

_SEGMENT: Final = re.compile(r"([0-9]{16})\.wal")
_SPARE: Final = re.compile(r"spare-([0-9]{8})\.free")
_TMP_SUFFIX: Final = ".tmp"


class Header(msgspec.Struct, frozen=True, array_like=True):
    """The first record of every segment.

    Attributes:
        previous_end: the offset at which the previous segment's records end; 0 if there is none.
        previous_crc: the CRC of that segment's last record, which links the two segments.
        groups: how many checkpoint records (one Raft group's metadata each) follow this header.
        recycled: True if the file held an older segment, so stale bytes may follow the records.
    """

    magic: str
    version: int
    segment: int
    salt: int
    previous_end: int
    previous_crc: int
    groups: int
    recycled: bool


def segment_name(number: int) -> str:
    return f"{number:016d}.wal"


def segment_number(name: str) -> int | None:
    match = _SEGMENT.fullmatch(name)
    return int(match[1]) if match else None


def salt_of(number: int) -> int:
    """Return the salt that makes a WAL segment's checksums differ from other segments'.

    Multiplying the segment number by an odd factor is a bijection modulo 2**32, so 2**32
    consecutive segments get distinct salts. The salt need not be random, because segment numbers
    are never reused. Avoiding randomness keeps the simulator deterministic.
    """
    return (number * 0x9E3779B1 + 0x7F4A7C15) & 0xFFFFFFFF


def encode_preamble(
    number: int,
    previous_end: int,
    previous_crc: int,
    recycled: bool,
    checkpoints: Sequence[Checkpoint],
    version: int,
) -> tuple[bytes, int, int]:
    """Encode the start of a new WAL segment: a header, then each Raft group's metadata checkpoint.

    Return (data, length, seed). `data` ends with the end-of-records marker, which `length` does not
    count. `seed` is the initial CRC value for the next record.
    """
    encode = msgspec.msgpack.encode
    header = Header(
        MAGIC,
        version,
        number,
        salt_of(number),
        previous_end,
        previous_crc,
        len(checkpoints),
        recycled,
    )
    parts: list[bytes] = []
    seed = FIRST_SEED
    bodies = [
        (HEADER, encode(header)),
        *((CHECKPOINT, encode(checkpoint)) for checkpoint in checkpoints),
    ]
    for kind, payload in bodies:
        head, seed = frame(seed, kind, payload)
        parts += (head, payload)
    length = sum(map(len, parts))
    return b"".join([*parts, TERMINATOR]), length, seed


class SparePool:
    """A pool of preallocated files for future WAL segments, either new or reclaimed.

    `prepare` may run in another thread concurrently with the other methods: `list.append` and
    `list.pop` are atomic, and all file names come from one counter.
    """

    def __init__(self, files: Files, segment_bytes: int, spares_max: int) -> None:
        self._files = files
        self._segment_bytes = segment_bytes
        self._spares_max = spares_max
        self._names: list[str] = []
        self._zeroed: dict[str, bool] = {}
        """The spare segment files that this process created, which contain only zeros."""
        highest = 0
        for name in files.list():
            match = _SPARE.fullmatch(name)
            if name.endswith(_TMP_SUFFIX):
                remove_if_exists(files, name)
            elif match:
                highest = max(highest, int(match[1]))
                self._adopt(name)
        self._counter = itertools.count(highest + 1)

    def _adopt(self, name: str) -> None:
        file = self._files.open(name, create=False)
        size = file.size()
        file.close()
        if size == self._segment_bytes and len(self._names) < self._spares_max:
            self._names.append(name)
        else:
            remove_if_exists(self._files, name)

    def __len__(self) -> int:
        return len(self._names)

    def prepare(self) -> None:
        """Create, zero-fill and sync a file for a future WAL segment, unless the pool has one."""
        if not self._names:
            name = self._create(self._segment_bytes)
            self._zeroed[name] = True
            self._names.append(name)

    def release(self) -> None:
        """Delete one spare file, if there is any."""
        if self._names:
            name = self._names.pop()
            self._zeroed.pop(name, None)
            remove_if_exists(self._files, name)

    def _create(self, size: int) -> str:
        number = next(self._counter)
        name = f"spare-{number:08d}.free"
        tmp = name + _TMP_SUFFIX
        try:
            file = self._files.open(tmp, create=True)
            try:
                file.allocate(size)
            finally:
                file.close()
            self._files.rename(tmp, name)
        except OSError:
            remove_if_exists(self._files, tmp)
            raise
        self._files.sync_dir()
        return name

    def take(self, size: int) -> tuple[str, bool]:
        """Take a spare segment file of at least `size` bytes, creating one if needed.

        Return its name, and True if it may contain data from an older segment.
        """
        if size > self._segment_bytes:
            return self._create(size), False
        try:
            name = self._names.pop()
        except IndexError:
            return self._create(self._segment_bytes), False
        return name, name not in self._zeroed

    def activate(self, name: str, number: int, content: bytes) -> File:
        """Turn the spare file `name` into segment `number`, starting with `content`, and open it.

        The content is synced before the file is renamed, and the rename is synced before any
        further write. A file that has a segment's name therefore always starts with the complete
        `content`: the header and the Raft groups' metadata.
        """
        self._zeroed.pop(name, None)
        file = self._files.open(name, create=False)
        file.pwrite(content, 0)
        file.datasync()
        self._files.rename(name, segment_name(number))
        self._files.sync_dir()
        return file

    def recycle(self, number: int, size: int) -> None:
        """Keep the file of the obsolete WAL segment `number` for reuse, or delete it if not needed.

        A kept file is renamed, and the directory is synced before the file can be reused. Otherwise
        a crash could undo the rename, and leave new data under the old segment's name.
        """
        name = segment_name(number)
        if size == self._segment_bytes and len(self._names) < self._spares_max:
            spare = f"spare-{next(self._counter):08d}.free"
            self._files.rename(name, spare)
            self._files.sync_dir()
            self._names.append(spare)
        else:
            self._files.remove(name)
            self._files.sync_dir()
