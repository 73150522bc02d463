"""The operating system's files behind a protocol, so that the simulator can put a faulty disk
under the real WAL, snapshot and identity code.

Durability rules that callers rely on (POSIX on Linux): data is durable after `datasync`; a
created, renamed or removed name is durable after `sync_dir`; an open File survives a rename.

On Windows only `dss backup` uses this module, from one thread.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from typing import Final, Protocol

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

_ZEROS: Final = bytes(1 << 20)
_READ_WRITE: Final = os.O_RDWR | getattr(os, "O_BINARY", 0)
"""Without O_BINARY, Windows translates line endings. Python sets close-on-exec by itself."""


class File(Protocol):
    """One open file, read and written at absolute offsets. Errors are OSError."""

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data`; a short write is continued, never reported."""

    def pread(self, size: int, offset: int) -> bytes:
        """At most `size` bytes; fewer only at the end of the file."""
        ...

    def view(self) -> memoryview:
        """Map the whole file read-only. The view stays valid after `close`."""
        ...

    def size(self) -> int: ...

    def allocate(self, size: int) -> None:
        """Reserve and zero `size` bytes, durably: later overwrites need no metadata."""

    def datasync(self) -> None:
        """All written data (and the size, if it grew) is durable when this returns."""

    def truncate(self, size: int) -> None: ...

    def close(self) -> None: ...


class Files(Protocol):
    """One flat directory."""

    @property
    def where(self) -> str:
        """The directory as a person would type it: for messages."""
        ...

    def open(self, name: str, create: bool) -> File:
        """Open for reading and writing. `create` makes it, empty, when it is not there."""
        ...

    def exists(self, name: str) -> bool: ...

    def list(self) -> list[str]:
        """The names, sorted."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Atomic; replaces `new` if it exists."""

    def remove(self, name: str) -> None: ...

    def sync_dir(self) -> None:
        """Names created, renamed and removed before are durable when this returns."""


def _pwrite(fd: int, data: bytes | memoryview, offset: int) -> int:
    if hasattr(os, "pwrite"):
        return os.pwrite(fd, data, offset)
    os.lseek(fd, offset, os.SEEK_SET)
    return os.write(fd, data)


def _pread(fd: int, size: int, offset: int) -> bytes:
    if hasattr(os, "pread"):
        return os.pread(fd, size, offset)
    os.lseek(fd, offset, os.SEEK_SET)
    return os.read(fd, size)


class OsFile:
    """A File on a file descriptor."""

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
        held = len(data)
        while held < size:
            data = _pread(self._fd, size - held, offset + held)
            if not data:
                break
            parts.append(data)
            held += len(data)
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
                    raise  # some file systems cannot reserve; the zeros below do it there
        # posix_fallocate leaves extents marked "unwritten" on ext4 and xfs; the first write into
        # one is a metadata change. Real zeros turn them into plain data blocks once and for all.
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
"""macOS alone has it, and needs it: its fsync may leave the data in the drive's own cache."""
_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
"""What a file system (a network's) says that does not know it."""


def _full_sync(fd: int) -> None:
    """fsync as macOS means it for databases; any error of the disk is raised."""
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
    """Files of one existing directory. Names are flat: a separator in a name is refused."""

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


def remove_if_there(files: Files, name: str) -> None:
    """Remove `name`; not being there is fine."""
    with contextlib.suppress(FileNotFoundError):
        files.remove(name)
