"""Queue nodes join, leave and lose their disks while workers and consumers are running."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_queue_scenario import queue_scenario

from dss.base.ids import FIRST_PARTITION_GROUP
from dss.base.levels import FEATURE_LEVEL
from helpers.processes.dss_up import request
from helpers.processes.fault_disk import fill
from helpers.processes.fault_growing_cluster import PARTITIONS, GrowingCluster

pytestmark = pytest.mark.faults

SNAPSHOT_EVERY = 300


@pytest.fixture
def dirs() -> dict[str, Path]:
    """Return the data directory overrides by node. Other fixtures can add to them."""
    return {}


@pytest.fixture
def cluster(tmp_path: Path, dirs: dict[str, Path]) -> Iterator[GrowingCluster]:
    made = GrowingCluster(tmp_path / "data", {"SNAPSHOT_EVERY_ENTRIES": str(SNAPSHOT_EVERY)}, dirs)
    try:
        made.start()
        made.until(lambda: _levels(made) == {FEATURE_LEVEL}, "the feature level rises")
        yield made
    finally:
        made.stop()


def _levels(cluster: GrowingCluster) -> set[int]:
    groups = (group for name in cluster.running() for group in cluster.raft_groups(name))
    return {int(group["feature_level"]) for group in groups}


def test_lost_disk__is_rebuilt_from_the_other_replicas(
    cluster: GrowingCluster, tmp_path: Path
) -> None:
    with queue_scenario(cluster, tmp_path, victim="queue-2") as scenario:
        cluster.lose_disk("queue-2")
        scenario.wait_for_progress()
        assert "dss members replace queue-2" in str(
            cluster.until(lambda: _reason(cluster, "queue-2"), "queue-2 asks to be replaced")
        )
        plan = cluster.members("replace", "queue-2")
        assert len(plan["new_copies"]) == PARTITIONS
        cluster.wait_ready()
        assert cluster.replica_counts() == dict.fromkeys(cluster.names("queue"), PARTITIONS)
        # The replaced node counts toward the quorum, so another node can fail.
        cluster.kill("queue-3")
        scenario.wait_for_progress()
        cluster.start_node("queue-3")


def _reason(cluster: GrowingCluster, name: str) -> str | None:
    ready = request("GET", f"{cluster.url(name)}/readyz", timeout=2)
    return json.dumps(ready.body) if "disk was lost" in json.dumps(ready.body) else None


def test_scale_from_three_to_five_and_back__survives_a_crash_during_each_step(
    cluster: GrowingCluster, tmp_path: Path
) -> None:
    with queue_scenario(cluster, tmp_path, victim="queue-2") as scenario:
        cluster.grow(5)
        scenario.wait_for_progress()
        for number, victim in ((4, "queue-4"), (5, "queue-1")):
            plan = cluster.members("add", f"queue-{number}", "--dry-run")
            replicas = 3 * PARTITIONS
            assert len(plan["new_copies"]) == replicas // number
            assert cluster.members("add", f"queue-{number}", "--wait", "0", expect=75)
            crash_and_restart(cluster, victim)
            scenario.wait_for_progress()
            cluster.members("add", f"queue-{number}")
            replica_counts = cluster.replica_counts()
            assert len(replica_counts) == number
            assert max(replica_counts.values()) - min(replica_counts.values()) <= 1
        for number, victim in ((5, "queue-2"), (1, "queue-3")):
            assert cluster.members("remove", f"queue-{number}", "--wait", "0", expect=75)
            crash_and_restart(cluster, victim)
            scenario.wait_for_progress()
            cluster.until(cluster.settled, "all replicas are in place", 60)
            assert f"queue-{number}" not in cluster.replica_counts()
        assert cluster.replica_counts() == dict.fromkeys(
            ("queue-2", "queue-3", "queue-4"), PARTITIONS
        )
        assert cluster.members("remove", "queue-4", expect=1)["code"] == "too_few"
        for name in ("queue-1", "queue-5"):  # they host no replicas
            cluster.kill(name)
        scenario.wait_for_progress()
        for name in ("queue-1", "queue-5"):
            cluster.start_node(name)


def crash_and_restart(cluster: GrowingCluster, name: str) -> None:
    cluster.kill(name)
    cluster.start_node(name)
    cluster.until(
        lambda: request("GET", f"{cluster.url(name)}/healthz").status == 200, f"{name} is up"
    )


@pytest.fixture
def dir_on_small_disk(dirs: dict[str, Path], small_disk: Path) -> Path:
    """Put the data directory of queue-4 on the small disk."""
    dirs["queue-4"] = small_disk / "node"
    return small_disk


def test_full_disk_on_the_new_node__replica_move_waits_until_space_is_freed(
    dir_on_small_disk: Path, cluster: GrowingCluster, tmp_path: Path
) -> None:
    with queue_scenario(cluster, tmp_path, victim="queue-2") as scenario:
        cluster.grow(4)
        # With logs this long, a new replica must write a snapshot to catch up.
        cluster.until(lambda: _shortest_log(cluster) > SNAPSHOT_EVERY, "the logs are long enough")
        filler = fill(dir_on_small_disk)
        assert cluster.members("add", "queue-4", "--wait", "0", expect=75)

        def leader_logs_reason() -> bool:
            lines = [line for name in cluster.names("queue") for line in list(cluster.logs[name])]
            return any("queue-4 has too little disk left for a replica" in line for line in lines)

        cluster.until(leader_logs_reason, "a move waits for disk space")
        assert cluster.nodes["queue-4"].poll() is None, cluster.report()
        assert not cluster.settled()
        scenario.wait_for_progress()
        filler.unlink()
        cluster.until(cluster.settled, "all replicas are in place", 60)
        assert cluster.replica_counts()["queue-4"] == 3 * PARTITIONS // 4


def _shortest_log(cluster: GrowingCluster) -> int:
    return min(
        int(group["last_index"])
        for group in cluster.raft_groups("queue-1")
        if group["group_id"] >= FIRST_PARTITION_GROUP
    )
