"""The status, progress, cancellation, history and reruns of Celery tasks, with real workers."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from celery import chord, group
from celery.exceptions import Reject, TaskRevokedError, WorkerLostError
from celery.exceptions import TimeoutError as ResultTimeout
from celery_lab import TIMEOUT_S, Lab

from dss.celery import TaskGone
from dss.celery.waiters import MOVED_KEY, tracker_of
from dss.client import Conflict
from dss.client.queues.queue import requests_of
from dss.client.queues.requests import QueueRequests
from dss.client.sync import task_tracker
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

POOLS = [
    pytest.param("prefork", True, marks=pytest.mark.smoke), ("prefork", False), ("threads", True),
    ("threads", False), ("gevent", True), ("gevent", False), ("solo", True), ("solo", False),
]  # fmt: skip


class LifeLab(Lab):
    def step(self, name, step):
        """Tell the task `stepped` what to do."""
        (self.folder / "next").write_text(step)
        (self.folder / "next").replace(self.folder / name)

    def send(self, name, step, **options):
        self.step(name, step)
        return self.task("stepped", name).apply_async(**options)

    def rerun(self, result):
        """Run a task again, and return the id of its new message."""
        earlier = self.queue().status(result.id).id
        assert self.queue().rerun(result.id) == result.id
        message_id = self.queue().status(result.id).id
        assert message_id != earlier
        return message_id

    def history(self, result):
        return [entry.state for entry in self.queue().history(id=result.id)]

    def expect_history(self, result, *states):
        """Wait until a task's history has these states. An attempt can end after its retry."""
        wait_until("every attempt has ended", lambda: len(self.history(result)) >= len(states), 30)
        assert sorted(self.history(result)) == sorted(states)

    def forget_sends(self):
        """Make this process like one that has only the ids of its tasks."""
        tracker_of(self.app.backend._cluster)._tasks.clear()


@pytest.fixture
def lab(cluster, tmp_path):
    made = LifeLab(cluster, tmp_path)
    yield made
    made.close()


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_task_raises_a_group__it_fails_with_the_member_even_beside_a_snooze(lab, pool):
    lab.settings["task_acks_late"] = True
    lab.queue().create(history=3_600)
    lab.worker(pool=pool)
    for name, step in (("plain", "group"), ("mixed", "group with a snooze")):
        result = lab.send(name, step)
        lab.expect(result, state="failed", error_type="ValueError", error="broken")
        wait_until("the failure is stored", result.failed, TIMEOUT_S)


@pytest.mark.parametrize(("pool", "acks_late"), POOLS)
def test_task__shows_its_progress_and_outcome_and_can_be_cancelled(lab, pool, acks_late):
    lab.settings["task_acks_late"] = acks_late
    lab.queue().create(history=3_600)
    worker = lab.worker(pool=pool)

    good = lab.send("good", "one")
    lab.expect(good, state="running", progress={"step": "one"})
    lab.step("good", "two")
    for status in lab.queue().watch(good.id):
        if status.progress == {"step": "two"}:
            lab.step("good", "return")
    assert (status.state, good.get(TIMEOUT_S)) == ("succeeded", 1)
    assert lab.history(good) == ["succeeded"]

    bad = lab.send("bad", "retry")
    status = lab.expect(bad, state="failed", attempts=4, error_type="KeyError")
    assert "KeyError" in status.traceback
    lab.expect_history(bad, "failed", "retried", "retried", "retried")

    running = lab.send("running", "one")
    lab.expect(running, progress={"step": "one"})
    lab.queue().cancel(running.id)
    lab.expect(running, state="cancelled")
    backing_off = lab.send("backing_off", "retry later")
    lab.expect(backing_off, state="waiting", attempts=1)
    assert lab.queue().cancel(backing_off.id).state == "cancelled"
    for result in (running, backing_off):
        with pytest.raises(TaskRevokedError):
            result.get(TIMEOUT_S)
    lab.wait_until_empty()
    assert (lab.runs()["running 0"], lab.runs()["backing_off 1"]) == (1, 0)
    lab.stop(worker)


@pytest.mark.parametrize("acks_late", [True, False])
@pytest.mark.parametrize("pool", ["threads", "prefork"])
def test_cancelled_task_that_cannot_be_interrupted__is_not_retried(lab, pool, acks_late):
    lab.settings |= {"task_acks_late": acks_late, "unfair": True}
    lab.worker(pool=pool)
    result = lab.send("task", "silent")
    lab.wait_for_run("task 0")
    wait_until("a heartbeat lists it", lambda: lab.queue().status(result.id).uninterruptible, 30)
    assert lab.queue().cancel(result.id).cancelling
    lab.step("task", "retry")
    with pytest.raises(TaskRevokedError):
        result.get(TIMEOUT_S)
    lab.expect(result, state="cancelled")
    lab.wait_until_empty()
    assert lab.runs() == {"task 0": 1}


@pytest.mark.parametrize("acks_late", [True, False])
def test_retry_before_the_worker_learns_of_the_cancellation__is_cancelled_too(lab, acks_late):
    lab.settings["task_acks_late"] = acks_late
    lab.worker()
    result = lab.send("task", "silent")
    lab.expect(result, state="running")
    lab.wait_for_run("task 0")
    lab.queue().cancel(result.id, wait=0)
    lab.step("task", "retry later")
    with pytest.raises(TaskRevokedError):
        result.get(TIMEOUT_S)
    lab.wait_until_empty()


@pytest.mark.parametrize("history", [3_600, None])
@pytest.mark.parametrize("acks_late", [True, False])
def test_task_that_keeps_retrying_at_once__never_starts_after_its_cancellation(
    lab, acks_late, history
):
    lab.settings["task_acks_late"] = acks_late
    lab.queue().create(history=history)
    lab.worker("-c", "2")
    starts = {}
    for name in "abcd":
        result = lab.task("poll", name).delay()
        wait_until("it has been retried", lambda name=name: lab.runs()[name] > 2, TIMEOUT_S)
        assert lab.queue().cancel(result.id).state == "cancelled"
        starts[name] = lab.runs()[name]
        with pytest.raises(TaskRevokedError):
            result.get(TIMEOUT_S)
    lab.wait_until_empty()
    assert lab.runs() == starts


@pytest.mark.parametrize("acks_late", [True, False])
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_cancellation_after_the_function_has_ended__keeps_the_stored_outcome(lab, pool, acks_late):
    lab.settings["task_acks_late"] = acks_late
    lab.queue().create(history=3_600)
    lab.worker(pool=pool)
    for name, state, stored in (("return", "succeeded", "SUCCESS"), ("fail", "failed", "FAILURE")):
        lab.step(name, name)
        result = lab.task("lingering", name).delay()
        lab.wait_for_run(f"{name} lingers")
        assert lab.queue().cancel(result.id, wait=3).state == "running"
        lab.step(name, "leave")
        lab.expect(result, state=state)
        assert lab.app.AsyncResult(result.id).state == stored

    lab.step("nested", "silent")
    result = lab.task("lingering", "nested").delay()
    lab.wait_for_run("nested 0")
    assert lab.queue().cancel(result.id).state == "cancelled"


def test_prefetched_task__is_cancelled_and_never_starts(lab):
    lab.worker("-c", "1")
    first = lab.send("first", "silent")
    lab.wait_for_run("first 0")
    second = lab.send("second", "return")
    lab.expect(second, state="waiting", reason="prefetched")
    assert lab.queue().cancel(second.id).state == "cancelled"
    lab.step("first", "return")
    first.get(TIMEOUT_S)
    assert lab.task("add", 1, 2).delay().get(TIMEOUT_S) == 3
    assert (second.state, lab.runs()) == ("REVOKED", {"first 0": 1})


@pytest.mark.parametrize("acks_late", [True, False])
def test_ended_tasks__show_how_they_ended_and_run_again(lab, acks_late):
    lab.settings["task_acks_late"] = acks_late
    lab.queue().create(history=3_600)
    revoked = lab.send("revoked", "return")
    revoked.revoke()
    expired = lab.send("expired", "return", expires=0.01)
    delayed = lab.send("delayed", "return", countdown=3_600)
    lab.queue().cancel(delayed.id)
    lab.worker()
    terminated = lab.send("terminated", "silent")
    lab.wait_for_run("terminated 0")
    lab.expect(terminated, state="running")
    terminated.revoke(terminate=True)
    exhausted, good = lab.send("exhausted", "retry"), lab.send("good", "return")
    first_value = good.get(TIMEOUT_S)
    ends = {
        "revoked": (revoked, "cancelled"), "expired": (expired, "expired"),
        "delayed": (delayed, "cancelled"), "terminated": (terminated, "cancelled"),
        "exhausted": (exhausted, "failed"), "good": (good, "succeeded"),
    }  # fmt: skip
    for name, (result, state) in ends.items():
        lab.expect(result, state=state)
        before = lab.runs()[f"{name} 0"]
        lab.step(name, "again")
        message_id = lab.rerun(result)
        lab.expect(result, id=message_id, attempts=1, progress={"step": "again"})
        assert lab.app.AsyncResult(result.id).state == "PENDING"
        lab.step(name, "return")
        assert lab.app.AsyncResult(result.id).get(TIMEOUT_S) > first_value
        lab.expect(result, id=message_id, state="succeeded")
        assert lab.runs()[f"{name} 0"] == before + 1


def test_rerun__is_retried_despite_an_earlier_revocation_and_obeys_a_later_one(lab):
    lab.settings["task_acks_late"] = True
    lab.queue().create(history=3_600)
    result = lab.send("task", "retry")
    result.revoke()
    worker = lab.worker()
    lab.expect(result, state="cancelled")
    lab.queue().rerun(result.id)
    lab.expect(result, state="failed", attempts=4)
    lab.stop(worker)
    message_id = lab.rerun(result)
    result.revoke()
    lab.worker()
    lab.expect(result, id=message_id, state="cancelled")
    assert lab.runs().total() == 4


def test_purge__ends_the_wait_for_a_task_and_for_its_workflow(lab):
    add = lab.task("add", 1, 2)
    results = [
        add.clone().delay(),
        (add.clone() | lab.task("add", 1)).delay(),
        group([add.clone(), add.clone()], app=lab.app).delay(),
        chord([add.clone(), add.clone()], lab.task("total"), app=lab.app).delay(),
    ]
    lab.queue().purge()
    for result in results:
        with pytest.raises(ResultTimeout) as raised:
            result.get(TIMEOUT_S)
        assert raised.value.status.state == "deleted"


def test_wait_for_a_workflow__looks_up_only_a_step_that_can_have_been_sent(lab, monkeypatch):
    unsent_lookups, locate = [], task_tracker._locate

    def recording_locate(client, task_id, task, queues):
        if not task.queue:  # This process has not sent the task.
            unsent_lookups.append(task_id)
        return locate(client, task_id, task, queues)

    monkeypatch.setattr("dss.celery.backend.ON_INTERVAL_S", 0.05)
    monkeypatch.setattr(task_tracker, "_locate", recording_locate)
    add, more = lab.task("add", 1, 2), lab.task("add", 1)
    chained = (add.clone() | more.clone() | more.clone()).delay()
    others = [
        (add.clone() | group([more.clone(), more.clone()], app=lab.app)).delay(),
        chord([add.clone(), add.clone()], lab.task("total"), app=lab.app).delay(),
    ]
    for result in (chained, *others):
        with pytest.raises(ResultTimeout):
            result.get(0.3)
    assert unsent_lookups == []

    lab.queue().ack(*lab.queue().receive(wait=None))
    lab.app.backend.mark_as_done(chained.parent.parent.id, 3)

    def is_next_step_looked_up():
        with pytest.raises(ResultTimeout):
            chained.get(0.2)
        return chained.parent.id in unsent_lookups

    wait_until("the second step is looked up", is_next_step_looked_up, 30)


@pytest.mark.parametrize("history", [None, 3_600])
def test_purge__ends_a_wait_in_another_process(lab, history):
    lab.queue().create(history=history)
    result = lab.task("add", 1, 2).delay()
    lab.forget_sends()
    lab.queue().purge()
    with pytest.raises(TaskGone, match="deleted"):
        result.get(TIMEOUT_S)


def lose_worker(lab):
    """Start the next task as a worker without `task_acks_late` does, and let its lease expire."""
    queue = lab.queue()
    [message] = queue.receive(wait=None)
    start = {"receipt": message.receipt, "at_most_once": True, "visibility_ms": 1}
    lab.client.run(lambda client: requests_of(client.queue(queue.name)).call("extend", start))
    wait_until("it is a dead letter", lambda: queue.stats()["dead"], TIMEOUT_S)


@pytest.mark.parametrize("timeout_s", [0.1, 1.0, 2.0])
@pytest.mark.parametrize("error", [WorkerLostError, TaskGone])
def test_task_has_ended_without_a_result__the_first_short_wait_says_so(
    lab, monkeypatch, error, timeout_s
):
    monkeypatch.setattr(task_tracker, "BLOCKING_LOOKUP_S", TIMEOUT_S)
    result = group([lab.task("add", 1, 2)], app=lab.app).delay()
    if error is TaskGone:
        lab.queue().purge()
    else:
        lose_worker(lab)
    for awaited in (lab.app.AsyncResult(result.results[0].id), result):
        lab.forget_sends()
        with pytest.raises(error):
            awaited.get(timeout=timeout_s)


@pytest.mark.parametrize("end", ["cancelled", "interrupted", "merged"])
def test_reused_id__does_not_show_the_revocation_that_dss_has_stored(lab, monkeypatch, end):
    monkeypatch.setattr(task_tracker, "BLOCKING_LOOKUP_S", TIMEOUT_S)
    if end == "merged":
        lab.send("survivor", "return", unique_id="v", countdown=3_600)
    lab.send("first", "one", task_id="order-42", **({"unique_id": "v"} if end == "merged" else {}))
    if end == "interrupted":
        worker = lab.worker()
        lab.wait_for_run("first 0")
    if end != "merged":
        lab.queue().cancel("order-42")
    with pytest.raises(TaskRevokedError):
        lab.app.AsyncResult("order-42").get(TIMEOUT_S)
    assert lab.app.AsyncResult("order-42").state == "REVOKED"
    if end == "interrupted":
        lab.stop(worker)

    result = lab.send("second", "one", task_id="order-42")
    lab.forget_sends()
    assert result.state == "PENDING"
    lab.worker()
    lab.wait_for_run("second 0")
    with pytest.raises(ResultTimeout):
        result.get(1.5 * task_tracker.GRACE_S)
    lab.step("second", "return")
    assert result.get(TIMEOUT_S)


def test_reused_id_of_a_cancelled_task__shows_how_the_new_task_has_ended(lab, monkeypatch):
    monkeypatch.setattr(task_tracker, "BLOCKING_LOOKUP_S", TIMEOUT_S)
    for error in (TaskRevokedError, WorkerLostError, TaskRevokedError):
        result = lab.task("add", 1, 2).apply_async(task_id="order-42")
        if error is WorkerLostError:
            lose_worker(lab)
        else:
            lab.queue().cancel(result.id)
        with pytest.raises(error) as raised:
            result.get(2)
        assert not isinstance(raised.value, TaskGone)


def test_task_that_can_still_run__is_not_reported_as_gone(lab, monkeypatch):
    monkeypatch.setattr("dss.celery.backend.ON_INTERVAL_S", 0.05)
    monkeypatch.setattr(task_tracker, "GRACE_S", 0.0)
    lab.queue().create(history=3_600)
    rerun, moved = lab.task("add", 1, 2).delay(), lab.task("add", 1, 2).delay()
    lab.queue().purge()
    lab.queue().rerun(rerun.id)
    lab.client.cache.set(f"{lab.namespace}/{MOVED_KEY}", True, ttl=600)
    for result in (rerun, moved, lab.app.AsyncResult("not-sent-yet")):
        with pytest.raises(ResultTimeout) as raised:
            result.get(3)
        assert not isinstance(raised.value, TaskGone)
        lab.client.cache.set(f"{lab.namespace}/{MOVED_KEY}", result is rerun, ttl=600)


@pytest.mark.parametrize("tool", ["sdk", "command"])
def test_rerun__deletes_the_earlier_result_before_it_starts(lab, cluster, tool):
    lab.queue().create(history=3_600)
    task_id = lab.task("add", 1, 2).delay().id
    lab.app.backend.mark_as_done(task_id, 3)
    with pytest.raises(Conflict):
        lab.queue().rerun(task_id)
    assert lab.app.AsyncResult(task_id).state == "SUCCESS"
    lab.queue().ack(*lab.queue().receive(wait=None))
    if tool == "sdk":
        lab.queue().rerun(task_id)
    else:
        command = [
            Path(sys.executable).with_name("dss"),
            "task",
            "rerun",
            lab.queue().name,
            task_id,
        ]
        variables = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
        subprocess.run(command, env=variables, check=True, timeout=TIMEOUT_S)
    assert lab.app.AsyncResult(task_id).state == "PENDING"
    lab.queue().cancel(task_id)
    with pytest.raises(TaskRevokedError):
        lab.app.AsyncResult(task_id).get(TIMEOUT_S)


def test_rerun_whose_earlier_result_cannot_be_deleted__fails_without_running(lab):
    results = lab.folder / "results"
    results.mkdir()
    lab.settings |= {"result_backend": f"file://{results}", "task_acks_late": True}
    lab.queue().create(history=3_600)
    task_id = lab.task("note", "rerun").delay().id
    lab.queue().ack(*lab.queue().receive(wait=None))
    (results / f"celery-task-meta-{task_id}").mkdir()  # The backend cannot unlink a directory.
    lab.queue().rerun(task_id)
    lab.worker(pool="solo")
    status = lab.expect(lab.app.AsyncResult(task_id), state="failed")
    assert ("earlier result was not deleted" in status.error, lab.runs()) == (True, {})


def test_rerun__keeps_a_result_that_the_new_run_has_already_stored(lab, monkeypatch):
    lab.queue().create(history=3_600)
    task_id = lab.task("add", 1, 2).delay().id
    lab.app.backend.mark_as_failure(task_id, KeyError())
    lab.queue().purge()
    call = QueueRequests.call

    async def call_with_fast_worker(requests, op, *args, **options):
        response = await call(requests, op, *args, **options)
        if op == "task.rerun":
            await asyncio.to_thread(lab.app.backend.mark_as_done, task_id, 3)
        return response

    monkeypatch.setattr(QueueRequests, "call", call_with_fast_worker)
    lab.queue().rerun(task_id)
    assert lab.app.AsyncResult(task_id).result == 3


@pytest.mark.parametrize("is_sender", [True, False])
def test_redrive__outdates_the_stored_failure(lab, monkeypatch, is_sender):
    monkeypatch.setattr(task_tracker, "BLOCKING_LOOKUP_S", TIMEOUT_S)
    lab.settings["task_acks_late"] = True
    worker = lab.worker()
    result = lab.send("task", "reject")
    with pytest.raises(Reject):
        result.get(TIMEOUT_S)
    lab.stop(worker)
    lab.step("task", "again")
    assert lab.queue().redrive() == 1
    if not is_sender:
        lab.forget_sends()
    with pytest.raises(ResultTimeout):
        lab.app.AsyncResult(result.id).get(0.5)
    lab.worker()
    lab.expect(result, progress={"step": "again"})
    assert lab.app.AsyncResult(result.id).state == "PENDING"
    lab.step("task", "return")
    assert lab.app.AsyncResult(result.id).get(TIMEOUT_S) == 2


def test_dead_letter__its_log_record_names_the_task(lab):
    lab.settings["task_acks_late"] = True
    lab.queue().create(max_deliveries=1)
    result = lab.task("requeue").delay()
    worker = lab.worker()
    lab.wait_for(worker, f"attributes: requeue {result.id} {lab.namespace}/celery")
