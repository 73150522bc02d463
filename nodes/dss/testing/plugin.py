"""The pytest plugin: the fixtures `dss_cluster` and `dss_client`, and the option `dss_autouse`.

Until a project uses one of them, the plugin imports no other part of DSS and starts nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from dss.client.sync import Client
    from dss.testing.cluster import Cluster

_AUTOUSE: Final = "dss_autouse"
_clusters: Final[dict[pytest.Config, Cluster]] = {}
"""The running clusters. `Config.stash` would break every project that still uses pytest 6."""
_isolated_to_the_end: Final[set[pytest.Config]] = set()
"""The test runs in which a fixture with a wider scope may use the cluster between tests."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(
        _AUTOUSE,
        "start a DSS test cluster before the application is imported, and empty it for each test",
        type="bool",
        default=False,
    )


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the cluster before a conftest.py or pytest-django imports the application."""
    options = early_config.known_args_namespace
    if early_config.getini(_AUTOUSE) and not (options.help or options.version):
        _cluster_of(early_config)


def pytest_configure(config: pytest.Config) -> None:
    if config.getini(_AUTOUSE):
        config.pluginmanager.register(_Autouse(), "dss-autouse")


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose the default cluster before any fixture of the test runs, whatever their order."""
    config = item.config
    if not {"dss_cluster", "dss_session_cluster"}.isdisjoint(getattr(item, "fixturenames", ())):
        _cluster_of(config)
    elif config in _clusters and not (config in _isolated_to_the_end or config.getini(_AUTOUSE)):
        isolation = _clusters[config]._isolation
        if isolation is not None and not isolation.has_consumers():
            _clusters[config]._end_isolation()


def _cluster_of(config: pytest.Config) -> Cluster:
    """Return this process's test cluster, and make it the default. Each xdist worker has one."""
    if config not in _clusters:
        from dss.testing.cluster import Cluster

        cluster = Cluster()
        cluster.start()
        _clusters[config] = cluster
        config.add_cleanup(lambda: _clusters.pop(config).stop())
    _clusters[config]._isolate()
    return _clusters[config]


class _Autouse:
    """A plugin that makes every test use `dss_cluster`."""

    @pytest.fixture(autouse=True)
    def _dss_autouse(self, dss_cluster: Cluster) -> None:
        """Request `dss_cluster`."""


@pytest.fixture(scope="session")
def dss_session_cluster(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """The DSS test cluster, for fixtures with a wider scope. All later tests use it too."""
    _isolated_to_the_end.add(pytestconfig)
    yield _cluster_of(pytestconfig)
    _isolated_to_the_end.discard(pytestconfig)


@pytest.fixture
def dss_cluster(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """An empty DSS cluster, which all clients with default endpoints use during the test."""
    cluster = _cluster_of(pytestconfig)
    with cluster._for_test():
        yield cluster


@pytest.fixture
def dss_client(dss_cluster: Cluster) -> Iterator[Client]:
    """A blocking client of an empty DSS cluster."""
    from dss.client.sync import connect

    with connect(dss_cluster.endpoints) as client:
        yield client
