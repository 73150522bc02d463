"""Workers and consumers run while partitions lose two, and then three, of their five replicas."""

import signal

import pytest
from fault_queue_scenario import queue_scenario
from fault_restarts import levels, rolling_restart

from dss.base.levels import FEATURE_LEVEL
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster

TWO = ["queue-4", "queue-5"]


@pytest.fixture
def five(tmp_path):
    env = {"PARTITIONS": "5", "REPLICATION_FACTOR": "5", "SNAPSHOT_EVERY_ENTRIES": "300"}
    made = FaultCluster(tmp_path / "data", 5, role="queue", env=env)
    try:
        made.start()
        made.until(lambda: levels(made) == {FEATURE_LEVEL}, "the feature level rises")
        assert request("PUT", f"{made.url('queue-1')}/v1/queues/probe", {}).status == 201
        yield made
    finally:
        made.stop()


def send_fails(cluster, name):
    url = f"{cluster.url(name)}/v1/queues/probe/messages"
    return request("POST", url, {"body": 1, "key": "k"}, timeout=60).status in (503, 504)


@pytest.mark.faults
def test_five_replicas__three_make_progress_and_two_acknowledge_nothing(five, tmp_path):
    with queue_scenario(five, tmp_path, victim=TWO[0]) as scenario:
        five.send(TWO, signal.SIGSTOP)
        scenario.wait_for_progress()
        five.send(TWO, signal.SIGCONT)

        five.isolate(TWO)
        scenario.wait_for_progress()
        assert send_fails(five, TWO[0])
        five.isolate(["queue-3"])
        assert send_fails(five, "queue-1")
        five.heal()

        for name in TWO:
            five.kill(name)
        scenario.wait_for_progress()
        five.kill("queue-3")
        assert send_fails(five, "queue-1")
        five.start_node(TWO[0])
        scenario.wait_for_progress()
        for name in ("queue-3", TWO[1]):
            five.start_node(name)
        five.wait_ready()

        rolling_restart(five)
