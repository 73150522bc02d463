"""The built images contain the locked packages, and their SBOMs list everything installed."""

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

import pytest
from compose_stack import BUILD_S, docker_problem, run_command
from packaging.utils import canonicalize_name

from helpers.inputs.lock_file_pins import pins

pytestmark = pytest.mark.compose

LIST_PYTHON_PACKAGES = """
from importlib.metadata import distributions
for each in distributions():
    if str(each.locate_file("")).startswith("/opt/dss"):
        print(each.name, each.version)
"""
NOT_LOCKED = {"dss-sync", "pip", "setuptools"}
"""DSS itself, and the packages that the base image's Python puts into a virtual environment."""


def output_of(*command: str) -> str:
    done = run_command(*command, timeout=BUILD_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module", params=["node", "operator"])
def image(request: pytest.FixtureRequest) -> Iterator[str]:
    """Build an image, and yield its name. The tag is `node` or `operator`."""
    problem = docker_problem()
    assert problem is None, problem
    name = f"dss-e2e-image:{request.param}"
    output_of("docker", "build", "-f", f"docker/{request.param}.Dockerfile", "-t", name, ".")
    yield name
    run_command("docker", "rmi", "--no-prune", name)


def listed_by(image: str, program: str, *arguments: str) -> dict[str, str]:
    """Run a program in the image, and return the names and versions that it prints."""
    run_in_image = ("docker", "run", "--rm", "--network=none", "--entrypoint", program, image)
    return dict(line.split() for line in output_of(*run_in_image, *arguments).splitlines())


def python_packages(image: str) -> set[tuple[str, str]]:
    found = listed_by(image, "python", "-c", LIST_PYTHON_PACKAGES)
    return {(canonicalize_name(name), version) for name, version in found.items()}


@pytest.mark.smoke
def test_python_packages__are_the_locked_versions(image: str) -> None:
    installed = {each for each in python_packages(image) if each[0] not in NOT_LOCKED}
    assert "aiohttp" in dict(installed)
    assert installed <= pins(f"{image.partition(':')[2]}.txt").items()


@pytest.mark.skipif(shutil.which("syft") is None, reason="needs syft")
def test_sbom__lists_the_installed_debian_and_python_packages(image: str, tmp_path: Path) -> None:
    file = tmp_path / "sbom.json"
    output_of(sys.executable, "tools/sbom.py", image, str(file))
    urls = {
        unquote(reference["referenceLocator"].partition("?")[0])
        for package in json.loads(file.read_text())["packages"]
        for reference in package.get("externalRefs", ())
        if reference["referenceType"] == "purl"
    }
    debian = listed_by(image, "dpkg-query", "--show", "--showformat=${Package} ${Version}\n")
    expected = {f"pkg:deb/debian/{name}@{version}" for name, version in debian.items()}
    assert {url for url in urls if url.startswith("pkg:deb/")} == expected
    assert {f"pkg:pypi/{name}@{version}" for name, version in python_packages(image)} <= urls
