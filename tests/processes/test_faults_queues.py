"""Queue nodes, workers and consumers under faults: one table, and one kind of work under each.

fault_ledger.py has the rules that must hold.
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
"""It leads a third of the partitions, as every other one."""


@pytest.fixture(scope="module")
def small_disk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """Where the victim's data is, and why that is no file system of its own."""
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
    """Whole, also after a test that has failed."""
    nodes.heal()
    nodes.send(nodes.running(), signal.SIGCONT)
    for name in nodes.all_names():
        if not nodes.pid(name):
            nodes.start_node(name)
    nodes.wait_ready()
    return nodes


# --- processes ------------------------------------------------------------------------------


def node_and_workers_killed(scene: Scene) -> None:
    """`kill -9` of a node, and of a process of each kind: others get what these had."""
    scene.catch_one_of_each()
    scene.send_one_of_each(signal.SIGKILL)
    scene.cluster.kill(VICTIM)
    scene.others_take_over()
    scene.goes_on()
    scene.cluster.start_node(VICTIM)


def node_and_workers_stopped(scene: Scene) -> None:
    """SIGSTOP beyond their leases: what they say later of what they had comes too late."""
    scene.catch_one_of_each()
    scene.cluster.send([VICTIM], signal.SIGSTOP)
    scene.others_take_over()
    scene.goes_on()
    scene.cluster.send([VICTIM], signal.SIGCONT)
    scene.send_one_of_each(signal.SIGCONT)


def all_restarted_in_turn(scene: Scene) -> None:
    """SIGTERM of each node, and of a process of each kind: it hands back what it had."""
    for work in scene.works:
        first = next(iter(work.crew))
        work.catch(first)
        work.send_home(first)
        assert not work.read().in_hand(first), "it kept what others could have"
    restart_in_turn(scene.cluster)
    scene.goes_on()


def all_nodes_killed(scene: Scene) -> None:
    """At once; the log of each then ends in half a record."""
    names = scene.cluster.others()
    scene.cluster.send(names, signal.SIGKILL)
    for name in names:
        scene.cluster.nodes[name].wait()
        tear_tail(scene.cluster.dir_of(name))
        scene.cluster.start_node(name)


# --- the network ----------------------------------------------------------------------------


def node_cut_off(scene: Scene) -> None:
    """Its bytes vanish, then they are late, then it is refused."""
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
    """It is not heard, then it hears nobody."""
    cluster = scene.cluster
    rest = cluster.others(VICTIM)
    for cut in (cluster.between([VICTIM], rest), cluster.between(rest, [VICTIM])):
        cluster.proxy.change(cut, HOLD)
        scene.goes_on()
        cluster.heal()


def two_cut_from_each_other_and_slow_links(scene: Scene) -> None:
    """The third one hears both."""
    cluster = scene.cluster
    cluster.proxy.change(permutations(cluster.others(cluster.names("queue")[2]), 2), DROP)
    scene.goes_on()
    cluster.proxy.change(permutations(cluster.others(), 2), PASS, 40)
    scene.goes_on()


# --- disks ----------------------------------------------------------------------------------


def disk_full(scene: Scene) -> None:
    """Sends are refused, unless a write fails first and stops the node. Without the node, the
    others go on."""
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
    """The node stops and says so."""
    cluster = scene.cluster
    stop_writes(cluster.pid(VICTIM))
    assert cluster.ended(VICTIM) == 1, cluster.report()
    scene.goes_on()
    cluster.start_node(VICTIM)


def damaged_log(scene: Scene) -> None:
    """A flipped bit."""
    refused_and_put_back(scene, flip_bit)


def log_cut_below_the_durable_mark(scene: Scene) -> None:
    """It looks like a torn tail, but what is gone had been acknowledged."""
    assert "it was durable up to" in refused_and_put_back(scene, cut_below_bound)


def refused_and_put_back(scene: Scene, damage: Callable[[Path], int]) -> str:
    """Why the node refuses to start. Then its copy from before the damage is put back."""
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
    """Of clients that repeat nothing. 503 is one: nothing was done."""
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
    """What they ask for is done while the cut lasts, and a receive that waits goes with them."""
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
