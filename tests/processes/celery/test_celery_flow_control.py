"""Limits, keys and unique ids with real Celery workers."""

import time

import pytest
from celery import chain, chord, group
from celery.exceptions import ImproperlyConfigured
from celery_lab import TIMEOUT_S, Lab
from kombu.utils import json

from dss.celery.inbox import EXCESS_S
from dss.client import Rate
from helpers.waiting import wait_until


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


def test_producer__creates_the_queue_and_merges_only_independent_tasks(lab):
    lab.limit(celery={"fair": True, "rate": Rate(600, per=60)})
    task = lab.task("add", 1, 2, unique_id="x")
    task.apply_async(key=7)
    task.apply_async(key="merged", serializer="pickle", compression="gzip")
    task.apply_async(MessageGroupId="linked", link=lab.task("add", 1))
    chain(task.clone(key="chained"), lab.task("add", 1), app=lab.app).delay()
    lab.task("length", "x" * 2**21).apply_async(key="large", unique_id="x")
    assert [one.key for one in lab.queue().peek()] == ["7", "linked", "chained", "large"]
    assert lab.queue().settings()["rate"]["per_ms"] == 60_000
    with lab.app.connection() as connection:
        assert "60000" in json.dumps(connection.connect().client.info())


@pytest.mark.parametrize(
    ("settings", "reason"), [({"rates": 1}, "no setting"), ({"key_max_in_flight": 1}, "fair")]
)
def test_bad_queue_settings__fail_the_send(lab, settings, reason):
    lab.limit(celery=settings)
    with pytest.raises(ImproperlyConfigured, match=reason):
        lab.task("add", 1, 2).delay()


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_refused_queue_settings__end_the_worker(lab, pool):
    lab.queue().create(partitions=2)
    lab.limit(celery={"fair": True})
    lab.settings["broker_channel_error_retry"] = True
    worker = lab.start("worker", "-c", "1", "-P", pool)
    assert worker.wait(TIMEOUT_S) != 0
    assert "partition" in lab.output(worker)


@pytest.mark.slow
def test_one_slot_and_a_delayed_unique_task__retries_and_chords_still_finish(lab):
    lab.limit(celery={"fair": True, "max_in_flight": 1}, misspelt={"fair": True})
    retried = lab.task("gated", "first", "retry").apply_async(key="a", unique_id="x")
    lab.queue().create(max_in_flight=9)
    worker = lab.worker()
    lab.wait_for_run("first")
    assert lab.queue().settings()["max_in_flight"] == 1
    lab.task("note", "later").apply_async(unique_id="x", countdown=3_600)
    lab.queue().pause()
    (lab.folder / "gate").touch()
    [retry] = wait_until("the retry waits", lambda: lab.queue().peek(state="ready"), TIMEOUT_S)
    assert retry.key == "a"
    lab.queue().resume()
    assert retried.get(TIMEOUT_S) == 1
    header = [lab.task("add", number, 0, unique_id="x") for number in range(4)]
    assert chord(header, lab.task("total", unique_id="x"), app=lab.app).delay().get(TIMEOUT_S) == 6
    assert lab.output(worker).count("Check its spelling") == 1


@pytest.mark.slow
def test_worker_busy_with_another_queue__does_not_waste_a_token(lab):
    lab.limit(rare={"rate": {"count": 1, "per_ms": 3_600_000}})
    lab.worker("-Q", "celery,rare", "-c", "1")
    lab.task("gated", "busy").delay()
    lab.wait_for_run("busy")
    rare = lab.task("add", 1, 2).apply_async(queue="rare")
    time.sleep(3 * EXCESS_S)
    (lab.folder / "gate").touch()
    assert rare.get(TIMEOUT_S) == 3


@pytest.mark.slow
def test_workflow_has_a_key__every_step_without_its_own_inherits_it(lab):
    def step(name, **options):
        return lab.task("keyed", name, immutable=True, **options)

    lab.worker()
    pair = group(step("member"), step("own", key="mine") | step("member"), app=lab.app)
    first = step("first", link=step("link"))
    (first | pair | step("body") | step("replaced") | step("last")).apply_async(key="k")
    chord([step("header")] * 2, step("sum") | step("tail"), app=lab.app).apply_async(key="k")
    lab.task("fail", "x").apply_async(key="k", link_error=step("errback"))
    steps = "first link member body replaced part last header sum tail errback"
    expected = {"own=mine", "child=None", *(f"{name}=k" for name in steps.split())}
    wait_until("all steps have run", lambda: len(set(lab.runs())) >= len(expected), TIMEOUT_S)
    assert set(lab.runs()) == expected


@pytest.mark.slow
def test_chord_body__inherits_only_a_key_that_the_whole_header_shares(lab):
    lab.worker()
    for name, keys in {"same": "kk", "mixed": "jk", "partial": [None, "k"]}.items():
        header = [lab.task("add", 1, 2, key=key) for key in keys]
        chord(header, lab.task("keyed", name, immutable=True), app=lab.app).delay().get(TIMEOUT_S)
    assert {"same=k", "mixed=None", "partial=None"} <= set(lab.runs())


@pytest.mark.slow
def test_task_waits_for_celerys_rate_limit__a_warm_shutdown_releases_it(lab):
    lab.limit(celery={"max_in_flight": 2})
    lab.settings["task_default_rate_limit"] = "1/h"
    worker = lab.worker("-c", "2")
    lab.task("gated", "first").delay()
    lab.wait_for_run("first")
    waiting = lab.task("gated", "second").delay()
    wait_until("it is received", lambda: waiting.id in lab.output(worker), TIMEOUT_S)
    worker.terminate()
    wait_until("it is released", lambda: lab.queue().peek(state="ready"), TIMEOUT_S)
    (lab.folder / "gate").touch()
