"""Disk faults: the affected lock node gives way, exits or refuses to start. The others continue."""

import errno
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import lock_scenario, running_cluster

from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import (
    assert_refuses_to_start,
    fill,
    replace,
    start_empty,
    stop_writes,
    tear_tail,
    truncate_below_durable_mark,
)
from helpers.processes.fault_proxy import DROP

pytestmark = pytest.mark.faults


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 3)


def test_full_disk__node_gives_way_and_recovers(small_disk: Path, tmp_path: Path) -> None:
    victim = "lock-3"
    cluster = FaultCluster(
        tmp_path / "data",
        3,
        dirs={victim: small_disk / "node"},
        env={"SNAPSHOT_EVERY_ENTRIES": "300"},
    )
    try:
        cluster.start()
        with lock_scenario(cluster) as scenario:
            with scenario.fault("full disk", cluster.others(victim)):
                filler = fill(small_disk)
                cluster.until(lambda: not cluster.all_ready(), "the node gives way")
            lines = cluster.logs[victim]
            assert any("its disk is full" in line for line in lines), cluster.report()
            assert not any("Traceback" in line for line in lines), cluster.report()
            filler.unlink()
            scenario.heal_and_wait("disk space freed")
    finally:
        cluster.stop()


@pytest.mark.parametrize("leads", [True, False])
def test_log_write_fails__node_exits_with_an_error_and_recovers(
    trio: FaultCluster, leads: bool
) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        victim = leader if leads else trio.others(leader)[0]
        log_start = len(trio.logs[victim])
        title = f"no write of the {'leader' if leads else 'follower'} succeeds (RLIMIT_FSIZE 0)"
        with scenario.fault(title, trio.others(victim)):
            stop_writes(trio.pid(victim))
            assert trio.wait_for_exit(victim) == 1
        lines = trio.logs[victim][log_start:]
        assert any("the log cannot be written" in line for line in lines), lines
        assert any(os.strerror(errno.EFBIG) in line for line in lines), lines
        assert not any("Traceback" in line for line in lines), lines
        trio.start_node(victim)
        scenario.heal_and_wait("log writable again")


def test_torn_tail__is_truncated_and_the_node_recovers(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        leader = trio.lock_leader()
        log_start = len(trio.logs[leader])
        with scenario.fault("torn tail of the killed leader's log", trio.others(leader), 0.2):
            trio.kill(leader)
            torn_bytes = tear_tail(trio.dir_of(leader))
        trio.start_node(leader)
        scenario.heal_and_wait()
        line = f"truncated a torn write of {torn_bytes} bytes at the end of the log"
        assert any(line in text for text in trio.logs[leader][log_start:]), trio.report()


def test_truncated_log__node_refuses_to_start_and_is_replaced(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        victim = trio.others(trio.lock_leader())[0]
        with scenario.fault("log truncated below the durable mark", trio.others(victim), 0.2):
            trio.kill(victim)
            truncate_below_durable_mark(trio.dir_of(victim))
            line = assert_refuses_to_start(trio, victim)
        assert "it was durable up to" in line
        start_empty(trio, victim)
        replace(trio, victim)
        scenario.heal_and_wait("member replaced")


def test_wiped_disk__node_does_not_count_toward_quorum_until_replaced(trio: FaultCluster) -> None:
    with lock_scenario(trio) as scenario:
        victim = trio.lock_leader()
        with scenario.fault("disk of the killed leader wiped", trio.others(victim), 0.2):
            trio.kill(victim)
            start_empty(trio, victim)
        leader = trio.lock_leader()
        third = next(name for name in trio.others(victim) if name != leader)
        # The leader and the wiped node are two of three, but must not form a quorum.
        trio.isolate([third], DROP)
        alone_at = time.monotonic()
        time.sleep(2.5)
        assert scenario.monitor.grants_since(trio.names("lock"), alone_at) == 0
        assert trio.leader_of(trio.names("lock")) is None
        trio.heal()
        scenario.monitor.wait_until_serving([leader, third], time.monotonic())
        with scenario.fault("the wiped node is replaced", [leader, third], 0.2):
            replace(trio, victim)
        scenario.heal_and_wait()
        # After the replacement, the same two nodes form a quorum.
        with scenario.fault("third node partitioned after the replacement", [leader, victim]):
            trio.isolate([third], DROP)
        scenario.heal_and_wait("wiped disk")
        trio.until(trio.all_ready, "every node is ready", 30)
