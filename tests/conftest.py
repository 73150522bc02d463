"""Pytest hooks and fixtures for all tests, including the settings for parallel runs (xdist)."""

import atexit
import gc
import logging
import os
import signal
import subprocess
import warnings
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from helpers.fast_collection import excluded_markers
from helpers.inputs.tls_files import TLS_EVERYWHERE, shared_directory

pytest_plugins = ["helpers.durations", "helpers.fast_collection", "helpers.suite_selection"]

ROOT = Path(__file__).parents[1]
PROCESSES = ROOT / "tests/processes"
RELEASED = "0d4205d5"
WORKERS_MAX = 8
"""Each worker collects all tests and reserves a block of ports, so more workers gain nothing."""
NEEDS_NETWORK = {"slow", "faults", "celery_suites", "limits_suite", "apps", "compose", "kube"}
"""The markers of tests that may reach a package index, a registry or a remote cluster."""
GC_THRESHOLD = 10_000
"""The allocations between two collections of young objects, as in a node."""


def pytest_configure(config: pytest.Config) -> None:
    """Apply TEST_TLS, and ignore the SDK's warning that a lock is still held.

    Tests call `await client.lock(name).acquire()` without a release, to keep a lock busy.
    """
    config.addinivalue_line("filterwarnings", "ignore:lock .* is still held:ResourceWarning")
    # Otherwise argparse searches the disk for translations of each help text, which doubles the
    # time to build the parser of `dss`.
    os.environ["LANGUAGE"] = "C"
    if TLS_EVERYWHERE:
        os.environ["DSS_CA_FILE"] = str(shared_directory().bundle)
    _keep_ignored_signals_from_children()


def _keep_ignored_signals_from_children() -> None:
    """Let tests signal their child processes, also under `nohup` or in a script's background job.

    A child inherits an ignored signal, but not a handler that does nothing.
    """
    for name in ("SIGHUP", "SIGINT", "SIGQUIT"):
        number = getattr(signal, name, None)
        if number is not None and signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use more workers than there are cores, because many tests wait for timers.

    Slow tests get fewer workers, because most of them keep several processes busy.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    extra = 2 if "slow" in excluded_markers(config.getoption("markexpr")) else 1
    return min((cores or 1) + extra, WORKERS_MAX)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Decide which of the tests that start real node processes share a pytest-xdist worker.

    The modules that use the shared cluster do, so that it starts once. Other modules may run on any
    worker.
    """
    sharing = {item.path for item in items if "shared_cluster" in item.fixturenames}
    for item in items:
        if PROCESSES in item.path.parents:
            item.add_marker(pytest.mark.processes)
        if item.get_closest_marker("processes"):
            group = "processes" if item.path in sharing else item.path.stem
            item.add_marker(pytest.mark.xdist_group(group))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """Suspend the garbage collector during the imports, which create almost no garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()
        _freeze_live_objects()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, Any, Any]:
    try:
        return (yield)
    finally:
        _freeze_live_objects()


def _freeze_live_objects() -> None:
    """Free the garbage, and exclude all other objects from collections until the session ends.

    Otherwise each full collection scans every imported module and test, which takes a second.
    """
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    """Let pytest's final collection report the unclosed resources among the frozen objects."""
    gc.unfreeze()
    # The interpreter's own collections at exit would take seconds, and can fail no test.
    atexit.register(gc.freeze)


@pytest.hookimpl(wrapper=True)
def pytest_report_to_serializable() -> Generator[None, Any, Any]:
    """Escape lone Unicode surrogates in a test report, or the xdist worker crashes sending it."""

    def escaped(value: Any) -> Any:
        if isinstance(value, str):
            return value.encode(errors="backslashreplace").decode()
        if isinstance(value, dict):
            return {key: escaped(item) for key, item in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(escaped, value))
        return value

    return escaped((yield))


@pytest.fixture(autouse=True)
def restore_log_levels() -> Iterator[None]:
    """Undo what a test's `logs.configure` sets, or later tests would capture INFO messages."""
    levels = {logger: logger.level for logger in map(logging.getLogger, ("", "dss", "dss.audit"))}
    yield
    for logger, level in levels.items():
        if logger.level != level:  # Setting a level clears the cache of every logger.
            logger.setLevel(level)


@pytest.fixture(autouse=True)
def no_system_cas(request: pytest.FixtureRequest) -> Iterator[None]:
    """Hide the system's CAs from the tests of `make test`, which reach only their own servers.

    Importing aiohttp loads those CAs twice, which takes a fifth of each child process's startup.
    """
    with pytest.MonkeyPatch.context() as patch:
        if NEEDS_NETWORK.isdisjoint(mark.name for mark in request.node.iter_markers()):
            patch.setenv("SSL_CERT_FILE", os.devnull)
        yield


@pytest.fixture
def killed_tasks() -> Iterator[None]:
    """Collect the tasks of killed simulated processes, before they can warn in another test."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        yield
        gc.collect()


@pytest.fixture
def released(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a directory with a released `dss` package, taken from the repository's history.

    An indirect parameter selects another commit than RELEASED.
    """
    commit = getattr(request, "param", RELEASED)
    packed = subprocess.run(["git", "-C", ROOT, "archive", commit, "nodes"], capture_output=True)
    if packed.returncode:
        pytest.skip(f"the repository has no commit {commit}: fetch its whole history")
    subprocess.run(["tar", "-x", "-C", tmp_path], input=packed.stdout, check=True)
    return tmp_path / "nodes"
