"""`dss recover` on real nodes: the data survives, the cluster heals, and old members stay out."""

import shutil
import signal

import pytest

from dss.base.errors import EXIT_CONFIG, EXIT_USAGE
from dss.client import sync
from dss.server.core.raft.messages import NOOP, Entry
from dss.server.core.ring.placement import place
from dss.server.storage.files import OsFiles
from dss.server.storage.lineage import read_lineage
from dss.server.storage.wal import Wal
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import Cluster, dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def make_nodes(tmp_path):
    made = []

    def make(counts, **env):
        env = {"PARTITIONS": "3", "SNAPSHOT_EVERY_ENTRIES": "100"} | env
        made.append(NodeProcesses(tmp_path / "data", counts, env))
        made[0].start()
        return made[0]

    yield make
    made[0].stop(signal.SIGKILL)
    assert not any("Traceback" in line for lines in made[0].logs.values() for line in lines)


def send(url, name, numbers):
    """Send each number in a log entry of its own, and return a new fencing token."""
    with sync.connect(url) as client:
        client.queue(name).create()
        for number in numbers:
            client.queue(name).send(number, headers={"padding": "x" * 1_000})
        with client.lock("orders") as lock:
            return lock.token


def drain(url, name, count):
    found = []
    with sync.connect(url) as client:
        while len(found) < count and (batch := client.queue(name).receive(100, wait=20)):
            found += [message.body for message in batch]
            client.queue(name).ack(*batch)
    return sorted(found)


def recover(nodes, survivors, *options):
    file = nodes.data_dir / "survivors.jsonl"
    reports = [dss("recover", "--node", "--report", env=nodes.env_of(each)) for each in survivors]
    assert not any(report.returncode for report in reports), reports
    file.write_text("".join(report.stdout for report in reports))
    command = ("recover", "--node", f"--survivors={file}", *options)
    return [dss(*command, env=nodes.env_of(each)) for each in survivors]


def assert_recovers(nodes, survivors, *options):
    results = recover(nodes, survivors, *options)
    assert not any(result.returncode for result in results), results
    return results[0].stdout


def wait_replicated(nodes):
    """Wait until three nodes vote in every group, and have the same log."""

    def is_replicated():
        copies = {}
        for name in nodes.names("lock") + nodes.names("queue"):
            for group in request("GET", f"{nodes.url(name)}/v1/raft/status").body["groups"]:
                if name in group["voters"] and len(group["voters"]) == 3:
                    copies.setdefault(group["group_id"], []).append(group["last_index"])
        return len(copies) == 5 and all(ends == ends[:1] * 3 for ends in copies.values())

    nodes.wait_ready()
    nodes.until(is_replicated, "full replication", 120)


def lose(nodes, names):
    nodes.stop(signal.SIGKILL)
    for name in names:
        (nodes.data_dir / name).rename(nodes.data_dir / f"lost-{name}")
    return [name for name in nodes.names("lock") + nodes.names("queue") if name not in names]


@pytest.mark.parametrize(
    ("lost", "level"),
    [
        ("lock-1 lock-2 queue-1 queue-2", "7"),
        ("lock-2 lock-3 queue-3", "newest"),
        ("lock-1 queue-2 queue-3", "newest"),
        ("lock-1 lock-2 lock-3", "newest"),
    ],
)
def test_majority_is_lost__data_survives_and_empty_nodes_rejoin(make_nodes, lost, level):
    nodes = make_nodes((3, 3, 0), FEATURE_LEVEL_MAX=level)
    url = nodes.url("lock-3")
    token = send(url, "jobs", range(350))
    wait_replicated(nodes)
    survivors = lose(nodes, lost.split())
    if lost.count("lock") == 3:
        survivors.insert(0, "lock-3")  # with an empty directory
    for name in nodes.all_names():
        del nodes.env_of(name)["FEATURE_LEVEL_MAX"]
    assert any(nodes.data_dir.glob("queue-*/snapshots/*.pay"))
    summary = assert_recovers(nodes, survivors)
    assert ("locks, which still have a quorum" in summary) == (lost.count("lock") == 1)
    nodes.start()
    wait_replicated(nodes)
    for name in (survivors[0], survivors[-1]):
        nodes.kill(name)
    assert send(nodes.endpoints(), "jobs", range(350, 500)) > token
    assert drain(nodes.endpoints(), "jobs", 500) == list(range(500))


def test_old_quorum_and_second_recovery__stop_when_they_meet_the_cluster(make_nodes):
    nodes, survivors = make_nodes((3, 3, 0)), ["lock-3", "queue-3"]
    old = [name for name in nodes.all_names() if name not in survivors]
    send(nodes.url("lock-1"), "jobs", [1])
    wait_replicated(nodes)
    assert "is in use" in dss("recover", "--node", "--report", env=nodes.env_of("lock-3")).stderr
    assert dss("recover", "--node", env=nodes.env_of("lock-3")).returncode == EXIT_USAGE
    for name in survivors:
        nodes.kill(name)
    assert all("may still have a quorum" in each.stderr for each in recover(nodes, survivors))
    assert_recovers(nodes, survivors, "--force")
    token = send(nodes.url("lock-1"), "jobs", [2])
    for name in survivors:
        nodes.start_node(name)
    assert [nodes.wait_for_exit(name) for name in old] == [EXIT_CONFIG] * 4
    assert "was left out" in dss("node", env=nodes.env_of("lock-1")).stderr
    assert "already recovered" in recover(nodes, ["lock-1", "queue-1"], "--dry-run")[0].stderr
    assert_recovers(nodes, ["lock-1", "queue-1"], "--force")
    for name in ("lock-1", "queue-1"):
        nodes.start_node(name)
        assert nodes.wait_for_exit(name) == EXIT_CONFIG
    for name in old:
        shutil.rmtree(nodes.data_dir / name)
        nodes.start_node(name)
    wait_replicated(nodes)
    assert send(nodes.url("lock-1"), "jobs", [3]) > token
    assert drain(nodes.url("lock-1"), "jobs", 2) == [1, 3]


def test_partition_without_a_copy__is_named_and_emptied_only_on_request(make_nodes):
    nodes = make_nodes((1, 5, 0), PARTITIONS="4")
    with sync.connect(nodes.url("lock-1")) as client:
        client.queue("jobs").create(partitions=4)
    survivors = lose(nodes, place(4, nodes.names("queue"), 3)[0])
    for refused in recover(nodes, survivors):
        assert refused.returncode == EXIT_CONFIG
        assert "ALL messages in partitions 0" in refused.stdout
    assert_recovers(nodes, survivors, "--accept-lost-partitions")
    nodes.start()
    with sync.connect(nodes.url("lock-1")) as client:
        for number in range(40):
            client.queue("jobs").send(number, key=str(number))
    assert drain(nodes.url("lock-1"), "jobs", 40) == list(range(40))


@pytest.mark.parametrize("is_reverted", [False, True])
@pytest.mark.parametrize("name", ["lock-1", "queue-1"])
def test_serve_loses_a_directory__the_rest_is_recovered(tmp_path, request, name, is_reverted):
    serve = Serve(tmp_path)
    request.addfinalizer(serve.kill)
    command = ("recover", f"--data-dir={serve.data}")
    serve.start(PARTITIONS="2", CLUSTER_ID="shop")
    send(serve.url, "early", [1])
    assert "is running" in dss(*command).stderr
    serve.kill()
    assert "still has a quorum" in dss(*command).stderr
    older = shutil.copytree(serve.data / name, tmp_path / "older")
    serve.start(CLUSTER_ID="shop")
    token = send(serve.url, "late", [2])
    with sync.connect(serve.url) as client:
        client.cache.set("session", "ann")
    serve.kill()
    installation = read_lineage(serve.data / name).installation
    shutil.rmtree(serve.data / name)
    if is_reverted:
        older.rename(serve.data / name)
    serve.launch(CLUSTER_ID="shop")
    wait_until("the advice", lambda: "dss recover" in serve.log(), 60)
    serve.kill()
    kept = {"early": [1] * (is_reverted or name == "lock-1"), "late": [2] * (name == "lock-1")}
    done = dss(*command, *["--accept-lost-partitions"] * (not kept["early"]))
    assert done.returncode == 0, done
    serve.start(CLUSTER_ID="shop")
    for queue, bodies in kept.items():
        assert drain(serve.url, queue, len(bodies)) == bodies
        assert send(serve.url, queue, [3]) > token
        assert drain(serve.url, queue, 1) == [3]
    with sync.connect(serve.url) as client:
        assert client.cache.get("session") == "ann"
    assert read_lineage(serve.data / name).installation == installation


@pytest.mark.parametrize("released", ["d3ef886"], indirect=True)
def test_data_of_0_2_0__is_recovered(make_nodes, released):
    nodes, survivors = make_nodes((3, 3, 0), PYTHONPATH=str(released)), ["lock-2", "queue-2"]
    url = nodes.url("lock-2")
    token = send(url, "jobs", range(350))
    wait_replicated(nodes)
    for name in nodes.all_names():
        nodes.kill(name)
        del nodes.env_of(name)["PYTHONPATH"]
    assert_recovers(nodes, survivors, "--force")
    for name in survivors:
        nodes.start_node(name)
    queues = f"{nodes.url('queue-2')}/v1/queues"
    nodes.until(lambda: request("GET", f"{queues}/jobs").status == 200, "the survivors serve", 60)
    assert send(url, "jobs", [350]) > token
    assert drain(url, "jobs", 351) == list(range(351))


def test_survivor_missed_a_redis_failover__the_outdated_server_never_serves(make_nodes, tmp_path):
    def pair():
        reply = request("GET", f"{nodes.url('cache-1')}/v1/store")
        return reply.body["pair"] if reply.status == 200 else {}

    def put(value):
        nodes.until(lambda: 0 < request("PUT", key, raw=value).status < 300, "a write", 60)

    with RedisProcess(tmp_path / "a") as first, RedisProcess(tmp_path / "b") as second:
        nodes = make_nodes((3, 1, 1), MEMORY_URL=f"redis+pair://{first.address},{second.address}/0")
        key = f"{nodes.url('cache-1')}/v1/cache/session"
        nodes.until(lambda: pair().get("state") == "replicated", "the pair replicates", 60)
        put(b"1")
        old, new = sorted((first, second), key=lambda each: each.address != pair()["primary"])
        nodes.kill("lock-3")
        old.stop()
        put(b"2")
        new.stop()
        assert_recovers(nodes, lose(nodes, ["lock-1", "lock-2"]))
        old.start()
        nodes.start(wait=False)
        nodes.until(lambda: pair().get("term"), "the cache has the roles", 60)
        assert (pair()["primary"], request("GET", key).status) == ("", 503)
        new.start()
        promote = ("store", "promote", new.address, "--force", f"--endpoints={nodes.endpoints()}")
        nodes.until(lambda: dss(*promote).returncode == 0, "the promotion", 60)
        nodes.until(lambda: pair().get("state") == "replicated", "the pair heals", 60)
        assert request("GET", key).body in (2, "2", b"2")


def test_up_has_its_newest_groups_on_different_lock_nodes__all_rejoin(tmp_path, request):
    cluster = Cluster(tmp_path / "data", (3, 1, 1), {"PARTITIONS": "2"})
    request.addfinalizer(cluster.stop)
    cluster.start()
    token = send(cluster.endpoints(), "jobs", [1])
    cluster.stop()
    for group, name in enumerate(("lock-1", "lock-2")):
        wal, groups = Wal.open(OsFiles(cluster.data_dir / name / "wal"))
        last = groups[group].entries[-1]
        wal.append(group, [Entry(last.index + 1, last.term + 100, NOOP, last.log_ms, b"")])
        wal.write()
        wal.close()
    done = dss("recover", f"--data-dir={cluster.data_dir}", "--force")
    assert (done.returncode, done.stdout.count("from lock-")) == (0, 2), done
    cluster.start()
    assert send(cluster.endpoints(), "jobs", [2]) > token
    assert drain(cluster.endpoints(), "jobs", 2) == [1, 2]
