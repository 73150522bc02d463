"""The pytest plugin: the fixtures `dss_cluster` and `dss_client`, and the option `dss_autouse`.

Until a project uses one of them, the plugin imports no other part of DSS and starts nothing.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from dss.client.sync import Client
    from dss.testing.cluster import Cluster

_AUTOUSE: Final = "dss_autouse"
_CLUSTER: Final[pytest.StashKey[Cluster]] = pytest.StashKey()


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
    """Start the cluster before any other fixture of the test runs, whatever their order."""
    if "dss_session_cluster" in getattr(item, "fixturenames", ()):
        _cluster_of(item.config)


def _cluster_of(config: pytest.Config) -> Cluster:
    """Return this process's cluster, and start it at the first call. Each xdist worker has one."""
    if _CLUSTER not in config.stash:
        from dss.testing.cluster import Cluster

        cluster = Cluster()
        cluster.start()
        config.stash[_CLUSTER] = cluster
        config.add_cleanup(cluster.stop)
    return config.stash[_CLUSTER]


class _Autouse:
    """A plugin that makes every test use `dss_cluster`."""

    @pytest.fixture(autouse=True)
    def _dss_autouse(self, dss_cluster: Cluster) -> None:
        """Request `dss_cluster`."""


@pytest.fixture(scope="session")
def dss_session_cluster(pytestconfig: pytest.Config) -> Cluster:
    """The running DSS test cluster, for fixtures with a wider scope than one test."""
    return _cluster_of(pytestconfig)


@pytest.fixture
def dss_cluster(dss_session_cluster: Cluster) -> Iterator[Cluster]:
    """An empty DSS cluster, which all clients with default endpoints use."""
    with dss_session_cluster._for_test():
        yield dss_session_cluster


@pytest.fixture
def dss_client(dss_cluster: Cluster) -> Iterator[Client]:
    """A blocking client of an empty DSS cluster."""
    from dss.client.sync import connect

    with connect(dss_cluster.endpoints) as client:
        yield client
