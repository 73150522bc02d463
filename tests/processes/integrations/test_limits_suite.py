"""`dss.limits` passes the tests that the `limits` library runs on each storage (make test-limits).

They come from its source package, and reach only the test cluster. The library's conftest.py and
pytest.ini are not loaded, because they start the servers of the other storages.
"""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from helpers.processes.dss_up import environment

pytestmark = pytest.mark.limits_suite

VERSION = "5.8.0"
REQUIREMENTS = [f"limits=={VERSION}", "pytest-asyncio", "pytest-lazy-fixtures"]
FILES = [
    "test_strategy.py", "test_storage.py", "aio/test_strategy.py", "aio/test_storage.py",
    "integration/test_concurrency.py",
]  # fmt: skip
PASSES_MIN = 61


@pytest.fixture(scope="module")
def sources(pytestconfig):
    """Return a folder with the source tree, and with REQUIREMENTS installed in `packages`."""
    folder = pytestconfig.cache.mkdir(f"limits-{VERSION}")
    if not (folder / "complete").exists():
        pip = [sys.executable, "-m", "pip", "-q"]
        for command in (
            [*pip, "install", "--no-deps", "--upgrade", "--target", "packages", *REQUIREMENTS],
            [*pip, "download", "--no-deps", "--no-binary", "limits", REQUIREMENTS[0]],
            ["tar", "-xf", f"limits-{VERSION}.tar.gz"],
        ):
            subprocess.run(command, cwd=folder, check=True)
        (folder / "complete").touch()
    return folder


def test_the_librarys_own_tests__pass(cluster, sources, tmp_path):
    paths = Path(__file__).with_name("limits_suite"), sources / "packages"
    env = environment() | {
        "DSS_ENDPOINTS": cluster.endpoints(),
        "PYTHONPATH": os.pathsep.join(map(str, paths)),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "dss_limits_plugin,pytest_asyncio.plugin",
    }
    report = tmp_path / "report.xml"
    command = [
        sys.executable, "-m", "pytest", "-c", os.devnull, "--rootdir=.", "--noconftest",
        "--asyncio-mode=auto", "--disable-warnings", "--tb=short", f"--junitxml={report}",
        "-o", "asyncio_default_fixture_loop_scope=function", *(f"tests/{name}" for name in FILES),
    ]  # fmt: skip
    subprocess.run(command, cwd=sources / f"limits-{VERSION}", env=env, check=True)
    counts = ElementTree.parse(report).find("testsuite").attrib
    assert int(counts["tests"]) - int(counts["skipped"]) >= PASSES_MIN
