"""The entry point of a DSSBackup's pod: `python -m dss.cli.kube.job [options of dss backup]`.

The result is written to the pod's termination message, so the operator does not need permission to
read logs.
"""

import contextlib
import io
import json
import os
import sys
from pathlib import Path
from typing import Final

from dss.cli.main import main as dss
from dss.deploy.backup_spec import ACCEPT_INCOMPLETE, OPTIONS_VARIABLE

RESULT: Final = Path("/dev/termination-log")
"""The pod's termination message file, which passes the backup's result to the operator. The kubelet
keeps only 4 KiB of it, so the result omits the list of deleted backups.
"""
PREVIOUS_CLUSTERS_MAX: Final = 10
ERROR_CHARS_MAX: Final = 300


def main(*options: str) -> int:
    """Run `dss backup`, and return 0 if the backup succeeded, even if retention then failed.

    Any other exit code would make the Job retry, and store more backups that it cannot delete.
    """
    options = (*options, *os.environ.get(OPTIONS_VARIABLE, "").split())
    with contextlib.redirect_stdout(io.StringIO()) as stdout:
        code = dss(["backup", *options, "--json"])
    print(stdout.getvalue(), end="")
    if not stdout.getvalue().strip():
        return code
    backup_info = json.loads(stdout.getvalue())
    result = {
        "name": backup_info["name"],
        "bytes": backup_info["bytes"],
        "previous_clusters": backup_info["previous_clusters"][:PREVIOUS_CLUSTERS_MAX],
    }
    for key in ("cache_error", "retention_error"):
        if error := backup_info[key]:
            result[key] = error[:ERROR_CHARS_MAX]
    RESULT.write_text(json.dumps(result))
    return code if backup_info["cache_error"] and ACCEPT_INCOMPLETE not in options else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
