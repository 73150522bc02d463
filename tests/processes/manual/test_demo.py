"""`dss demo` against a real cluster."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dss.cli.demo.cache import KEYS
from dss.cli.demo.queues import NAMES, fault
from dss.client import sync
from helpers.processes.dss_up import Cluster, dss, environment, request
from helpers.processes.free_ports import free_base_port
from helpers.waiting import wait_until

PREFIX = "demo-shop."


@contextmanager
def running_demo(cluster: Cluster) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "dss.cli.main", "demo", "--endpoints", cluster.url("lock-1")]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment()
    ) as process:
        try:
            assert f"Console: {cluster.url('lock-1')}/ui\n" in process.stdout, process.stderr.read()
            yield process
        finally:
            process.terminate()


def queue_names(cluster: Cluster) -> set[str]:
    items = request("GET", f"{cluster.url('queue-1')}/v1/queues?prefix={PREFIX}").body["items"]
    return {item["name"] for item in items}


@pytest.mark.slow
@pytest.mark.smoke
def test_demo__shows_waiters_dead_letters_and_shared_keys_then_cleans_up(cluster: Cluster) -> None:
    def lock(name: str):
        return request("GET", f"{cluster.url('lock-1')}/v1/locks/{PREFIX}{name}").body

    def shared() -> bool:
        path = f"/v1/cache/{PREFIX}product.teapot/line"
        return all(request("GET", url + path).body["state"] == "S" for url in cluster.urls("cache"))

    with sync.connect(cluster.endpoints()) as client, running_demo(cluster) as demo:
        client.queue(f"{PREFIX}mine").create()
        client.cache.set(f"{PREFIX}mine", "kept")
        second = dss("demo", "--endpoints", cluster.endpoints())
        assert (second.returncode, second.stderr[:16]) == (75, "another dss demo")
        wait_until("a wait chain", lambda: lock("prices").get("waiters"))
        wait_until("several waiters", lambda: len(lock("catalog").get("waiters", ())) > 1)
        tasks = client.queue(f"{PREFIX}tasks")
        wait_until("several reasons", lambda: len({x.reason for x in tasks.dead_letters()}) >= 3)
        wait_until("both cache nodes share a key", shared)
        assert client.queue(f"{PREFIX}warehouse-export").stats()["ready"] > 100

        demo.send_signal(signal.SIGINT)
        assert (demo.communicate(timeout=60)[1], demo.returncode) == ("", 0)
        assert queue_names(cluster) == {f"{PREFIX}mine"}
        assert list(client.cache.keys(PREFIX)) == [f"{PREFIX}mine"]
        assert (
            request("GET", f"{cluster.url('lock-1')}/v1/locks?prefix={PREFIX}").body["items"] == []
        )
        client.queue(f"{PREFIX}mine").delete()
        client.cache.delete(f"{PREFIX}mine")


@pytest.mark.slow
def test_demo__keep__leaves_the_data_for_the_next_run_to_delete(cluster: Cluster) -> None:
    words = ("demo", "--endpoints", cluster.endpoints())
    kept = dss(*words, "--keep", "--seconds=1", "--json")
    assert json.loads(kept.stdout)["messages_sent"] > 0
    assert queue_names(cluster) == set(NAMES)
    assert dss(*words, "--seconds=0").returncode == 0
    assert queue_names(cluster) == set()


@pytest.mark.slow
def test_demo__survives_the_death_of_every_node(own_cluster: Cluster) -> None:
    own_cluster.start()
    with running_demo(own_cluster) as demo:
        for name in own_cluster.all_names():
            own_cluster.kill(name)
        wait_until("the nodes are back", own_cluster.all_ready)
        with sync.connect(own_cluster.endpoints()) as client:
            client.cache.delete_many(KEYS)
            wait_until("cache writes continue", lambda: client.cache.get_many(KEYS))
            client.queue(f"{PREFIX}tasks").delete()
            wait_until("the queue is back", lambda: f"{PREFIX}tasks" in queue_names(own_cluster))
            tasks = client.queue(f"{PREFIX}tasks")
            wait_until("the worker continues", lambda: tasks.stats()["dead"])
        demo.terminate()
        assert (demo.communicate(timeout=60)[1], demo.returncode) == ("", 0)


@pytest.mark.slow
@pytest.mark.smoke
def test_demo__without_a_cluster__says_how_to_start_one() -> None:
    done = dss("demo", "--endpoints", f"http://127.0.0.1:{free_base_port() + 1}")
    assert done.returncode == 69
    assert "Start a cluster with: dss up" in done.stderr


def test_failed_tasks__mostly_succeed_when_redriven_later() -> None:
    calls = [
        (task, n) for task in ("charge_card", "send_receipt", "print_label") for n in range(40)
    ]
    failed = [call for call in calls if fault(*call, age_s=1)]
    assert 0 < sum(bool(fault(*call, age_s=60)) for call in failed) < len(failed) / 2
