from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config

from dss.testing import Cluster


@pytest.fixture(autouse=True)
def fresh_services(dss_cluster: Cluster) -> None:
    """Give each test an empty DSS cluster, and a database with only the sample sales."""
    config = Config(Path(__file__).parents[1] / "alembic.ini")
    command.downgrade(config, "base")
    command.upgrade(config, "head")
