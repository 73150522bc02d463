"""A queue node that has missed the recreation of a queue accepts no send that would be lost."""

import pytest

from dss.server.core.metadata.commands import State
from dss.server.services.metadata.copy_file import read_copy
from helpers.processes.dss_up import request
from helpers.processes.nodes import NodeProcesses

pytestmark = [pytest.mark.processes, pytest.mark.slow]


@pytest.fixture
def nodes(tmp_path):
    # From level 8, the name could not be reused while a partition is down.
    env = {"REPLICATION_FACTOR": "1", "PARTITIONS": "6", "FEATURE_LEVEL_MAX": "7"}
    cluster = NodeProcesses(tmp_path, (1, 3, 0), env)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def test_outdated_majority_starts_first__sends_wait_for_the_node_that_knows(nodes):
    def saved(node):
        copy = read_copy(nodes.data_dir / node)
        return copy.state if copy else State(0)

    def call(node, method, path, body=None):
        return request(method, f"{nodes.url(node)}/v1/queues/{path}", body)

    names = [f"orders-{number}" for number in range(6)]
    absent = ["queue-2", "queue-3"]
    assert {call("queue-1", "PUT", name, {}).status for name in names} == {201}
    for node in absent:
        nodes.until(lambda at=node: len(saved(at).queues) == len(names), "the saved copy")
        nodes.kill(node)
    for name in names:
        assert call("queue-1", "DELETE", name).status == 204
        assert call("queue-1", "PUT", name, {}).status == 201
    nodes.until(
        lambda: saved("queue-1").version >= saved("queue-2").version + 2 * len(names),
        "the saved copy",
    )
    nodes.kill("lock-1")
    nodes.kill("queue-1")
    for node in absent:
        nodes.start_node(node)
    nodes.until(lambda: call("queue-2", "GET", names[0]).status == 200, "the old metadata")
    refusals = [call("queue-2", "POST", f"{name}/messages", {"body": 1}) for name in names]
    assert {(each.status, "Start the other nodes" in str(each.body)) for each in refusals} == {
        (503, True)
    }

    nodes.start_node("queue-1")
    for name in names:
        nodes.until(
            lambda to=name: call("queue-2", "POST", f"{to}/messages", {"body": 2}).status == 201,
            "a send",
        )
    nodes.start_node("lock-1")
    nodes.wait_ready()
    for name in names:
        assert [
            each["body"] for each in call("queue-1", "GET", f"{name}/messages").body["items"]
        ] == [2]
