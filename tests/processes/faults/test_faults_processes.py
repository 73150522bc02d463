"""Lock nodes that are killed or paused: a minority, a majority, all at once, and one at a time."""

import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import lock_scenario, running_cluster

from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import tear_tail

pytestmark = pytest.mark.faults


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 3)


@pytest.fixture
def five(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 5)


def test_leaders_killed_one_after_the_other__nothing_lost(five: FaultCluster) -> None:
    with lock_scenario(five) as scenario:
        for _ in range(3):
            leader = five.lock_leader()
            with scenario.fault("kill -9 of the leader", five.others(leader), 0.3):
                five.kill(leader)
            five.start_node(leader)
            scenario.heal_and_wait()


def test_two_of_five_killed__majority_continues(five: FaultCluster) -> None:
    with lock_scenario(five) as scenario:
        leader = five.lock_leader()
        dead = [leader, five.others(leader)[-1]]
        with scenario.fault("kill -9 of the leader and one more", five.others(*dead)):
            for name in dead:
                five.kill(name)
        for name in dead:
            five.start_node(name)
        scenario.heal_and_wait("two of five started again")


def test_two_of_five_paused__majority_continues(five: FaultCluster) -> None:
    with lock_scenario(five) as scenario:
        leader = five.lock_leader()
        paused = [leader, five.others(leader)[0]]
        with scenario.fault("SIGSTOP of the leader and one more", five.others(*paused)):
            five.send(paused, signal.SIGSTOP)
        five.send(paused, signal.SIGCONT)
        scenario.heal_and_wait("SIGCONT of two of five")


def test_three_of_five_killed__nothing_is_acknowledged_until_one_is_back(
    five: FaultCluster,
) -> None:
    with lock_scenario(five) as scenario:
        leader = five.lock_leader()
        dead = [leader, *five.others(leader)[:2]]
        left = five.others(*dead)
        for name in dead:
            five.kill(name)
        gone_at = time.monotonic()
        time.sleep(2)
        assert scenario.monitor.grants_since(left, gone_at) == 0
        with scenario.fault("three of five killed, one started again", left, 0.5):
            five.start_node(dead[0])
        for name in dead[1:]:
            five.start_node(name)
        scenario.heal_and_wait("three of five killed")


def test_rolling_restart_of_five__no_request_fails(five: FaultCluster) -> None:
    with lock_scenario(five) as scenario:
        scenario.rolling_restart()
    assert scenario.load.failures == []
    assert scenario.load.refused == []


@pytest.mark.parametrize("torn", [False, True])
def test_all_killed_at_once__nothing_lost(trio: FaultCluster, torn: bool) -> None:
    title = f"kill -9 of all at once{', every log with a torn tail' if torn else ''}"
    with lock_scenario(trio) as scenario:
        with scenario.fault(title, trio.names("lock"), 0.5):
            trio.send(trio.names("lock"), signal.SIGKILL)
            for name in trio.names("lock"):
                trio.nodes[name].wait()
                bytes_torn = tear_tail(trio.dir_of(name)) if torn else 0
                trio.start_node(name)
        if torn:
            for name in trio.names("lock"):
                expected = f"truncated a torn write of {bytes_torn} bytes at the end of the log"
                assert any(expected in line for line in trio.logs[name]), trio.report()
        scenario.heal_and_wait()
