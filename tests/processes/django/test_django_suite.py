"""`dss.django` passes Django's own cache and session tests, taken from its source distribution."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from helpers.processes.dss_up import Cluster, environment

pytestmark = pytest.mark.slow

django = pytest.importorskip("django", reason="the extra `django` is not installed")

TEST_MODULES = sorted((Path(__file__).parent / "django_suite").glob("*.py"))
"""The test modules to add. Each is copied into the Django test package of the same name."""
TESTS_MIN = 180
"""A lower bound on Django's cache and session tests, which shows that the suites were found."""


@pytest.fixture(scope="module")
def source(pytestconfig: pytest.Config) -> Path:
    """Return the test directory of the installed Django version, downloading it on first use."""
    assert pytestconfig.cache is not None
    folder = pytestconfig.cache.mkdir("django-source")
    name = f"django-{django.get_version()}"
    if not (folder / name / "tests").is_dir():
        requirement = f"django=={django.get_version()}"
        got = subprocess.run(
            [sys.executable, "-m", "pip", "download", "--no-deps", "--no-binary", "django",
             "--dest", folder, requirement],
            capture_output=True, text=True, timeout=300,
        )  # fmt: skip
        if "No matching distribution" in got.stderr:
            pytest.skip(f"no package index has the source of {requirement}")
        assert got.returncode == 0, got.stderr
        subprocess.run(["tar", "-xf", f"{name}.tar.gz"], cwd=folder, check=True)
    return folder / name / "tests"


@pytest.mark.smoke
def test_djangos_own_tests__pass(cluster: Cluster, source: Path) -> None:
    for module in TEST_MODULES:
        shutil.copy(module, source / module.stem / "dss.py")
    result = subprocess.run(
        [sys.executable, "runtests.py", "--settings=test_sqlite", "--parallel=1",
         *(f"{module.stem}.dss" for module in TEST_MODULES)],
        cwd=source, capture_output=True, text=True, timeout=300,
        env=environment() | {"DSS_ENDPOINTS": cluster.endpoints()},
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    ran = re.search(r"^Ran (\d+) tests", result.stderr, re.MULTILINE)
    assert ran is not None
    assert int(ran[1]) >= TESTS_MIN, result.stderr
