"""The cache values of a backup, and the copy of them that a restore leaves on each lock node."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from dss.base.errors import CorruptData
from dss.server.storage.files import OsFiles
from dss.server.storage.manifest import MANIFEST_NAME, CachePart, decode_manifest, verified

CACHE_SEED_NAME: Final = "restore-cache"
_USED_NAME: Final = "wal/restore-cache.used"
"""Shows that any cache files are leftovers in a copy of the directory, and must not be sent again.
It is kept with the log, because a further restore needs a directory without a log.
"""


class SavedValue(msgspec.Struct, frozen=True, array_like=True):
    """A cache value in a backup. A cache file is a msgpack array of these."""

    key: str
    value: bytes
    content_type: str
    ttl_ms: int
    """The TTL that remained at `saved_unix_ms`, or 0 if the value never expires."""
    saved_unix_ms: int
    tags: tuple[str, ...] = ()


def decode_values(data: bytes) -> list[SavedValue]:
    """Decode a cache file, or raise CorruptData."""
    try:
        return msgspec.msgpack.decode(data, type=list[SavedValue])
    except msgspec.MsgspecError as error:
        raise CorruptData(f"the backup's cache values cannot be loaded: {error}") from error


class CacheSeed:
    """A backup's cache files in a lock node's data directory. All methods do blocking I/O."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._manifest_file = path / MANIFEST_NAME
        self.manifest = decode_manifest(self._manifest_file.read_bytes(), str(path))
        self.copied_unix_us = self._manifest_file.stat().st_mtime_ns // 1_000

    @classmethod
    def open(cls, data_dir: Path) -> CacheSeed | None:
        """Return the cache files that `dss restore` left in `data_dir`, or None."""
        path = data_dir / CACHE_SEED_NAME
        if (path / MANIFEST_NAME).exists() and not (data_dir / _USED_NAME).exists():
            return cls(path)
        shutil.rmtree(path, ignore_errors=True)
        return None

    def exists(self) -> bool:
        """Return False if the files have been deleted."""
        return self._manifest_file.exists()

    def read(self, part: CachePart) -> bytes:
        """Return a file's contents. Raise OSError or CorruptData if it is missing or damaged."""
        return verified(part, (self.path / part.file).read_bytes(), str(self.path))

    def remove(self) -> None:
        """Delete the files. The manifest goes first, so that a crash leaves no partial copy."""
        with suppress(OSError):  # The disk may be full.
            (self.path.parent / _USED_NAME).touch(0o600)
        if self.exists():
            self._manifest_file.unlink()
            OsFiles(str(self.path)).sync_dir()
        shutil.rmtree(self.path, ignore_errors=True)
