"""A task that old workers have deferred starts as soon as a worker that knows it is free."""

from contextlib import AsyncExitStack

import pytest

from dss.base.backoff import Backoff
from dss.client import Queue, Rate, Worker, connect
from dss.client.queues import deferrals
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.in_process.worker_scenarios import running, with_worker

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def endless_backoff(monkeypatch):
    monkeypatch.setattr(deferrals, "BACKOFF", Backoff(3_600, 3_600))


@pytest.mark.parametrize(
    "settings",
    [{}, {"partitions": 3}, {"max_in_flight": 1}, {"rate": Rate(20, 1)}, {"fair": True}],
    ids=str,
)
def test_deferred_tasks__reach_the_one_worker_that_knows_them(settings) -> None:
    async def scenario(setting: Setting) -> None:
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            clients = [await enter(connect(url)) for url in setting.urls * 2]
            new, *old = [Worker(one, concurrency=2, unknown_retries=1) for one in clients]
            task, queue = new.task("new")(lambda: None), clients[0].queue("tasks")
            await queue.create(**settings)
            for worker in old:
                worker.task("old")(print)
                await enter(running(worker))
            await queue.send({"task": "new"}, delay=3_600)
            await queue.send_many([{"task": "absent"}, *[{"task": "new"}] * 5])
            await counts(queue, delayed=7, released=6)
            await enter(running(new))
            await counts(queue, acked=5)
            if not settings:
                await counts(queue, released=6)
            for sent in range(1, 4):
                await task.send()
                await counts(queue, acked=5 + sent)
            await counts(queue, delayed=2, dead=0)

    run_with_queue_servers(scenario)


def test_earlier_releases__do_not_shorten_the_wait_for_a_new_worker() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        await queue.send({"task": "new"})
        for _ in range(3):
            await queue.release(*await queue.receive(wait=None))
        async with running(worker):
            await counts(queue, delayed=1, dead=0)

    with_worker(scenario, unknown_retries=3)


@pytest.mark.parametrize(("reason", "released"), [("unknown task 'new'", 3), ("snoozed", 7)])
def test_other_workers_have_requeued_a_task__a_new_one_continues_their_count_of_deferrals(
    monkeypatch, reason, released
) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        await queue.send({"task": "new"})
        for _ in range(3):
            await queue.snooze(*await queue.receive(wait=None), delay=0.02, reason=reason)
        async with running(worker):
            await counts(queue, dead=1)
        assert (await queue.stats())["released"] == released

    monkeypatch.setattr(deferrals, "BACKOFF", Backoff(0.02, 0.02))
    with_worker(scenario, unknown_retries=3)
