"""`python -m tools.lock_files [UV_OPTION…]`: update the images' lock files in docker/requirements.

A lock file pins every direct and indirect dependency to one version, with the hashes of its files
for all platforms. uv keeps the existing pins unless pyproject.toml excludes them, or an option such
as `--upgrade` or `--upgrade-package NAME` asks for newer ones.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parent.parent
LOCK_DIR: Final = ROOT / "docker/requirements"
PYTHON_VERSION: Final = "3.15"
"""The Python version of the base image in docker/*.Dockerfile."""
OPERATOR_USES: Final = ("aiohttp", "cryptography", "msgspec", "prometheus-client")
"""The nodes' dependencies that the operator also imports. Its image omits the others."""


def requirements() -> dict[str, list[str]]:
    """Return the requirements from pyproject.toml that each lock file must satisfy."""
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    core = pyproject["project"]["dependencies"]
    extras = pyproject["project"]["optional-dependencies"]
    shared = [each for each in core if re.split(r"[^\w.-]", each)[0] in OPERATOR_USES]
    return {
        "build.txt": pyproject["build-system"]["requires"],
        "node.txt": [*core, *extras["s3"]],
        "operator.txt": [*shared, *extras["operator"]],
    }


def main(options: list[str]) -> int:
    for name, wanted in requirements().items():
        command = [
            sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--no-config",
            f"--output-file={LOCK_DIR / name}", "--custom-compile-command=make lock-files",
            "--generate-hashes", "--universal", f"--python-version={PYTHON_VERSION}",
            # Building a source distribution would download build tools that no lock file pins.
            "--only-binary=:all:", *options,
        ]  # fmt: skip
        if code := subprocess.run(command, input="\n".join(wanted), text=True).returncode:
            return code
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
