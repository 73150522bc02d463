"""Reads the images' lock files in docker/requirements."""

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tools.lock_files import LOCK_DIR


def entries(lock_file: str) -> list[str]:
    """Return the lock file's logical lines, without comments."""
    lines = (LOCK_DIR / lock_file).read_text().replace("\\\n", " ").splitlines()
    return [line for line in lines if not line.lstrip().startswith("#")]


def pins(lock_file: str) -> dict[str, str]:
    """Return the version of each package in the lock file, by its normalized name."""
    found = [Requirement(entry.partition("--hash")[0]) for entry in entries(lock_file)]
    return {canonicalize_name(each.name): str(each.specifier).removeprefix("==") for each in found}
