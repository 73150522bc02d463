"""Limits, keys and unique ids in `consume()`, `Worker`, Django tasks and Dramatiq."""

import asyncio
import math
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from uuid import uuid4

import dramatiq
import pytest
from dramatiq.middleware import Pipelines, Retries

from dss.client.queues import subscription
from dss.client.queues.requests import QueueRequests
from dss.client.queues.slots import SLOT_WAIT_S
from dss.client.sync import Conflict, Invalid, NewMessage, Rate, Worker, connect
from dss.dramatiq import DssBroker
from dss.testing import run_until_empty
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

TIMEOUT_S = 60
HOUR = 3_600


@pytest.fixture
def client(cluster):
    with connect(cluster.endpoints()) as made:
        yield made


@pytest.fixture
def queue(client):
    made = client.queue(f"flow-{uuid4().hex}")
    yield made
    made.delete()


@contextmanager
def running(worker):
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(worker.run, signals=False)
        try:
            yield
        finally:
            worker.stop()
        run.result(TIMEOUT_S)


def python(cluster, folder, *arguments, **env):
    env |= {"DSS_ENDPOINTS": cluster.endpoints(), "PYTHONPATH": str(folder)}
    return subprocess.run(
        [sys.executable, *arguments], cwd=folder, env=environment() | env, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=TIMEOUT_S,
    )  # fmt: skip


# --- queues and consume() -------------------------------------------------------------------


@pytest.mark.parametrize("transport", ["stream", "http"])
def test_fair_queue__merges_sends_and_reports_its_throttled_keys(queue, transport):
    if transport == "http":
        queue._inner._channel._http_until_s = math.inf
    queue.create(fair=True, key_rate=Rate(1, per=timedelta(hours=1)))
    assert queue.settings()["key_rate"] == {"count": 1, "per_ms": 1_000 * HOUR, "burst": None}
    first = queue.send(1, key="a", unique_id="x")
    merged, _ = queue.send_many([NewMessage(2, unique_id="x"), NewMessage(3, key="a")])
    assert (merged.id, merged.duplicate) == (first, True)
    assert [one.body for one in queue.receive(10)] == [1]
    assert [one.throttled_by for one in queue.peek()] == [None, "key_rate"]
    assert queue.busiest_keys(1) == [
        {"key": "a", "ready": 1, "leased": 1, "throttled_by": "key_rate"}
    ]
    with pytest.raises(Invalid, match="need a fair queue"):
        queue.create(fair=False)


def test_concurrent_sends_with_one_unique_id__store_one_message(client, queue):
    async def send(aio):
        sends = [aio.queue(queue.name).send(number, unique_id="x") for number in range(20)]
        return await asyncio.gather(*sends)

    queue.create()
    assert len(set(client.run(send))) == queue.stats()["ready"] == 1


def test_limit_set_and_removed_while_consuming__changes_the_prefetch(queue, monkeypatch):
    monkeypatch.setattr(subscription, "SETTINGS_S", 0)
    queue.create()
    queue.send_many(range(100))
    with queue.consume() as messages:
        for _ in range(32):
            next(messages)
        queue.create(max_in_flight=50)
        next(messages)
        assert queue.stats()["ready"] == 100 - 33
        queue.create(max_in_flight=None)
        next(messages)
        assert queue.stats()["ready"] == 100 - 65


def test_explicit_prefetch_on_a_fair_queue__is_kept_with_one_warning(queue, caplog):
    queue.create(fair=True)
    queue.send_many(range(6))
    assert [queue.stats()["ready"] for _ in queue.consume(2, idle=0)] == [4, 4, 2, 2, 0, 0]
    assert caplog.text.count("without `prefetch`") == 1


# --- Worker ---------------------------------------------------------------------------------


def test_limit_changed_at_run_time__survives_sends_until_a_worker_starts(client, queue, caplog):
    settings = {"fair": True, "max_in_flight": 2, "rate": {"count": 500}}
    worker = Worker(client, queue=queue.name, queue_settings={queue.name: settings})
    task = worker.task("nothing")(lambda: None)
    task.send()
    assert queue.settings()["fair"]
    queue.create(max_in_flight=7, key_max_in_flight=3)
    task.send()
    assert queue.settings()["max_in_flight"] == 7
    run_until_empty(worker)
    assert (queue.settings()["max_in_flight"], queue.settings()["key_max_in_flight"]) == (2, 3)
    assert "changed max_in_flight from 7 to 2\n" in caplog.text


@pytest.mark.parametrize(
    ("suffix", "settings", "reason"),
    [
        ("", {"max_inflight": 1}, "no setting 'max_inflight'"),
        ("", 5, "maps queue names"),
        ("", {"rate": "10/s"}, "is a Rate"),
        ("", {"rate": {"count": 1, "per": 60}}, "refused.*per"),
        ("", {"ordered": True}, "refused.*ordered"),
        ("", {"key_rate": Rate(1)}, "refused.*fair"),
        ("s", {"max_in_flight": 1}, "correct the name"),
    ],
)
def test_bad_queue_settings__end_the_worker(client, queue, suffix, settings, reason):
    queue.create()
    queue.send("waiting")
    declared = {queue.name + suffix: settings}
    with pytest.raises(Invalid, match=reason):
        run_until_empty(Worker(client, queue=queue.name, queue_settings=declared))
    # Unlike the statistics, a receive is exact even while the partition's leader changes.
    assert [message.deliveries for message in queue.receive(wait=10)] == [1]


def test_unique_task__shares_its_result_and_its_retry_is_not_merged(client, queue):
    settings = {queue.name: {"fair": True, "key_max_in_flight": 1}}
    worker, runs = Worker(client, queue=queue.name, queue_settings=settings), []

    @worker.task("index", pause=0, result_ttl=HOUR)
    def index(name):
        runs.append((name, worker.message.key))
        if len(runs) == 1:
            unique.send("during")
            raise OSError("the first attempt")
        return name

    unique = index.with_options(key="a", unique_id="x")
    unique.send("first")
    merged = unique.send("merged")
    run_until_empty(worker)
    assert sorted(runs) == [("during", "a"), ("first", "a"), ("first", "a")]
    assert index.result(merged) == "first"


@pytest.mark.slow
@pytest.mark.smoke
def test_worker_busy_with_another_queue__does_not_waste_a_token(client, queue):
    settings = {queue.name: {"rate": Rate(1, per=HOUR)}}
    worker = Worker(client, queue=queue.name, concurrency=1, queue_settings=settings)
    ran = threading.Event()
    rare = worker.task("rare")(lambda: ran.set())

    @worker.task("busy", queue=f"{queue.name}-other")
    def busy():
        rare.send()
        time.sleep(4 * SLOT_WAIT_S)

    busy.send()
    with running(worker):
        assert ran.wait(TIMEOUT_S)
    client.queue(busy.queue).delete()


CRASHING = """
import os
from dss.client.sync import Worker, connect
from dss.testing import run_until_empty

name, client = os.environ["NAME"], connect()
settings = {name: {"max_in_flight": 1, "max_length": 100}}
worker = Worker(client, queue=name, processes=1, concurrency=4, lease=1, queue_settings=settings)

@worker.task("work", retries=2, pause=0)
def work(number):
    if number == 0:
        client.queue(name).create(max_length=50)
    if number == 1:
        os._exit(1)

for number in range(4):
    work.send(number)
run_until_empty(worker, check=False, timeout=50)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="it needs child processes")
def test_poison_task_in_the_only_slot__dies_and_new_children_keep_the_settings(
    cluster, queue, tmp_path
):
    done = python(cluster, tmp_path, "-c", CRASHING, NAME=queue.name)
    assert done.returncode == 0, done.stdout
    assert "runs alone" in done.stdout
    assert [letter.body["args"] for letter in queue.dead_letters()] == [[1]]
    assert (queue.stats()["acked"], queue.settings()["max_length"]) == (3, 50)


# --- Django tasks ---------------------------------------------------------------------------

DJANGO = """
import os, django, pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

name = os.environ["NAME"]
backend = {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [name]}
backend["OPTIONS"] = {"queue_settings": {name: {"fair": True, "max_in_flight": 2}}}
settings.configure(TASKS={"default": backend})
django.setup()
from dss.django_tasks import DssBackend, worker
from django import tasks
from dss.testing import run_until_empty

@tasks.task(queue_name=name)
def echo(value):
    return value

unique = echo.using(key="a", unique_id="x").using(priority=1)
results = [unique.enqueue(1), unique.enqueue(2), echo.enqueue(3)]
queue = echo.get_backend().client.queue(name)
assert [one.key for one in queue.peek()] == ["a", None]
queue.create(max_in_flight=None)
run_until_empty(worker())
assert [echo.get_result(one.id).return_value for one in results] == [1, 1, 3]
with pytest.raises(ImproperlyConfigured, match="add it to QUEUES"):
    DssBackend("other", backend | {"QUEUES": ["mail"]})
"""


def test_merged_django_task__gets_the_result_of_the_waiting_one(cluster, queue, tmp_path):
    done = python(cluster, tmp_path, "-c", DJANGO, NAME=queue.name)
    assert done.returncode == 0, done.stdout
    assert (queue.settings()["fair"], queue.settings()["max_in_flight"]) == (True, 2)


# --- Dramatiq -------------------------------------------------------------------------------


def test_dramatiq_retries_and_pipelines__keep_the_key_and_are_not_merged(client, queue, caplog):
    settings = {queue.name: {"fair": True, "max_in_flight": 1}, "misspelt": {"fair": True}}
    middleware = [Pipelines(), Retries(min_backoff=1, max_backoff=1)]
    broker, runs = DssBroker(client, middleware=middleware, queue_settings=settings), []

    @dramatiq.actor(broker=broker, queue_name=queue.name)
    def index(name):
        runs.append((name, queue.peek(state="leased")[0].key))
        if len(runs) == 1:
            broker.enqueue(unique("during"))
            raise OSError("the first attempt")

    def unique(name):
        return index.message_with_options(args=(name,), key=7, unique_id="x", pipe_ignore=True)

    broker.enqueue(unique("first"))
    broker.enqueue(unique("merged"))
    dramatiq.pipeline([unique("head"), unique("tail")], broker=broker).run()
    queue.create(max_in_flight=9)
    worker = dramatiq.Worker(broker, worker_threads=2, worker_timeout=50)
    worker.start()
    try:
        broker.join(queue.name, timeout=1_000 * TIMEOUT_S)
    finally:
        worker.stop()
        broker.close()
    assert sorted(runs) == [(name, "7") for name in ("during", "first", "first", "head", "tail")]
    assert queue.settings()["max_in_flight"] == 1
    assert caplog.text.count("'misspelt'") == 1


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("busy", "leased"), [(0, 4), (2, 2), (4, 0)])
def test_dramatiq_worker__leases_a_limited_queue_only_for_idle_threads(client, queue, busy, leased):
    broker = DssBroker(client, middleware=[], queue_settings={queue.name: {"rate": Rate(1_000)}})
    started, finish = threading.Semaphore(0), threading.Event()

    def work():
        started.release()
        finish.wait(TIMEOUT_S)

    limited = dramatiq.actor(work, broker=broker, actor_name="limited", queue_name=queue.name)
    plain = dramatiq.actor(work, broker=broker, queue_name=f"{queue.name}-plain")
    queue.create(paused=True)
    worker = dramatiq.Worker(broker, worker_threads=4, worker_timeout=50)
    try:
        for actor in [plain] * busy + [limited] * 20:
            actor.send()
        worker.start()
        assert all(started.acquire(timeout=TIMEOUT_S) for _ in range(busy))
        queue.resume()
        wait_until("the worker has received", lambda: queue.stats()["leased"] >= leased)
        time.sleep(0.3)  # A worker that prefetches would lease more meanwhile.
        assert queue.stats()["leased"] == leased
        finish.set()
        broker.join(queue.name, timeout=1_000 * TIMEOUT_S)
    finally:
        finish.set()
        worker.stop()
        broker.close()
        client.queue(plain.queue_name).delete()


def test_idle_consumer__does_not_poll_the_settings(client, queue, monkeypatch):
    monkeypatch.setattr(subscription, "SETTINGS_S", 0)
    broker = DssBroker(client, middleware=[])
    broker.declare_queue(queue.name)
    consumer = broker.consume(queue.name, timeout=1)
    reads, read = [], QueueRequests.settings
    monkeypatch.setattr(QueueRequests, "settings", lambda self: reads.append(self) or read(self))
    assert [next(consumer) for _ in range(5)] == [None] * 5
    broker.close()
    assert len(reads) == 1


ACTORS = """
import os, dramatiq
from dss.dramatiq import DssBroker

dramatiq.set_broker(DssBroker(queue_settings={os.environ["NAME"]: {"fair": True}}))
dramatiq.actor(lambda: None, queue_name=os.environ["NAME"])
"""


@pytest.mark.slow
def test_refused_queue_settings__end_the_dramatiq_command(cluster, queue, tmp_path):
    queue.create(partitions=2)
    (tmp_path / "actors.py").write_text(ACTORS)
    done = python(cluster, tmp_path, "-m", "dramatiq", "actors", "-p", "1", NAME=queue.name)
    assert done.returncode != 0
    assert "partition" in done.stdout


@pytest.mark.slow
def test_managed_settings__win_over_workers_and_other_requests(client, queue, caplog):
    managed = {
        "by": "DSSQueue shop/mail",
        "settings": ["max_in_flight", "max_deliveries", "paused"],
    }
    queue.create(max_in_flight=2, max_deliveries=3, managed=managed)
    declared = {queue.name: {"max_in_flight": 9, "max_length": 7}}
    worker, done = Worker(client, queue=queue.name, queue_settings=declared), threading.Event()
    worker.task("finish", retries=30)(lambda: done.set()).send()
    with running(worker):
        assert done.wait(TIMEOUT_S)
    queue.create(max_in_flight=None)  # the request of an older worker
    assert caplog.text.count("keeps its max_in_flight, because 'DSSQueue shop/mail'") == 2
    assert "keeps its max_deliveries" in caplog.text
    with pytest.raises(Conflict, match="keeps its paused"):
        queue.pause()
    expected = {"max_in_flight": 2, "max_deliveries": 3, "max_length": 7, "paused": False}
    assert expected.items() <= queue.settings().items()
    queue.create(managed=None)
    assert "managed" not in queue.settings()
