"""`python3 tools/sbom.py IMAGE FILE`: write the SBOM of a local Docker image to FILE, as SPDX JSON.

Syft reads the image itself, so the SBOM lists the Debian and Python packages that are installed,
including those of the base image. The script uses only the standard library.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path


def main(image: str, file: Path) -> int:
    docker, syft = shutil.which("docker"), shutil.which("syft")
    if docker is None or syft is None:
        sys.exit("an SBOM needs docker and syft (https://github.com/anchore/syft) on the PATH")
    # Syft would pull a missing image, and so describe a registry's image of the same name.
    if subprocess.run([docker, "image", "inspect", image], stdout=subprocess.DEVNULL).returncode:
        sys.exit(f"cannot read the local image {image}: build it first, with `make images`")
    file.parent.mkdir(parents=True, exist_ok=True)
    command = [syft, "scan", f"docker:{image}", "--output", f"spdx-json={file}"]
    environ = os.environ | {"SYFT_CHECK_FOR_APP_UPDATE": "false"}
    return subprocess.run(command, env=environ).returncode


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python3 tools/sbom.py IMAGE FILE")
    sys.exit(main(sys.argv[1], Path(sys.argv[2])))
