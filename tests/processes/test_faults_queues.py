"""Runs the same queue workload under each of a table of faults in nodes, workers and consumers.

fault_ledger.py defines the invariants that are checked.
"""

from __future__ import annotations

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
from cluster_process import request
from fault_clients import NOT_SENT, HttpClient
from fault_cluster import FaultCluster
from fault_disk import (
    cut_below_bound,
    fill,
    flip_bit,
    mounted_small_disk,
    refuses_to_start,
    stop_writes,
    tear_tail,
)
from fault_proxy import DROP, HOLD, PASS
from fault_restarts import levels, restart_in_turn
from fault_work import Scene, at_work

from dss.base.levels import FEATURE_LEVEL
from dss.client import sync

pytestmark = pytest.mark.faults

VICTIM = "queue-1"
"""The node that gets the faults. Like the other two, it leads a third of the partitions."""


@pytest.fixture(scope="module")
def small_disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """Yield the directory for the victim's data, and the reason if mounting a tmpfs failed."""
    place = tmp_path_factory.mktemp("disks") / "small"
    with mounted_small_disk(place) as problem:
        yield place, problem


@pytest.fixture(scope="module")
def nodes(
    tmp_path_factory: pytest.TempPathFactory, small_disk: tuple[Path, str]
) -> Iterator[FaultCluster]:
    made = FaultCluster(
        tmp_path_factory.mktemp("queues") / "data",
        3,
        role="queue",
        dirs={VICTIM: small_disk[0] / "node"},
        env={"PARTITIONS": "6", "SNAPSHOT_EVERY_ENTRIES": "300"},
    )
    try:
        made.start()
        made.until(lambda: levels(made) == {FEATURE_LEVEL}, "the groups' level rises")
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


def node_and_workers_killed(scene: Scene) -> None:
    """Kill a node and one process of each workload. Other processes take over their messages."""
    scene.catch_one_of_each()
    scene.send_one_of_each(signal.SIGKILL)
    scene.cluster.kill(VICTIM)
    scene.others_take_over()
    scene.goes_on()
    scene.cluster.start_node(VICTIM)


def node_and_workers_stopped(scene: Scene) -> None:
    """Pause a node and one process of each workload until the leases expire, so their acks are
    late.
    """
    scene.catch_one_of_each()
    scene.cluster.send([VICTIM], signal.SIGSTOP)
    scene.others_take_over()
    scene.goes_on()
    scene.cluster.send([VICTIM], signal.SIGCONT)
    scene.send_one_of_each(signal.SIGCONT)


def all_restarted_in_turn(scene: Scene) -> None:
    """Send SIGTERM to one process per workload, which releases its messages, then each node."""
    for work in scene.works:
        first = next(iter(work.crew))
        work.catch(first)
        work.send_home(first)
        assert not work.read().in_hand(first), "it kept what others could have"
    restart_in_turn(scene.cluster)
    scene.goes_on()


def all_nodes_killed(scene: Scene) -> None:
    """Kill all nodes at once, and leave a torn record at the end of each log."""
    names = scene.cluster.others()
    scene.cluster.send(names, signal.SIGKILL)
    for name in names:
        scene.cluster.nodes[name].wait()
        tear_tail(scene.cluster.dir_of(name))
        scene.cluster.start_node(name)


# --- the network ----------------------------------------------------------------------------


def node_cut_off(scene: Scene) -> None:
    """Partition a node by dropping its traffic, then delaying it, then refusing its connections."""
    cluster = scene.cluster
    for what in (DROP, HOLD):
        cluster.isolate([VICTIM], what)
        scene.goes_on()
        cluster.heal()
        scene.goes_on()
    pairs = cluster.between([VICTIM], cluster.others(VICTIM))
    cluster.proxy.reset(pairs, refuse=True)
    scene.goes_on()
    cluster.proxy.reset(pairs, refuse=False)


def node_cut_one_way(scene: Scene) -> None:
    """Block a node's outbound traffic, and then its inbound traffic."""
    cluster = scene.cluster
    rest = cluster.others(VICTIM)
    for cut in (cluster.between([VICTIM], rest), cluster.between(rest, [VICTIM])):
        cluster.proxy.change(cut, HOLD)
        scene.goes_on()
        cluster.heal()


def two_cut_from_each_other_and_slow_links(scene: Scene) -> None:
    """Cut the link between two nodes while the third reaches both, and then slow down all links."""
    cluster = scene.cluster
    cluster.proxy.change(permutations(cluster.others(cluster.names("queue")[2]), 2), DROP)
    scene.goes_on()
    cluster.proxy.change(permutations(cluster.others(), 2), PASS, 40)
    scene.goes_on()


# --- disks ----------------------------------------------------------------------------------


def disk_full(scene: Scene) -> None:
    """Fill a node's disk.

    Sends are refused, unless a write fails first and stops the node. The other nodes continue
    without it.
    """
    cluster = scene.cluster
    url = f"{cluster.url(cluster.names('queue')[1])}/v1/queues/disk-probe"
    assert request("PUT", url, {}).status == 201
    filler = fill(cluster.dir_of(VICTIM).parent)

    def refused_or_stopped() -> bool:
        answer = request("POST", f"{url}/messages", {"body": 1})
        if answer.status == 429:
            assert (answer.body["resource"], answer.body["node"]) == ("disk", VICTIM)
        return answer.status == 429 or cluster.nodes[VICTIM].poll() == 1

    cluster.until(refused_or_stopped, "the full disk is noticed", 60)
    cluster.nodes[VICTIM].kill()
    cluster.nodes[VICTIM].wait()
    scene.goes_on()
    filler.unlink()
    cluster.start_node(VICTIM)


def no_write_succeeds(scene: Scene) -> None:
    """Make all of a node's writes fail, so that it exits with an error."""
    cluster = scene.cluster
    stop_writes(cluster.pid(VICTIM))
    assert cluster.ended(VICTIM) == 1, cluster.report()
    scene.goes_on()
    cluster.start_node(VICTIM)


def damaged_log(scene: Scene) -> None:
    """Flip a bit in a node's log."""
    refused_and_put_back(scene, flip_bit)


def log_cut_below_the_durable_mark(scene: Scene) -> None:
    """Truncate a node's log so that it resembles a torn tail but lacks acknowledged records."""
    assert "it was durable up to" in refused_and_put_back(scene, cut_below_bound)


def refused_and_put_back(scene: Scene, damage: Callable[[Path], int]) -> str:
    """Damage the victim's log, and return the error with which the victim refuses to start.

    Afterwards, restore the undamaged data and restart the node.
    """
    cluster = scene.cluster
    cluster.kill(VICTIM)
    data = cluster.dir_of(VICTIM)
    copy = cluster.data_dir / "copy"
    shutil.copytree(data, copy)
    damage(data)
    why = refuses_to_start(cluster, VICTIM)
    scene.goes_on()
    shutil.rmtree(data)
    shutil.move(copy, data)
    cluster.start_node(VICTIM)
    return why


FAULTS = [
    pytest.param(node_and_workers_killed, marks=pytest.mark.smoke),
    all_restarted_in_turn,
    node_and_workers_stopped,
    all_nodes_killed,
    node_cut_off,
    node_cut_one_way,
    two_cut_from_each_other_and_slow_links,
    disk_full,
    no_write_succeeds,
    damaged_log,
    log_cut_below_the_durable_mark,
]


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_work_under_faults__all_is_done_in_order_and_nothing_after_its_end(
    cluster: FaultCluster,
    small_disk: tuple[Path, str],
    tmp_path: Path,
    fault: Callable[[Scene], None],
) -> None:
    if fault is disk_full and small_disk[1]:
        pytest.skip(small_disk[1])
    with at_work(cluster, tmp_path, victim=VICTIM) as scene:
        fault(scene)


def test_all_restarted_in_turn__no_request_is_left_without_an_answer(cluster: FaultCluster) -> None:
    """The clients do not retry. A 503 counts as a response, because the request had no effect."""
    stopped, answered, failures = threading.Event(), Counter[str](), []
    urls = cluster.urls("queue")
    assert request("PUT", f"{urls[0]}/v1/queues/restarted", {}).status == 201

    def use(first: int) -> None:
        client = HttpClient(30.0)

        def ask(url: str, op: str, args: dict[str, Any]) -> Any:
            status, body = client.ask(url, op, "restarted", args, "")
            good = status in (200, 201)
            answered[op if good else str(status)] += 1
            if not good and status not in (503, NOT_SENT):
                failures.append(f"{url} {op}: {status} {body}")
            return body if good else {}

        for turn in count(first):
            if stopped.is_set():
                break
            url = urls[turn % len(urls)]
            ask(url, "queue.send", {"body": turn, "key": f"key-{first}"})
            found = ask(url, "queue.receive", {"max": 5, "wait_ms": 200}).get("messages")
            if found:
                ask(url, "queue.ack", {"receipts": [message["receipt"] for message in found]})
        client.close()

    users = [threading.Thread(target=use, args=(number,)) for number in range(6)]
    for user in users:
        user.start()
    try:
        cluster.until(lambda: answered["queue.ack"] > 50, "the load runs", 60)
        restart_in_turn(cluster)
    finally:
        stopped.set()
        for user in users:
            user.join(60)
    assert not failures, "\n".join(failures)
    print(f"\nrestarted in turn: {dict(answered)}")


def test_node_cut_off__its_clients_go_to_another_one(cluster: FaultCluster) -> None:
    """Requests succeed during the partition, and a pending long poll fails over too."""
    with sync.connect(cluster.url(VICTIM)) as client, ThreadPoolExecutor() as threads:
        queue, quiet = client.queue("left"), client.queue("left-quiet")
        queue.create()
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
