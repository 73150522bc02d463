"""The `dss backups` command, and the list that a restore shows if it is given a folder."""

import argparse
import io
import os
import sys
from typing import Any, Final

from dss.base.errors import NotFound
from dss.cli.common.output import BAD, GOOD, Output, Styled
from dss.server.backup.listing import Listed, Listing, find_backups
from dss.server.backup.locations import Location, open_location
from dss.server.storage.manifest import MANIFEST_NAME

ERROR_ROWS_MAX: Final = 30
"""How many backups an error message lists."""
SUMMARY_CHARS_MAX: Final = 240
"""The length up to which a one-line list grows. A DSSCluster's status shows 300 characters."""


def backups(args: argparse.Namespace) -> int:
    """List the backups in a location."""
    location = open_location(args.location, os.environ)
    show(Output(args.json), _as_document(location, find_backups(location)), location.address)
    return 0


def _as_document(location: Location, listing: Listing) -> dict[str, Any]:
    rows = [_as_row(location, backup) for backup in listing.backups]
    return {"backups": rows, "truncated": listing.is_truncated}


def _as_row(location: Location, backup: Listed) -> dict[str, Any]:
    manifest = backup.manifest
    return {
        "path": backup.path,
        "location": f"{location.address}/{backup.path}".removesuffix("/"),
        "created": backup.created and f"{backup.created:%Y-%m-%dT%H:%M:%SZ}",
        "state": backup.state,
        "problem": backup.problem or None,
        "cluster_id": manifest and manifest.cluster_id,
        "release": manifest and manifest.release,
        "queues": manifest and manifest.queues,
        "messages": manifest and manifest.messages,
        "cache_keys": manifest and manifest.cache_keys,
        "bytes": manifest and manifest.size,
    }


def show(output: Output, document: dict[str, Any], where: str, *, name: str = "location") -> None:
    """Print the document of `dss backups --json`. The field `name` identifies each backup."""
    fields = ("created", "state", "queues", "messages", "cache_keys", "bytes", name)
    rows = []
    for backup in document["backups"]:
        cells = backup | {"state": Styled(backup["state"], BAD if backup["problem"] else GOOD)}
        rows.append([cells[field] for field in fields])
    header = [field.replace("_", " ") for field in fields]
    output.table(document, header, rows, f"no backups in {where}")
    if output.as_json:
        return
    for backup in document["backups"]:
        if backup["problem"]:
            output.show(None, f"{backup['path'] or where}: {backup['problem']}")
    if document["truncated"]:
        print(f"warning: {where} is too large to search whole: list a subfolder", file=sys.stderr)


def open_backup(text: str, *, one_line: bool = False) -> Location:
    """Return the folder of one backup. If `text` names a folder of backups, list them in NotFound.

    A restore never chooses the newest backup, which may be that of an empty, recreated cluster.
    """
    folder = open_location(text, os.environ)
    if folder.read(MANIFEST_NAME) is not None:
        return folder
    listing = find_backups(folder)
    if one_line or not listing.backups:
        raise NotFound(summarize(folder, listing))
    table = io.StringIO()
    newest = Listing(listing.backups[:ERROR_ROWS_MAX], listing.is_truncated)
    show(Output(as_json=False, out=table), _as_document(folder, newest), folder.address)
    if older := len(listing.backups) - len(newest.backups):
        print(f"and {older:,} more. To list all: dss backups {folder.address}", file=table)
    heading = f"{folder.address} is a folder of backups. Give one of them to --from:"
    raise NotFound(f"{heading}\n{table.getvalue().rstrip()}")


def summarize(folder: Location, listing: Listing) -> str:
    """Explain in one line that `folder` is no backup, and name the newest backups in it."""
    if not listing.backups:
        return (
            f"no backup in {folder.address}: it has no {MANIFEST_NAME}. To find one, use "
            "`dss backups` or `kubectl dss backups`"
        )
    line = "the path is a folder of backups. Append one of them: "
    for named, backup in enumerate(listing.backups):
        entry = f"{backup.path} ({_brief(backup)})"
        if named and len(line) + len(entry) > SUMMARY_CHARS_MAX:
            return f"{line} and {len(listing.backups) - named:,} more"
        line += f", {entry}" if named else entry
    return line


def _brief(backup: Listed) -> str:
    if backup.manifest is None or backup.state != "complete":
        return backup.state
    return f"{backup.manifest.messages:,} messages"
