"""The cache values in a backup of real nodes, and their return after a restore."""

import json
import shutil
import signal
from contextlib import contextmanager
from pathlib import Path

import pytest
from celery import Celery
from dramatiq import Message

import dss.celery as _  # noqa: F401 - registers the backend
from dss.client import sync
from dss.dramatiq import DssResultBackend
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from dss.server.storage.cache_files import CACHE_SEED_NAME
from dss.testing import run_until_empty
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess

pytestmark = pytest.mark.slow

REVOKED = {f"shop/revoked/{number}": True for number in range(2_500)}
LARGE = {f"keep/{number}": bytes([number]) * 2**20 for number in range(10)}


@contextmanager
def cluster_at(path, counts, **env):
    nodes = NodeProcesses(path, counts, {"PARTITIONS": "2", **env})
    try:
        yield nodes
    finally:
        nodes.stop(signal.SIGKILL)


def back_up(nodes, *options, exit_code=0):
    env = {"DSS_ENDPOINTS": nodes.url("lock-1")}
    to = str(nodes.data_dir / "backups")
    made = dss("backup", "--to", to, "--json", *options, env=env, timeout=120)
    assert made.returncode == exit_code, made.stderr
    return json.loads(made.stdout) | {"stderr": made.stderr}


def seed(nodes, backup, *names):
    for name in names:
        write_seed(Folder(Path(backup["location"])), load_node_config(nodes.env_of(name)))


def wait_until_restored(nodes):
    nodes.wait_ready()
    pattern = f"*/{CACHE_SEED_NAME}"
    nodes.until(lambda: not list(nodes.data_dir.glob(pattern)), "the copies are deleted", 60)


def start_without_cache(nodes, backup):
    names = [*nodes.names("lock"), "queue-1"]
    seed(nodes, backup, *names)
    for name in names:
        nodes.start_node(name)
    url = f"{nodes.url('queue-1')}/readyz"
    nodes.until(lambda: "cache values" in str(request("GET", url).body), "the queues wait", 90)

    def leaders():
        return [name for name in names if "the restore is waiting" in str(nodes.logs[name])]

    return nodes.until(leaders, "the leader logs the wait", 60)[0]


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    """Return a complete backup, and a later one that was made while the cache was down."""
    with cluster_at(tmp_path_factory.mktemp("old"), (1, 1, 1)) as nodes:
        nodes.start()
        with sync.connect(nodes.endpoints()) as client:
            client.cache.set_many(REVOKED, ttl=5_000)
            client.cache.set_many({**LARGE, "dss/schedules/mail/digest": {"at": 1}, "session": 1})
            client.cache.incr("shop/chord/7/counter", 2)
            client.cache.set("keep/tagged", "text", ttl=5_000, tags=["pages"])
        complete = back_up(nodes, "--cache-prefix", "keep/")
        nodes.kill("cache-1")
        return complete, back_up(nodes, "--keep", "1", "--wait", "5", exit_code=1)


def test_cache_outage__is_reported_and_retention_keeps_the_last_complete_backup(backups):
    complete, partial = backups
    assert (complete["cache_error"], complete["cache_keys"]) == (None, 2_513)
    assert "cannot reach a cache node" in partial["cache_error"]
    assert "lacks cache values" in partial["stderr"]
    assert partial["deleted"] == []
    checked = dss("restore", "--from", partial["location"], "--check")
    assert (checked.returncode, "lacks cache values" in checked.stderr) == (1, True)


@pytest.mark.smoke
def test_restore__holds_the_queues_until_the_values_are_back_and_happens_once(backups, tmp_path):
    with cluster_at(tmp_path / "new", (3, 1, 2)) as nodes:
        leader = start_without_cache(nodes, backups[0])
        nodes.kill(leader)
        for name in nodes.names("cache"):
            nodes.start_node(name)
        url = f"{nodes.url('queue-1')}/readyz"
        nodes.until(lambda: request("GET", url).status == 200, "the queues are ready", 90)
        with sync.connect(nodes.urls("cache")) as client:
            cache = client.cache
            assert cache.get_many([*REVOKED, *LARGE, "session"]) == REVOKED | LARGE
            assert cache.entry("dss/schedules/mail/digest").ttl is None
            assert cache.incr("shop/chord/7/counter") == 3
            for key in ("shop/revoked/0", "keep/tagged"):
                assert 4_000 < cache.entry(key).ttl < 5_000
            cache.forget("pages")
            assert cache.get("keep/tagged") is None

            cache.delete("shop/revoked/0")
            nodes.start_node(leader)  # This node still has its copy.
            wait_until_restored(nodes)
            assert cache.get("shop/revoked/0") is None


def test_copy_is_deleted_during_a_cache_outage__the_queues_start(backups, tmp_path):
    with cluster_at(tmp_path / "new", (1, 1, 1)) as nodes:
        leader = start_without_cache(nodes, backups[0])
        # The node deletes the other files as soon as the manifest is gone.
        shutil.rmtree(nodes.data_dir / leader / CACHE_SEED_NAME, ignore_errors=True)
        url = f"{nodes.url('queue-1')}/readyz"
        nodes.until(lambda: request("GET", url).status == 200, "the queues are ready", 90)


def test_store_is_too_small__the_queues_wait_until_every_value_fits(backups, tmp_path):
    with (
        RedisProcess(tmp_path / "redis", ("--maxmemory", "8mb")) as redis,
        cluster_at(tmp_path / "new", (1, 1, 1), MEMORY_URL=f"redis://{redis.address}") as nodes,
    ):
        start_without_cache(nodes, backups[0])
        nodes.start_node("cache-1")
        url = f"{nodes.url('queue-1')}/readyz"
        nodes.until(
            lambda: "maxmemory" in str(nodes.logs["lock-1"]) or request("GET", url).status == 200,
            "the restore waits or ends",
            90,
        )
        assert request("GET", url).status == 503

        redis.call("CONFIG", "SET", "maxmemory", "64mb")
        wait_until_restored(nodes)
        with sync.connect(nodes.urls("cache")) as client:
            assert client.cache.get_many([*REVOKED, *LARGE]) == REVOKED | LARGE


def test_cluster_without_queue_nodes__gets_its_values_back(tmp_path):
    with cluster_at(tmp_path / "old", (1, 0, 1), QUEUE_NODES="[]") as nodes:
        nodes.start()
        with sync.connect(nodes.endpoints()) as client:
            client.cache.set("session", 1)
        backup = back_up(nodes, "--cache-prefix", "")
    with cluster_at(tmp_path / "new", (1, 0, 1), QUEUE_NODES="[]") as nodes:
        seed(nodes, backup, "lock-1")
        nodes.start()
        wait_until_restored(nodes)
        with sync.connect(nodes.endpoints()) as client:
            assert client.cache.get("session") == 1


@contextmanager
def result_backends(nodes, client):
    """Yield Celery applications and Dramatiq backends, with default and custom namespaces."""
    apps = []
    for namespace, prefix in (("", ""), ("shop", ""), ("shop", "{eu}:")):
        url = f"{nodes.url('cache-1').replace('http', 'dss')}/{namespace}"
        app = Celery(backend=url, set_as_current=False)
        app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
        apps.append(app)
    try:
        yield apps, [DssResultBackend(client, namespace=name) for name in ("dramatiq", "shop")]
    finally:
        for app in apps:
            app.close()


def charge_task(client):
    worker = sync.Worker(client)
    return worker, worker.task("charge", result_ttl=5_000)(lambda order: f"receipt-{order}")


def test_default_backup__restores_every_integrations_results_but_no_cached_value(tmp_path):
    message, large = Message("default", "mail", (), {}, {}), "x" * 3 * 2**20
    with cluster_at(tmp_path / "old", (1, 1, 1)) as nodes:
        nodes.start()
        with sync.connect(nodes.endpoints()) as client, result_backends(nodes, client) as both:
            worker, charge = charge_task(client)
            task_id = charge.send(42)
            run_until_empty(worker)
            for app in both[0]:
                app.backend.mark_as_done("order-7", "paid")
                app.backend.mark_as_done("report", large)
                app.GroupResult("batch-7", [app.AsyncResult("order-7")]).save()
            for backend in both[1]:
                backend.store_result(message, "sent", 5_000_000)
            client.cache.set("shop/task/7", {"title": "a cached row"})
        backup = back_up(nodes)
    with cluster_at(tmp_path / "new", (1, 1, 1)) as nodes:
        seed(nodes, backup, "lock-1", "queue-1")
        nodes.start()
        wait_until_restored(nodes)
        with sync.connect(nodes.endpoints()) as client, result_backends(nodes, client) as both:
            assert charge_task(client)[1].result(task_id, wait=10) == "receipt-42"
            for app in both[0]:
                assert app.AsyncResult("report").result == large
                assert [each.result for each in app.GroupResult.restore("batch-7")] == ["paid"]
            assert [backend.get_result(message) for backend in both[1]] == ["sent", "sent"]
            assert client.cache.get("shop/task/7") is None
