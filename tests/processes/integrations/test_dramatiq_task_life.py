"""The status, progress, cancellation, history and reruns of Dramatiq's messages."""

import threading
import time
from contextlib import ExitStack, closing
from uuid import uuid4

import dramatiq
import pytest
from dramatiq.middleware import AsyncIO, Retries
from dramatiq.results import ResultFailure, Results, ResultTimeout

from dss.client import DssError, report_progress, sync
from dss.dramatiq import DssBroker, DssResultBackend, TaskGone
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

TIMEOUT_S = 60


class Site:
    """An application whose actor reports `steps[name]` as progress until that names an end."""

    def __init__(self, client, stack):
        namespace = uuid4().hex
        self.stack = stack
        self.broker = stack.enter_context(closing(DssBroker(client, namespace=namespace)))
        self.results = DssResultBackend(client, namespace=namespace)
        self.broker.add_middleware(Results(backend=self.results, store_results=True))
        self.queue = client.queue(f"{namespace}/default")
        self.steps, self.runs = {}, []

        @dramatiq.actor(broker=self.broker, max_retries=1, min_backoff=1, max_backoff=1)
        def stepped(name):
            self.runs.append(name)
            while (step := self.steps[name]) != "return":
                if step == "fail":
                    raise ValueError("broken")
                if step == "retry later":
                    raise dramatiq.Retry(delay=3_600_000)
                report_progress({"step": step})
                time.sleep(0.02)
            return len(self.runs)

        self.actor = stepped

    def worker(self, threads=2):
        worker = dramatiq.Worker(self.broker, worker_threads=threads, worker_timeout=100)
        worker.start()
        self.stack.callback(lambda: worker.workers and worker.stop())
        self.stack.callback(lambda: self.steps.update(dict.fromkeys(self.steps, "return")))
        return worker

    def send(self, name, step, **options):
        self.steps[name] = step
        return self.actor.send_with_options(args=(name,), **options)

    def result(self, message, timeout_s=TIMEOUT_S):
        return self.results.get_result(message, block=True, timeout=1_000 * timeout_s)

    def expect(self, message, **fields):
        """Wait until a task's status has these values, and return it."""
        seen = []

        def matches():
            seen[:] = [self.queue.status(message.message_id)]
            return all(getattr(seen[0], name) == value for name, value in fields.items())

        try:
            wait_until(f"the status has {fields}", matches, 30)
        except AssertionError as error:
            raise AssertionError(f"{error}: {seen}") from None
        return seen[0]

    def history(self, message):
        return [entry.state for entry in self.queue.history(id=message.message_id)]


@pytest.fixture
def site(cluster):
    with sync.connect(cluster.endpoints()) as client, ExitStack() as stack:
        made = Site(client, stack)
        made.queue.create(history=3_600)
        yield made


@pytest.mark.smoke
def test_messages__show_their_progress_and_outcomes(site):
    site.worker()
    good, bad = site.send("good", "one"), site.send("bad", "fail")
    for status in site.queue.watch(good.message_id):
        if status.progress == {"step": "one"}:
            site.steps["good"] = "return"
    assert (status.state, site.history(good)) == ("succeeded", ["succeeded"])
    site.expect(bad, state="failed", attempts=2, error_type="ValueError", error="broken")
    last, first = site.queue.history(id=bad.message_id)
    assert (last.state, first.state, first.error) == ("failed", "retried", "broken")
    assert "stepped" in first.traceback


def test_failure_without_the_retries_middleware__is_not_shown_as_a_success(site):
    site.broker.middleware[:] = [m for m in site.broker.middleware if not isinstance(m, Retries)]
    site.worker()
    site.expect(site.send("bad", "fail"), state="failed", error="broken", location=None)


def test_async_actor__reports_progress(site):
    site.broker.add_middleware(AsyncIO())
    gate = threading.Event()

    @dramatiq.actor(broker=site.broker)
    async def slow():
        report_progress(1)
        gate.wait(TIMEOUT_S)

    site.worker()
    site.stack.callback(gate.set)
    site.expect(slow.send(), progress=1)


def test_cancellation__ends_a_message_in_each_phase_and_its_wait(site):
    site.worker(threads=1)
    backing_off = site.send("backing_off", "retry later")
    site.expect(backing_off, state="waiting", attempts=1)
    running = site.send("running", "one")
    site.expect(running, progress={"step": "one"})
    prefetched = site.send("prefetched", "return")
    site.expect(prefetched, reason="prefetched")
    delayed = site.send("delayed", "return", delay=3_600_000)
    for message in (backing_off, prefetched, delayed, running):
        assert site.queue.cancel(message.message_id).state == "cancelled"
        with pytest.raises(ResultFailure, match="cancelled"):
            site.result(message)
        assert site.history(message)[0] == "cancelled"
    site.broker.join("default", timeout=1_000 * TIMEOUT_S)
    assert site.runs == ["backing_off", "running"]


@pytest.mark.parametrize("history", [3_600, None])
def test_message_that_keeps_retrying_at_once__never_starts_after_its_cancellation(site, history):
    site.queue.create(history=history)

    @dramatiq.actor(broker=site.broker, max_retries=1_000_000)
    def poll(name):
        site.runs.append(name)
        time.sleep(0.02)
        raise dramatiq.Retry(delay=0)

    site.worker()
    starts = {}
    for name in "abcd":
        message = poll.send(name)
        wait_until("it has been retried", lambda name=name: site.runs.count(name) > 2, TIMEOUT_S)
        assert site.queue.cancel(message.message_id).state == "cancelled"
        starts[name] = site.runs.count(name)
    site.broker.join("default", timeout=1_000 * TIMEOUT_S)
    assert {name: site.runs.count(name) for name in starts} == starts


def test_id_of_a_retried_message__cancels_the_retry_and_starts_no_duplicate(site):
    site.worker()
    message = site.send("task", "retry later")
    retry = site.expect(message, state="waiting", attempts=1)
    wait_until("the first message has ended", lambda: site.history(message), TIMEOUT_S)
    [first] = site.queue.history(id=message.message_id)
    with pytest.raises(DssError, match="still waiting"):
        site.queue.rerun(first.id)
    status = site.queue.cancel(first.id)
    assert (status.state, status.id) == ("cancelled", retry.id)


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("is_sender", [True, False])
def test_purge__ends_the_wait(site, is_sender):
    site.queue.create(history=None if is_sender else 3_600)
    message = site.send("task", "return")
    if not is_sender:
        site.broker._tracker._tasks.clear()
    site.broker.flush("default")
    with pytest.raises(ResultTimeout) as raised:
        site.result(message)
    assert raised.value.status.state == "deleted"


def test_purged_message__is_reported_by_the_first_short_wait(site, monkeypatch):
    monkeypatch.setattr("dss.client.sync.task_tracker.BLOCKING_LOOKUP_S", TIMEOUT_S)
    message = site.send("task", "return")
    site.queue.purge()
    with pytest.raises(TaskGone, match="deleted"):
        site.result(message, 0.1)


def test_message_that_can_still_run__is_not_reported_as_gone(site):
    rerun = site.send("task", "return")
    site.queue.purge()
    site.queue.rerun(rerun.message_id)
    for message in (rerun, site.actor.message("not sent yet")):
        with pytest.raises(ResultTimeout) as raised:
            site.result(message, 4)
        assert not isinstance(raised.value, TaskGone)


def test_unknown_actor__ends_the_wait_and_is_named_in_the_log(site, caplog):
    site.worker()
    message = site.broker.enqueue(dramatiq.Message("default", "nobody", (), {}, {}))
    with pytest.raises(TaskGone) as raised:
        site.result(message)
    assert raised.value.orig_exc_type == "ActorNotFound"
    [record] = [one for one in caplog.records if "unknown to this worker" in one.getMessage()]
    expected = ("nobody", message.message_id, site.queue.name)
    assert (record.task, record.task_id, record.queue) == expected


def test_rerun__starts_without_the_earlier_result_retries_and_age(site):
    too_old = site.send("too_old", "return", max_age=2_000, delay=2_000)
    site.worker()
    retried = site.send("retried", "retry later")
    site.expect(retried, state="waiting", attempts=1)
    site.queue.cancel(retried.message_id)
    good = site.send("good", "return")
    site.result(good)
    site.expect(too_old, state="failed", error="Message age limit exceeded")
    for name, message in (("too_old", too_old), ("good", good)):
        wait_until("it has ended", lambda m=message: site.queue.status(m.message_id).is_final, 30)
        site.steps[name] = "again"
        assert site.queue.rerun(message.message_id) == message.message_id
        site.expect(message, task_id=message.message_id, attempts=1, progress={"step": "again"})
        with pytest.raises(ResultTimeout):
            site.result(message, 0)
        site.steps[name] = "return"
        assert site.result(message) == len(site.runs)
    assert not list(site.queue.dead_letters())
    site.steps["retried"] = "fail"
    site.queue.rerun(retried.message_id)
    site.expect(retried, state="failed", attempts=2)
    assert site.runs.count("retried") == 3


def test_rerun__deletes_the_earlier_result_before_it_starts(site, monkeypatch):
    monkeypatch.setattr("dss.client.sync.task_tracker.BLOCKING_LOOKUP_S", TIMEOUT_S)
    worker = site.worker()
    message = site.send("task", "return")
    site.expect(message, state="succeeded")
    worker.stop()
    site.queue.rerun(message.message_id)
    with pytest.raises(ResultTimeout):
        site.result(message, 0)
    site.queue.cancel(message.message_id)
    with pytest.raises(TaskGone, match="cancelled"):
        site.result(message)
    site.queue.rerun(message.message_id)
    with pytest.raises(ResultTimeout) as raised:
        site.result(message, 0)
    assert not isinstance(raised.value, TaskGone)


def test_cancelled_step__ends_the_wait_for_its_pipeline(site):
    steps = dramatiq.pipeline([site.actor.message("a") for _ in range(3)], broker=site.broker).run()
    site.queue.cancel(steps.messages[0].message_id)
    with pytest.raises(TaskGone, match=f"{steps.messages[0].message_id}, .* cancelled"):
        steps.get_result(block=True, timeout=15_000)


@pytest.mark.parametrize("is_sender", [True, False])
def test_redrive__outdates_the_stored_failure(site, monkeypatch, is_sender):
    monkeypatch.setattr("dss.client.sync.task_tracker.BLOCKING_LOOKUP_S", TIMEOUT_S)
    worker = site.worker()
    message = site.send("task", "fail")
    site.expect(message, state="failed")
    worker.pause()
    # This process is also the worker, which has recorded the retry.
    site.broker._tracker._tasks.clear()
    if is_sender:
        site.broker._tracker.record(message.message_id, site.queue.name)
    site.steps["task"] = "again"
    assert site.queue.redrive() == 1
    with pytest.raises(ResultTimeout):
        site.result(message, 0.5)
    worker.resume()
    site.expect(message, progress={"step": "again"})
    site.steps["task"] = "return"
    assert site.result(message) == 3
