"""`Task.prepare` and `Worker.send_many`."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, DEDUP_ID_CHARS_MAX
from dss.client import DssError, Indeterminate, Invalid, PreparedCall, Queue, TooLarge, Worker
from dss.client.queues.requests import QueueRequests
from dss.client.queues.task_logs import task_id_of
from dss.client.transport.queue_router import QueueRouter
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running, with_worker


def mail(user: Any) -> None:
    pass


async def drain(queue: Queue) -> list[tuple[str, Any]]:
    """Return the id and the first argument of each message in the queue."""
    found = []
    while messages := await queue.receive(BATCH_ITEMS_MAX):
        found += [(task_id_of(message), message.body["args"][0]) for message in messages]
    return found


def test_calls_for_missing_queues__arrive_in_order_and_in_few_requests(monkeypatch) -> None:
    call, requests = QueueRequests.call, []

    def counted(self, op, *args):
        requests.append(op)
        return call(self, op, *args)

    async def scenario(worker: Worker, queue: Queue) -> None:
        task = worker.task("mail")(mail)
        tasks = [task, task.with_options(queue="other"), task.with_options(ttl_ms=600_000)]
        count = 2 * BATCH_ITEMS_MAX
        ids = await worker.send_many(tasks[number % 3].prepare(number) for number in range(count))
        assert requests.count("send") == 5  # each queue was missing once
        sent = list(zip(ids, range(count), strict=True))
        other = worker.client.queue("other")
        assert await drain(other) == sent[1::3]
        assert await drain(queue) == [pair for pair in sent if pair[1] % 3 != 1]
        assert (await other.settings())["max_deliveries"] == 7
        assert await worker.send_many([]) == []

    monkeypatch.setattr(QueueRequests, "call", counted)
    with_worker(scenario, queue_settings={"other": {"max_deliveries": 7}})


def test_prepared_call__keeps_its_arguments_and_options_and_is_a_new_task_each_time() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task, users = worker.task("mail")(mail), [1]
        call = task.prepare(users)
        users.append(2)
        once = task.with_options(dedup_id="once", delay=600).prepare(3)
        ids = await worker.send_many([call, call, once, once])
        assert ids[2] == ids[3]
        assert await drain(queue) == [(ids[0], [1]), (ids[1], [1])]
        await counts(queue, delayed=1)

    with_worker(scenario)


def test_dedup_id__drops_only_a_repetition_of_the_same_task() -> None:
    dedup_id = "é" * DEDUP_ID_CHARS_MAX

    async def scenario(worker: Worker, queue: Queue) -> None:
        names = ("charge", "ship", "n" * 500)
        tasks = [worker.task(name)(mail).with_options(dedup_id=dedup_id) for name in names]
        ids = await worker.send_many(task.prepare(1) for task in tasks)
        assert [await task.with_options(priority=1).send(2) for task in tasks] == ids
        plain = await queue.send({"args": [3]}, dedup_id=dedup_id)
        assert await queue.send("repetition", dedup_id=dedup_id) == plain
        assert await drain(queue) == [*[(one, 1) for one in ids], (plain, 3)]
        for invalid in ("", f"{dedup_id}x"):
            with pytest.raises(Invalid):
                await tasks[0].with_options(dedup_id=invalid).send(4)

    with_worker(scenario)


def test_different_calls_with_one_dedup_id__are_refused_before_anything_is_sent() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task = worker.task("mail")(mail).with_options(dedup_id="newsletter")
        await queue.create()
        with pytest.raises(Invalid, match=r"calls\[0\] and calls\[1\] have the same dedup_id"):
            await worker.send_many(task.prepare(user) for user in ("ann", "bob"))
        assert await drain(queue) == []

    with_worker(scenario)


def test_bad_input__is_refused_before_anything_is_sent() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task = worker.task("mail")(mail)
        await queue.create()
        for options in ({"priority": 10}, {"ttl": "soon"}, {"dealy": 1}):
            with pytest.raises(Invalid, match=r"priority|ttl|dealy"):
                task.with_options(**options).prepare(1)
        with pytest.raises(TooLarge):
            task.prepare("x" * BODY_BYTES_MAX)
        with pytest.raises(Invalid, match="missing a required argument"):
            await worker.send_many(task.prepare(*args) for args in [(1,), ()])
        with pytest.raises(Invalid, match=r"calls\[1\] is of type tuple"):
            await worker.send_many([task.prepare(1), (task, 2)])
        with pytest.raises(Invalid, match="not PreparedCall"):
            await worker.send_many(task.prepare(1))
        assert await drain(queue) == []

    with_worker(scenario)


def test_queue_fills_up__the_error_lists_exactly_the_calls_that_were_sent() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task, full = worker.task("mail")(mail), worker.client.queue("full")
        await full.create(max_length=2)
        queues = ["tasks", "full", "last", "full", "tasks", "full"]
        calls = [task.with_options(queue=name).prepare(at) for at, name in enumerate(queues)]
        with pytest.raises(DssError) as caught:
            await worker.send_many(calls)
        extra = caught.value.extra
        stored = {at: message_id for message_id, at in await drain(queue) + await drain(full)}
        assert {0, 4} <= stored.keys()
        assert extra["ids"] == [stored.get(at) for at in range(6)]
        assert extra["failed"] == [at for at in range(6) if at not in stored]
        assert extra["unknown"] == []

    with_worker(scenario)


def test_response_is_lost__the_batch_is_retried_without_duplicates(monkeypatch) -> None:
    request, losses = QueueRouter.request, [Indeterminate("the connection broke")]

    async def lose(response):
        await response
        raise losses.pop()

    def lossy(router, op, *args, **options):
        response = request(router, op, *args, **options)
        return asyncio.ensure_future(lose(response)) if op == "send" and losses else response

    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        task = worker.task("mail")(mail)
        ids = await worker.send_many([task.prepare(0), task.prepare(1)])
        assert not losses
        assert await drain(queue) == [(ids[0], 0), (ids[1], 1)]

    monkeypatch.setattr(QueueRouter, "request", lossy)
    with_worker(scenario)


def test_retries_end_without_a_response__the_error_tells_unknown_from_unsent(monkeypatch) -> None:
    async def lost(*_):
        raise Indeterminate("the connection broke")

    async def scenario(worker: Worker, _: Queue) -> None:
        task = worker.task("mail")(mail)
        calls = [task.prepare(0), task.with_options(queue="other").prepare(1), task.prepare(2)]
        with pytest.raises(Indeterminate) as caught:
            await worker.send_many(calls)
        assert caught.value.extra == {"ids": [None] * 3, "failed": [0, 1, 2], "unknown": [0, 2]}

    monkeypatch.setattr(QueueRequests, "call", lost)
    with_worker(scenario)


@pytest.mark.parametrize("method", ["send_many", "send_many_blocking"])
def test_def_task__sends_and_runs_the_generator_in_its_own_thread(method: str) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task, threads, ids = worker.task("mail")(mail), [], []

        def calls() -> Iterator[PreparedCall]:
            threads.append(threading.current_thread())
            yield from (task.prepare(1), task.prepare(2))

        @worker.task("newsletter", retries=0)
        def newsletter() -> None:
            ids.extend(getattr(worker, method)(calls()))

        await newsletter.send()
        async with running(worker):
            await counts(queue, acked=3, dead=0)
        assert len(set(ids)) == 2
        assert threads != [threading.current_thread()]

    with_worker(scenario)


def test_send_many_without_a_loop_or_await__raises() -> None:
    worker = Worker()
    call = worker.task("mail")(mail).prepare(1)
    with pytest.raises(Invalid, match="has done nothing"):
        worker.send_many([call])
