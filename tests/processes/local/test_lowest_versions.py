"""DSS works with the lowest version of each dependency that pyproject.toml allows."""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from dss.server.backing_store import REDIS_LIBRARIES_MIN

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
LOWEST_KOMBU = "kombu==5.3.0"
"""The lowest version that the lowest Celery allows."""
SELECTION = "not slow or (smoke and not smoke(first_only=True))"
"""The tests of `make test`, and the slow tests of which CI runs every case for every change."""

pytestmark = [
    pytest.mark.lowest,
    pytest.mark.skipif(sys.version_info >= (3, 12), reason="the oldest wheels need Python 3.11"),
]


def lowest(*extras: str) -> list[str]:
    """Return the requirements of DSS and of these extras, pinned to their lower bounds."""
    optional = [each for extra in extras for each in PROJECT["optional-dependencies"][extra]]
    pins = [
        re.sub(r",<[\d.]+", "", each).replace(">=", "==")
        for each in (*PROJECT["dependencies"], *optional)
    ]
    assert all(re.match(r"[\w-]+==\d", pin) for pin in pins), f"a bound is missing: {pins}"
    return pins


def run_tests(venv: Path, requirements: list[str], *tests: str) -> None:
    python = venv / "bin/python"
    install = [python, "-m", "pip", "install", "-q", "--no-compile"]
    options = ["-n", "auto", "--dist", "loadgroup", "-m", SELECTION]
    for command in (
        [sys.executable, "-m", "venv", venv],
        [*install, "-e", ROOT, "pytest-xdist", "psutil", *requirements],
        # Old libraries use features that newer ones have deprecated.
        [python, "-m", "pytest", *options, "-W", "ignore::DeprecationWarning", *tests],
    ):
        subprocess.run(command, cwd=ROOT, check=True, timeout=1_200)


def test_lowest_versions__run_a_cluster_the_sdk_and_the_command_line(tmp_path: Path) -> None:
    pins = lowest("celery", "django", "dramatiq", "limits", "s3")
    pins = [pin for pin in pins if pin.partition("=")[0] not in REDIS_LIBRARIES_MIN]
    run_tests(
        tmp_path,
        [*pins, *(f"{name}=={major}" for name, major in REDIS_LIBRARIES_MIN.items()), LOWEST_KOMBU],
        "tests/processes/cache/test_cache.py",
        "tests/processes/celery/test_celery.py",
        "tests/processes/celery/test_celery_transport.py",
        "tests/processes/integrations/test_limits_storage.py",
        "tests/processes/queues/test_queues.py",
        "tests/processes/locks/test_sdk_locks.py",
        "tests/unit/server/api/common/test_problem.py",
        "tests/unit/server/backup/test_archive.py",
        "tests/unit/cli/test_cli.py",
        "tests/unit/cli/queues/test_queue_input.py",
        "tests/unit/django/test_django_cache.py",
        "tests/unit/client/test_client.py",
        "tests/unit/celery/test_celery_settings.py",
        "tests/unit/dramatiq/test_dramatiq.py",
        "tests/unit/server/backing_store/redis/test_cache_redis.py",
    )


def test_lowest_redis_libraries__run_django_and_a_cluster_on_sqlite(tmp_path: Path) -> None:
    run_tests(
        tmp_path,
        [*lowest("django"), "django-redis"],
        "tests/processes/django/test_django_redis_methods.py",
        "tests/unit/django/test_redis_leftovers.py",
    )


def test_lowest_versions__run_the_operator(tmp_path: Path) -> None:
    # The operator's libraries need newer versions of these than DSS itself does.
    pins = [pin for pin in lowest("operator") if not pin.startswith(("aiohttp", "pyyaml"))]
    run_tests(
        tmp_path,
        [*pins, "jsonschema", "kmock"],
        "tests/unit/operator/backup/test_dssbackup.py",
        "tests/unit/operator/test_reconcile.py",
    )
