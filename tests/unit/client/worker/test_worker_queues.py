"""One worker on several queues."""

import asyncio

import pytest

from dss.client import NotFound
from dss.client.queues import slots
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running, with_worker
from helpers.waiting import until


def test_backlogs__the_queues_take_turns_within_one_concurrency_limit():
    async def scenario(worker, queue):
        order, active = [], []

        async def work(name):
            active.append(name)
            await asyncio.sleep(0.001)
            order.append(active.copy())
            active.remove(name)

        bulk, mail = worker.task("bulk")(work), worker.task("mail", queue="mail")(work)
        assert worker.queues == ("tasks", "mail")
        gate = asyncio.Event()
        await worker.task("wait")(gate.wait).send()
        async with running(worker):
            await counts(queue, leased=1)
            for _ in range(5):
                await bulk.send("bulk")
                await mail.send("mail")
            # The worker is full, so it must not keep a message that another worker could run.
            await counts(worker.connected().queue("mail"), ready=5, leased=0)
            gate.set()
            await until(lambda: len(order) == 10)
        assert sorted(order) == [["bulk"]] * 5 + [["mail"]] * 5
        assert order[:5] not in ([["bulk"]] * 5, [["mail"]] * 5)

    with_worker(scenario, concurrency=1)


def test_message_requeued_because_the_worker_is_full__uses_no_attempt(monkeypatch):
    monkeypatch.setattr(slots, "SLOT_WAIT_S", 0.01)

    async def scenario(worker, queue):
        gate, seen, mails = asyncio.Event(), [], worker.connected().queue("mail")

        @worker.task("mail", queue="mail", retries=0)
        def mail():
            seen.append((worker.message.tries, worker.message.deliveries))

        wait = worker.task("wait")(gate.wait)
        async with running(worker):
            await mail.send()
            await counts(mails, acked=1)
            await wait.send()
            await counts(queue, leased=1)
            await mail.send()
            await counts(mails, ready=1, leased=0)
            gate.set()
            await counts(mails, acked=2, dead=0)
        assert [tries for tries, _ in seen] == [1, 1]
        assert seen[1][1] <= 2, "a full worker receives a message at most once"

    with_worker(scenario, concurrency=1)


def test_queues_option__other_queues_are_left_alone():
    async def scenario(worker, queue):
        task = worker.task("work")(print)
        await task.send()
        await task.with_options(queue="mail").send()
        async with running(worker):
            await counts(worker.connected().queue("mail"), acked=1)
        assert (await queue.stats())["ready"] == 1

    with_worker(scenario, queues=["mail"])


def test_one_queue_deleted__the_whole_worker_stops_and_raises():
    async def scenario(worker, queue):
        await worker.task("work", queue="mail")(print).send()
        working = asyncio.create_task(worker.run(signals=False))
        await counts(worker.connected().queue("mail"), acked=1)
        await worker.connected().queue("mail").delete()
        with pytest.raises(NotFound, match="mail"):
            await working

    with_worker(scenario)
