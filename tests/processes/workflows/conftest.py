import pytest
from workflow_lab import lab_of

from dss.testing import Cluster


@pytest.fixture(scope="module")
def running():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(params=["asyncio", "blocking"])
def lab(running, request, tmp_path):
    running.reset()
    with lab_of(request.param, tmp_path) as made:
        yield made
