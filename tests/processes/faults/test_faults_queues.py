"""Runs the same queue workload under each of a table of faults in nodes, workers and consumers.

fault_ledger.py defines the invariants that are checked.
"""

import shutil
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, permutations
from pathlib import Path
from typing import Any

import pytest
from fault_clients import NOT_SENT, HttpClient
from fault_queue_scenario import QueueScenario, queue_scenario
from fault_restarts import levels, rolling_restart

from dss.base.levels import FEATURE_LEVEL
from dss.client import sync
from helpers.processes.dss_up import request
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_disk import (
    assert_refuses_to_start,
    fill,
    flip_bit,
    mounted_small_disk,
    stop_writes,
    tear_tail,
    truncate_below_durable_mark,
)
from helpers.processes.fault_proxy import DROP, HOLD, PASS

pytestmark = pytest.mark.faults

PARTITIONS = 6
VICTIM = "queue-1"
"""The node that gets the faults. Like the other two, it leads a third of the partitions."""


@pytest.fixture(scope="module")
def small_disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """Yield the directory for the victim's data, and the reason if mounting a tmpfs failed."""
    mount_point = tmp_path_factory.mktemp("disks") / "small"
    with mounted_small_disk(mount_point) as problem:
        yield mount_point, problem


@pytest.fixture(scope="module")
def nodes(
    tmp_path_factory: pytest.TempPathFactory, small_disk: tuple[Path, str]
) -> Iterator[FaultCluster]:
    made = FaultCluster(
        tmp_path_factory.mktemp("queues") / "data",
        3,
        role="queue",
        dirs={VICTIM: small_disk[0] / "node"},
        env={"PARTITIONS": str(PARTITIONS), "SNAPSHOT_EVERY_ENTRIES": "300"},
    )
    try:
        made.start()
        made.until(lambda: levels(made) == {FEATURE_LEVEL}, "the feature level rises")
        yield made
    finally:
        made.stop()


@pytest.fixture
def cluster(nodes: FaultCluster) -> FaultCluster:
    """Return the cluster with all links and nodes restored, even if the previous test failed."""
    nodes.heal()
    nodes.send(nodes.running(), signal.SIGCONT)
    for name in nodes.all_names():
        if not nodes.pid(name):
            nodes.start_node(name)
    nodes.wait_ready()
    return nodes


# --- processes ------------------------------------------------------------------------------


def node_and_workers_killed(scenario: QueueScenario) -> None:
    """Kill a node and one process of each workload. Other processes take over their messages."""
    scenario.pause_first_workers()
    scenario.signal_first_workers(signal.SIGKILL)
    scenario.cluster.kill(VICTIM)
    scenario.wait_for_takeover()
    scenario.wait_for_progress()
    scenario.cluster.start_node(VICTIM)


def node_and_workers_paused(scenario: QueueScenario) -> None:
    """Pause a node and one process of each workload until the leases expire, so their acks are
    late.
    """
    scenario.pause_first_workers()
    scenario.cluster.send([VICTIM], signal.SIGSTOP)
    scenario.wait_for_takeover()
    scenario.wait_for_progress()
    scenario.cluster.send([VICTIM], signal.SIGCONT)
    scenario.signal_first_workers(signal.SIGCONT)


def graceful_restarts(scenario: QueueScenario) -> None:
    """Send SIGTERM to one process per workload, which releases its messages, then each node."""
    for workload in scenario.workloads:
        first = next(iter(workload.processes))
        workload.pause_while_busy(first)
        workload.stop_worker(first)
        assert not workload.read().held_by(first), "the worker did not release its messages"
    rolling_restart(scenario.cluster)
    scenario.wait_for_progress()


def all_nodes_killed(scenario: QueueScenario) -> None:
    """Kill all nodes at once, and leave a torn record at the end of each log."""
    names = scenario.cluster.others()
    scenario.cluster.send(names, signal.SIGKILL)
    for name in names:
        scenario.cluster.nodes[name].wait()
        tear_tail(scenario.cluster.dir_of(name))
        scenario.cluster.start_node(name)


# --- the network ----------------------------------------------------------------------------


def node_partitioned(scenario: QueueScenario) -> None:
    """Partition a node by dropping its traffic, then delaying it, then refusing its connections."""
    cluster = scenario.cluster
    for mode in (DROP, HOLD):
        cluster.isolate([VICTIM], mode)
        scenario.wait_for_progress()
        cluster.heal()
        scenario.wait_for_progress()
    pairs = cluster.between([VICTIM], cluster.others(VICTIM))
    cluster.proxy.reset(pairs, refuse=True)
    scenario.wait_for_progress()
    cluster.proxy.reset(pairs, refuse=False)


def node_partitioned_one_way(scenario: QueueScenario) -> None:
    """Block a node's outbound traffic, and then its inbound traffic."""
    cluster = scenario.cluster
    rest = cluster.others(VICTIM)
    for cut in (cluster.between([VICTIM], rest), cluster.between(rest, [VICTIM])):
        cluster.proxy.change(cut, HOLD)
        scenario.wait_for_progress()
        cluster.heal()


def one_link_cut_then_slow_links(scenario: QueueScenario) -> None:
    """Cut the link between two nodes while the third reaches both, and then slow down all links."""
    cluster = scenario.cluster
    cluster.proxy.change(permutations(cluster.others(cluster.names("queue")[2]), 2), DROP)
    scenario.wait_for_progress()
    cluster.proxy.change(permutations(cluster.others(), 2), PASS, 40)
    scenario.wait_for_progress()


# --- disks ----------------------------------------------------------------------------------


def disk_full(scenario: QueueScenario) -> None:
    """Fill a node's disk. The other nodes continue without it, until it has space again."""
    cluster = scenario.cluster
    filler = fill(cluster.dir_of(VICTIM).parent)
    cluster.until(
        lambda: any("its disk is full" in line for line in list(cluster.logs[VICTIM])),
        "the node gives way",
    )
    scenario.wait_for_progress()
    filler.unlink()
    assert cluster.nodes[VICTIM].poll() is None, cluster.report()


def writes_fail(scenario: QueueScenario) -> None:
    """Make all of a node's writes fail, so that it exits with an error."""
    cluster = scenario.cluster
    stop_writes(cluster.pid(VICTIM))
    assert cluster.wait_for_exit(VICTIM) == 1, cluster.report()
    scenario.wait_for_progress()
    cluster.start_node(VICTIM)


def damaged_log(scenario: QueueScenario) -> None:
    """Flip a bit in a node's log."""
    damage_and_restore(scenario, flip_bit)


def log_truncated_below_durable_mark(scenario: QueueScenario) -> None:
    """Truncate a node's log so that it resembles a torn tail but lacks acknowledged records."""
    assert "it was durable up to" in damage_and_restore(scenario, truncate_below_durable_mark)


def damage_and_restore(scenario: QueueScenario, damage: Callable[[Path], int]) -> str:
    """Damage the victim's log, and return the error with which the victim refuses to start.

    Afterwards, restore the undamaged data and restart the node.
    """
    cluster = scenario.cluster
    cluster.kill(VICTIM)
    data = cluster.dir_of(VICTIM)
    copy = cluster.data_dir / "copy"
    shutil.copytree(data, copy)
    damage(data)
    error = assert_refuses_to_start(cluster, VICTIM)
    scenario.wait_for_progress()
    shutil.rmtree(data)
    shutil.move(copy, data)
    cluster.start_node(VICTIM)
    return error


FAULTS = [
    pytest.param(node_and_workers_killed, marks=pytest.mark.smoke),
    graceful_restarts,
    node_and_workers_paused,
    all_nodes_killed,
    node_partitioned,
    node_partitioned_one_way,
    one_link_cut_then_slow_links,
    disk_full,
    writes_fail,
    damaged_log,
    log_truncated_below_durable_mark,
]


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_workload_under_faults__all_processed_in_order_and_none_redelivered_after_ack(
    cluster: FaultCluster,
    small_disk: tuple[Path, str],
    tmp_path: Path,
    fault: Callable[[QueueScenario], None],
) -> None:
    if fault is disk_full and small_disk[1]:
        pytest.skip(small_disk[1])
    with queue_scenario(cluster, tmp_path, victim=VICTIM) as scenario:
        fault(scenario)


def test_rolling_restart__every_request_gets_a_response(cluster: FaultCluster) -> None:
    """The clients do not retry. A 503 counts as a response, because the request had no effect."""
    stopped, counts, failures = threading.Event(), Counter[str](), []
    urls = cluster.urls("queue")
    settings = {"partitions": PARTITIONS}
    assert request("PUT", f"{urls[0]}/v1/queues/restarted", settings).status == 201

    def use(first: int) -> None:
        client = HttpClient(30.0)

        def call(url: str, op: str, args: dict[str, Any]) -> Any:
            status, body = client.request(url, op, "restarted", args, "")
            good = status in (200, 201)
            counts[op if good else str(status)] += 1
            if not good and status not in (503, NOT_SENT):
                failures.append(f"{url} {op}: {status} {body}")
            return body if good else {}

        for iteration in count(first):
            if stopped.is_set():
                break
            url = urls[iteration % len(urls)]
            call(url, "queue.send", {"body": iteration, "key": f"key-{first}"})
            found = call(url, "queue.receive", {"max": 5, "wait_ms": 200}).get("messages")
            if found:
                call(url, "queue.ack", {"receipts": [message["receipt"] for message in found]})
        client.close()

    users = [threading.Thread(target=use, args=(number,)) for number in range(6)]
    for user in users:
        user.start()
    try:
        cluster.until(lambda: counts["queue.ack"] > 50, "the load runs", 60)
        rolling_restart(cluster)
    finally:
        stopped.set()
        for user in users:
            user.join(60)
    assert not failures, "\n".join(failures)
    print(f"\nrolling restart: {dict(counts)}")


def test_node_partitioned__its_clients_fail_over(cluster: FaultCluster) -> None:
    """Requests succeed during the partition, and a pending long poll fails over too."""
    with sync.connect(cluster.url(VICTIM)) as client, ThreadPoolExecutor() as threads:
        queue, quiet = client.queue("left"), client.queue("left-quiet")
        queue.create(partitions=PARTITIONS)
        quiet.create()
        waiting = threads.submit(quiet.receive, wait=25.0)
        queue.send(0)
        cluster.isolate([VICTIM])
        numbers = range(1, 100)
        for number in numbers:
            queue.send(number, dedup_id=str(number))
            time.sleep(0.03)
        quiet.send("late")
        assert [message.body for message in waiting.result()] == ["late"]
        cluster.heal()
        assert queue.stats()["ready"] == 1 + len(numbers)
