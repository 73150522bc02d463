"""Stores the payloads of waiting queue messages, in immutable files beside the snapshots.

A file covers a range of one partition's sequence numbers. It has the payload of every message in
that range that still existed when the file was written. Deleted messages never return, so the file
stays complete. It consists of pages, each with its own CRC32C, and ends with a table of the pages.
docs/internals/disk-format.md describes the format.

A file is written under a temporary name, synced and renamed, like a snapshot. All methods block.
`write`, `read_pages`, `verify` and `remove` may run in several threads at once.
"""

import contextlib
import re
import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Final

import msgspec

from dss.base import limits
from dss.base.errors import CorruptData, StorageFailed
from dss.base.limits import KIB
from dss.server.common import internal_limits
from dss.server.core.payloads import Payloads, split_payloads
from dss.server.storage.files import File, Files, remove_if_exists
from dss.server.storage.records import extend_crc

PAYLOAD_PAGE_BYTES: Final = 32 * KIB
"""A payload file is read and verified in pages of this size."""
PAYLOAD_PAGE_ITEMS_MAX: Final = 32
"""A page is decoded as a whole, and a fair queue often needs only one of its payloads."""
_MAGIC: Final = b"DSSPAY1\n"
_CRC: Final = struct.Struct("<I")
_TRAILER: Final = struct.Struct("<I8s")
"""The length of the page table, and the magic number."""
_GAP_BYTES: Final = 32 * limits.KIB
"""Reading this many unwanted bytes costs less than another system call."""
_NAME: Final = re.compile(r"([0-9]{10})-([0-9]{16})-([0-9]{16})-([0-9]+)\.pay")


class _Table(msgspec.Struct, frozen=True, array_like=True):
    after: int
    through: int
    lasts: list[int]
    """The highest sequence number in each page."""
    ends: list[int]
    """The offset at which each page ends."""


_encode = msgspec.msgpack.Encoder().encode
_decode_table = msgspec.msgpack.Decoder(_Table).decode
_decode_page = msgspec.msgpack.Decoder(Payloads).decode


class PayloadFile:
    """Describes the file for the sequence numbers above `after`, up to and including `through`.

    Attributes:
        generation: distinguishes a rewritten file from the older one with the same range.
        damaged: True once a read has failed.
        readers: the number of threads that are reading the file. It is not deleted before they end.
        checked_ms: when all pages were last known to be intact, on the engine's clock.
    """

    __slots__ = (
        "after", "checked_ms", "damaged", "ends", "generation", "group", "lasts", "readers", "size",
        "through",
    )  # fmt: skip

    def __init__(self, group: int, after: int, through: int, generation: int) -> None:
        self.group = group
        self.after = after
        self.through = through
        self.generation = generation
        # Until its table is read, the file counts as one page that fails its checksum.
        self.lasts, self.ends = array("q", (through,)), array("q", (0,))
        self.size = 0
        self.damaged = False
        self.readers = 0
        self.checked_ms: int | None = None

    @property
    def name(self) -> str:
        return file_name(self.group, self.after, self.through, self.generation)

    def page_after(self, sequence: int) -> int:
        """Return the number of the first page that has a sequence number above `sequence`."""
        return bisect_right(self.lasts, sequence)

    def page_start(self, page: int) -> int:
        return self.ends[page - 1] if page else 0


def file_name(group: int, after: int, through: int, generation: int = 0) -> str:
    return f"{group:010d}-{after:016d}-{through:016d}-{generation}.pay"


def _frame(group: int, data: bytes) -> bytes:
    return _CRC.pack(extend_crc(group, data)) + data


def _unframe(group: int, framed: bytes) -> bytes:
    data = framed[_CRC.size :]
    if framed[: _CRC.size] != _CRC.pack(extend_crc(group, data)) or not data:
        raise ValueError("checksum mismatch")
    return data


def encode_file(
    group: int,
    after: int,
    through: int,
    payloads: Payloads,
    page_bytes: int = PAYLOAD_PAGE_BYTES,
) -> Iterator[bytes]:
    """Yield the contents of the payload file for a range, one page at a time."""
    table, offset = _Table(after, through, [], []), 0
    for page in split_payloads(payloads.items(), page_bytes, PAYLOAD_PAGE_ITEMS_MAX):
        framed = _frame(group, _encode(page))
        offset += len(framed)
        table.lasts.append(next(reversed(page)))
        table.ends.append(offset)
        yield framed
    framed = _frame(group, _encode(table))
    yield framed + _TRAILER.pack(len(framed), _MAGIC)


def decode_file(group: int, data: bytes) -> tuple[int, int, Payloads]:
    """Verify the contents of a payload file, and return (after, through, payloads).

    Raises:
        ValueError: the contents are damaged.
    """
    start = len(data) - _TRAILER.size - _table_length(data[-_TRAILER.size :], len(data))
    table = _decode_table(_unframe(group, data[start : -_TRAILER.size]))
    payloads: Payloads = {}
    for begin, end in zip([0, *table.ends], table.ends, strict=False):
        payloads |= _decode_page(_unframe(group, data[begin:end]))
    return table.after, table.through, payloads


def _table_length(trailer: bytes, file_size: int) -> int:
    length, magic = _TRAILER.unpack(trailer.rjust(_TRAILER.size))
    if magic != _MAGIC or length > file_size - _TRAILER.size:
        raise ValueError("its page table is missing")
    return int(length)


class PayloadStore:
    """All payload files of one node. They share a directory with the snapshots.

    Attributes:
        page_bytes: the size of the pages of new files.
    """

    def __init__(self, files: Files) -> None:
        self.files = files
        self.page_bytes = PAYLOAD_PAGE_BYTES
        self._unopened: dict[int, list[PayloadFile]] = {}
        self.register(files.list())
        for group, found in self._unopened.items():
            self._unopened[group] = self._without_overlaps(found)

    def register(self, names: Iterable[str]) -> None:
        """Make files in the directory known to `open_group`. Other kinds of file are ignored."""
        for match in filter(None, map(_NAME.fullmatch, names)):
            file = PayloadFile(*map(int, match.groups()))
            self._unopened.setdefault(file.group, []).append(file)

    def _without_overlaps(self, files: list[PayloadFile]) -> list[PayloadFile]:
        """Delete or trim a group's files until no ranges overlap, and return the remaining files.

        A crash during a rewrite leaves the replaced files, and a copy of the directory can hold any
        file that was ever deleted. Generations restart, so they cannot tell which file is current.
        That does not matter: every file is complete for its range, so only the coverage must stay.
        """
        files = sorted(files, key=lambda file: (file.after, -file.through, -file.generation))
        for file in _overlapping(files):
            try:
                self._open_table(file)
            except ValueError:  # An interrupted copy must not displace an intact file.
                self.remove([file])
                files.remove(file)
            except OSError:
                continue  # `open_group` reports the file.
        generation = 1 + max((file.generation for file in files), default=0)
        kept: list[PayloadFile] = []
        for file in files:
            covered = kept[-1].through if kept else 0
            if file.after >= covered:
                kept.append(file)
                continue
            if file.through > covered:
                rest = PayloadFile(file.group, covered, file.through, generation)
                kept += self._copy_range(file, rest)
            self.remove([file])
        return kept

    def _copy_range(self, source: PayloadFile, target: PayloadFile) -> list[PayloadFile]:
        """Write `target` with the end of `source`, and return it unless `source` is damaged."""
        try:
            with contextlib.closing(self.files.open(source.name, create=False)) as opened:
                _, _, payloads = decode_file(source.group, opened.pread(opened.size(), 0))
            self.write(target, {n: data for n, data in payloads.items() if n > target.after})
        except ValueError:
            return []  # The node fetches the range from a replica, if it needs it.
        except OSError as error:
            raise StorageFailed(
                f"{self.files.where}/{source.name} cannot be rewritten: {error}. Check the disk "
                "(space, health), then restart the node"
            ) from error
        return [target]

    def open_group(self, group: int) -> list[PayloadFile]:
        """Return the files that a group had at startup, in sequence order."""
        files = sorted(self._unopened.pop(group, ()), key=lambda file: file.through)
        for file in files:
            try:
                self._open_table(file)
            except OSError, ValueError:
                file.damaged = True
        return files

    def _open_table(self, file: PayloadFile) -> None:
        with contextlib.closing(self.files.open(file.name, create=False)) as opened:
            _read_table(opened, file)

    def remove_group(self, group: int) -> None:
        """Delete any files of a group that is about to be created.

        They are left over from an earlier cluster, which used the same sequence numbers.
        """
        if group in self._unopened:
            self.remove(self._unopened.pop(group))
            self.files.sync_dir()

    def remove(self, files: Iterable[PayloadFile]) -> None:
        for file in files:
            remove_if_exists(self.files, file.name)

    def spare_bytes(self) -> int:
        """Return the free disk space beyond the reserve. The result may be negative."""
        total, free = self.files.space()
        return free - min(limits.DISK_RESERVE_BYTES, total // internal_limits.DISK_RESERVE_DIVISOR)

    def write(self, file: PayloadFile, payloads: Payloads) -> None:
        """Write `file` durably, and fill in its page table."""
        temporary = f"{file.name}.tmp"
        pages = encode_file(file.group, file.after, file.through, payloads, self.page_bytes)
        try:
            with contextlib.closing(self.files.open(temporary, create=True)) as opened:
                opened.truncate(0)
                offset = 0
                for data in _joined(pages):
                    opened.pwrite(data, offset)
                    offset += len(data)
                opened.datasync()
                _read_table(opened, file)
            self.files.rename(temporary, file.name)
            self.files.sync_dir()
        except OSError:
            for name in (temporary, file.name):
                remove_if_exists(self.files, name)
            raise

    def read_pages(
        self, file: PayloadFile, numbers: Sequence[int]
    ) -> Iterator[Payloads | CorruptData]:
        """Read and verify the pages with these ascending numbers. A bad page yields an error."""
        done = 0
        try:
            with contextlib.closing(self.files.open(file.name, create=False)) as opened:
                for nearby in _reads(file, numbers):
                    yield from self._read_nearby(opened, file, nearby)
                    done += len(nearby)
        except OSError as error:
            for number in numbers[done:]:
                yield self._damage(file, number, error.strerror or str(error))

    def _read_nearby(
        self, opened: File, file: PayloadFile, numbers: list[int]
    ) -> Iterator[Payloads | CorruptData]:
        start = file.page_start(numbers[0])
        try:
            data = opened.pread(file.ends[numbers[-1]] - start, start)
        except OSError as error:
            yield from [self._damage(file, numbers[0], error.strerror or str(error))] * len(numbers)
            return
        for number in numbers:
            framed = data[file.page_start(number) - start : file.ends[number] - start]
            try:
                page = _decode_page(_unframe(file.group, framed))
                if next(reversed(page), None) != file.lasts[number]:
                    raise ValueError("it holds a different page")
                yield page
            except ValueError as error:
                yield self._damage(file, number, str(error))

    def verify(self, file: PayloadFile) -> CorruptData | None:
        """Read the whole file, including its page table. Return the damage, if there is any."""
        try:
            with contextlib.closing(self.files.open(file.name, create=False)) as opened:
                decode_file(file.group, opened.pread(file.size, 0))
        except (OSError, ValueError) as error:
            return CorruptData(f"{self.files.where}/{file.name}: {error}")
        return None

    def _damage(self, file: PayloadFile, page: int, problem: str) -> CorruptData:
        where = f"{self.files.where}/{file.name} at byte {file.page_start(page)}"
        return CorruptData(f"{where}: {problem}")


def _overlapping(files: Sequence[PayloadFile]) -> list[PayloadFile]:
    """Return the files whose range overlaps another's. `files` must be ordered by `after`."""
    found = []
    covered = 0
    for file, following in zip_longest(files, files[1:]):
        if file.after < covered or (following and following.after < file.through):
            found.append(file)
        covered = max(covered, file.through)
    return found


def _reads(file: PayloadFile, numbers: Sequence[int]) -> list[list[int]]:
    """Group pages that are close to each other into reads of at most about 1 MiB."""
    reads: list[list[int]] = []
    start = end = 0
    for number in numbers:
        offset = file.page_start(number)
        if not reads or offset - end > _GAP_BYTES or file.ends[number] - start > limits.MIB:
            reads.append([])
            start = offset
        reads[-1].append(number)
        end = file.ends[number]
    return reads


def _read_table(opened: File, file: PayloadFile) -> None:
    file.size = size = opened.size()
    length = _table_length(opened.pread(_TRAILER.size, max(0, size - _TRAILER.size)), size)
    table = _decode_table(_unframe(file.group, opened.pread(length, size - _TRAILER.size - length)))
    if (table.after, table.through) != (file.after, file.through):
        raise ValueError("it holds a different range")
    file.lasts, file.ends = array("q", table.lasts), array("q", table.ends)


def _joined(pages: Iterable[bytes]) -> Iterator[bytes]:
    """Join pages into larger writes. A thread must regain the GIL after every system call."""
    batch: list[bytes] = []
    size = 0
    for page in pages:
        batch.append(page)
        size += len(page)
        if size >= limits.MIB:
            yield b"".join(batch)
            batch, size = [], 0
    if batch:
        yield b"".join(batch)
