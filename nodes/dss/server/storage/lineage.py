"""`lineage.json`: a data directory's installation, and the starts that it has seen.

If the file is missing, the log's copy supplies the starts.
"""

from pathlib import Path
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem, CorruptData
from dss.server.storage.advice import IF_LOST
from dss.server.storage.files import OsFiles, ReadOnlyFiles
from dss.server.storage.identity import read_json_file, write_json_file

LINEAGE_NAME: Final = "lineage.json"


class SavedLineage(msgspec.Struct, frozen=True):
    installation: str = ""
    starts: tuple[int, ...] = ()
    """The Unix times, in microseconds, of the latest starts on this directory, oldest first."""
    peers: dict[str, tuple[str, int]] = {}
    """The incarnation and the latest known start of each peer."""
    recoveries: tuple[str, ...] = ()
    """The ids of the cluster's latest recoveries, oldest first."""
    tokens: dict[int, int] = {}
    """The highest fencing token of each Raft group that this node has heard of."""


def read_lineage(path: Path) -> SavedLineage:
    """Return the lineage of the data directory `path`, or raise CorruptData."""
    if not (path / LINEAGE_NAME).exists():
        return read_lineage(path / "wal") if (path / "wal").is_dir() else SavedLineage()
    try:
        return read_json_file(ReadOnlyFiles(path), LINEAGE_NAME, SavedLineage)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(
            f"{path / LINEAGE_NAME} is damaged ({error}). If this is the node's own and latest "
            f"directory, and dss recover was never used, delete that file. {IF_LOST}"
        ) from error


def write_lineage(path: Path, lineage: SavedLineage) -> None:
    write_json_file(OsFiles(path), LINEAGE_NAME, lineage)


def record_start(path: Path, lineage: SavedLineage) -> None:
    """Save a lineage with a new start. The log gets its own copy of the starts first."""
    if (path / "wal").exists():
        write_lineage(path / "wal", SavedLineage(starts=lineage.starts))
    write_lineage(path, lineage)


def check_log(path: Path) -> None:
    """Raise ConfigProblem unless the log belongs to the rest of the data directory.

    With another log, the node could vote twice, and would delete its snapshots and payload files.
    """
    wal, starts = path / "wal", read_lineage(path).starts
    if wal.exists() and any(wal.iterdir()):
        logged = read_lineage(wal).starts
        problem = (
            "an older or foreign log" if starts and logged and starts[-1] not in logged else ""
        )
    else:
        problem = "no log" if starts or any(path.glob("snapshots/*")) else ""
    if problem:
        raise ConfigProblem(
            f"DATA_DIR {path} has {problem}. Put the latest {wal} back if you can. {IF_LOST}"
        )
