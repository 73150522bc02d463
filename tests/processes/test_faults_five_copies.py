"""Workers and consumers run while partitions lose two, and then three, of their five replicas."""

import signal

import pytest
from cluster_process import request
from fault_cluster import FaultCluster
from fault_restarts import levels, restart_in_turn
from fault_work import at_work

from dss.base.levels import FEATURE_LEVEL

TWO = ["queue-4", "queue-5"]


@pytest.fixture
def five(tmp_path):
    env = {"PARTITIONS": "5", "REPLICATION_FACTOR": "5", "SNAPSHOT_EVERY_ENTRIES": "300"}
    made = FaultCluster(tmp_path / "data", 5, role="queue", env=env)
    try:
        made.start()
        made.until(lambda: levels(made) == {FEATURE_LEVEL}, "the groups' level rises")
        assert request("PUT", f"{made.url('queue-1')}/v1/queues/probe", {}).status == 201
        yield made
    finally:
        made.stop()


def takes_no_message(cluster, name):
    url = f"{cluster.url(name)}/v1/queues/probe/messages"
    return request("POST", url, {"body": 1, "key": "k"}, timeout=60).status in (503, 504)


@pytest.mark.faults
def test_three_of_five_work_on__two_acknowledge_nothing(five, tmp_path):
    with at_work(five, tmp_path, victim=TWO[0]) as scene:
        five.send(TWO, signal.SIGSTOP)
        scene.goes_on()
        five.send(TWO, signal.SIGCONT)

        five.isolate(TWO)
        scene.goes_on()
        assert takes_no_message(five, TWO[0])
        five.isolate(["queue-3"])
        assert takes_no_message(five, "queue-1")
        five.heal()

        for name in TWO:
            five.kill(name)
        scene.goes_on()
        five.kill("queue-3")
        assert takes_no_message(five, "queue-1")
        five.start_node(TWO[0])
        scene.goes_on()
        for name in ("queue-3", TWO[1]):
            five.start_node(name)
        five.wait_ready()

        restart_in_turn(five)
