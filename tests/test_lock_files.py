"""The images' lock files agree with pyproject.toml. `make lock-files` updates them."""

import re

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from helpers.inputs.lock_file_pins import entries, pins
from tools.lock_files import LOCK_DIR, PYTHON_VERSION, ROOT, requirements

each_lock_file = pytest.mark.parametrize("lock_file", requirements())


@each_lock_file
def test_pins__satisfy_pyproject(lock_file: str) -> None:
    pinned = pins(lock_file)
    for wanted in map(Requirement, requirements()[lock_file]):
        version = pinned.get(canonicalize_name(wanted.name))
        assert version, f"{lock_file} lacks {wanted}: run make lock-files"
        assert version in wanted.specifier, f"{lock_file} violates {wanted}: run make lock-files"


@each_lock_file
def test_pins__are_all_still_required(lock_file: str) -> None:
    """uv adds a `# via` comment to each pin that another package requires."""
    blocks = re.split(r"\n(?=\w)", (LOCK_DIR / lock_file).read_text())[1:]
    direct = {block.partition("==")[0] for block in blocks if "# via" not in block}
    wanted = {canonicalize_name(Requirement(each).name) for each in requirements()[lock_file]}
    assert direct
    assert direct <= wanted, "run make lock-files"


@each_lock_file
def test_entries__are_exact_versions_with_hashes_and_name_no_index(lock_file: str) -> None:
    for entry in entries(lock_file):
        assert re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+?)?( +--hash=sha256:[0-9a-f]{64})+", entry)
    assert "://" not in (LOCK_DIR / lock_file).read_text()


@pytest.mark.parametrize("image", ["node", "operator"])
def test_base_image__has_the_python_version_of_the_lock_files(image: str) -> None:
    dockerfile = (ROOT / f"docker/{image}.Dockerfile").read_text()
    assert set(re.findall(r"^FROM python:(\d+\.\d+)", dockerfile, re.M)) == {PYTHON_VERSION}
