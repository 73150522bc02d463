"""A rolling upgrade of three lock nodes under load, and a node pinned below the cluster's level."""

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import lock_scenario

from dss.base.errors import EXIT_CONFIG
from dss.base.levels import FEATURE_LEVEL
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster

pytestmark = pytest.mark.faults

LEVEL_MAX = "FEATURE_LEVEL_MAX"


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    """Yield three nodes that are pinned to feature level 7, like nodes of the previous release."""
    made = FaultCluster(tmp_path / "data", 3, env={LEVEL_MAX: "7"})
    try:
        made.start()
        yield made
    finally:
        made.stop()


def levels(cluster: FaultCluster) -> dict[str, list[int]]:
    """Return the feature level of each group, by node."""
    found = {}
    for name in cluster.running():
        reply = request("GET", f"{cluster.url(name)}/v1/raft/status", timeout=2)
        groups = reply.body["groups"] if reply.status == 200 else []
        found[name] = [group["feature_level"] for group in groups]
    return found


def all_at_level(cluster: FaultCluster, level: int) -> bool:
    return levels(cluster) == {name: [level, level] for name in cluster.names("lock")}


def test_rolling_upgrade_under_load__raised_after_the_last_node_and_nothing_fails(
    trio: FaultCluster,
) -> None:
    names = trio.names("lock")
    with lock_scenario(trio) as scenario:
        for name in names:
            time.sleep(1.0)  # twice as long as a leader would need to raise the level
            assert all_at_level(trio, 7), trio.report()
            with scenario.fault(f"{name} is upgraded", trio.others(name), 0.2):
                trio.send([name], signal.SIGTERM)
                assert trio.wait_for_exit(name) == 0, trio.report()
            trio.env_of(name)[LEVEL_MAX] = "newest"
            trio.start_node(name)
            scenario.heal_and_wait()
        trio.until(lambda: all_at_level(trio, FEATURE_LEVEL), "every group is raised")
        granted = scenario.load.granted
        trio.until(lambda: scenario.load.granted > granted + 30, "the load makes progress")
    assert scenario.load.failures == []
    assert scenario.load.refused == []

    last = names[-1]
    trio.send([last], signal.SIGTERM)
    assert trio.wait_for_exit(last) == 0
    trio.env_of(last)[LEVEL_MAX] = "7"
    trio.start_node(last)
    assert trio.wait_for_exit(last) == EXIT_CONFIG, trio.report()
    lines = [line for line in trio.logs[last] if "feature level" in line]
    assert f"is at feature level {FEATURE_LEVEL}, this node supports up to 7" in lines[-1]
    assert f"set {LEVEL_MAX} to {FEATURE_LEVEL} or more" in lines[-1]
    members = request("GET", f"{trio.url(names[0])}/v1/raft/members").body["groups"]
    assert {group["feature_level"] for group in members} == {FEATURE_LEVEL}
    supported = {m["node_id"]: m["supports_level"] for m in members[1]["members"]}
    assert supported == {names[0]: FEATURE_LEVEL, names[1]: FEATURE_LEVEL, last: None}

    trio.env_of(last)[LEVEL_MAX] = "newest"
    trio.start_node(last)
    trio.until(trio.all_ready, "the node rejoins with its data")
