"""The storage interface for backups, and its implementation for local folders."""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from dss.base.errors import ConfigProblem, Invalid, StorageFailed
from dss.base.redaction import redact_url, scrubbed
from dss.server.storage.files import OsFiles


class Location(Protocol):
    """A folder or an S3 prefix, which need not exist yet. I/O errors raise StorageFailed."""

    address: str

    def child(self, name: str) -> Location: ...

    def list_folders(self) -> list[str]:
        """Return the names of the direct subfolders, sorted."""

    def file_sizes(self) -> dict[str, int]:
        """Return the size in bytes of each file, by name."""

    def read(self, name: str) -> bytes | None:
        """Return a file's contents, or None if the file does not exist."""

    def write(self, name: str, data: bytes) -> None:
        """Write a file atomically. The file is durable when this method returns."""

    def remove(self, names: Iterable[str]) -> None:
        """Delete the named files in the given order, and leave any other files in place."""


@scrubbed
def open_location(text: str, environ: Mapping[str, str]) -> Location:
    """Return the Location for a local path or an `s3://bucket/prefix` URL.

    Raises:
        Invalid: `text` is neither.
        ConfigProblem: S3 support is not installed or not configured.
    """
    if text.startswith("s3://"):
        if re.match(r"s3://[^/]*:.*@", text):
            raise Invalid(
                f"{redact_url(text)}: put the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, "
                "not in the URL"
            )
        try:
            from dss.server.backup.s3 import open_bucket
        except ModuleNotFoundError as error:
            raise ConfigProblem(
                f"{text}: S3 needs botocore, which is not installed here: pip install botocore"
            ) from error
        return open_bucket(text, environ)
    if not text or "://" in text:
        raise Invalid(f"expected a folder or s3://bucket/prefix, got {text!r}")
    return Folder(Path(text).absolute())


class Folder:
    """A Location on the local file system. New folders are private to their owner."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.address = str(path)

    def child(self, name: str) -> Folder:
        return Folder(self._path / name)

    def list_folders(self) -> list[str]:
        with file_errors(self._path):
            found = self._path.glob("*")
            return sorted(each.name for each in found if each.is_dir() and not each.is_symlink())

    def file_sizes(self) -> dict[str, int]:
        with file_errors(self._path):
            found = self._path.glob("*")
            return {each.name: each.stat().st_size for each in found if each.is_file()}

    def read(self, name: str) -> bytes | None:
        with file_errors(self._path / name), contextlib.suppress(FileNotFoundError):
            return (self._path / name).read_bytes()
        return None

    def write(self, name: str, data: bytes) -> None:
        temporary = self._path / f"{name}.tmp"
        with file_errors(self._path / name):
            _make_dirs(self._path)
            files = OsFiles(self.address)
            try:
                with contextlib.closing(files.open(temporary.name, create=True)) as file:
                    file.truncate(0)
                    file.pwrite(data, 0)
                    file.datasync()
                _evict_page_cache(temporary)
                files.rename(temporary.name, name)
            finally:
                temporary.unlink(missing_ok=True)
            files.sync_dir()

    def remove(self, names: Iterable[str]) -> None:
        with file_errors(self._path), contextlib.suppress(FileNotFoundError):
            for name in names:
                (self._path / name).unlink(missing_ok=True)
            if not any(self._path.iterdir()):
                self._path.rmdir()


@contextlib.contextmanager
def file_errors(path: Path) -> Iterator[None]:
    """Convert an OSError in the `with` block to StorageFailed, naming `path` and the user id."""
    try:
        yield
    except OSError as error:
        user = f" (as uid {os.getuid()})" if hasattr(os, "getuid") else ""
        raise StorageFailed(f"{path}: {error.strerror or error}{user}") from error


def _make_dirs(path: Path) -> None:
    """Create a directory and its missing parents, and fsync each new directory entry."""
    if not path.is_dir():
        _make_dirs(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        OsFiles(str(path.parent)).sync_dir()


def _evict_page_cache(path: Path) -> None:
    """Evict a file from the page cache, so that verification reads it from the disk."""
    if hasattr(os, "posix_fadvise"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
