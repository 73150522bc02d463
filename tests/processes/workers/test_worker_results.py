"""Task results and periodic tasks, which need both the queue nodes and the cache."""

import asyncio
import time
from dataclasses import dataclass
from datetime import date, timedelta
from uuid import uuid4

import pytest
from pydantic import BaseModel, Field, PositiveInt, SerializeAsAny

from dss.base.limits import BODY_BYTES_MAX
from dss.client import Invalid, TaskFailed, Unavailable, Worker, connect
from dss.client.worker.schedules import Scheduler
from dss.client.worker.shared_leases import LeaseKeeper, Receipt, TimeLimit
from helpers.clients.queue_stats import counts
from helpers.waiting import run, until

HOUR = 3_600
DAY = 24 * HOUR


def with_worker(cluster, scenario):
    async def main():
        async with connect(cluster.endpoints()) as client:
            worker = Worker(client, queue=f"tasks-{uuid4().hex}")
            await client.queue(worker.queue).create()
            try:
                await scenario(worker, client.queue(worker.queue))
            finally:
                await client.queue(worker.queue).delete()

    run(main())


@dataclass
class Invoice:
    due: date


class Contact(BaseModel):
    name: str | None = None
    email: str | None = None


class Customer(Contact):
    since: date


class Account(BaseModel):
    name: str
    password: str = Field("", exclude=True)


def test_models__arrive_as_arguments_and_results_unchanged_or_not_at_all(cluster):
    async def scenario(worker, queue):
        @worker.task("echo", result_ttl=HOUR)
        async def echo(contact: Contact | Customer) -> list[SerializeAsAny[Contact]]:
            return [contact]

        @worker.task("account", result_ttl=HOUR)
        async def account() -> Account:
            return Account(name="Ann", password="tea")

        @worker.task("negative", result_ttl=HOUR)
        async def negative() -> PositiveInt:
            return -1

        working = asyncio.create_task(worker.run(signals=False))
        sent = Customer(name="Ann", since=date(2030, 1, 2))
        (contact,) = await echo.result(await asyncio.to_thread(echo.send_blocking, sent))
        assert (contact, contact.model_fields_set) == (sent, {"name", "since"})
        with pytest.raises(Invalid, match=r"succeeded, but `\$.password` has exclude=True"):
            await account.result(await account.send())
        with pytest.raises(Invalid, match="but Input should be greater than 0"):
            await negative.result(await negative.send())
        worker.stop()
        await working

    with_worker(cluster, scenario)


def test_result__is_the_value_or_the_failure_of_the_last_attempt(cluster):
    async def scenario(worker, queue):
        ran = []

        @worker.task("invoice", result_ttl=timedelta(hours=1), pause=0)
        async def invoice(day: date) -> Invoice:
            if worker.message.tries == 1:
                raise OSError("the first attempt")
            return Invoice(day + timedelta(days=1))

        @worker.task("any", convert=False, result_ttl=HOUR, retries=1, pause=0)
        def anything(kind):
            ran.append(kind)
            if kind == "nested":
                return invoice.result(invoice.send(date(2030, 1, 1)))
            return {"none": None, "object": object(), "large": "x" * 2**21}[kind]

        early = await invoice.with_options(dedup_id="one").send(date(2030, 1, 1))
        with pytest.raises(TimeoutError, match="has not ended yet"):
            await invoice.result(early, wait=0)
        with pytest.raises(Invalid, match="result_ttl"):
            await worker.task("plain")(print).result(early)
        working = asyncio.create_task(worker.run(signals=False))
        again = await invoice.with_options(dedup_id="one").send(date(2031, 1, 1))
        assert await invoice.result(again) == Invoice(date(2030, 1, 2))
        assert await anything.result(await anything.send("none")) is None
        assert await anything.result(await anything.send("nested")) == {"due": "2030-01-02"}
        for kind, reason in (
            ("raises", "KeyError: 'raises'"),
            ("object", "not stored: TypeError"),
            ("large", "not stored: TooLarge"),
        ):
            with pytest.raises(TaskFailed, match=reason):
                await anything.result(await anything.send(kind))
        worker.stop()
        await working
        assert ran == ["none", "nested", "raises", "raises", "object", "large"]
        await counts(queue, acked=4, dead=3)

    with_worker(cluster, scenario)


def test_ids_from_send_in_a_def_task__can_be_nested_in_arguments_and_results(cluster):
    async def scenario(worker, queue):
        echo = worker.task("echo", result_ttl=HOUR)(lambda value: value)

        @worker.task("fan out", result_ttl=HOUR, retries=0)
        def fan_out():
            parts = [echo.send(number) for number in range(2)]
            return {"parts": parts, "summary": echo.send({"parts": parts})}

        working = asyncio.create_task(worker.run(signals=False))
        ids = await fan_out.result(await fan_out.send())
        assert [await echo.result(each) for each in ids["parts"]] == [0, 1]
        assert await echo.result(ids["summary"]) == {"parts": ids["parts"]}
        worker.stop()
        await working

    with_worker(cluster, scenario)


def test_worker_lost_in_the_last_delivery_that_the_queue_allows__the_failure_is_stored(cluster):
    async def scenario(worker, queue):
        await queue.create(max_deliveries=1)
        task = worker.task("work", retries=0, result_ttl=HOUR)(lambda: None)
        working = asyncio.create_task(worker.run(signals=False))
        await task.result(await task.send())
        worker.stop()
        await working
        sent = await task.send()
        await queue.receive(wait=None, visibility=0.1)  # a worker that crashes
        working = asyncio.create_task(worker.run(signals=False))
        await counts(queue, dead=1)
        with pytest.raises(TaskFailed, match="lease"):
            await task.result(sent, wait=0)
        worker.stop()
        await working

    with_worker(cluster, scenario)


def failing(method, failures):
    """Return a cache method that raises Unavailable for as long as the list has items."""

    async def call(*args, **kwargs):
        if failures:
            raise Unavailable(failures.pop())
        return await method(*args, **kwargs)

    return call


def test_running_task_and_its_hooks__see_the_id_that_send_has_returned(cluster):
    async def scenario(worker, queue):
        seen = []

        @worker.around_task
        def hook(call):
            seen.extend([call.task_id, call.message.id])
            yield

        task = worker.task("work", result_ttl=HOUR)(lambda: [worker.task_id, worker.message.id])
        working = asyncio.create_task(worker.run(signals=False))
        sent = await task.send()
        assert await task.result(sent) == seen == [sent, sent]
        worker.stop()
        await working

    with_worker(cluster, scenario)


def test_worker_without_a_cache__stores_results_up_to_the_limit(cluster):
    async def scenario(worker, queue):
        vars(worker.client)["cache"] = None
        task = worker.task("work", result_ttl=HOUR)(lambda size: size * "x")
        # The stored form adds a few fields to the value.
        sizes = [BODY_BYTES_MAX - 100, 1, BODY_BYTES_MAX - 100, 400_000, 400_000, BODY_BYTES_MAX]
        *fitting, too_large = [await task.send(size) for size in sizes]
        working = asyncio.create_task(worker.run(signals=False))
        assert [len(await task.result(sent)) for sent in fitting] == sizes[:-1]
        with pytest.raises(TaskFailed, match="at most 1,048,576 are allowed"):
            await task.result(too_large)
        await counts(queue, acked=5, nacked=0, dead=1)
        worker.stop()
        await working

    with_worker(cluster, scenario)


def test_task_is_killed_in_its_last_attempt__the_parent_stores_its_failure(cluster):
    async def scenario(worker, queue):
        task = worker.task("work", retries=0, result_ttl=HOUR)(lambda: None)
        sent = await task.send()
        [message] = await queue.receive(wait=None, visibility=HOUR)
        limit = TimeLimit(Receipt(0, message.receipt), message.id, 0.0, 1.0, None)
        keeper = LeaseKeeper(worker.client, [queue.name], HOUR, list)
        await keeper.settle_killed([limit], [limit.receipt])
        with pytest.raises(TaskFailed, match="timeout of 1 s"):
            await task.result(sent)
        await keeper.end([], "")

    with_worker(cluster, scenario)


def test_redrive__the_result_replaces_the_failure(cluster):
    async def scenario(worker, queue):
        values = []
        task = worker.task("work", retries=0, result_ttl=HOUR)(lambda: values.pop())
        working = asyncio.create_task(worker.run(signals=False))
        sent = await task.send()
        with pytest.raises(TaskFailed, match="IndexError"):
            await task.result(sent)
        await counts(queue, dead=1)
        values.append(7)
        await queue.redrive()
        await counts(queue, acked=1)
        assert await task.result(sent) == 7
        worker.stop()
        await working

    with_worker(cluster, scenario)


def test_cache_outage__only_a_run_that_is_on_time_is_sent(cluster):
    async def scenario(worker, queue):
        cache = worker.client.cache
        cache.entry = failing(cache.entry, ["down"] * 3)
        worker.schedule(worker.task("report")(print), "0 * * * *")
        [schedule] = worker._schedules.values()
        run_s = time.time() // HOUR * HOUR
        for started_s, expected in ((run_s + 1, 0), (run_s - 1, 1), (run_s - 2, 1)):
            with pytest.raises(Unavailable):
                await Scheduler(worker.client, schedule, started_s).handle(run_s, run_s + 1)
            assert (await queue.stats())["ready"] == expected

    with_worker(cluster, scenario)


def test_schedule__downtime_clock_skew_and_restarts_send_each_run_once(cluster):
    async def scenario(worker, queue):
        task = worker.task("report")(print)
        worker.schedule(task, "0 * * * *", catch_up=timedelta(minutes=30))
        [schedule] = worker._schedules.values()
        first = (time.time() // HOUR - 10) * HOUR

        async def sent(hour, late_s, *, started):
            """Let three workers handle one run, and return the number of new messages."""
            run_s = first + hour * HOUR
            workers = [Scheduler(worker.client, schedule, run_s + started) for _ in range(3)]
            await asyncio.gather(*[each.handle(run_s, run_s + late_s) for each in workers])
            return await queue.purge()

        assert await sent(0, 600, started=600) == 0, "a new schedule has missed nothing"
        assert await sent(0, 600, started=600) == 0
        assert await sent(1, 600, started=600) == 1, "the workers were down at its first run"
        assert await sent(2, 0, started=-600) == 1
        await queue.delete()  # forgets the dedup ids, as the end of their window does
        await queue.create()
        assert await sent(2, 900, started=900) == 0, "a restart repeats nothing"
        assert await sent(1, 0, started=-600) == 0, "nor does a slow clock"
        assert await sent(5, 2_000, started=2_000) == 0, "too late for catch_up"
        assert await sent(7, 1_000, started=1_000) == 1

    with_worker(cluster, scenario)


async def handle_latest(worker, cron, timezone, now_s):
    """Act as a worker that starts at `now_s` with this schedule. Return how many runs it sends."""
    other = Worker(worker.client, queue=worker.queue)
    other.schedule(other.task("bill")(print), cron, timezone=timezone)
    [schedule] = other._schedules.values()
    await Scheduler(worker.client, schedule, now_s).handle(schedule.cron.latest(now_s), now_s)
    return await worker.client.queue(worker.queue).purge()


@pytest.mark.parametrize("changed", [("0 6 * * *", "UTC"), ("0 0 * * *", "America/Lima")])
def test_schedule_moved_to_a_later_hour__does_not_run_again_on_that_day(cluster, changed):
    async def scenario(worker, queue):
        noon_s = (time.time() // DAY - 10) * DAY + 12 * HOUR
        assert await handle_latest(worker, "0 0 * * *", "UTC", noon_s) == 0
        assert await handle_latest(worker, "0 0 * * *", "UTC", noon_s + DAY) == 1
        assert await handle_latest(worker, *changed, noon_s + DAY) == 0
        assert await handle_latest(worker, *changed, noon_s + 2 * DAY) == 1

    with_worker(cluster, scenario)


def test_worker_with_a_fast_clock__the_others_log_why_they_send_nothing(cluster, caplog):
    async def scenario(worker, queue):
        for now_s in (time.time() + DAY, time.time()):
            assert "clocks" not in caplog.text
            assert await handle_latest(worker, "0 * * * *", "UTC", now_s) == 0
        assert "check the workers' clocks" in caplog.text

    with_worker(cluster, scenario)


def test_cache_write_hangs__the_scheduler_does_not_wait_for_it(cluster, monkeypatch):
    monkeypatch.setattr("dss.client.worker.schedules.MARKER_WAIT_S", 0.01)

    async def scenario(worker, queue):
        cache = worker.client.cache
        cache.entry = lambda *args, **kwargs: asyncio.sleep(0)
        cache.add = lambda *args: asyncio.Event().wait()
        with pytest.raises(Unavailable, match="did not respond"):
            await handle_latest(worker, "0 * * * *", "UTC", time.time())

    with_worker(cluster, scenario)


@pytest.mark.slow
def test_schedule__has_no_duplicate_and_continues_when_a_worker_stops(cluster):
    async def scenario(worker, queue):
        senders = [Worker(worker.client, queue=worker.queue, queues=["idle"]) for _ in range(3)]
        for each in senders:
            each.schedule(each.task("tick")(print), "* * * * * *")
        began_s = time.time()
        working = [asyncio.create_task(each.run(signals=False)) for each in senders]

        async def ready():
            return (await queue.stats())["ready"]

        async def more_than(count):
            return await ready() > count

        for each, task in zip(senders, working, strict=True):
            count = await ready()
            await until(lambda: more_than(count + 1))  # noqa: B023
            each.stop()
            await task
        assert 6 <= await ready() <= time.time() - began_s + 1

    with_worker(cluster, scenario)
