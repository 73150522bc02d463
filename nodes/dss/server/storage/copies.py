"""Makes a data directory safe to copy in two passes: while its node runs, and after a stop.

Such a copy has two pitfalls. Without `--delete`, it keeps *leftovers*, which are files that were
deleted between the passes. And `rsync` skips a file that looks unchanged
(server/common/file_times.py).

Leftover segments are handled in recovery.py, and leftover payload files in payloads.py.
"""

import shutil
from pathlib import Path

import msgspec

from dss.base.errors import CorruptData
from dss.server.common.file_times import advance_times
from dss.server.storage.identity import RECOVERY_NAME, REVERTED_NAME, SUPERSEDED_NAME
from dss.server.storage.lineage import SavedLineage, read_lineage
from dss.server.storage.manifest import MANIFEST_NAME, decode_manifest
from dss.server.storage.seed import SEED_NAME, STAGING_NAME, has_data


def marker_text(path: Path) -> bytes:
    """Return the content of a `reverted` or `superseded` file, which ties it to the directory."""
    try:
        return msgspec.json.encode(read_lineage(path))
    except CorruptData:
        return b""


def remove_leftovers(path: Path) -> None:
    """Delete the files that would prevent a start, if the rest of the directory outdates them."""
    lineage = read_lineage(path)
    for marker in (path / REVERTED_NAME, path / SUPERSEDED_NAME):
        if marker.exists() and _is_outdated(marker, lineage):
            marker.unlink()
    # `dss recover` moves the lineage into place last.
    staged = set(read_lineage(path / RECOVERY_NAME).recoveries)
    if lineage.recoveries and staged <= set(lineage.recoveries):
        shutil.rmtree(path / RECOVERY_NAME, ignore_errors=True)
    # `dss restore` writes only to a directory without data.
    if has_data(path):
        shutil.rmtree(path / STAGING_NAME, ignore_errors=True)
    # A pass that ran while the node deleted its seed has copied only a part of it.
    if any(path.glob("snapshots/*.snap")) and not _has_manifest(path / SEED_NAME):
        shutil.rmtree(path / SEED_NAME, ignore_errors=True)


def _is_outdated(marker: Path, lineage: SavedLineage) -> bool:
    """Return True if the marked directory has since been recovered, or overwritten with another."""
    try:
        marked = msgspec.json.decode(marker.read_bytes(), type=SavedLineage)
    except msgspec.MsgspecError, UnicodeDecodeError:  # Releases up to 0.3.0 leave it empty.
        return False
    is_overwritten = bool(lineage.starts) and lineage.starts[-1] not in marked.starts
    return is_overwritten or not set(lineage.recoveries) <= set(marked.recoveries)


def _has_manifest(seed: Path) -> bool:
    try:
        decode_manifest((seed / MANIFEST_NAME).read_bytes(), str(seed))
    except FileNotFoundError, CorruptData:
        return False
    return True


def finish_directory(path: Path) -> None:
    """Prepare a stopped node's directory for the last pass. Snapshots and payloads never change."""
    found = [*path.glob("*"), *path.glob("wal/*")]
    advance_times(file for file in found if file.suffix != ".free" and file.is_file())
