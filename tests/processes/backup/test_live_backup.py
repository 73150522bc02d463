"""Backups of real nodes, while consumers move work from one queue to another."""

import json
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import pytest

from dss.cli.common.http import HttpClient
from dss.client import DssError, sync
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from dss.server.storage.cache_files import SavedValue
from helpers.processes.dss_up import dss, environment
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow

QUEUES = ("payments", "shipments")
TASKS = """
import os
from pathlib import Path

import dss.celery
from celery import Celery, chord

app = Celery("shop", broker="dss://", backend="dss://")
app.conf.task_acks_late = True


def record(job):
    Path(os.environ["PROGRESS"], job).touch()


@app.task(ignore_result=True)
def forward(job, padding):
    record(job)
    forward.delay(job, padding)


@app.task
def part():
    return 1


@app.task(ignore_result=True)
def gather(results, job):
    assert results == [1, 1, 1]
    record(job)
    chord([part.s() for _ in range(3)])(gather.s(job))


def start():
    for number in range(3):
        forward.delay(f"large-{number}", "x" * 1_200_000)
        gather.delay([1, 1, 1], f"chord-{number}")
"""
CELERY_JOBS = {f"{kind}-{number}" for kind in ("large", "chord") for number in range(3)}


@contextmanager
def running(path, counts, backup=None, **env):
    nodes = NodeProcesses(path, counts, {"PARTITIONS": "8", **env})
    try:
        for name in [*nodes.names("lock"), *nodes.names("queue")] if backup else ():
            write_seed(Folder(Path(backup)), load_node_config(nodes.env_of(name)))
        nodes.start()
        yield nodes
    finally:
        nodes.stop(signal.SIGKILL)


def back_up(nodes):
    env = {"DSS_ENDPOINTS": nodes.url("lock-1")}
    made = dss("backup", "--to", str(nodes.data_dir / "backups"), "--json", env=env, timeout=180)
    assert made.returncode == 0, made.stderr
    return json.loads(made.stdout)["location"], made.stderr


@contextmanager
def forwarding(client, jobs):
    """Move the jobs back and forth between two queues."""
    queues, stop = [client.queue(name) for name in QUEUES], threading.Event()
    for queue in queues:
        queue.create()
    queues[0].send_many(range(jobs))

    def forward(source, target):
        while not stop.is_set():
            with suppress(DssError):
                if messages := source.receive(5, wait=0.2):
                    target.send_many([message.body for message in messages])
                    source.ack(*messages)

    with ThreadPoolExecutor() as pool:
        consumers = [pool.submit(forward, *pair) for pair in (queues, queues[::-1])]
        try:
            yield
        finally:
            stop.set()
    for consumer in consumers:
        consumer.result()


def test_queue_node_dies_while_jobs_move__the_restored_backup_has_every_job(tmp_path):
    with (
        running(tmp_path / "old", (1, 3, 1)) as nodes,
        sync.connect(nodes.endpoints()) as client,
        forwarding(client, 200),
        ThreadPoolExecutor() as pool,
    ):
        made = pool.submit(back_up, nodes)
        while not (made.done() or list(nodes.data_dir.glob("backups/*/group-*"))):
            time.sleep(0.002)
        nodes.kill("queue-1")
        backup, warnings = made.result()
    assert not warnings
    with (
        running(tmp_path / "new", (1, 1, 1), backup, REPLICATION_FACTOR="1") as nodes,
        sync.connect(nodes.endpoints()) as client,
    ):
        jobs = {message.body for name in QUEUES for message in client.queue(name).consume(idle=2)}
    assert jobs == set(range(200))


def test_partitions_below_feature_level_8__are_saved_with_a_warning(tmp_path):
    with running(tmp_path, (1, 1, 1), FEATURE_LEVEL_MAX="7", REPLICATION_FACTOR="1") as nodes:
        assert "below feature level 8" in back_up(nodes)[1]


def test_task_state_is_deleted__the_cache_keeps_a_copy_only_while_a_backup_holds_it(tmp_path):
    chunk, chord = f"celery/message/{'a' * 32}/0", "celery/chord/7/size"
    values = {chunk: bytes(2**19), chord: bytes(2**20), f"django:chat-message/{'a' * 32}/0": b"x"}
    with (
        running(tmp_path, (1, 1, 2), REPLICATION_FACTOR="1") as nodes,
        sync.connect(nodes.urls("cache")) as client,
    ):
        http = HttpClient([nodes.url("cache-1")])

        def hold(delta):
            body = {"delta": delta, "free_after": 0}
            return http.request("cache", "POST", "/v1/backups/holds", body).json()["holds"]

        def copies():
            body = http.request("cache", "POST", "/v1/backups/copies", {"after": 0, "through": 9})
            found = filter(None, msgspec.msgpack.decode(body.body, type=list[SavedValue | None]))
            saved = [msgspec.msgpack.decode(each.value, type=SavedValue) for each in found]
            return {each.key: each.value for each in saved if each.ttl_ms > 4_000_000}

        def set_and_delete():
            client.cache.set_many(values, ttl=5_000)
            assert client.cache.delete(chord)
            assert client.cache.delete_many(values) == 2
            assert not list(client.cache.keys())

        assert [hold(0), hold(-1), hold(1), hold(1), hold(-1)] == [0, 0, 1, 2, 1]
        set_and_delete()
        assert copies() == {key: values[key] for key in (chunk, chord)}
        assert hold(-1) == 0
        set_and_delete()
        assert copies() == {}


@contextmanager
def celery_worker(nodes, folder):
    """Run a worker until every job has made progress, and then for the `with` block."""
    progress = nodes.data_dir / "progress"
    progress.mkdir()
    env = environment() | {"DSS_ENDPOINTS": nodes.url("lock-1"), "PROGRESS": str(progress)}
    command = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--pool", "threads", "-c4"]
    with (nodes.data_dir / "worker.log").open("w") as log:
        worker = subprocess.Popen(command, cwd=folder, env=env, stdout=log, stderr=log)
    try:
        nodes.until(
            lambda: {file.name for file in progress.iterdir()} == CELERY_JOBS, "all jobs", 90
        )
        yield
    finally:
        worker.kill()
        worker.wait()


def test_celery_chords_and_large_tasks__continue_after_the_restore(tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    with running(tmp_path / "old", (1, 1, 1), REPLICATION_FACTOR="1") as nodes:
        env = environment() | {"DSS_ENDPOINTS": nodes.url("lock-1")}
        start = [sys.executable, "-c", "import tasks; tasks.start()"]
        subprocess.run(start, cwd=tmp_path, env=env, check=True, timeout=60)
        with celery_worker(nodes, tmp_path):
            backup, _ = back_up(nodes)
    with (
        running(tmp_path / "new", (1, 1, 1), backup, REPLICATION_FACTOR="1") as nodes,
        celery_worker(nodes, tmp_path),
        sync.connect(nodes.endpoints()) as client,
    ):
        assert client.queue("celery/celery").stats()["dead"] == 0
