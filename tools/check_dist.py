"""`python -m tools.check_dist`: check that the files of `make dist` are complete and current."""

import sys
import zipfile
from pathlib import Path
from typing import Final

import yaml

from dss import __version__

ROOT: Final = Path(__file__).resolve().parent.parent
PACKAGES: Final = (ROOT / "nodes/dss", ROOT / "operator/dss_operator")
WHEEL: Final = f"dss_sync-{__version__}-py3-none-any.whl"
FILES: Final = (
    WHEEL, f"dss_sync-{__version__}.tar.gz", f"dss-operator-{__version__}.tgz", "install.yaml",
)  # fmt: skip


def wheel_problems(wheel: Path) -> list[str]:
    """Compare the files of a wheel with those of the packages in this checkout."""
    expected = {
        path.relative_to(package.parent).as_posix()
        for package in PACKAGES
        for path in package.rglob("[!.]*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    with zipfile.ZipFile(wheel) as archive:
        found = {name for name in archive.namelist() if ".dist-info/" not in name}
    lacking = [f"lacks {name}: add it to package-data" for name in sorted(expected - found)]
    extra = [f"has {name}, which is in no package" for name in sorted(found - expected)]
    return [f"{wheel.name} {problem}" for problem in lacking + extra]


def problems(dist: Path) -> list[str]:
    """Return one line for each defect of the release files in `dist`."""
    if missing := [name for name in FILES if not (dist / name).is_file()]:
        return [f"{name} is missing: run make generate, then make dist" for name in missing]
    images = [
        container["image"].rpartition("/")[2]
        for obj in yaml.safe_load_all((dist / "install.yaml").read_text(encoding="utf-8"))
        if obj["kind"] == "Deployment"
        for container in obj["spec"]["template"]["spec"]["containers"]
    ]
    found = wheel_problems(dist / WHEEL)
    if images != [f"dss-operator:{__version__}"]:
        found.append(f"install.yaml runs {images}, not release {__version__}: run make generate")
    return found


if __name__ == "__main__":
    sys.exit("\n".join(problems(ROOT / "dist")) or 0)
