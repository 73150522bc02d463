"""A task without `acks_late` keeps its lease while it runs, and never runs twice by itself."""

import os
import signal
import time

import pytest
from celery import chord
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery_lab import POOLS, TIMEOUT_S, Lab

from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

LEASE_S = 3


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    made.settings["broker_transport_options"] = {"lease": LEASE_S}
    yield made
    made.close()


def counts(lab):
    stats = lab.queue().stats()
    return {state: stats[state] for state in ("ready", "leased", "dead") if stats[state]}


def open_gate(lab):
    (lab.folder / "gate").touch()


@pytest.mark.parametrize("pool", [pytest.param("prefork", marks=pytest.mark.smoke), *POOLS[1:]])
def test_worker_is_killed__only_its_running_task_is_lost_and_a_redrive_ends_its_chord(lab, pool):
    header = [lab.task("gated", "lost"), lab.task("add", 1, 2)]
    total = chord(header, lab.task("total"), app=lab.app).delay()
    lost, prefetched = total.parent.results
    worker = lab.worker("-c", "1", pool=pool)
    lab.wait_for_run("lost")
    lab.kill(worker)
    open_gate(lab)
    lab.worker(pool=pool)
    assert prefetched.get(TIMEOUT_S) == 3
    for result in (lost, total):
        with pytest.raises(WorkerLostError, match=lost.id):
            result.get(TIMEOUT_S)
    lab.expect(lost, state="failed", error_type="WorkerLostError")
    assert (counts(lab), lab.runs()) == ({"dead": 1}, {"lost": 1})

    assert lab.queue().redrive() == 1
    assert total.get(TIMEOUT_S) == 4
    assert lab.runs() == {"lost": 2, "total": 1}


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_worker_stalls__its_task_continues_and_the_late_outcome_counts(lab, pool):
    total = chord([lab.task("gated", "slow")], lab.task("total"), app=lab.app).delay()
    [slow] = total.parent.results
    worker = lab.worker(pool=pool)
    lab.wait_for_run("slow")
    os.killpg(worker.pid, signal.SIGSTOP)
    lab.expect(slow, state="failed", error_type="WorkerLostError")
    os.killpg(worker.pid, signal.SIGCONT)
    lab.wait_for(worker, "did not extend its leases")
    assert lab.task("add", 1, 2).delay().get(TIMEOUT_S) == 3
    open_gate(lab)
    lab.expect(slow, state="succeeded")
    assert total.get(TIMEOUT_S) == 1
    lab.wait_until_empty()
    assert (counts(lab), lab.runs()) == ({}, {"slow": 1, "total": 1})


@pytest.mark.parametrize("pool", POOLS)
def test_task_holds_the_gil_for_longer_than_its_lease__it_stays_leased(lab, pool):
    lab.settings["broker_transport_options"] = {"lease": 2 * LEASE_S}
    lab.worker(pool=pool)
    result = lab.task("frozen", 3 * LEASE_S).delay()
    lab.wait_for_run("frozen")
    states = {status.state for status in lab.queue().watch(result.id)}
    assert states == {"running", "succeeded"}
    assert lab.queue().stats()["dead_lettered"] == 0


@pytest.mark.parametrize("pool", POOLS)
def test_warm_shutdown_outlasts_the_lease__the_task_stays_leased_and_succeeds(lab, pool):
    running, waiting = lab.task("gated", "running").delay(), lab.task("note", "waiting").delay()
    worker = lab.worker("-c", "1", pool=pool)
    lab.wait_for_run("running")
    worker.terminate()
    time.sleep(1.5 * LEASE_S)
    assert counts(lab) == {"leased": 1, "ready": 1}
    open_gate(lab)
    assert worker.wait(TIMEOUT_S) == 0
    states = [lab.queue().status(result.id).state for result in (running, waiting)]
    assert (states, lab.runs()) == (["succeeded", "waiting"], {"running": 1})


def test_cold_shutdown__makes_a_dead_letter_of_the_killed_task(lab):
    killed = lab.task("gated", "killed").delay()
    worker = lab.worker("-c", "1")
    lab.wait_for_run("killed")
    worker.send_signal(signal.SIGQUIT)
    worker.wait(TIMEOUT_S)
    with pytest.raises(WorkerLostError):
        killed.get(TIMEOUT_S)
    lab.expect(killed, state="failed", error_type="WorkerLostError")
    assert (counts(lab), lab.runs()) == ({"dead": 1}, {"killed": 1})


def test_cold_shutdown_cannot_stop_a_thread__its_task_stays_leased_and_succeeds(lab):
    result = lab.task("gated", "running").delay()
    worker = lab.worker(pool="threads")
    lab.wait_for_run("running")
    worker.send_signal(signal.SIGQUIT)
    time.sleep(1.5 * LEASE_S)
    assert counts(lab) == {"leased": 1}
    open_gate(lab)
    worker.wait(TIMEOUT_S)
    assert (lab.queue().status(result.id).state, counts(lab)) == ("succeeded", {})


@pytest.mark.parametrize("pool", ["gevent", "solo"])
def test_cold_shutdown_signal_hits_any_code__the_task_ends_and_is_not_requeued(lab, pool):
    result = lab.task("gated", "running").delay()
    worker = lab.worker(pool=pool)
    lab.wait_for_run("running")
    worker.send_signal(signal.SIGQUIT)
    wait_until("it stops", lambda: "Hitting Ctrl+C again" in lab.output(worker), TIMEOUT_S)
    open_gate(lab)
    worker.wait(TIMEOUT_S)
    *_, status = lab.queue().watch(result.id)
    assert status.state == ("succeeded" if result.state == "SUCCESS" else "failed")
    assert (counts(lab).keys() <= {"dead"}, lab.runs()) == (True, {"running": 1})


@pytest.mark.parametrize("pool", POOLS)
def test_warm_shutdowns_of_a_busy_worker__lose_and_repeat_no_task(lab, pool):
    names = [str(number) for number in range(300)]
    for name in names:
        lab.task("note", name, 0.005).delay()
    for _ in range(2):
        before = lab.runs().total()
        worker = lab.worker(pool=pool)
        wait_until("tasks run", lambda before=before: lab.runs().total() > before, TIMEOUT_S)
        lab.stop(worker)
        assert counts(lab).keys() <= {"ready"}
    lab.worker(pool=pool)
    lab.wait_until_empty()
    runs = lab.runs()
    assert ({runs[name] for name in names}, counts(lab)) == ({1}, {})


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
@pytest.mark.parametrize("setting", [{"max_in_flight": 1}, {"ordered": True}], ids=str)
def test_running_task__counts_towards_its_queues_limit(lab, pool, setting):
    lab.queue().create(**setting)
    results = [lab.task("note", name, 0.3).apply_async(key="k") for name in "abc"]
    lab.worker("-c", "3", pool=pool)
    assert [result.get(TIMEOUT_S) for result in results] == ["a", "b", "c"]
    assert list(lab.runs()) == ["a", "a done", "b", "b done", "c", "c done"]


def test_running_task__leaves_the_prefetch_window_as_on_other_brokers(lab):
    lab.settings["worker_prefetch_multiplier"] = 1
    for name in "abc":
        lab.task("gated", name).delay()
    lab.worker("-c", "1")
    wait_until("one task is prefetched", lambda: counts(lab) == {"leased": 2, "ready": 1}, 30)


def test_task_fails_in_any_way__it_ends_as_failed_and_is_not_requeued(lab):
    # Celery applies these settings only with `acks_late`.
    lab.settings |= {"task_reject_on_worker_lost": True, "task_acks_on_failure_or_timeout": False}
    lab.worker()
    open_gate(lab)
    failures = {
        ValueError: lab.task("fail", "broken").delay(),
        WorkerLostError: lab.task("gated", "crash", "crash").delay(),
        TimeLimitExceeded: lab.task("note", "overdue", 3_600).apply_async(time_limit=1),
    }
    for error, result in failures.items():
        with pytest.raises(error):
            result.get(TIMEOUT_S)
        lab.expect(result, state="failed", error_type=error.__name__, attempts=1)
    assert (counts(lab), lab.runs()) == ({}, {"crash": 1, "overdue": 1})


def test_retry_of_a_lost_child_is_refused__the_task_has_failed(lab):
    lab.settings |= {"task_retry_on_worker_lost": True}
    lab.settings["task_publish_retry_policy"] = {"max_retries": 0}
    lab.queue().create(max_length=1)
    open_gate(lab)
    result = lab.task("gated", "crash", "crash").delay()
    lab.worker()
    with pytest.raises(WorkerLostError):
        result.get(TIMEOUT_S)
    lab.expect(result, state="failed", error_type="WorkerLostError")


@pytest.mark.parametrize("acks_late", [True, False])
def test_task_is_killed_after_storing_its_result__its_status_is_succeeded(lab, acks_late):
    lab.settings["task_acks_late"] = acks_late
    lab.worker()
    for ending in ("crash", "time limit", "terminate"):
        limit_s = 2 if ending == "time limit" else None
        result = lab.task("notifying", ending).apply_async(time_limit=limit_s)
        assert result.get(TIMEOUT_S) == ending
        if ending == "terminate":
            lab.expect(result, state="running")
            result.revoke(terminate=True)
        lab.expect(result, state="succeeded")
        assert lab.app.AsyncResult(result.id).state == "SUCCESS"


@pytest.mark.parametrize("acks_late", [True, False])
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_prefetched_task_is_cancelled_while_its_worker_is_paused__it_does_not_start(
    lab, pool, acks_late
):
    lab.settings |= {"task_acks_late": acks_late, "broker_transport_options": {"lease": 60}}
    first = lab.task("gated", "first").delay()
    later = (lab.task("note", "cancelled") | lab.task("note")).delay()
    worker = lab.worker("-c", "1", pool=pool)
    lab.wait_for_run("first")
    wait_until("both are leased", lambda: counts(lab) == {"leased": 2}, TIMEOUT_S)
    os.killpg(worker.pid, signal.SIGSTOP)
    lab.queue().cancel(later.parent.id, wait=0)
    open_gate(lab)
    time.sleep(0.2)  # A lease that is newer than 0.1 s needs no check.
    os.killpg(worker.pid, signal.SIGCONT)
    assert first.get(TIMEOUT_S) == 1
    lab.expect(later.parent, state="cancelled")
    wait_until("the chain is revoked", lambda: later.state == "REVOKED", TIMEOUT_S)
    assert (later.parent.state, lab.runs()) == ("REVOKED", {"first": 1})
