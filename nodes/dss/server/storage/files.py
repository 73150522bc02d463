"""The file system interface of the storage layer, and its implementation for the real OS.

The interface lets the simulator run the real WAL and snapshot code on a faulty disk.

Callers rely on these POSIX guarantees: data is durable after `datasync`; the creation, renaming or
removal of a file is durable after `sync_dir`; and an open File survives a rename.

On Windows only `dss backup` uses this module, from one thread.
"""

import contextlib
import errno
import mmap
import os
import shutil
from typing import Final, Protocol

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
"""The errors of a write that may succeed once space has been freed."""
_ZEROS: Final = bytes(64 << 10)
"""The chunk with which `allocate` fills a file. Linux may cache each chunk as one folio, and scans
the whole folio for every later write and sync in it. Larger chunks would slow down WAL syncs.
"""
_READ_WRITE: Final = os.O_RDWR | getattr(os, "O_BINARY", 0)
"""Without O_BINARY, Windows translates line endings. Python sets close-on-exec by itself."""


class File(Protocol):
    """An open file, read and written at absolute offsets. Methods raise OSError on failure."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, continuing after short writes."""

    def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`. Fewer are returned only at the end of the file."""
        ...

    def view(self) -> memoryview:
        """Map the whole file read-only. The view stays valid after `close`."""
        ...

    def size(self) -> int: ...

    def allocate(self, size: int) -> None:
        """Preallocate, zero-fill and sync `size` bytes.

        Later writes within that range change no file system metadata, so they are cheaper to sync.
        """

    def datasync(self) -> None:
        """Make all written data durable, including the file's size if it has grown."""

    def truncate(self, size: int) -> None: ...

    def close(self) -> None: ...


class Files(Protocol):
    """A directory of files, without subdirectories."""

    @property
    def where(self) -> str:
        """The directory's path, for error messages."""
        ...

    def open(self, name: str, create: bool) -> File:
        """Open a file for reading and writing. If `create` is true, create it if it is missing."""
        ...

    def exists(self, name: str) -> bool: ...

    def list(self) -> list[str]:
        """Return the sorted file names."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename a file atomically, replacing `new` if it exists."""

    def remove(self, name: str) -> None: ...

    def sync_dir(self) -> None:
        """Make all earlier file creations, renames and removals in this directory durable."""

    def space(self) -> tuple[int, int]:
        """Return the total and the free bytes of the directory's file system."""
        ...


def _seek_and_write(fd: int, data: bytes | memoryview, offset: int, /) -> int:
    os.lseek(fd, offset, os.SEEK_SET)
    return os.write(fd, data)


def _seek_and_read(fd: int, size: int, offset: int, /) -> bytes:
    os.lseek(fd, offset, os.SEEK_SET)
    return os.read(fd, size)


_pwrite: Final = getattr(os, "pwrite", _seek_and_write)
_pread: Final = getattr(os, "pread", _seek_and_read)


class OsFile:
    """Implements File on an OS file descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def pwrite(self, data: bytes, offset: int) -> None:
        written = _pwrite(self._fd, data, offset)
        while written < len(data):
            written += _pwrite(self._fd, memoryview(data)[written:], offset + written)

    def pread(self, size: int, offset: int) -> bytes:
        data = _pread(self._fd, size, offset)
        if len(data) == size or not data:
            return data
        parts = [data]
        length = len(data)
        while length < size:
            data = _pread(self._fd, size - length, offset + length)
            if not data:
                break
            parts.append(data)
            length += len(data)
        return b"".join(parts)

    def view(self) -> memoryview:
        return memoryview(mmap.mmap(self._fd, 0, access=mmap.ACCESS_READ))

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def allocate(self, size: int) -> None:
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(self._fd, 0, size)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                    raise  # without fallocate support, the zero fill below allocates the space
        # On ext4 and xfs, posix_fallocate marks extents as "unwritten", so the first write to each
        # one changes metadata. Writing real zeros converts them to ordinary data blocks up front.
        for offset in range(0, size, len(_ZEROS)):
            self.pwrite(_ZEROS[: min(len(_ZEROS), size - offset)], offset)
        _sync(self._fd)

    def datasync(self) -> None:
        _datasync(self._fd)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)
"""F_FULLFSYNC on macOS, where a plain fsync may leave data in the drive's cache. None elsewhere."""
_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
"""The errors from file systems that do not support F_FULLFSYNC, such as network file systems."""


def _full_sync(fd: int) -> None:
    """Flush `fd` with F_FULLFSYNC, falling back to fsync if the file system lacks support."""
    assert _FULL_SYNC is not None
    try:
        fcntl.fcntl(fd, _FULL_SYNC)
    except OSError as error:
        if error.errno not in _NO_FULL_SYNC:
            raise
        os.fsync(fd)


_sync: Final = os.fsync if _FULL_SYNC is None else _full_sync
_datasync: Final = getattr(os, "fdatasync", os.fsync) if _FULL_SYNC is None else _full_sync


class OsFiles:
    """Implements Files on an existing directory. Names with a path separator are rejected."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = os.fspath(path)
        if not os.path.isdir(self._path):
            raise NotADirectoryError(self._path)

    @property
    def where(self) -> str:
        return self._path

    def _full(self, name: str) -> str:
        if os.path.basename(name) != name or name in ("", ".", ".."):
            raise ValueError(f"not a flat file name: {name!r}")
        return os.path.join(self._path, name)

    def open(self, name: str, create: bool) -> File:
        flags = _READ_WRITE | (os.O_CREAT if create else 0)
        return OsFile(os.open(self._full(name), flags, 0o600))

    def exists(self, name: str) -> bool:
        return os.path.exists(self._full(name))

    def list(self) -> list[str]:
        with os.scandir(self._path) as entries:
            return sorted(entry.name for entry in entries if entry.is_file(follow_symlinks=False))

    def rename(self, old: str, new: str) -> None:
        os.replace(self._full(old), self._full(new))

    def remove(self, name: str) -> None:
        os.remove(self._full(name))

    def sync_dir(self) -> None:
        if not hasattr(os, "O_DIRECTORY"):
            return  # Windows cannot open a directory
        fd = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            _sync(fd)
        finally:
            os.close(fd)

    def space(self) -> tuple[int, int]:
        total, _, free = shutil.disk_usage(self._path)
        return total, free


class _ReadOnlyFile(OsFile):
    def pwrite(self, data: bytes, offset: int) -> None:
        """Discard the write."""

    def allocate(self, size: int) -> None:
        """Discard the write."""

    def datasync(self) -> None:
        """Do nothing, because nothing was written."""


class ReadOnlyFiles(OsFiles):
    """Discards the repairs that opening a log or a snapshot store makes."""

    def open(self, name: str, create: bool) -> File:
        path = os.devnull if create and not self.exists(name) else self._full(name)
        return _ReadOnlyFile(os.open(path, os.O_RDONLY))

    def remove(self, name: str) -> None:
        """Keep the file."""


def remove_if_exists(files: Files, name: str) -> None:
    """Remove the file `name` if it exists."""
    with contextlib.suppress(FileNotFoundError):
        files.remove(name)
