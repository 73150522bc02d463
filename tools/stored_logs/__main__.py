"""Record the stored logs again. This needs the repository's whole history."""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.stored_logs.model import NODE_LEVELS, RELEASES, ROOT, UNRELEASED


def environment_of(commit: str, folder: Path) -> dict[str, str]:
    """Extract a release into `folder`, and return an environment in which Python imports it."""
    if commit == UNRELEASED:
        folder = ROOT
    else:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "nodes"])  # noqa: S607
        subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)  # noqa: S607
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (folder / "nodes", ROOT)))}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.stored_logs", description=__doc__)
    parser.add_argument("levels", nargs="*", type=int, choices=RELEASES, help="default: all")
    parser.add_argument(
        "--nodes", action="store_true", help="write the data directories instead of the logs"
    )
    args = parser.parse_args()
    module = "tools.stored_logs.nodes" if args.nodes else "tools.stored_logs.recorder"
    for level in args.levels or (NODE_LEVELS if args.nodes else RELEASES):
        with tempfile.TemporaryDirectory() as folder:
            environment = environment_of(RELEASES[level], Path(folder))
            subprocess.run([sys.executable, "-m", module, str(level)], env=environment, check=True)
        print(f"level {level}: recorded by {RELEASES[level]}")


if __name__ == "__main__":
    main()
