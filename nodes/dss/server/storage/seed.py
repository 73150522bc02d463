"""The seed: a backup that `dss restore` has copied into a node's data directory.

The node keeps the seed until it has bootstrapped its Raft groups from it. A seed is not Raft state,
and does not make the node a member of any group (consensus/seeding.py).
"""

import contextlib
import shutil
from pathlib import Path
from typing import Final

from dss.base.errors import ConfigProblem
from dss.server.storage.files import OsFiles
from dss.server.storage.manifest import MANIFEST_NAME, Manifest, decode_manifest, verified

SEED_NAME: Final = "restore"
STAGING_NAME: Final = "restore.tmp"
_DELETING_NAME: Final = "restore.old"


def has_data(data_dir: Path) -> bool:
    """Return True if `data_dir` contains WAL files or a completely restored backup."""
    return (data_dir / SEED_NAME).exists() or any(data_dir.glob("wal/*"))


def has_only_seed(data_dir: Path) -> bool:
    """Return True if `data_dir` holds a restored backup, and no node has ever started on it."""
    return (data_dir / SEED_NAME).exists() and not (data_dir / "wal").exists()


class Seed:
    """A restored backup in a data directory, from which the node bootstraps its Raft groups.

    Create one with `Seed.open`. `read` and `remove` do blocking I/O.
    """

    def __init__(self, path: Path, manifest: Manifest) -> None:
        self._path = path
        self.manifest = manifest

    @classmethod
    def open(cls, data_dir: Path) -> Seed | None:
        """Return the backup that `dss restore` left in `data_dir`, or None if there is none.

        Raises:
            ConfigProblem: `dss restore` was started on this directory and has not finished.
            CorruptData: the manifest is damaged.
        """
        shutil.rmtree(data_dir / _DELETING_NAME, ignore_errors=True)
        if (data_dir / STAGING_NAME).exists():
            raise ConfigProblem(
                f"DATA_DIR {data_dir}: dss restore has not finished. Run it again, or remove "
                f"{STAGING_NAME} to start without the backup"
            )
        path = data_dir / SEED_NAME
        if not path.exists():
            return None
        return cls(path, decode_manifest(_read(path / MANIFEST_NAME) or b"", str(path)))

    def read(self, group: int) -> tuple[bytes, int]:
        """Return the backed-up state of Raft group `group` and the timestamp of its last entry.

        Raises:
            CorruptData: the backup file is missing or damaged.
        """
        [part] = [part for part in self.manifest.parts if part.group == group]
        return verified(part, _read(self._path / part.file), str(self._path)), part.log_ms

    def link_payloads(self, group: int, directory: Path) -> list[str]:
        """Give a group's payload files a second name in `directory`, and return those names.

        The caller must sync the directory.
        """
        [part] = [part for part in self.manifest.parts if part.group == group]
        for each in part.payloads:
            source, target = self._path / each.file, directory / each.file
            target.unlink(missing_ok=True)
            try:
                target.hardlink_to(source)
            except OSError:  # Some file systems have no hard links.
                data = verified(each, _read(source), str(self._path))
                with contextlib.closing(OsFiles(directory).open(each.file, create=True)) as file:
                    file.pwrite(data, 0)
                    file.datasync()
        return [each.file for each in part.payloads]

    def remove(self) -> None:
        """Delete this copy of the backup, renaming it first so a crash leaves no partial copy."""
        deleting = self._path.rename(self._path.with_name(_DELETING_NAME))
        OsFiles(str(deleting.parent)).sync_dir()
        shutil.rmtree(deleting)


def _read(path: Path) -> bytes | None:
    return path.read_bytes() if path.exists() else None
