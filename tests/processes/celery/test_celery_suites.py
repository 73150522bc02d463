"""DSS passes Celery's integration tests and kombu's transport tests (make test-celery).

The tests come from the source packages of a fixed version, because the expected failures are listed
by name. They reach only the cluster and the Redis server that this module starts. Celery's tasks
use that Redis to record their calls. The other test files are left out: they either do not use the
configured broker, or name fixed addresses.

CELERY_TESTS selects some of Celery's tests with a pytest `-k` expression. The complete output of
each suite is kept in build/celery-suites. With FAIR_QUEUES=1, the suites run on fair queues.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from celery_lab import url_of

from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import environment

pytestmark = pytest.mark.celery_suites

VERSION = "5.7.0"
REQUIREMENTS = [
    f"celery=={VERSION}", f"kombu=={VERSION}",
    "pytest-order==1.5.0", "pytest-rerunfailures==16.7", "pytest-timeout==2.4.0",
]  # fmt: skip
PLUGINS = [
    "dss_plugin", "celery.contrib.pytest", "pytest_order.plugin", "pytest_rerunfailures",
    "pytest_timeout",
]  # fmt: skip
LOGS = Path(__file__).parents[3] / "build" / "celery-suites"
ADDITIONS = Path(__file__).parent / "celery_suite"
CELERY_FILES = ("canvas", "tasks", "group_chains", "beat", "loader", "security", "inspect")
CELERY_DESELECTED = "t/integration/test_inspect.py::test_Inspect::test_report"
"""The prefix of the two tests of `bugreport`, which only check how Celery prints its settings."""
CELERY_SINGLE_TESTS = ["test_redis_backend.py::test_concurrent_result_gets_on_shared_pubsub"]
"""The only test of its file that does not use the internals of the Redis backend."""
CELERY_PASSES_MIN = 353
KOMBU_PASSES_MIN = 31
_REDIS_BACKEND = "test_tasks.py::test_task_redis_result_backend"
_TRACE_LOG = "test_tasks.py::test_trace_log_arguments"
_MISSING_RECORD = "After test_canvas.py, it misses the task's log record. It does so on Redis, too."
EXPECTED_FAILURES = {
    "test_canvas.py::test_chord::test_chord_on_error": "It reads the chord's keys from Redis.",
    f"{_REDIS_BACKEND}::test_asyncresult_forget_cancels_subscription": "It lists Redis's channels.",
    f"{_REDIS_BACKEND}::test_asyncresult_get_cancels_subscription": "It lists Redis's channels.",
    "test_inspect.py::test_Inspect::test_scheduled": "A task waits for its ETA in the queue, so no "
    "worker lists it.",
    f"{_TRACE_LOG}::test_task_success": _MISSING_RECORD,
    f"{_TRACE_LOG}::test_task_failed": _MISSING_RECORD,
}
"""The tests that fail on DSS, each with the reason."""


def pip(*arguments):
    done = subprocess.run(
        [sys.executable, "-m", "pip", *arguments, "--no-deps"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


@pytest.fixture(scope="module")
def sources(pytestconfig):
    """Return a folder with both source trees, and with REQUIREMENTS installed in `packages`."""
    folder = pytestconfig.cache.mkdir(f"celery-{VERSION}")
    if not (folder / "complete").exists():
        pip("install", "--upgrade", "--target", folder / "packages", *REQUIREMENTS)
        pip("download", "--no-binary", "celery,kombu", "--dest", folder, *REQUIREMENTS[:2])
        for name in ("celery", "kombu"):
            subprocess.run(["tar", "-xf", f"{name}-{VERSION}.tar.gz"], cwd=folder, check=True)
        (folder / "complete").touch()
    return folder


def run_suite(tree, arguments, env, tmp_path):
    """Run pytest in a source tree, and return each test's outcome by name."""
    env = environment() | env
    env["OUTCOMES"] = str(tmp_path / "outcomes.json")
    env["PYTHONPATH"] = os.pathsep.join(map(str, (ADDITIONS, tree.parent / "packages")))
    env["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    env["PYTEST_PLUGINS"] = ",".join(PLUGINS)
    # A test that creates an application of its own must not fall back to a default broker.
    env["CELERY_BROKER_URL"] = env["TEST_BROKER"]
    env["PYTHONUNBUFFERED"] = "1"
    command = [
        sys.executable, "-m", "pytest", "-v", "-ra", "--tb=native", "--show-capture=log",
        "--disable-warnings", *arguments,
    ]  # fmt: skip
    LOGS.mkdir(parents=True, exist_ok=True)
    path = LOGS / f"{tree.name}.log"
    pipe = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with (
        path.open("w", buffering=1) as log,
        subprocess.Popen(command, cwd=tree, env=env, errors="replace", **pipe) as suite,
    ):
        for line in suite.stdout:
            log.write(line)
            print(line, end="", flush=True)
    assert suite.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), f"see {path}"
    outcomes = json.loads((tmp_path / "outcomes.json").read_text())
    print(f"{dict(Counter(outcomes.values()))}; the log is {path}")
    for name in sorted(having("failed", outcomes)):
        print(f"failed: {name}: {EXPECTED_FAILURES.get(name, 'This failure is not expected.')}")
    return outcomes


def having(outcome, outcomes):
    return {name for name in outcomes if outcomes[name] == outcome}


def test_kombus_own_tests__pass(cluster, sources, tmp_path):
    tree = sources / f"kombu-{VERSION}"
    module = shutil.copy(ADDITIONS / "kombu_cases.py", tree / "t/integration/test_dss.py")
    outcomes = run_suite(tree, [module], {"TEST_BROKER": url_of(cluster, "kombu")}, tmp_path)
    assert not having("failed", outcomes)
    assert len(having("passed", outcomes)) >= KOMBU_PASSES_MIN


def test_celerys_own_tests__pass(cluster, sources, tmp_path):
    selection = os.environ.get("CELERY_TESTS", "")
    files = [f"t/integration/test_{name}.py" for name in CELERY_FILES]
    files += [f"t/integration/{name}" for name in CELERY_SINGLE_TESTS]
    url = url_of(cluster, "suite")
    with redis_server(tmp_path, "--save", "") as port:
        env = {
            "TEST_BROKER": url,
            "TEST_BACKEND": f"redis{url}",
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": str(port),
            "WORKER_LOGLEVEL": "INFO",
        }
        arguments = [*files, "--deselect", CELERY_DESELECTED, "-k", selection]
        outcomes = run_suite(sources / f"celery-{VERSION}", arguments, env, tmp_path)
    assert having("failed", outcomes) <= EXPECTED_FAILURES.keys()
    if not selection:
        assert having("failed", outcomes) == EXPECTED_FAILURES.keys()
        assert len(having("passed", outcomes)) >= CELERY_PASSES_MIN
