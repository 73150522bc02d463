"""The fixture for tests of third-party applications (make test-apps)."""

from contextlib import ExitStack

import pytest
from app_lab import AppLab
from psycopg.conninfo import conninfo_to_dict

from helpers.processes.dss_up import Cluster
from helpers.processes.sql_servers import postgres_server


@pytest.fixture
def lab(request, tmp_path):
    """Install the test module's REQUIREMENTS, and start a cluster and a database."""
    with ExitStack() as stack:
        try:
            dsn = stack.enter_context(postgres_server())
        except pytest.skip.Exception as reason:
            pytest.fail(str(reason))
        cluster = Cluster(tmp_path / "cluster")
        stack.callback(cluster.stop)
        made = AppLab(cluster, conninfo_to_dict(dsn), tmp_path)
        stack.callback(made.close)
        venv = request.config.cache.mkdir(request.path.stem)
        made.install(venv, request.module.REQUIREMENTS)
        cluster.start()
        yield made
