"""Lock nodes under faults, with a load whose whole history must be linearizable.

More faults: test_faults_partitions, test_faults_processes, test_faults_disks.
"""

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import lock_scenario, running_cluster

from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import assert_refuses_to_start, flip_bit, replace, start_empty
from helpers.processes.fault_proxy import HOLD

pytestmark = pytest.mark.faults


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 3)


@pytest.mark.smoke
def test_leader_killed_and_leader_stopped__history_is_linearizable_and_nothing_lost(
    trio: FaultCluster,
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        with scenario.fault("kill -9 of the leader", trio.others(leader), 0.5):
            trio.kill(leader)
        trio.start_node(leader)
        scenario.heal_and_wait()
        leader = trio.lock_leader()
        with scenario.fault("SIGSTOP of the leader", trio.others(leader)):
            trio.send([leader], signal.SIGSTOP)
        trio.send([leader], signal.SIGCONT)
        scenario.heal_and_wait("SIGCONT of the old leader")


def test_leader_receives_nothing__new_leader_is_elected_and_history_is_linearizable(
    trio: FaultCluster,
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        rest = trio.others(leader)
        with scenario.fault("one-way cut: the leader receives nothing", rest):
            trio.proxy.change(trio.between(rest, [leader]), HOLD)
        assert trio.leader_of(rest) is not None
        scenario.heal_and_wait("one-way cut of the leader")


def test_leader_transfer_fails__the_leader_serves_the_requests_that_waited(
    trio: FaultCluster,
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        target = trio.others(leader)[0]
        scenario.load.urls = [trio.url(name) for name in trio.others(target)]
        trio.isolate([target], HOLD)
        transfer = {"group_id": 1, "to": target}
        assert request("POST", f"{trio.url(leader)}/v1/raft/transfer", transfer)[0] == 503
        scenario.heal_and_wait()
    assert [one for one in scenario.load.refused if not one.startswith(trio.url(target))] == []


def test_rolling_restart_under_load__no_request_fails(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        scenario.rolling_restart()
    assert scenario.load.failures == []
    assert scenario.load.refused == []


def test_flipped_bit__node_refuses_to_start_and_is_replaced(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        victim = trio.lock_leader()
        with scenario.fault(
            "flipped bit in the log of the killed leader", trio.others(victim), 0.2
        ):
            trio.kill(victim)
            flip_bit(trio.dir_of(victim))
            line = assert_refuses_to_start(trio, victim)
        assert "checksum mismatch" in line or "does not fit" in line, line
        start_empty(trio, victim)
        replace(trio, victim)
        scenario.heal_and_wait()
        # The replaced node counts toward the quorum, so another node can fail.
        other = next(n for n in trio.others(victim) if n != trio.lock_leader())
        with scenario.fault("SIGKILL of another node after replacement", trio.others(other), 0.2):
            trio.kill(other)
        trio.start_node(other)
        trio.until(trio.all_ready, "every node is ready", 30)
