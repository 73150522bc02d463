"""A rolling upgrade from the last release with a backlog, including a rollback before level 4."""

import contextlib
import signal
from collections.abc import Mapping
from pathlib import Path

import pytest
from fault_backlog import MESSAGES_PER_MIB, Backlog
from fault_restarts import levels

from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import MIB
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import payload_bytes

pytestmark = pytest.mark.faults

ROOT = Path(__file__).parents[3]
RELEASED_LEVEL = 3
PARTITIONS = 6
BACKLOG_MIB = 150
"""The release keeps all payloads in memory, and a default cluster of it holds about 200 MB."""
STEP = 2 * MESSAGES_PER_MIB
"""How many messages are sent and consumed while a node is down, and again after its restart."""


def roll_out(cluster: FaultCluster, backlog: Backlog, env: Mapping[str, str]) -> None:
    """Restart each node with `env`, and use the queue in every mixed state."""
    for name in cluster.all_names():
        cluster.send([name], signal.SIGTERM)
        assert cluster.wait_for_exit(name, 60) == 0, cluster.report()
        use(backlog)
        cluster.env_of(name).update(env)
        cluster.start_node(name)
        cluster.wait_ready()
        use(backlog)


def use(backlog: Backlog) -> None:
    backlog.fill(STEP)
    backlog.consume(STEP)


def use_until_new_snapshots(cluster: FaultCluster, backlog: Backlog) -> None:
    """Use the queue until every replica of every partition has written another snapshot."""

    def snapshots() -> set[Path]:
        return set(cluster.data_dir.glob("queue-*/*/*.snap"))

    def all_have_one() -> bool:
        use(backlog)
        replicas = {(path.parent, path.name.split("-")[0]) for path in snapshots() - before}
        return len(replicas) == 3 * PARTITIONS

    before = snapshots()
    cluster.until(all_have_one, "every replica writes a snapshot", 300)


def test_upgrade_rollback_and_level_raise__payloads_move_to_files_and_keep_their_order(
    released: Path, tmp_path: Path
) -> None:
    old = {"PYTHONPATH": str(released), "FEATURE_LEVEL_MAX": "newest"}
    new = {"PYTHONPATH": str(ROOT / "nodes"), "FEATURE_LEVEL_MAX": "newest"}
    pinned = new | {"FEATURE_LEVEL_MAX": str(RELEASED_LEVEL)}
    env = old | {"PARTITIONS": str(PARTITIONS)}
    cluster = FaultCluster(tmp_path / "data", 3, role="queue", env=env)

    def in_files() -> list[int]:
        return [payload_bytes(cluster.dir_of(name)) for name in cluster.names("queue")]

    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.until(lambda: levels(cluster) == {RELEASED_LEVEL}, "the feature level rises")
        backlog = stack.enter_context(contextlib.closing(Backlog(cluster)))
        backlog.fill(BACKLOG_MIB * MESSAGES_PER_MIB)

        roll_out(cluster, backlog, pinned)
        use_until_new_snapshots(cluster, backlog)  # The release must be able to load them.
        roll_out(cluster, backlog, old)
        assert (levels(cluster), in_files()) == ({RELEASED_LEVEL}, [0, 0, 0])

        roll_out(cluster, backlog, new)
        cluster.until(lambda: levels(cluster) == {FEATURE_LEVEL}, "the feature level rises", 60)
        # A node keeps a fixed amount of payloads in memory, which is less than a third of these.
        moved = BACKLOG_MIB * MIB * 2 // 3
        cluster.until(lambda: min(in_files()) > moved, "the payloads move to files", 120)
        for name in cluster.all_names():
            cluster.kill(name)
        cluster.start()
        backlog.drain()
    assert not any("Traceback" in line for lines in cluster.logs.values() for line in lines)


def test_one_upgraded_node__browses_for_itself_and_for_the_released_ones(
    released: Path, tmp_path: Path
) -> None:
    old = {"PYTHONPATH": str(released), "FEATURE_LEVEL_MAX": "newest"}
    cluster = FaultCluster(tmp_path / "data", 3, role="queue", env=old | {"PARTITIONS": "6"})

    def call(node: int, path: str, body: object = None, method: str = "") -> dict:
        url = f"{cluster.urls('queue')[node]}/v1/{path}"
        reply = request(method or ("GET" if body is None else "POST"), url, body)
        assert reply.status < 300, reply.body
        return reply.body

    def leaders() -> set[str]:
        return {row["leader"] for row in call(0, "partitions?detail=true")["items"]}

    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.until(lambda: levels(cluster) == {RELEASED_LEVEL}, "the feature level rises")
        upgraded, *older = cluster.names("queue")
        cluster.kill(upgraded)
        cluster.env_of(upgraded)["PYTHONPATH"] = str(ROOT / "nodes")
        cluster.start_node(upgraded)
        cluster.wait_ready()
        cluster.until(lambda: leaders() == {upgraded, *older}, "every node leads a partition", 60)
        call(0, "queues/jobs", {}, "PUT")
        call(
            0, "queues/jobs/messages", {"messages": [{"body": n, "key": str(n)} for n in range(30)]}
        )
        for number in range(20):
            [taken] = call(0, "queues/jobs/receive", {"wait_ms": 20_000})["messages"]
            reason = f"order {number} not found"
            call(0, "queues/jobs/reject", {"receipt": taken["receipt"], "reason": reason})
        for node in range(3):
            assert len(call(node, "queues/jobs/dead")["items"]) == 20
            assert len(call(node, "queues/jobs/messages?limit=99")["items"]) == 10
            assert call(node, "queues/jobs/stats")["dead"] == 20
        [item] = call(0, "queues?sort=age&limit=5")["items"]
        assert (item["ready"], item["oldest_ready_age_ms"] is None) == (10, False)
        assert call(0, "queues/jobs/consumers")["missing_nodes"] == older

        def whole_group() -> list[dict]:  # The upgraded node reads some partitions as a follower.
            groups = call(0, "queues/jobs/dead/reasons")["items"]
            return [group for group in groups if group["count"] == 20]

        cluster.until(whole_group, "the upgraded node has all dead letters")
        match = {"match": whole_group()[0]["match"]}
        for url, status in zip(cluster.urls("queue"), (503, 422, 422), strict=True):
            assert request("POST", f"{url}/v1/queues/jobs/dead/drop", match).status == status
        for name in older:
            cluster.kill(name)
            cluster.env_of(name)["PYTHONPATH"] = str(ROOT / "nodes")
            cluster.start_node(name)
            cluster.wait_ready()
        assert call(0, "queues/jobs/dead/redrive", match) == {"count": 20}
    assert not any("Traceback" in line for lines in cluster.logs.values() for line in lines)
