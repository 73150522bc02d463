"""Read the code of other Git revisions, to compare them with this checkout."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]


def extract(revision: str, folder: Path) -> None:
    """Write the revision's `nodes` directory into `folder`."""
    command = ["git", "archive", "--end-of-options", revision, "nodes"]
    archive = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        sys.exit(f"cannot read revision {revision}: fetch it, or name another with --baseline")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)


def last_change(path: Path) -> str | None:
    """Return the last commit that changed `path`, or None if Git knows none."""
    command = ["git", "log", "-1", "--format=%h", "--", str(path)]
    log = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return log.stdout.strip() or None
