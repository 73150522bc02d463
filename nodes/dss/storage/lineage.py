"""`lineage.json`: a data directory's installation, and the starts that it has seen.

Earlier releases ignore the file. A directory without it is accepted like one of theirs.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from dss.base.errors import CorruptData
from dss.storage.advice import IF_LOST
from dss.storage.files import OsFiles, ReadOnlyFiles
from dss.storage.identity import LINEAGE_NAME, read_json_file, write_json_file


class SavedLineage(msgspec.Struct, frozen=True):
    installation: str = ""
    starts: tuple[int, ...] = ()
    """The Unix times, in microseconds, of the latest starts on this directory, oldest first."""
    peers: dict[str, tuple[str, int]] = {}
    """The incarnation and the latest known start of each peer."""
    recoveries: tuple[str, ...] = ()
    """The ids of the cluster's latest recoveries, oldest first."""


def read_lineage(path: Path) -> SavedLineage:
    """Return the lineage of the data directory `path`, or raise CorruptData."""
    if not (path / LINEAGE_NAME).exists():
        return SavedLineage()
    try:
        return read_json_file(ReadOnlyFiles(path), LINEAGE_NAME, SavedLineage)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(
            f"{path / LINEAGE_NAME} is damaged ({error}). If this is the node's own and latest "
            f"directory, and dss recover was never used, delete that file. {IF_LOST}"
        ) from error


def write_lineage(path: Path, lineage: SavedLineage) -> None:
    write_json_file(OsFiles(path), LINEAGE_NAME, lineage)
