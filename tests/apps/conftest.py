"""The fixture for tests of third-party applications (make test-apps)."""

from contextlib import ExitStack

import pytest
from app_lab import AppLab

from helpers.processes.dss_up import Cluster


@pytest.fixture
def lab(request, tmp_path):
    """Install the test module's REQUIREMENTS, and start a cluster."""
    with ExitStack() as stack:
        cluster = Cluster(tmp_path / "cluster")
        stack.callback(cluster.stop)
        made = AppLab(cluster, tmp_path)
        stack.callback(made.close)
        venv = request.config.cache.mkdir(request.path.stem)
        made.install(venv, request.module.REQUIREMENTS)
        cluster.start()
        yield made
