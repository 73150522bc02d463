"""The argument parsers of `dss backup`, `dss backups` and `dss restore`."""

from pathlib import Path
from typing import TYPE_CHECKING

from dss.base.limits import (
    BACKUPS_KEPT_MAX,
)
from dss.cli.common.options import (
    add_command,
    add_counts,
    add_json,
    add_parser,
    add_require_complete,
    add_wait,
    bounded_int,
)

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


def add_backup(commands: Commands) -> None:
    """Add `dss backup` and `dss backups`."""
    backup = add_command(
        commands, "backup", "dss.cli.backup.commands:backup", "back up a running cluster",
        "The backup contains the queues, their messages, the lock history, task results, and the "
        "cache's control state: revocations, chords, bindings and last runs. "
        "The backup is read back and verified before the command succeeds.",
    )  # fmt: skip
    backup.add_argument("--to", required=True, metavar="LOCATION",
                        help="destination: a folder, or s3://bucket/prefix")  # fmt: skip
    backup.add_argument(
        "--keep", type=lambda text: bounded_int(text, 1, BACKUPS_KEPT_MAX), metavar="N",
        help="afterwards, delete all but the newest N backups of this cluster (default: keep all)",
    )  # fmt: skip
    backup.add_argument(
        "--include", action="append", choices=("results", "sessions", "cache"),
        help="also save all keys that are named like results, Django's sessions, or the whole "
        "cache (repeatable)",
    )  # fmt: skip
    backup.add_argument("--exclude", action="append", choices=("results",),
                        help="do not save task results")  # fmt: skip
    add_require_complete(
        backup, "exit with 1 if cache values could not be saved; the incomplete backup is kept"
    )
    backup.add_argument(
        "--cache-prefix", action="append", metavar="PREFIX",
        help="also save the cache keys that start with PREFIX (repeatable)",
    )  # fmt: skip
    add_wait(backup, 60.0, "how long to wait for each Raft group to have a leader")
    backups = add_parser(
        commands, "backups", "list the backups in a folder or bucket",
        "It searches subfolders too, lists the newest backup first, and needs no cluster. It "
        "checks only the sizes of a backup's files: `dss restore --check` also reads them.",
    )  # fmt: skip
    backups.add_argument("location", metavar="LOCATION", help="a folder, or s3://bucket/prefix")
    add_json(backups)
    backups.set_defaults(run="dss.cli.backup.listing:backups")


def add_restore(commands: Commands) -> None:
    """Add `dss restore`."""
    restore = add_parser(
        commands, "restore", "prepare a new cluster's data from a backup",
        "Run this before the nodes start for the first time. Existing data is never overwritten. "
        "To restore one queue into a running cluster, use `dss queue restore`.",
    )  # fmt: skip
    restore.add_argument("--from", dest="source", required=True, metavar="LOCATION/NAME",
                         help="the backup's path or URL, as dss backups lists it")  # fmt: skip
    target = restore.add_mutually_exclusive_group(required=True)
    target.add_argument(
        "--node", action="store_true",
        help="restore the one node that the environment variables describe; does nothing if the "
        "node already has data",
    )  # fmt: skip
    target.add_argument(
        "--data-dir", type=Path,
        help="create this data directory for dss serve or dss up; --lock, --queue and --cache "
        "give the numbers of nodes for dss up",
    )  # fmt: skip
    target.add_argument("--check", action="store_true", help="only verify the backup")
    add_require_complete(restore, "refuse a backup that lacks cache values")
    add_counts(restore)
    restore.set_defaults(run="dss.cli.backup.commands:restore")
