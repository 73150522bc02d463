"""Real nodes replay the write-ahead logs that the nodes of earlier releases wrote."""

import json
import tarfile

import pytest

from helpers.processes.dss_serve import Serve
from tools.stored_logs.model import NODE_LEVELS
from tools.stored_logs.nodes import archive_of, drain, expectation_of

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.mark.smoke
@pytest.mark.parametrize("level", NODE_LEVELS)
def test_old_log_without_a_snapshot__serves_the_messages_that_its_release_served(tmp_path, level):
    with tarfile.open(archive_of(level)) as archive:
        archive.extractall(tmp_path, filter="data")
    server = Serve(tmp_path)
    try:
        server.start()
        assert drain(server.url) == json.loads(expectation_of(level).read_text())
    finally:
        server.kill()
