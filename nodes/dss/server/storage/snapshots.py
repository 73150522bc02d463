"""Stores state machine snapshots, one file per (group, index).

A snapshot is written under a temporary name, synced and renamed, and then the directory is synced.
A file with its final name is therefore complete. Each 64 KiB block has its own CRC32C, so a chunk
can be verified and sent to a follower without reading the rest. docs/internals/disk-format.md
describes the format.

`save` may run in another thread concurrently with the other methods.
"""

import re
import struct
from collections.abc import Sequence
from typing import Final, NoReturn

import msgspec

from dss.base import limits
from dss.base.errors import ConfigProblem, CorruptData, Invalid
from dss.base.limits import KIB
from dss.server.core.raft.messages import Configuration
from dss.server.storage.advice import IF_COPY, IF_LOST
from dss.server.storage.files import File, Files, remove_if_exists
from dss.server.storage.records import extend_crc

SNAPSHOT_BLOCK_BYTES: Final = 64 * KIB
"""Each snapshot block has its own checksum, so a chunk can be verified without reading the whole
file.
"""
_MAGIC: Final = b"DSSSNAP\n"
_FORMAT_VERSION: Final = 1
_PREFIX: Final = struct.Struct("<8sII")
_U32: Final = struct.Struct("<I")
_NAME: Final = re.compile(r"([0-9]{10})-([0-9]{16})\.snap")
_BLOCK: Final = SNAPSHOT_BLOCK_BYTES
_HEADER_BYTES_MAX: Final = limits.MIB


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """The header of a snapshot file. `size` is the length of the snapshot's data in bytes."""

    group: int
    index: int
    term: int
    log_ms: int
    configuration: Configuration
    size: int
    version: int = _FORMAT_VERSION
    block_bytes: int = _BLOCK


class _Layout(msgspec.Struct, frozen=True):
    """The verified header and block checksums of a snapshot file."""

    meta: SnapshotMeta
    start: int
    seed: int
    sums: tuple[int, ...]
    checksum: int


_decode_meta = msgspec.msgpack.Decoder(SnapshotMeta)


def _name(group: int, index: int) -> str:
    return f"{group:010d}-{index:016d}.snap"


class SnapshotReceiver:
    """Writes the chunks of a snapshot, in order, to a temporary file.

    Attributes:
        identity: the announced (index, term, size, checksum). All chunks must belong to a
            snapshot with this identity.
        received: the number of bytes written so far, which is the next expected offset.
    """

    def __init__(
        self, store: SnapshotStore, meta: SnapshotMeta, tmp: str, checksum: int = 0
    ) -> None:
        self.identity = (meta.index, meta.term, meta.size, checksum)
        self.received = 0
        self._store = store
        self._meta = meta
        self._tmp = tmp
        header = msgspec.msgpack.encode(meta)
        self._seed = extend_crc(0, header)
        self._start = _PREFIX.size + len(header)
        self._sums: list[int] = []
        self._file: File = store.files.open(tmp, create=True)
        self._file.truncate(0)
        try:
            self._file.pwrite(_PREFIX.pack(_MAGIC, len(header), self._seed) + header, 0)
        except OSError:
            self._file.close()
            raise

    def write_chunk(self, offset: int, data: bytes) -> int:
        """Append `data` if `offset` is the expected one, and return the next expected offset.

        A chunk at any other offset is ignored. The result tells the sender where to resume.

        Raises:
            Invalid: the chunk extends past the announced size.
        """
        if offset != self.received:
            return self.received
        if offset + len(data) > self._meta.size:
            raise Invalid(
                f"snapshot chunk at {offset} extends past the announced {self._meta.size} bytes"
            )
        self._file.pwrite(data, self._start + offset)
        at = 0
        while at < len(data):
            filled = (offset + at) % _BLOCK
            if filled == 0:
                self._sums.append(_block_seed(self._seed, len(self._sums)))
            piece = data[at : at + _BLOCK - filled]
            self._sums[-1] = extend_crc(self._sums[-1], piece)
            at += len(piece)
        self.received += len(data)
        return self.received

    def finish(self) -> None:
        """Sync the completed snapshot and add it to the store.

        Raises:
            Invalid: some bytes have not been received.
        """
        meta = self._meta
        if self.received != meta.size:
            raise Invalid(f"snapshot has {self.received} of {meta.size} bytes")
        table = b"".join(map(_U32.pack, self._sums))
        self._file.pwrite(table + _U32.pack(extend_crc(self._seed, table)), self._start + meta.size)
        self._file.datasync()
        self._file.close()
        self._store.adopt(self._tmp, meta)

    def abandon(self) -> None:
        """Discard the partial snapshot and delete its temporary file."""
        self._file.close()
        remove_if_exists(self._store.files, self._tmp)


class SnapshotStore:
    """All snapshots of one node, in one directory."""

    def __init__(self, files: Files) -> None:
        self.files = files
        self._layouts: dict[str, _Layout] = {}
        self._known: dict[int, dict[int, None]] = {}
        """The indexes of each group's snapshot files, cached to avoid system calls."""
        for name in files.list():
            match = _NAME.fullmatch(name)
            if name.endswith(".tmp"):
                remove_if_exists(files, name)
            elif match:
                self._known.setdefault(int(match[1]), {})[int(match[2])] = None
        # A killed process may have left directory changes that are not on disk yet.
        files.sync_dir()

    # --- writing ------------------------------------------------------------------------------

    def save(
        self,
        group: int,
        index: int,
        term: int,
        log_ms: int,
        configuration: Configuration,
        pieces: Sequence[bytes],
    ) -> None:
        """Write a snapshot durably. This blocks, so run it in a thread if the snapshot is large."""
        size = sum(map(len, pieces))
        if size > limits.SNAPSHOT_BYTES_MAX:
            raise Invalid(_too_large(size))
        meta = SnapshotMeta(group, index, term, log_ms, configuration, size)
        writer = SnapshotReceiver(self, meta, f"save-{group}.tmp")
        try:
            for piece in pieces:
                for at in range(0, len(piece), limits.MIB):
                    writer.write_chunk(writer.received, piece[at : at + limits.MIB])
            writer.finish()
        except OSError:
            writer.abandon()
            raise

    def begin_receive(
        self,
        group: int,
        index: int,
        term: int,
        log_ms: int,
        configuration: Configuration,
        size: int,
        checksum: int = 0,
    ) -> SnapshotReceiver:
        """Start receiving a snapshot of `size` bytes. A group can receive only one at a time."""
        if not 0 <= size <= limits.SNAPSHOT_BYTES_MAX:
            raise Invalid(_too_large(size))
        meta = SnapshotMeta(group, index, term, log_ms, configuration, size)
        return SnapshotReceiver(self, meta, f"receive-{group}.tmp", checksum)

    def adopt(self, tmp: str, meta: SnapshotMeta) -> None:
        """Add the synced temporary file `tmp` to the store, as the snapshot that `meta` describes.

        If the store already has an intact copy of that snapshot, delete `tmp` instead.
        """
        name = _name(meta.group, meta.index)
        if self.files.exists(name) and self._is_intact(meta.group, meta.index):
            remove_if_exists(self.files, tmp)
        else:
            self._layouts.pop(name, None)
            self.files.rename(tmp, name)
        self.files.sync_dir()
        self._known.setdefault(meta.group, {})[meta.index] = None

    def prune(self, group: int, keep_index: int) -> int:
        """Delete the group's snapshots older than `keep_index`, and return how many there were.

        Call this only after the WAL's record of the snapshot at `keep_index` is durable
        (`Wal.durable_snapshot`), because recovery loads the snapshot that the WAL refers to.
        """
        return self._remove(group, [i for i in self._indexes(group) if i < keep_index])

    def prune_newer(self, group: int, index: int, keep_index: int = 0) -> int:
        """Delete the group's snapshots after `index`, except `keep_index`, and return how many.

        The WAL must not refer to any of them.
        """
        return self._remove(group, [i for i in self._indexes(group) if index < i != keep_index])

    def _remove(self, group: int, old: Sequence[int]) -> int:
        for index in old:
            self._layouts.pop(_name(group, index), None)
            del self._known[group][index]
            remove_if_exists(self.files, _name(group, index))
        return len(old)

    # --- reading ------------------------------------------------------------------------------

    def latest(self, group: int) -> SnapshotMeta | None:
        """Return the metadata of the group's newest snapshot, or None if it has none."""
        indexes = self._indexes(group)
        return self._layout(group, indexes[-1]).meta if indexes else None

    def meta(self, group: int, index: int) -> SnapshotMeta | None:
        """Return the metadata of the group's snapshot at `index`, or None if it does not exist."""
        return self._layout(group, index).meta if index in self._indexes(group) else None

    def checksum(self, group: int, index: int) -> int:
        """Return a checksum of the whole snapshot at `index`, covering its header and its data.

        Raises:
            CorruptData: the snapshot is damaged or missing.
        """
        return self._layout(group, index).checksum

    def load(self, group: int, index: int) -> memoryview:
        """Verify a snapshot and return its data as a memory-mapped view, without copying it.

        Raises:
            CorruptData: the snapshot is damaged or missing.
        """
        layout = self._verified(group, index)
        file = self.files.open(_name(group, index), create=False)
        try:
            return file.view()[layout.start : layout.start + layout.meta.size]
        finally:
            file.close()

    def _verified(self, group: int, index: int) -> _Layout:
        """Verify every block of a snapshot file, and return its header and block checksums.

        This uses ordinary reads instead of mmap, so that an I/O error raises an exception instead
        of killing the process with SIGBUS.
        """
        layout = self._layout(group, index)
        size = layout.meta.size
        for first in range(0, size, limits.MIB):
            self._blocks(layout, first, min(first + limits.MIB, size))
        return layout

    def read(self, group: int, index: int, offset: int, size: int) -> tuple[bytes, int]:
        """Return up to `size` verified bytes at `offset`, and the snapshot's total size.

        Raises:
            CorruptData: the snapshot is damaged or missing.
        """
        layout = self._layout(group, index)
        total = layout.meta.size
        end = min(offset + size, total)
        if not 0 <= offset <= end:
            return b"", total
        first = offset - offset % _BLOCK
        last = min(-(-end // _BLOCK) * _BLOCK, total)
        data = self._blocks(layout, first, last)
        return data[offset - first : end - first], total

    def _indexes(self, group: int) -> list[int]:
        return sorted(self._known.get(group, ()))

    def _is_intact(self, group: int, index: int) -> bool:
        try:
            self._verified(group, index)
        except CorruptData:
            return False
        return True

    def _blocks(self, layout: _Layout, first: int, last: int) -> bytes:
        """Read and verify the bytes from `first` to `last`, which must be block boundaries."""
        meta = layout.meta
        name = _name(meta.group, meta.index)
        file = self.files.open(name, create=False)
        try:
            data = file.pread(last - first, layout.start + first)
        finally:
            file.close()
        if len(data) != last - first:
            self._refuse(meta.group, name, layout.start + first + len(data), "truncated")
        for at in range(0, len(data), _BLOCK):
            number = (first + at) // _BLOCK
            found = extend_crc(_block_seed(layout.seed, number), data[at : at + _BLOCK])
            if found != layout.sums[number]:
                where = layout.start + first + at
                self._refuse(meta.group, name, where, f"checksum mismatch in block {number}")
        return data

    def _layout(self, group: int, index: int) -> _Layout:
        name = _name(group, index)
        layout = self._layouts.get(name)
        if layout is None:
            try:
                file = self.files.open(name, create=False)
            except FileNotFoundError:
                self._refuse(group, name, 0, "the file is missing")
            try:
                layout = self._read_layout(file, group, index)
            finally:
                file.close()
            self._layouts[name] = layout
        return layout

    def _read_layout(self, file: File, group: int, index: int) -> _Layout:
        name = _name(group, index)
        prefix = file.pread(_PREFIX.size, 0)
        if len(prefix) < _PREFIX.size:
            self._refuse(group, name, 0, "truncated inside its header")
        magic, length, seed = _PREFIX.unpack(prefix)
        if magic != _MAGIC or length > _HEADER_BYTES_MAX:
            self._refuse(group, name, 0, "its header is damaged")
        header = file.pread(length, _PREFIX.size)
        if len(header) != length or extend_crc(0, header) != seed:
            self._refuse(group, name, _PREFIX.size, "its header is damaged (checksum mismatch)")
        try:
            meta = _decode_meta.decode(header)
        except msgspec.MsgspecError as error:
            self._refuse(group, name, _PREFIX.size, f"its header cannot be decoded: {error}")
        if meta.version != _FORMAT_VERSION or meta.block_bytes != _BLOCK:
            raise ConfigProblem(
                f"{self.files.where}/{name}: snapshot format {meta.version}, this version of DSS"
                f" reads {_FORMAT_VERSION}: start the version that wrote it"
            )
        if (meta.group, meta.index) != (group, index):
            self._refuse(group, name, _PREFIX.size, "it contains a different snapshot")
        start = _PREFIX.size + length
        blocks = -(-meta.size // _BLOCK)
        table = file.pread(blocks * _U32.size + _U32.size, start + meta.size)
        sums = table[:-4]
        if len(table) != (blocks + 1) * _U32.size or _U32.unpack(table[-4:])[0] != extend_crc(
            seed, sums
        ):
            self._refuse(group, name, start + meta.size, "its block table is damaged")
        checksum = extend_crc(seed, sums)
        return _Layout(meta, start, seed, struct.unpack(f"<{blocks}I", sums), checksum)

    def _refuse(self, group: int, name: str, offset: int, problem: str) -> NoReturn:
        raise CorruptData(
            f"{self.files.where}/{name} at byte {offset} (group {group}): {problem}. "
            f"{IF_COPY} {IF_LOST}"
        )


def _block_seed(seed: int, number: int) -> int:
    """Return a block's initial CRC value, which makes a misplaced block fail its checksum."""
    return extend_crc(seed, _U32.pack(number))


def _too_large(size: int) -> str:
    return f"a snapshot of {size} bytes exceeds the limit of {limits.SNAPSHOT_BYTES_MAX}"
