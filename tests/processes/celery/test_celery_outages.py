"""Celery workers during outages of the queue nodes, the cache, its store and the lock nodes."""

import signal
import time
from contextlib import contextmanager

import pytest
import redis
from celery import chord, group
from celery.app.task import Context
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery_lab import TIMEOUT_S, Lab, url_of
from kombu.exceptions import OperationalError

from dss.celery import channel
from dss.celery.chords import Chord
from dss.client import Unavailable
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import Cluster, dss
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

POOLS = ["prefork", "threads", "gevent", "solo"]
WAITING = "is waiting for the cluster"
LIMIT_S = 5


@contextmanager
def lab_on(cluster, folder):
    cluster.counts = dict.fromkeys(cluster.counts, 1)
    cluster.start()
    made = Lab(cluster, folder)
    # Without Celery's own retries, a few seconds stand for an outage of any length.
    made.settings |= {
        "task_acks_late": True,
        "task_publish_retry_policy": {"max_retries": 0},
        "result_backend_transport_options": {"retry_policy": {"max_retries": 0}},
    }
    try:
        yield made
    finally:
        made.close()


@pytest.fixture
def lab(own_cluster, tmp_path):
    with lab_on(own_cluster, tmp_path) as made:
        yield made


@contextmanager
def outage(lab, *roles):
    """Keep the nodes of these roles down during the block, and let the gated tasks end."""
    lab.cluster.process.send_signal(signal.SIGSTOP)
    try:
        for role in roles:
            lab.cluster.kill(f"{role}-1")
        (lab.folder / "gate").touch()
        yield
    finally:
        lab.cluster.process.send_signal(signal.SIGCONT)
    wait_until("the nodes are back", lab.cluster.all_ready, TIMEOUT_S)


def wait_for_waiters(lab, worker, count):
    wait_until("the tasks wait", lambda: lab.output(worker).count(WAITING) >= count, TIMEOUT_S)


def run_without_result(lab, name):
    lab.task("note", name).apply_async(ignore_result=True)
    lab.wait_for_run(f"{name} done")


def ping(lab):
    return lab.app.control.ping(["worker0@test"], timeout=10)


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize(
    ("pool", "roles"),
    [("prefork", "queue"), ("prefork", "lock queue cache"), ("threads", "cache"),
     ("gevent", "queue cache")],
)  # fmt: skip
def test_outage__delays_workflows_and_fails_or_repeats_none(lab, pool, roles):
    worker = lab.worker("-c", "6", pool=pool)
    callback = lab.task("add", 3)
    results = [
        (lab.task("gated", "chain") | lab.task("add", 1)).delay(),
        chord([lab.task("gated", name) for name in "ab"], lab.task("total"), app=lab.app).delay(),
        lab.task("gated", "retry", "retry").delay(),
        lab.task("gated", "replace", "replace").delay(),
        callback.freeze(),
    ]
    lab.task("gated", "link").apply_async(link=callback)
    wait_until("all tasks run", lambda: len(lab.runs()) == 6, TIMEOUT_S)
    with outage(lab, *roles.split()):
        wait_for_waiters(lab, worker, 5)
    assert [result.get(TIMEOUT_S) for result in results] == [2, 2, 1, 1, 4]
    lab.wait_until_empty()
    assert set(lab.runs().values()) == {1}


def test_full_store__delays_a_result_and_mutes_no_ping(own_cluster, tmp_path):
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as store:
        own_cluster.options = ("--memory", f"redis://127.0.0.1:{port}/0")
        with lab_on(own_cluster, tmp_path) as lab:
            worker = lab.worker()
            store.config_set("maxmemory", 1)
            result = lab.task("add", 1, 2).delay()
            lab.wait_for(worker, WAITING)
            assert ping(lab)
            store.config_set("maxmemory", 0)
            assert result.get(TIMEOUT_S) == 3


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_time_limits__exclude_the_outage_and_still_end_a_hung_task(lab, pool):
    worker = lab.worker(pool=pool)
    first = lab.task("gated", "first", soft_time_limit=LIMIT_S - 1, time_limit=LIMIT_S)
    finished = (first | lab.task("add", 1)).delay()
    hung = lab.task("gated", "hung", "hang", time_limit=LIMIT_S).delay()
    wait_until("both tasks run", lambda: len(lab.runs()) == 2, TIMEOUT_S)
    with outage(lab, "queue"):
        time.sleep(LIMIT_S + 1)
        wait_for_waiters(lab, worker, 2)
    assert finished.get(TIMEOUT_S) == 2
    with pytest.raises(TimeLimitExceeded):
        hung.get(TIMEOUT_S)
    assert set(lab.runs().values()) == {1}


@pytest.mark.parametrize("pool", POOLS)
def test_shutdown_during_an_outage__leaves_unrecorded_tasks_unacknowledged(lab, pool):
    worker = lab.worker(pool=pool)
    with outage(lab, "cache"):
        expired = lab.task("note", "expired").apply_async(expires=0.001, countdown=0.01)
        lab.wait_for(worker, "Discarding revoked task")
        finished = lab.task("note", "finished", time_limit=LIMIT_S).delay()
        lab.wait_for_run("finished done")
        lab.stop(worker)
        assert lab.queue().stats()["acked"] == 0
    lab.worker(pool="solo")
    assert finished.get(TIMEOUT_S) == "finished"
    lab.wait_until_empty()
    assert expired.state == "REVOKED"


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_shutdown_without_any_node__leaves_the_chain_to_the_next_worker(lab, pool):
    lab.settings["broker_transport_options"] = {"lease": 5}
    worker = lab.worker("--task-events", pool=pool)
    result = (lab.task("gated", "first") | lab.task("add", 1)).delay()
    lab.wait_for_run("first")
    with outage(lab, "lock", "queue", "cache"):
        lab.stop(worker)
    lab.worker(pool="solo")
    assert result.get(TIMEOUT_S) == 2


@pytest.mark.parametrize("pool", POOLS)
def test_cache_outage__stops_no_task_without_a_result(lab, pool):
    lab.settings["worker_prefetch_multiplier"] = 1
    lab.app.control.revoke("revoked")
    worker = lab.worker(pool=pool)
    run_without_result(lab, "before")
    with outage(lab, "cache"):
        discarded = lab.task("note", "discarded")
        results = [discarded.apply_async(expires=0.001, countdown=0.01) for _ in range(3)]
        results.append(discarded.apply_async(task_id="revoked"))
        unknown = lab.app.send_task("unknown")
        lab.app.control.revoke("other", destination=["worker0@test"])
        assert ping(lab)
        run_without_result(lab, "during")
    lab.wait_until_empty()
    assert [result.state for result in results] == ["REVOKED"] * 4
    wait_until("the unknown task has failed", unknown.failed, TIMEOUT_S)
    assert not lab.runs()["discarded"]
    assert "Connection to broker lost" not in lab.output(worker)


def test_lost_child_and_timeout__are_acknowledged_once_the_cache_has_them(lab):
    worker = lab.worker()
    with outage(lab, "cache"):
        lost = lab.task("gated", "lost", "crash").delay()
        slow = lab.task("note", "slow", 3_600, time_limit=1).delay()
        lab.wait_for(worker, "WorkerLostError")
        lab.wait_for(worker, "Hard time limit")
        run_without_result(lab, "during")
        assert lab.queue().stats()["acked"] <= 1
    lab.wait_until_empty()
    assert isinstance(lost.result, WorkerLostError)
    assert isinstance(slow.result, TimeLimitExceeded)
    assert set(lab.runs().values()) == {1}


def test_tasks_that_wait_with_a_producer__leave_one_for_a_ping(lab):
    lab.settings["broker_pool_limit"] = 2
    worker = lab.worker(pool="threads")
    results = []
    for name in "ab":
        header = group([lab.task("add", 1), lab.task("add", 2)], app=lab.app)
        header.tasks[0].set(exchange="celery", exchange_type="topic", routing_key="celery")
        results.append(header.freeze())
        lab.task("gated", name).apply_async(link=header)
        lab.wait_for_run(name)
    with outage(lab, "cache"):
        wait_for_waiters(lab, worker, 2)
        assert ping(lab)
    assert [result.get(TIMEOUT_S) for result in results] == [[2, 3]] * 2


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_lock_outage__lets_a_worker_start_on_an_existing_queue(lab, pool):
    lab.settings["task_default_queue"] = "jobs"
    result = (lab.task("add", 1, 2) | lab.task("add", 3)).delay()
    with outage(lab, "lock"):
        lab.worker(pool=pool)
        assert result.get(TIMEOUT_S) == 6
    wait_until("the worker has its control queue", lambda: ping(lab), TIMEOUT_S)


def test_caller_outside_a_worker__gets_an_error(lab):
    result = lab.task("add", 1, 2).delay()
    with outage(lab, "queue", "cache"):
        with pytest.raises(OperationalError):
            lab.task("add", 1, 2).delay()
        with pytest.raises(Unavailable):
            result.ready()


def test_chord_that_two_tasks_finish__sends_its_body_once_per_run(lab, monkeypatch):
    monkeypatch.setattr(Chord, "_clean_up", lambda *_: None)
    request = Context(id="part", group="g", group_index=0, chord=lab.task("total", task_id="body"))
    for run in (1, 2):
        lab.app.backend.set_chord_size("g", 1)
        for _ in range(2):
            lab.app.backend.on_chord_part_return(request, "SUCCESS", 1)
            lab.client.cache.delete(f"{lab.namespace}/chord/g/finished")
        assert lab.queue().stats()["ready"] == run


def test_cache_outage__fails_the_commands_that_need_it_and_stops_no_worker(lab, monkeypatch):
    monkeypatch.setattr(channel, "COMMAND_S", 0)
    lab.worker()
    with outage(lab, "cache"):
        with pytest.raises(OperationalError, match="control command failed"):
            lab.app.control.ping()
        with pytest.raises(OperationalError, match="control command failed"):
            lab.app.control.revoke("7")
        with pytest.raises(OperationalError, match="no worker replied"):
            lab.app.control.ping(["older@test"])
        assert ping(lab)
        run_without_result(lab, "after")


def test_beat_starts_without_the_cache__sends_and_later_catches_up(lab):
    lab.settings["beat_schedule"] = {
        "often": {"task": "tick", "schedule": 0.5},
        "hourly": {"task": "tick", "schedule": 3_600},
    }
    cache, key = lab.client.cache, f"{lab.namespace}/beat/site/hourly"
    cache.set(key, {"at": "2020-01-01T00:00:00+00:00", "count": 5})
    lab.queue().create()
    with outage(lab, "cache"):
        beat = lab.start("beat", "-l", "INFO")
        wait_until("beat sends", lambda: lab.queue().stats()["ready"] > 2, TIMEOUT_S)
        assert "due task hourly" not in lab.output(beat)
    wait_until("the missed run is sent", lambda: cache.get(key)["count"] == 6, TIMEOUT_S)


def test_store_is_full_from_the_start__beat_sends_and_a_worker_replies(own_cluster, tmp_path):
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as store:
        own_cluster.options = ("--memory", f"redis://127.0.0.1:{port}/0")
        with lab_on(own_cluster, tmp_path) as lab:
            lab.settings["beat_schedule"] = {"tick": {"task": "tick", "schedule": 0.5}}
            store.config_set("maxmemory", 1)
            lab.worker()
            assert ping(lab)
            beat = lab.start("beat", "-l", "INFO")
            wait_until("beat sends", lambda: lab.ticks(beat), TIMEOUT_S)


def test_restored_backup__keeps_revocations_and_finishes_a_half_done_chord(lab, tmp_path):
    header = [lab.task("add", 1, 2), lab.task("add", 3, 4, queue="later")]
    result = chord(header, lab.task("total"), app=lab.app).delay()
    worker = lab.worker()
    lab.wait_until_empty()
    lab.stop(worker)
    lab.app.control.revoke([lab.task("note", "revoked").delay().id for _ in range(20)])
    large = lab.task("length", "x" * 2**21).delay()
    # In a backup that is older than `revoke_expires`, all entries of the summary have expired.
    lab.client.cache.set(f"{lab.namespace}/revoked", {"digest": 1})
    env = {"DSS_ENDPOINTS": lab.cluster.url("lock-1")}
    backup = dss("backup", "--to", str(tmp_path / "to"), env=env, timeout=TIMEOUT_S).stdout
    lab.cluster.stop()

    restored = Cluster(tmp_path / "restored", (1, 1, 1))
    options = ("--data-dir", str(restored.data_dir), "--lock=1", "--queue=1", "--cache=1")
    assert dss("restore", "--from", backup.splitlines()[0], *options).returncode == 0
    try:
        with lab_on(restored, tmp_path) as new:
            new.namespace = lab.namespace
            new.settings["broker_url"] = url_of(restored, lab.namespace)
            new.worker("-Q", "celery,later")
            assert new.app.AsyncResult(result.id).get(TIMEOUT_S) == 10
            new.wait_until_empty()
            assert not new.runs()["revoked done"]
            assert new.app.AsyncResult(large.id).get(TIMEOUT_S) == 2**21
    finally:
        restored.stop()


def test_cache_outage__a_large_task_waits_and_small_ones_overtake_it(lab):
    lab.worker()
    run_without_result(lab, "before")
    lab.queue().create(paused=True, max_deliveries=1)
    large = lab.task("length", "x" * 2**21).delay()
    with outage(lab, "cache"):
        lab.queue().resume()
        run_without_result(lab, "during")
        with pytest.raises(OperationalError):
            lab.task("length", "x" * 2**21).delay()
    assert large.get(TIMEOUT_S) == 2**21


def test_backlog_of_large_tasks__is_refused_before_it_fills_redis_and_drains(own_cluster, tmp_path):
    with redis_server(tmp_path, "--maxmemory", "32mb") as port:
        own_cluster.options = ("--memory", f"redis://127.0.0.1:{port}/0")
        with lab_on(own_cluster, tmp_path) as lab:
            results = []
            with pytest.raises(OperationalError, match="does not fit"):
                results.extend(lab.task("length", "x" * 2**20).delay() for _ in range(32))
            assert len(results) > 8
            lab.app.backend.set("other", bytes(2**20))
            lab.worker()
            assert {result.get(TIMEOUT_S) for result in results} == {2**20}
            assert lab.task("length", "x" * 2**22).delay().get(TIMEOUT_S) == 2**22
