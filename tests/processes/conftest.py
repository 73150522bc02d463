"""Fixtures. Most tests share one cluster of eight processes; tests that stop it start their own."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from helpers import fault_report
from helpers.processes.backing_stores import redis_server
from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import Cluster, request
from helpers.processes.fault_disk import mounted_small_disk
from helpers.waiting import wait_until

# A shell ignores SIGINT in background jobs, and child processes would inherit that setting.
signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if fault_report.report:
        terminalreporter.section("time to service under faults")
        terminalreporter.write_line(fault_report.HEADING)
        for row in fault_report.report:
            terminalreporter.write_line(row.line())


def uses_shared_cluster(item: pytest.Item) -> bool:
    return "shared_cluster" in item.fixturenames


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the modules that use the shared cluster first, so that it can stop early."""
    modules = {item.path for item in items if uses_shared_cluster(item)}
    items.sort(key=lambda item: item.path not in modules)


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster") / "data")
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def serves_locks(cluster: Cluster) -> bool:
    """Return True if each lock node completes a quorum read. Readiness needs no leader."""
    return all(request("GET", f"{url}/v1/locks/idle").status == 200 for url in cluster.urls("lock"))


@pytest.fixture
def cluster(shared_cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Yield the shared cluster once every node has recovered from the previous test.

    The cluster stops after its last test, because even idle nodes take CPU time from other tests.
    """
    try:
        if shared_cluster.process is None:  # xdist's `worksteal` has run the last test earlier.
            shared_cluster.start()
        shared_cluster.wait_ready()
        wait_until("every node is ready", shared_cluster.all_ready, 60)
        wait_until("every lock node reaches a leader", lambda: serves_locks(shared_cluster), 60)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{shared_cluster.report()}") from None
    yield shared_cluster
    if request.node is next(filter(uses_shared_cluster, reversed(request.session.items))):
        shared_cluster.stop()
        shared_cluster.process = None


@pytest.fixture
def own_cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster that the test starts and stops itself."""
    made = Cluster(tmp_path / "data")
    yield made
    made.stop()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system that a test may fill."""
    with mounted_small_disk(tmp_path / "small") as problem:
        if problem:
            pytest.skip(problem)
        yield tmp_path / "small"


@pytest.fixture(params=["sqlite", "redis"])
def caches(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[CacheNodes]:
    """Yield a cluster of three cache nodes, once for each kind of backing store."""
    with ExitStack() as stack:
        url = ""
        if request.param == "redis":
            url = f"redis://127.0.0.1:{stack.enter_context(redis_server(tmp_path))}/0"
        made = CacheNodes(tmp_path / "data", 3, url)
        stack.callback(made.stop)
        made.start()
        yield made
