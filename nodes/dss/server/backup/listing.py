"""Finds the backups in a location, for retention and for a user who must choose one.

A listing reads only manifests and file sizes. `archive.verify` also reads the files.
"""

import re
from collections import deque
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from dss.base.errors import ConfigProblem, CorruptData, NotFound, StorageFailed
from dss.base.limits import BACKUPS_KEPT_MAX
from dss.server.backup.archive import Backup, read_manifest
from dss.server.backup.locations import Location
from dss.server.storage.manifest import MANIFEST_NAME

FOLDERS_SEARCHED_MAX: Final = 1_000
"""How many folders a listing searches for backups, so that it ends for a mistaken location."""
LISTED_MAX: Final = 2 * BACKUPS_KEPT_MAX
"""The most backups in a listing. Retention keeps half as many for one cluster."""

_BACKUP_NAME: Final = re.compile(r".+-(?P<created>\d{8}T\d{6}Z)-[0-9a-f]{6}")
_NEVER: Final = datetime.min.replace(tzinfo=UTC)

BackupState = Literal["complete", "incomplete", "damaged", "unfinished", "unreadable"]


class Listed(msgspec.Struct, frozen=True):
    """A backup in a listing."""

    path: str
    """The backup's folder, relative to the listed location. It is "" for the location itself."""
    state: BackupState
    problem: str = ""
    """Why the state is not `complete`."""
    manifest: Backup | None = None

    @property
    def is_intact(self) -> bool:
        """True if the backup has every file that its manifest names, with the right size."""
        return self.state in ("complete", "incomplete")

    @property
    def created(self) -> datetime | None:
        """When the backup began. Without a manifest, the folder's name gives the time."""
        if self.manifest is not None:
            return self.manifest.created
        named = _BACKUP_NAME.fullmatch(self.path)
        try:
            return datetime.fromisoformat(named["created"]) if named else None
        except ValueError:
            return None


class Listing(msgspec.Struct, frozen=True):
    """The backups in a location and its subfolders, newest first."""

    backups: list[Listed]
    is_truncated: bool
    """True if the search stopped at a limit, so that the location may have more backups."""


def find_backups(location: Location) -> Listing:
    """List the backups in `location` and below it. Raise StorageFailed if it cannot be read."""
    found: list[Listed] = []
    pending = deque([("", location)])
    searched = 0
    while pending and searched < FOLDERS_SEARCHED_MAX and len(found) < LISTED_MAX:
        path, folder = pending.popleft()
        try:
            if backup := _as_backup(folder, path):
                found.append(backup)
                continue
            searched += 1
            # Newest first, so that a truncated listing lacks a cluster's oldest backups.
            for name in reversed(folder.list_folders()):
                if name != "lost+found":  # Only root may read this folder of a volume.
                    pending.append((f"{path}/{name}" if path else name, folder.child(name)))
        except StorageFailed as error:
            if not path:
                raise
            found.append(Listed(path, "unreadable", error.message))
    found.sort(key=lambda backup: backup.created or _NEVER, reverse=True)
    return Listing(found, is_truncated=bool(pending))


def _as_backup(folder: Location, path: str) -> Listed | None:
    """Describe a folder that is named like a backup, or that holds a renamed one."""
    backup = inspect_backup(folder, path)
    return backup if backup.manifest or _BACKUP_NAME.fullmatch(path) else None


def inspect_backup(folder: Location, path: str) -> Listed:
    """Describe the backup in `folder`. Raise StorageFailed if the folder cannot be read."""
    try:
        manifest = read_manifest(folder)
    except NotFound:
        return Listed(path, "unfinished", f"no {MANIFEST_NAME}: still running, or interrupted")
    except CorruptData as error:
        return Listed(path, "damaged", error.message)
    except ConfigProblem as error:
        return Listed(path, "unreadable", error.message)
    sizes = folder.file_sizes()
    for part in manifest.files:
        if sizes.get(part.file) != part.size:
            return Listed(path, "damaged", f"{part.file} is missing or has another size", manifest)
    state: BackupState = "incomplete" if manifest.cache_error else "complete"
    return Listed(path, state, manifest.cache_error, manifest)
