"""Receipts on real nodes, across an upgrade from the last release, and with that release's SDK."""

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_restarts import levels

from dss.base.levels import FEATURE_LEVEL
from helpers.processes.dss_up import environment, request
from helpers.processes.fault_cluster import FaultCluster

pytestmark = pytest.mark.faults

CURRENT = Path(__file__).parents[3] / "nodes"
RELEASED_LEVEL = 3
LEASE_MS = 3_600_000
SDK_PROGRAM = """
import asyncio, sys
from dss.client import connect

async def main():
    async with connect(sys.argv[1]) as client:
        queue = client.queue("sdk")
        await queue.create()
        await queue.send_many(list(range(60)))
        for settle in (queue.nack, queue.ack):
            messages = []
            while len(messages) < 60:
                messages += await queue.receive(60, wait=20)
            await queue.extend(*messages, visibility=60)
            await settle(*messages)

asyncio.run(main())
"""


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


def upgrade(cluster: FaultCluster, name: str) -> None:
    cluster.send([name], signal.SIGTERM)
    assert cluster.wait_for_exit(name, 60) == 0, cluster.report()
    cluster.env_of(name)["PYTHONPATH"] = str(CURRENT)
    cluster.start_node(name)
    cluster.wait_ready()


def use_sdk(source: Path, url: str) -> None:
    env = environment() | {"PYTHONPATH": str(source)}
    subprocess.run([sys.executable, "-c", SDK_PROGRAM, url], env=env, check=True, timeout=120)


def test_upgrade_crash_and_new_cluster_secret__receipts_stay_valid_and_guesses_fail(
    released: Path, tmp_path: Path
) -> None:
    with released_cluster(released, tmp_path / "data") as cluster:
        old = receive(cluster, "queue-1", 10)
        upgrade(cluster, "queue-1")
        old += receive(cluster, "queue-1", 5) + receive(cluster, "queue-2", 5)
        assert [one["receipt"] for one in old] == list(map(guess, old))
        for node in ("queue-1", "queue-2"):
            use_sdk(CURRENT, cluster.url(node))
        for name in ("queue-2", "queue-3", "lock-1"):
            upgrade(cluster, name)
        cluster.until(lambda: levels(cluster) == {FEATURE_LEVEL}, "the feature level rises", 60)
        new = receive(cluster, "queue-2", 10)
        use_sdk(released, cluster.url("queue-3"))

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


def test_released_node_without_a_replica__serves_partitions_at_level_4(
    released: Path, tmp_path: Path
) -> None:
    with released_cluster(released, tmp_path / "data", REPLICATION_FACTOR="1") as cluster:
        newer = next(name for name in cluster.names("queue") if cluster.raft_groups(name))
        older = cluster.others(newer)[0]
        upgrade(cluster, newer)
        cluster.until(lambda: FEATURE_LEVEL in levels(cluster), "one partition's level rises", 60)
        taken = receive(cluster, newer, 30)
        with_secret = [one for one in taken if one["receipt"] != guess(one)]
        assert 0 < len(with_secret) < 30
        assert not any(accepted(cluster, older, list(map(guess, with_secret))))
        response = call(cluster, older, "/release", {"receipts": [m["receipt"] for m in taken]})
        assert response == (200, {"results": [{"ok": True}] * 30})
        receipts = [one["receipt"] for one in receive(cluster, older, 30)]
        assert accepted(cluster, older, receipts) == [True] * 30
