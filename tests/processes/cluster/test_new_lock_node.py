"""A lock node that is in no other node's peer list joins the cluster without any restart."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from dss.client import sync
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow

OLD = ("lock-1", "lock-2", "lock-3")


class GrowingCluster(NodeProcesses):
    """Three lock nodes and a queue node whose peer lists omit `lock-4`, which starts later."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(data_dir, (5, 1, 0), {"PARTITIONS": "1"})
        self.counts["lock"] = len(OLD)

    def env_of(self, name: str) -> dict[str, str]:
        env = super().env_of(name)
        peers = json.loads(env["RAFT_PEERS"])
        listed = [peer for peer in peers if peer["id"] in (*OLD, name)]
        return env | {"RAFT_PEERS": json.dumps(listed), "CACHE_PEERS": "[]"}

    def linked(self, name: str, to: str) -> bool:
        """Return True if `name` advertises `to` to clients and is connected to it."""
        reply = request("GET", f"{self.url(name)}/v1/cluster", timeout=2)
        nodes = reply.body["nodes"] if reply.status == 200 else []
        return any(node["id"] == to and node["role"] == "lock" and node["up"] for node in nodes)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[GrowingCluster]:
    made = GrowingCluster(tmp_path / "data")
    try:
        made.start()
        yield made
    finally:
        made.stop()


def test_three_to_four__while_locks_are_held_then_an_old_one_restarts(
    cluster: GrowingCluster,
) -> None:
    old = cluster.all_names()
    before = cluster.pids()
    with sync.connect(cluster.endpoints()) as client, client.lock("held", ttl=10) as held:
        cluster.counts["lock"] = 4
        cluster.start_node("lock-4")
        cluster.until(
            lambda: request("GET", f"{cluster.url('lock-4')}/healthz").status == 200, "up"
        )
        done = dss("members", "add", "lock-4", "--endpoints", cluster.endpoints())
        assert done.returncode == 0, done.stdout + done.stderr + cluster.report()
        cluster.wait_ready()
        for name in old:
            cluster.until(lambda: cluster.linked(name, "lock-4"), f"{name} is linked")  # noqa: B023
        assert {name: cluster.pid(name) for name in old} == before
        # The quorum is three of four. Without lock-3 it needs lock-4, which is not in lock-1's peer
        # list.
        cluster.kill("lock-1")
        cluster.kill("lock-3")
        cluster.start_node("lock-1")
        cluster.until(lambda: cluster.linked("lock-1", "lock-4"), "the old node knows the new one")
        with client.lock("another", ttl=10, wait=30) as another:
            assert another.token > held.token
        held.check()
    assert request("PUT", f"{cluster.url('queue-1')}/v1/queues/jobs", {}).status == 201
