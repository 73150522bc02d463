"""`Snooze`, and a worker's use of a rate limit, also on nodes that lack refunds and pauses."""

import asyncio
import math
import pickle
import time
from datetime import UTC, datetime, timedelta
from email.utils import formatdate

import pytest

from dss.base.errors import Unavailable
from dss.celery.outcomes import run_task
from dss.client import Invalid, Rate, Snooze
from dss.client.queues.leases import Leases
from dss.client.queues.queue import requests_of
from dss.client.queues.requests import QueueRequests
from dss.client.queues.slots import Slots
from dss.client.queues.subscription import Subscription
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running, with_worker


@pytest.mark.parametrize(
    ("given", "seconds"),
    [
        (0.5, 0.5), (timedelta(days=2), 172_800), (" 120 ", 120), ("0", 1), ("-5", 1), ("nan", 1),
        ("9" * 500, 86_400), (None, 60), ("", 60), ("soon", 60), ("Sun Nov  6 08:49:37 1994", 1),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 86_400), ("Fri, 32 Dec 2030 00:00:00 GMT", 60),
    ],
    ids=lambda value: f"{value!s:.30}",
)  # fmt: skip
def test_any_retry_after_header__gives_a_bounded_delay(given, seconds):
    snooze = pickle.loads(pickle.dumps(Snooze(given, pause="key")))
    assert (snooze.delay, snooze.pause) == (seconds, "key")


def test_http_date__counts_from_now(monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1_000_000)
    assert Snooze(formatdate(1_000_090, usegmt=True)).delay == 90


NOW_S = 1_800_000_000
FORMS = {
    "seconds": lambda unix_s: unix_s,
    "milliseconds": lambda unix_s: unix_s * 1_000,
    "nanoseconds": lambda unix_s: unix_s * 10**9,
    "header": str,
    "header-with-fraction": lambda unix_s: f" {unix_s}.000 ",
    "header-in-milliseconds": lambda unix_s: f"{unix_s}000",
    "http-date": lambda unix_s: formatdate(unix_s, usegmt=True),
    "datetime": lambda unix_s: datetime.fromtimestamp(unix_s, UTC),
    "local-datetime": datetime.fromtimestamp,
    "difference": lambda unix_s: unix_s - NOW_S,
    "timedelta": lambda unix_s: timedelta(seconds=unix_s - NOW_S),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(("ahead_s", "delay_s"), [(90, 90), (-1, 1), (-86_400 * 400, 1)])
def test_moment_in_any_form__counts_from_now_and_may_have_passed(
    monkeypatch, form, ahead_s, delay_s
):
    monkeypatch.setattr(time, "time", lambda: NOW_S)
    snooze = Snooze(FORMS[form](NOW_S + ahead_s))
    assert pickle.loads(pickle.dumps(snooze)).delay == delay_s


def test_earliest_datetime__has_passed():
    assert Snooze(datetime.min).delay == 1


@pytest.mark.parametrize(
    "delay", [math.nan, math.inf, -math.inf, 4e7, 9e9, 9e11, 10**400, datetime.max, True, [1]],
    ids=lambda value: f"{value!s:.30}",
)  # fmt: skip
def test_bad_delay__is_refused(delay):
    with pytest.raises(Invalid, match="seconds"):
        Snooze(delay)


def test_bad_pause__is_refused():
    with pytest.raises(Invalid):
        Snooze(1, pause=True)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("api", ["queue", "consumer"])
@pytest.mark.parametrize(("ahead_s", "state"), [(3_600, "delayed"), (-5, "ready")])
def test_snooze_method__accepts_a_unix_time(api, ahead_s, state):
    async def scenario(_, queue):
        await queue.create()
        await queue.send("call")
        if api == "queue":
            await queue.snooze(*await queue.receive(), delay=time.time() + ahead_s)
        else:
            async with queue.consume() as messages:
                await anext(messages)
                await messages.snooze(time.time() + ahead_s)
        await counts(queue, **{state: 1}, nacked=0)

    with_worker(scenario)


@pytest.mark.parametrize(("fair", "key"), [(False, "k"), (True, None)])
def test_pause_is_refused__the_task_is_still_snoozed(fair, key, caplog):
    async def scenario(worker, queue):
        async def request():
            raise Snooze(3_600, pause="key")

        @worker.task("call", retries=0)
        async def call():
            async with asyncio.TaskGroup() as group:
                group.create_task(request())

        await queue.create(fair=fair)
        await call.with_options(key=key).send()
        async with running(worker):
            await counts(queue, delayed=1, nacked=0, dead=0)
        assert "its key is not paused" in caplog.text

    with_worker(scenario)


def test_consumer_pauses_its_queue__its_prefetched_messages_do_not_start():
    async def scenario(_, queue):
        await queue.create()
        await queue.send_many(range(3))
        async with queue.consume(idle=0) as messages:
            async for _ in messages:
                await messages.snooze("3600", pause="queue")
                with pytest.raises(Invalid, match="current message"):
                    await messages.snooze(1)
        await counts(queue, delayed=1, ready=2, acked=0)

    with_worker(scenario)


def test_tasks_that_cannot_start__leave_the_only_token_to_one_that_can():
    async def scenario(worker, queue):
        worker.task("call")(lambda: None)
        await queue.create(rate=Rate(1, per=3_600))
        await queue.send_many([7, {"task": "new"}, {"task": "call", "args": [1]}, {"task": "call"}])
        async with running(worker):
            await counts(queue, acked=1, dead=1)

    with_worker(scenario)


@pytest.mark.slow
def test_full_worker__leaves_the_token_alone():
    async def scenario(worker, queue):
        gate, calls = asyncio.Event(), worker.connected().queue("calls")
        call = worker.task("call", queue="calls")(lambda: None)
        await calls.create(rate=Rate(1, per=3_600))
        await worker.task("wait")(gate.wait).send()
        async with running(worker):
            await counts(queue, leased=1)
            await asyncio.sleep(0.5)
            await call.send()
            await asyncio.sleep(0.5)
            await counts(calls, received=0)
            gate.set()
            await counts(calls, acked=1)

    with_worker(scenario, concurrency=1)


def test_celery_task_group_snoozes__the_pool_gets_the_longest_snooze():
    def task():
        raise BaseExceptionGroup("requests", [Snooze(1), Snooze(9)])

    assert run_task(False, None, task).delay == 9


@pytest.mark.parametrize("obstacle", ["unstarted", "outage", "shutdown"])
def test_snooze_meets_an_obstacle__its_delay_and_pause_still_apply(obstacle, monkeypatch):
    pause, requested = QueueRequests.pause, asyncio.Event()

    async def disturbed(*args, **options):
        if not requested.is_set():
            requested.set()
            if obstacle == "outage":
                raise Unavailable("no leader")
            if obstacle == "shutdown":
                await asyncio.Future()
        await pause(*args, **options)

    async def scenario(_, queue):
        await queue.create()
        await queue.send_many(range(2))
        subscription = Subscription(Leases(requests_of(queue)))
        [message] = await subscription.receive(1, None)
        assert obstacle == "unstarted" or await subscription.start(message)
        subscription.snooze(message, Snooze(3_600, pause="queue"))
        await requested.wait()
        await subscription.end(0 if obstacle == "shutdown" else 30)
        assert [one.state for one in await queue.peek()] == ["delayed", "ready"]
        assert await queue.receive() == []

    monkeypatch.setattr(QueueRequests, "pause", disturbed)
    monkeypatch.setattr("dss.client.queues.leases.OUTAGE_S", 0)
    with_worker(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("request_name", ["receive", "settings"])
def test_limited_queue_hangs_in_its_turn__the_other_queue_receives(request_name, monkeypatch):
    request = getattr(QueueRequests, request_name)
    hangs, recovered = asyncio.Event(), asyncio.Event()

    async def hanging(queue, *args):
        if queue.name == "calls":
            hangs.set()
            await recovered.wait()
        return await request(queue, *args)

    async def scenario(worker, queue):
        calls, tasks = worker.connected().queue("calls"), ["busy"]
        for one, limit in ((queue, None), (calls, 1)):
            await one.create(max_in_flight=limit)
            await one.send(0)
        slots = Slots(lambda: 1 - len(tasks), prefetches=True)
        plain, limited = (Subscription(Leases(requests_of(one)), slots) for one in (queue, calls))
        assert await limited.receive(1, 0.01) == []  # It keeps its position.
        tasks.clear()
        limited._is_active = True
        monkeypatch.setattr(QueueRequests, request_name, hanging)
        late = asyncio.create_task(limited.receive(1, 0.01))
        await hangs.wait()
        tasks += await plain.receive(1, 5)
        recovered.set()
        assert (len(tasks), await late) == (1, [])
        await counts(calls, ready=1)
        await asyncio.gather(plain.end(), limited.end())

    monkeypatch.setattr("dss.client.queues.subscription.SETTINGS_S", 0)
    with_worker(scenario)
