"""Hooks around tasks and processes, and the exceptions with which a task controls its retries."""

import asyncio
import threading
from datetime import timedelta

import pytest

from dss.client import Invalid, Reject, Retry, Worker, sync
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import dead_letter_reasons, running, with_worker


def test_retry_and_reject__replace_the_backoff_and_the_remaining_attempts():
    async def scenario(worker, queue):
        @worker.task("later", pause=0)
        def later():
            raise Retry(delay=timedelta(hours=1))

        @worker.task("at once", retries=2, pause=timedelta(hours=1))
        async def at_once():
            raise Retry("busy", delay=0)

        @worker.task("never")
        def never():
            raise Reject("no such order")

        for task in (later, at_once, never):
            await task.send()
        async with running(worker):
            await counts(queue, dead=2, delayed=1, nacked=3)
        assert await dead_letter_reasons(queue) == {
            "at once": "Retry: busy", "never": "Reject: no such order",
        }  # fmt: skip
        [delayed] = await queue.peek()
        assert 3_000 < delayed.due <= 3_600

    with_worker(scenario, grace=timedelta(seconds=30), lease=timedelta(seconds=30))


@pytest.mark.parametrize("is_async", [False, True])
def test_hooks__nest_around_the_task_and_run_in_its_thread(is_async):
    async def scenario(worker, queue):
        events, threads = [], set()

        @worker.on_process_start
        async def pool():
            events.append("open")
            yield
            events.append("close")

        worker.on_process_start(lambda: events.append("start"))

        @worker.around_task
        def translate(call):
            threads.add(threading.get_ident())
            events.append((call.name, list(call.args), call.queue, call.message.tries))
            try:
                yield
            except KeyError as error:
                raise Reject("translated") from error

        @worker.around_task
        async def outermost(call):
            events.append("before")
            try:
                yield
            except Reject as error:
                events.append(str(error))
                raise

        def work(key):
            threads.add(threading.get_ident())
            raise KeyError(key)

        async def work_async(key):
            work(key)

        await worker.task("work")(work_async if is_async else work).send("a")
        async with running(worker):
            await counts(queue, dead=1, nacked=0)
        assert events == [
            "open", "start", "before", ("work", ["a"], "tasks", 1), "translated", "close",
        ]  # fmt: skip
        assert len(threads) == 1
        assert (threading.get_ident() in threads) == is_async

    with_worker(scenario)


def test_stop_during_a_start_hook__the_worker_runs_no_task():
    async def scenario(worker, queue):
        worker.on_process_start(worker.stop)
        await worker.task("work")(print).send()
        await worker.run(signals=False)
        assert (await queue.stats())["ready"] == 1

    with_worker(scenario)


async def async_hook(call):
    yield


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Worker().around_task(lambda call: None), "must have a `yield`"),
        (lambda: Worker().around_task(lambda: (yield)), "one argument"),
        (lambda: Worker().on_process_start(lambda worker: None), "no arguments"),
        (lambda: sync.Worker().around_task(async_hook), "use `def`"),
        (lambda: Retry(delay=-1), "0 or more"),
        (lambda: Retry(delay=timedelta(days=400)), "at most"),
        (lambda: Worker(queues="mail"), "a list of names"),
        (lambda: Worker(queues=[]), "1 to 64 queues"),
        (lambda: Worker(max_tasks=10), "also set `processes`"),
        (lambda: Worker(processes=1, max_memory_mib=0), "1 or more"),
        (lambda: Worker().configure(threads=2), "no option 'threads'"),
        (lambda: Worker().task("a", result_ttl=0), "result_ttl is 0.1 to"),
        (lambda: asyncio.run(Worker(processes=2).run()), r"worker\.main"),
    ],
)
def test_misuse__is_reported_with_the_next_step(make, message):
    with pytest.raises(Invalid, match=message):
        make()
