"""The timers of a quiet queue on real nodes, across restarts, a restore and an upgrade."""

import contextlib
import time

import pytest
from fault_restarts import levels, rolling_restart

from dss.base.levels import FEATURE_LEVEL
from dss.client.sync import connect
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_cluster import FaultCluster

pytestmark = pytest.mark.faults

HOUR_S = 3_600
LATE_S = 5


@contextlib.contextmanager
def nodes(path, **env):
    cluster = FaultCluster(path, 3, role="queue", env={"PARTITIONS": "3", **env})
    try:
        yield cluster
    finally:
        cluster.stop()
    assert not any("Traceback" in line for lines in cluster.logs.values() for line in lines)


@contextlib.contextmanager
def jobs(cluster):
    with connect(cluster.urls("queue")) as client:
        yield client.queue("jobs")


def seconds_left(cluster, body):
    """Return the time until the lease or delay of the message with this body ends."""

    def peek():
        reply = request("GET", f"{cluster.url('queue-1')}/v1/queues/jobs/messages")
        return reply.status == 200 and [one for one in reply.body["items"] if one["body"] == body]

    return cluster.until(peek, f"{body} is listed")[0]["due_ms"] / 1_000


def kill_all(cluster):
    for name in cluster.all_names():
        cluster.kill(name)


def test_rolling_restart__a_delay_keeps_its_time_and_the_other_timers_their_uptime(tmp_path):
    with nodes(tmp_path) as cluster:
        cluster.start()
        with jobs(cluster) as queue:
            queue.create(dedup_window=25)
            due = time.time() + HOUR_S
            queue.send("reminder", at=due)
            first = queue.send("offer", ttl=25, dedup_id="offer")
            time.sleep(24)
            rolling_restart(cluster)
            time.sleep(1 + LATE_S)
            assert queue.receive() == []
            assert queue.send("offer", dedup_id="offer") != first
        assert time.time() + seconds_left(cluster, "reminder") == pytest.approx(due, abs=LATE_S)


@pytest.mark.parametrize("how", [pytest.param("restart", marks=pytest.mark.smoke), "restore"])
def test_downtime__ends_a_delay_but_no_dedup_window(tmp_path, how):
    with nodes(tmp_path / "old") as cluster, nodes(tmp_path / "new") as restored:
        cluster.start()
        assert levels(cluster) == {FEATURE_LEVEL}, "a ready node has all features"
        with jobs(cluster) as queue:
            queue.create(dedup_window=12, max_bytes=1_000_000)
            first = queue.send("reminder", delay=12, dedup_id="once")
            due = time.monotonic() + 12
        if how == "restore":
            env = {"DSS_ENDPOINTS": cluster.url("lock-1")}
            made = dss("backup", "--to", str(tmp_path / "backups"), env=env)
            assert made.returncode == 0, made.stderr
            [manifest] = (tmp_path / "backups").glob("*/manifest.json")
            for name in restored.all_names():
                write_seed(Folder(manifest.parent), load_node_config(restored.env_of(name)))
        kill_all(cluster)
        time.sleep(max(0, due - time.monotonic()))
        back = restored if how == "restore" else cluster
        back.start()
        with jobs(back) as queue:
            assert queue.send("reminder", dedup_id="once") == first
            assert [message.body for message in queue.receive(wait=3)] == ["reminder"]


@pytest.mark.parametrize(("skew_s", "replicas"), [(86_400, 3), (-86_400, 3), (86_400, 1)])
def test_node_with_a_wrong_clock_starts_first__no_delay_changes(tmp_path, skew_s, replicas):
    (tmp_path / "sitecustomize.py").write_text(
        "import time\n"
        "real_ns = time.time_ns\n"
        f"time.time_ns = lambda: real_ns() + {skew_s} * 10**9\n"
        "time.time = lambda: time.time_ns() / 1e9\n"
    )

    def send(node, **timing):
        messages = [{"body": 1, "key": str(key), **timing} for key in range(12)]
        reply = request(
            "POST", f"{cluster.url(node)}/v1/queues/jobs/messages", {"messages": messages}
        )
        assert reply.status == 200, reply.body

    def wait_ready(node):
        cluster.until(lambda: request("GET", f"{cluster.url(node)}/readyz").status == 200, node)

    with nodes(tmp_path / "data", REPLICATION_FACTOR=str(replicas)) as cluster:
        cluster.start()
        with jobs(cluster) as queue:
            queue.create(partitions=3)
        send("queue-1", delay_ms=HOUR_S * 1_000)
        kill_all(cluster)
        cluster.env_of("queue-3")["PYTHONPATH"] = str(tmp_path)
        for name in ["lock-1", "queue-3"] + ["queue-1"] * (replicas > 1):
            cluster.start_node(name)
        wait_ready("queue-3")
        if replicas > 1:
            send("queue-3", delay_ms=HOUR_S * 1_000)
        for name in set(cluster.all_names()) - set(cluster.running()):
            cluster.start_node(name)
        cluster.wait_ready()
        log = cluster.logs["queue-3"]
        cluster.until(lambda: "queue-3 is 86400 s" in str(log), "the wrong clock is named")
        send("queue-3", at_ms=round((time.time() + HOUR_S) * 1_000))
        with jobs(cluster) as queue:
            assert queue.receive(wait=2) == []
        items = request("GET", f"{cluster.url('queue-1')}/v1/queues/jobs/messages?limit=99").body[
            "items"
        ]
        assert len(items) >= 24
        assert all(HOUR_S - 120 < one["due_ms"] / 1_000 < HOUR_S + LATE_S for one in items)


def test_new_cluster_with_a_late_node__has_all_features_once_any_queue_node_is_ready(tmp_path):
    with nodes(tmp_path) as cluster:
        cluster.isolate(["queue-3"])
        cluster.start(wait=False)
        url = cluster.url("queue-1")
        cluster.until(
            lambda: "feature level" in str(request("GET", f"{url}/readyz").body), "it waits"
        )
        cluster.heal()
        cluster.until(lambda: request("GET", f"{url}/readyz").status == 200, "it is ready")
        reply = request("PUT", f"{url}/v1/queues/jobs", {"max_bytes": 1_000_000, "partitions": 1})
        assert reply.status == 201, reply.body


def test_new_cluster_with_an_unreachable_node__becomes_ready_without_it(tmp_path):
    with nodes(tmp_path) as cluster:
        cluster.isolate(["queue-3"])
        cluster.start(wait=False)
        url = cluster.url("queue-1")
        cluster.until(lambda: request("GET", f"{url}/readyz").status == 200, "it is ready", 60)
        assert request("PUT", f"{url}/v1/queues/jobs", {}).status == 201
