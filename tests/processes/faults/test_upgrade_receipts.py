"""Receipts on real nodes, across the upgrade of a stopped cluster of release 0.1.0."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_restarts import levels

from dss.base.levels import FEATURE_LEVEL
from helpers.inputs.tls_files import TLS_EVERYWHERE
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster

pytestmark = [
    pytest.mark.faults,
    pytest.mark.skipif(TLS_EVERYWHERE, reason="not applicable: release 0.1.0 has no TLS"),
]

CURRENT = Path(__file__).parents[3] / "nodes"
RELEASED_LEVEL = 3
LEASE_MS = 3_600_000


@contextlib.contextmanager
def released_cluster(released: Path, data_dir: Path, **env: str) -> Iterator[FaultCluster]:
    env |= {"PYTHONPATH": str(released), "FEATURE_LEVEL_MAX": "newest", "PARTITIONS": "3"}
    cluster = FaultCluster(data_dir, 3, role="queue", env=env)
    try:
        cluster.start()
        cluster.until(lambda: levels(cluster) == {RELEASED_LEVEL}, "the feature level rises")
        assert call(cluster, "queue-1", "", {}, "PUT")[0] == 201
        messages = [{"body": number, "key": str(number)} for number in range(30)]
        assert call(cluster, "queue-1", "/messages", {"messages": messages})[0] == 200
        yield cluster
    finally:
        cluster.stop()
    assert not any("Traceback" in line for lines in cluster.logs.values() for line in lines)


def call(cluster: FaultCluster, node: str, path: str, body: object, method: str = "POST") -> tuple:
    reply = request(method, f"{cluster.url(node)}/v1/queues/jobs{path}", body)
    return reply.status, reply.body


def receive(cluster: FaultCluster, node: str, count: int) -> list[dict]:
    taken: list[dict] = []
    while len(taken) < count:
        body = {"max": count - len(taken), "wait_ms": 20_000, "visibility_ms": LEASE_MS}
        messages = call(cluster, node, "/receive", body)[1]["messages"]
        assert messages
        taken += messages
    return taken


def accepted(cluster: FaultCluster, node: str, receipts: list[str]) -> list[bool]:
    """Extend the leases, which is safe to retry, and return which receipts were valid."""

    def attempt() -> list[bool] | None:
        body = {"receipts": receipts, "visibility_ms": LEASE_MS}
        status, response = call(cluster, node, "/extend", body)
        if status != 200 or any(one.get("status", 200) >= 500 for one in response["results"]):
            return None
        return [one["ok"] for one in response["results"]]

    return cluster.until(attempt, "every partition responds")


def guess(message: dict) -> str:
    return f"{message['id']}-{message['deliveries']}"


@pytest.mark.parametrize("released", ["5f3ce5a"], indirect=True)
def test_upgrade_crash_and_new_cluster_secret__receipts_stay_valid_and_guesses_fail(
    released: Path, tmp_path: Path
) -> None:
    with released_cluster(released, tmp_path / "data") as cluster:
        old = receive(cluster, "queue-1", 20)
        assert [one["receipt"] for one in old] == list(map(guess, old))
        for name in cluster.all_names():
            cluster.kill(name)
            cluster.env_of(name)["PYTHONPATH"] = str(CURRENT)
        cluster.start()
        cluster.until(lambda: levels(cluster) == {FEATURE_LEVEL}, "the feature level rises", 60)
        new = receive(cluster, "queue-2", 10)

        for name in cluster.all_names():
            cluster.kill(name)
            cluster.env_of(name)["CLUSTER_SECRET"] = "another-secret-for-tests-0123456789"
        cluster.start()
        receipts = [one["receipt"] for one in old + new]
        for node in cluster.names("queue"):
            assert accepted(cluster, node, list(map(guess, new))) == [False] * 10
            assert accepted(cluster, node, receipts) == [True] * 30
        response = call(cluster, "queue-1", "/ack", {"receipts": receipts})
        assert response == (200, {"results": [{"ok": True}] * 30})
