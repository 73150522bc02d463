"""`run_until_empty`: schedules, skipped delays, the task's own exception, and other threads."""

import asyncio
import errno
import socket
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pydantic
import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

import dss.client
from dss.client import Closed, Invalid, Retry, Snooze, TaskFailed, sync
from dss.client.worker import schedules
from dss.testing import Cluster, delays, run_until_empty
from helpers.marks import linux_only
from helpers.waiting import run, wait_until

HOUR = 3_600
NEVER = "0 0 29 2 *"


@pytest.fixture(scope="module")
def running():
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def client(running):
    running.reset()
    with sync.connect() as client:
        yield client


def scripted(worker, *steps, name="job", **options):
    """Return a task that raises each step in turn and then succeeds, and the list of its runs."""
    runs = []

    @worker.task(name, **options)
    def job():
        runs.append(name)
        if len(runs) <= len(steps):
            raise steps[len(runs) - 1]

    return job, runs


def stats(client):
    return client.queue("tasks").stats()


# --- schedules ----------------------------------------------------------------------------------


def test_schedules__run_only_on_request(client, monkeypatch):
    started = []

    async def start(scheduler):
        started.append(scheduler._schedule.name)

    monkeypatch.setattr(schedules.Scheduler, "run", start)
    worker, reports = sync.Worker(client), []
    report = worker.task("report")(lambda kind: reports.append(kind))
    worker.schedule(report, "* * * * * *", name="often", args=["often"])
    worker.schedule(report, NEVER, name="rare", args=["rare"])
    report.send("sent")
    run_until_empty(worker)
    run_until_empty(worker, schedules=["rare"])
    run_until_empty(worker, schedules="rare")
    assert (reports, started) == (["sent", "rare", "rare"], [])
    report.send("sent")
    run_until_empty(worker, schedules=True)
    assert started == ["often", "rare"]


def test_stored_schedule__runs_on_request_and_ends_with_a_reset(running, client):
    worker, reports = sync.Worker(client), []
    report = worker.task("report")(lambda kind: reports.append(kind))
    worker.schedules.set("acme", report.prepare("stored"), NEVER)
    run_until_empty(worker, schedules=["acme"])
    assert reports == ["stored"]
    running._initial_queues["/v1/queues/tasks"] = running._settings("/v1/queues/tasks")
    running.reset()  # It keeps that queue, as if a fixture had created it.
    del running._initial_queues["/v1/queues/tasks"]
    assert (stats(client)["ready"], list(worker.schedules.list())) == (0, [])


def test_worker_with_a_health_probe__does_not_need_its_port(client):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        worker = sync.Worker(client, health=taken.getsockname()[1])
        job, runs = scripted(worker)
        job.send()
        run_until_empty(worker)
    assert runs == ["job"]


def test_wrong_options__are_refused_before_anything_runs(client):
    worker = sync.Worker(client)
    job, runs = scripted(worker)
    worker.schedule(job.with_options(queue="other"), NEVER)
    job.send()
    for options, text in [
        ({"schedules": ["jbo"]}, "no schedule 'jbo'; it has: job"),
        ({"schedules": ["job"]}, "does not receive"),
        ({"skip": True}, "skip is"),
        ({"skip": "all", "delayed": False}, "only one"),
    ]:
        with pytest.raises(Invalid, match=text):
            run_until_empty(worker, **options)
    assert runs == []


# --- delays -------------------------------------------------------------------------------------


def test_bug_with_long_backoffs__uses_all_attempts_without_waiting(client):
    worker = sync.Worker(client)
    job, runs = scripted(worker, *6 * [KeyError("colour")], pause=HOUR, pause_max=HOUR)
    job.send()
    with pytest.raises(AssertionError, match=r"1 task.*colour") as raised:
        run_until_empty(worker, timeout=5 * HOUR, skip="backoffs")
    assert (len(runs), isinstance(raised.value, KeyError)) == (6, True)


def test_bug_without_skipping__is_named_with_the_option_that_saves_the_wait(client):
    worker = sync.Worker(client)
    job, _ = scripted(worker, *2 * [KeyError("colour")], retries=1, pause=0.01)
    job.send()
    with pytest.raises(KeyError, match='skip="backoffs"'):
        run_until_empty(worker)


def test_retry_is_due_after_the_timeout__times_out_at_once_with_the_tasks_error(client):
    worker, error = sync.Worker(client), KeyError("colour")
    job, runs = scripted(worker, error, pause=100 * HOUR, pause_max=100 * HOUR)
    job.send()
    with pytest.raises(TimeoutError, match=r"1 delayed in 'tasks'.*KeyError: 'colour'") as raised:
        run_until_empty(worker, timeout=HOUR, skip="backoffs")
    assert raised.value.__cause__ is error
    with pytest.raises(TimeoutError, match="KeyError: 'colour'"):  # Only the queue still knows it.
        run_until_empty(worker, timeout=HOUR, skip="backoffs")
    run_until_empty(worker, skip="all")
    assert len(runs) == 2


def test_many_tasks_fail_in_several_partitions__no_retry_is_left_behind(client):
    worker = sync.Worker(client, queue_settings={"tasks": {"partitions": 4}})

    @worker.task("flaky")
    def flaky(failures):
        assert worker.message.tries > failures

    for number in range(60):
        flaky.send(number % 6)
    run_until_empty(worker, skip="backoffs")
    assert (stats(client)["acked"], stats(client)["nacked"]) == (60, 150)


class RateLimited(Retry):
    pass


@pytest.mark.parametrize(
    ("steps", "options"),
    [
        ([RateLimited(delay=HOUR)], {"skip": "backoffs"}),
        ([Snooze(HOUR)], {"skip": "backoffs"}),
        ([KeyError(), Snooze(HOUR)], {"skip": "backoffs"}),
        ([KeyError()], {}),
    ],
    ids=str,
)
def test_delay_is_not_to_be_skipped__the_task_keeps_waiting(client, steps, options):
    worker = sync.Worker(client)
    job, runs = scripted(worker, *steps, pause=600)
    job.send()

    def stop_after_some_polls():
        wait_until("the task waits", lambda: len(runs) == len(steps) and stats(client)["delayed"])
        time.sleep(0.1)
        worker.stop()

    with ThreadPoolExecutor(1) as pool:
        stopping = pool.submit(stop_after_some_polls)
        run_until_empty(worker, timeout=10 * HOUR, **options)
        stopping.result()
    run_until_empty(worker, delayed=False)
    assert (len(runs), stats(client)["delayed"]) == (len(steps), 1)


@pytest.mark.parametrize("pause", [0.05, 20], ids=["awaited", "skipped"])
def test_backoffs_without_delayed__retries_run_and_chosen_delays_stay(client, monkeypatch, pause):
    monkeypatch.setattr(delays, "LIST_ITEMS_MAX", 1)  # The retry is on a later page.
    worker = sync.Worker(client)
    timer, timer_runs = scripted(worker, name="timer")
    asks, asks_runs = scripted(worker, Retry(delay=HOUR), name="asks")
    job, runs = scripted(worker, ValueError(), ValueError(), pause=pause)
    timer.with_options(delay=48 * HOUR).send()
    timer.with_options(delay=50).send()  # It is due before the skipped backoffs have ended.
    asks.send()
    job.send()
    run_until_empty(worker, skip="backoffs", delayed=False, timeout=HOUR)
    assert (len(runs), len(asks_runs), timer_runs) == (3, 1, [])
    assert stats(client)["delayed"] == 3


def test_without_delayed__tasks_stay_behind_a_delayed_task_of_their_key(client):
    worker = sync.Worker(client, queue_settings={"tasks": {"ordered": True}})
    job, runs = scripted(worker, Snooze(HOUR))
    for key in "aa":
        job.with_options(key=key).send()
    run_until_empty(worker, delayed=False, timeout=10)
    assert (len(runs), stats(client)["delayed"], stats(client)["behind"]) == (1, 1, 1)


@pytest.mark.parametrize(("key", "left"), [(None, 2), ("a", 1)])
def test_without_delayed__tasks_stay_in_a_paused_queue_or_key(client, key, left):
    worker = sync.Worker(client, queue_settings={"tasks": {"fair": True}})
    job, runs = scripted(worker)
    for tenant in "ab":
        job.with_options(key=tenant).send()
    client.queue("tasks").pause(key=key)
    try:
        run_until_empty(worker, delayed=False, timeout=10)
        assert (len(runs), stats(client)["ready"]) == (2 - left, left)
    finally:
        client.queue("tasks").resume(key=key)


def test_retry_depends_on_a_running_task__its_backoff_is_not_skipped_meanwhile(client):
    worker, done = sync.Worker(client), threading.Event()

    @worker.task("slow")
    def slow():
        wait_until("the other task has failed", lambda: stats(client)["nacked"])
        time.sleep(0.1)
        done.set()

    @worker.task("dependent", retries=1, pause=600)
    def dependent():
        assert done.is_set()

    slow.send(), dependent.send()
    run_until_empty(worker, timeout=HOUR, skip="backoffs")
    assert stats(client)["acked"] == 2


def test_skip_all__runs_tasks_in_the_order_of_their_times(client):
    worker, order = sync.Worker(client), []

    @worker.task("step")
    def step(hours, then=0):
        order.append(hours)
        if then:
            step.with_options(delay=then * HOUR).send(hours + then)

    for hours, then in [(24, 0), (3, 2), (4, 0), (1, 22)]:
        step.with_options(delay=hours * HOUR).send(hours, then)
    run_until_empty(worker, skip="all")
    assert order == [1, 3, 4, 5, 23, 24]


@pytest.mark.parametrize("pause", [None, "key", "queue"])
def test_skip_all__ends_snoozes_and_pauses_but_not_forever(client, pause, monkeypatch):
    monkeypatch.setattr(delays, "SKIPS_MAX", 3)
    worker = sync.Worker(client, queue_settings={"tasks": {"fair": True}})
    job, runs = scripted(worker, Snooze(HOUR, pause=pause), Retry(delay=HOUR))
    job.with_options(key="a").send()
    run_until_empty(worker, skip="all")
    endless, snoozes = scripted(worker, *99 * [Snooze(HOUR, pause=pause)], name="endless")
    endless.with_options(key="a").send()
    with pytest.raises(TimeoutError, match="snoozed or deferred 3 times"):
        run_until_empty(worker, skip="all", timeout=HOUR)
    assert (len(runs), len(snoozes)) == (3, 4)


# --- exceptions ---------------------------------------------------------------------------------


class Declined(Exception):
    def __init__(self, *, code):
        super().__init__(f"declined with {code}")
        self.code = code


def validation_error():
    try:
        pydantic.TypeAdapter(int).validate_python("x")
    except pydantic.ValidationError as error:
        return error


@pytest.mark.parametrize(
    ("error", "kind", "attributes"),
    [
        (KeyError("colour"), KeyError, {"args": ("colour",)}),
        (Declined(code=51), Declined, {"code": 51}),
        (OSError(errno.ENOENT, "missing", "a.png"), FileNotFoundError, {"filename": "a.png"}),
        (AssertionError("wrong"), AssertionError, {}),
        (Invalid("no"), Invalid, {"message": "no"}),
        (ExceptionGroup("group", [KeyError("colour")]), KeyError, {}),
        (validation_error(), AssertionError, {}),
        (StopIteration(), AssertionError, {}),
        (SystemExit(3), AssertionError, {}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_dead_letter__raises_the_tasks_own_exception(client, error, kind, attributes):
    worker = sync.Worker(client)
    scripted(worker, error, retries=0)[0].send()
    with pytest.raises(kind, match=r"1 task\(s\) of queue 'tasks' failed") as raised:
        run_until_empty(worker)
    assert isinstance(raised.value, AssertionError)
    assert {name: getattr(raised.value, name) for name in attributes} == attributes
    assert "in job" in "".join(traceback.format_exception(raised.value))
    run_until_empty(worker)


def test_queue_moves_its_dead_letters__the_exception_is_still_raised(client):
    client.queue("failed").create()
    worker = sync.Worker(client, queue_settings={"tasks": {"dead_letter_queue": "failed"}})
    scripted(worker, KeyError("colour"), retries=0)[0].send()
    with pytest.raises(KeyError, match="colour"):
        run_until_empty(worker)


@pytest.mark.slow
@linux_only
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("error", "kind"), [(KeyError(51), KeyError), (Declined(code=51), TaskFailed)]
)
def test_task_fails_in_a_child_process__the_test_gets_its_exception_and_stack(client, error, kind):
    worker = sync.Worker(client, processes=1)
    job, _ = scripted(worker, *6 * [error], pause=600)
    worker.schedule(job, NEVER)
    with pytest.raises(kind, match=rf"1 task.*{type(error).__name__}.*51") as raised:
        run_until_empty(worker, schedules=["job"], timeout=HOUR, skip="backoffs")
    assert "in job" in "".join(traceback.format_exception(raised.value))


# --- asyncio workers, and workers that are running ------------------------------------------------


def application(worker, *, runs_worker):
    @asynccontextmanager
    async def lifespan(app):
        async with dss.client.connect() as worker.client:
            working = asyncio.create_task(worker.run(signals=False)) if runs_worker else None
            yield
            if working is not None:
                assert not working.done()
                worker.stop()
                await working

    return TestClient(Starlette(lifespan=lifespan))


async def awaited(worker):
    await run_until_empty(worker)


CALLS = {
    "plain": lambda web, worker: run_until_empty(worker),
    "portal": lambda web, worker: web.portal.call(run_until_empty, worker),
    "asyncio.run": lambda web, worker: asyncio.run(run_until_empty(worker)),
    "another loop": lambda web, worker: run(awaited(worker)),
    "threadsafe": lambda web, worker: asyncio.run_coroutine_threadsafe(
        run_until_empty(worker), web.portal.call(asyncio.get_running_loop)
    ).result(),
}


@pytest.mark.parametrize("runs_worker", [False, True])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_client_lives_in_another_thread__the_tasks_run_there(client, call, runs_worker):
    worker = dss.client.Worker()
    good, runs = scripted(worker, KeyError(), name="good", pause=0.01)
    bad, _ = scripted(worker, ValueError("bug"), name="bad", retries=0)
    with application(worker, runs_worker=runs_worker) as web:
        good.send_blocking()
        call(web, worker)
        assert len(runs) == 2
        bad.send_blocking()
        if runs_worker:
            wait_until("it has failed before the call", lambda: stats(client)["dead"])
        with pytest.raises(ValueError, match=r"1 task.*bug"):
            call(web, worker)
        call(web, worker)
    with pytest.raises(Closed, match="while it is connected"):
        run_until_empty(worker)


def test_clients_loop_is_idle__a_plain_call_runs_it_and_a_runner_still_works(client):
    worker = dss.client.Worker(processes=2, max_tasks=1)
    job, runs = scripted(worker)

    async def send():
        await job.send()

    with asyncio.Runner() as runner:
        worker.client = runner.run(dss.client.connect().__aenter__())
        runner.run(send())
        run_until_empty(worker)
        assert len(runs) == 1
        runner.run(send())
        runner.run(run_until_empty(worker))
        runner.run(worker.client.aclose())
    assert (len(runs), worker._options.processes) == (2, 2)


def test_worker_serves_several_tests__a_failure_before_the_reset_is_not_reported(running, client):
    worker = sync.Worker(client)
    job, runs = scripted(worker, KeyError(), ValueError("bug"), retries=0)
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(worker.run)
        try:
            job.send()
            wait_until("it has failed", lambda: stats(client)["dead"])
            running.reset()
            run_until_empty(worker)
            job.send()
            with pytest.raises(ValueError, match="1 task"):
                run_until_empty(worker)
            assert not working.done()
        finally:
            worker.stop()
    assert len(runs) == 2
