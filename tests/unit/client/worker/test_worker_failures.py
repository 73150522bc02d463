"""No task is lost, stuck or dead-lettered without cause: crashes, deploys and stops."""

import asyncio
import threading
import time
from typing import Any

import pytest
import uvloop

from dss.client import Queue, Worker, connect
from dss.client.queues import deferrals, poison
from dss.client.queues.requests import QueueRequests
from dss.client.worker import attempts
from helpers.clients.queue_stats import counter, counts
from helpers.fakes.scripted_queue import message
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.in_process.worker_scenarios import dead_letter_reasons, running, with_worker
from helpers.waiting import run, until


class Panic(BaseException):
    """Derives from BaseException only, like PyO3's PanicException."""


async def crash(queue: Queue, count: int, times: int) -> None:
    """Receive `count` messages and let their leases expire, as a crashing worker does."""
    for _ in range(times):
        held = []
        while len(held) < count:
            held += await queue.receive(count, wait=60, visibility=600)
        await queue.extend(*held, visibility=0.001)
        await counts(queue, leased=0)


@pytest.mark.parametrize("kind", [Panic, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError])
def test_base_exception__is_retried_and_then_a_dead_letter(kind: type[BaseException]) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("in a thread", retries=1, pause=0)
        def in_thread() -> None:
            raise kind("boom")

        @worker.task("on the loop", retries=1, pause=0)
        async def on_loop() -> None:
            raise kind("boom")

        await in_thread.send()
        await on_loop.send()
        async with running(worker):
            await counts(queue, nacked=2, dead=2, leased=0)
        assert set((await dead_letter_reasons(queue)).values()) == {f"{kind.__name__}: boom"}

    with_worker(scenario)


@pytest.mark.parametrize(("retries", "crashes", "together"), [(5, 2, 1), (1, 1, 1), (5, 1, 4)])
def test_redelivery_after_crashes__alone_from_the_third_attempt_and_on_the_last(
    retries: int, crashes: int, together: int
) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        barrier, active, seen = asyncio.Barrier(together), set(), []

        @worker.task("work", retries=retries)
        async def work() -> None:
            active.add(worker.message.id)
            await barrier.wait()
            await asyncio.sleep(0.02)
            seen.append((len(active), await counter(queue, "leased"), worker.message.tries))
            active.remove(worker.message.id)

        await queue.create()
        await queue.send_many([{"task": "work"}] * 4)
        await crash(queue, 4, crashes)
        async with running(worker):
            await counts(queue, acked=4)
        assert max(seen) == (together, together, crashes + 1)

    with_worker(scenario)


def test_lease_of_another_message_has_expired__a_retry_does_not_run_alone() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        retried = asyncio.Event()

        @worker.task("long")
        async def long() -> None:
            await asyncio.wait_for(retried.wait(), 30)

        @worker.task("flaky", pause=0)
        async def flaky() -> None:
            assert worker.message.tries == 3
            retried.set()

        await long.send()
        await crash(queue, 1, 1)
        await flaky.send()
        async with running(worker):
            await counts(queue, acked=2)
        assert await counter(queue, "nacked") == 2

    with_worker(scenario)


def test_ordinary_failures__retries_keep_their_concurrency() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        barrier = asyncio.Barrier(4)

        @worker.task("work", retries=2, pause=0)
        async def work() -> None:
            await barrier.wait()
            if worker.message.tries < 3:
                raise ConnectionError

        for _ in range(4):
            await work.send()
        async with running(worker):
            await counts(queue, acked=4, released=0)

    with_worker(scenario)


@pytest.mark.parametrize("then", ["task ends", "wait is over", "worker stops"])
def test_suspect__waits_for_the_running_task(monkeypatch: pytest.MonkeyPatch, then: str) -> None:
    monkeypatch.setattr(poison, "DRAIN_S", 0.1 if then == "wait is over" else 600)

    async def scenario(worker: Worker, queue: Queue) -> None:
        began, proceed, order = asyncio.Event(), asyncio.Event(), []

        @worker.task("long")
        async def long() -> None:
            began.set()
            await proceed.wait()
            order.append("long")

        @worker.task("suspect", retries=1)
        async def suspect() -> None:
            order.append("suspect")
            proceed.set()

        await suspect.send()
        [held] = await queue.receive(wait=60, visibility=600)
        await long.send()
        async with running(worker):
            await began.wait()
            await queue.extend(held, visibility=0.001)
            await until(lambda: counter(queue, "expired"))
            await counts(queue, ready=0)
            if then != "wait is over":
                await asyncio.sleep(0.1)
                if then == "worker stops":
                    worker.stop()
                    await counts(queue, ready=1)
                proceed.set()
            await counts(queue, leased=0)
        expected = {"task ends": ["long", "suspect"], "wait is over": ["suspect", "long"]}
        assert order == expected.get(then, ["long"])

    with_worker(scenario)


def test_rolling_deploy__the_new_worker_gets_new_tasks_with_all_their_attempts() -> None:
    async def scenario(old: Worker, queue: Queue) -> None:
        new, tries = Worker(old.client), []
        old.task("mail")(lambda to: None)

        @new.task("mail", retries=0)
        async def mail(to: str, language: str) -> None:
            tries.append(new.message.tries)

        @new.task("invoice", retries=0)
        async def invoice() -> None:
            tries.append(new.message.tries)

        await mail.send("ann", language="de")
        await invoice.send()
        async with running(old):
            await until(lambda: reached(queue, "released", 4))
        await counts(queue, ready=2, leased=0, dead=0)
        async with running(new):
            await counts(queue, acked=2)
        assert tries == [1, 1]

    with_worker(scenario)


async def reached(queue: Queue, name: str, least: int) -> bool:
    return await counter(queue, name) >= least


def test_unknown_task_is_redriven__it_is_offered_to_others_again() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        await queue.send({"task": "new"})
        async with running(worker):
            await counts(queue, released=1, rejected=1)
            await queue.redrive()
            await counts(queue, released=2, rejected=2)

    with_worker(scenario, unknown_retries=1)


def test_many_unknown_tasks__wait_in_the_queue(monkeypatch) -> None:
    monkeypatch.setattr(deferrals, "BACKOFF", deferrals.BACKOFF._replace(initial_s=600))

    async def scenario(worker: Worker, queue: Queue) -> None:
        known = worker.task("known")(lambda: None)
        await queue.create()
        await queue.send_many([{"task": "new"}] * 5)
        await known.send()
        async with running(worker):
            await counts(queue, acked=1, delayed=5, nacked=0)

    with_worker(scenario, concurrency=1)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["def", "to_thread", "slow cleanup"])
def test_task_outlives_the_grace__it_stays_leased_until_it_ends(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr("dss.client.worker.runner.CLEANUP_S", 0.1)
    began, proceed = threading.Event(), threading.Event()

    def block() -> None:
        began.set()
        proceed.wait(60)

    async def to_thread() -> None:
        await asyncio.gather(asyncio.to_thread(block))

    async def slow_cleanup() -> None:
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            await until(proceed.is_set)

    async def scenario(worker: Worker, queue: Queue) -> None:
        extensions, extend = [], QueueRequests.extend

        async def counted(*args: Any, **options: Any) -> Any:
            extensions.append(options["visibility"])
            return await extend(*args, **options)

        monkeypatch.setattr(QueueRequests, "extend", counted)
        functions = {"def": block, "to_thread": to_thread, "slow cleanup": slow_cleanup}
        await worker.task("work")(functions[kind]).send()
        async with running(worker) as working:
            await until(began.is_set)
            worker.stop()
            if kind != "to_thread":
                await working
            extensions.clear()
            await until(lambda: len(extensions) >= 2)
            assert extensions[0] == 2
            assert working.done() == (kind != "to_thread")
            await counts(queue, leased=1, nacked=0, released=0, expired=0)
            proceed.set()
            await counts(queue, leased=0, nacked=1, ready=1)

    with_worker(scenario, grace=0, lease=2)


def test_process_stalls_during_a_receive__the_expired_delivery_is_not_run() -> None:
    seen = []
    stalled, proceed = threading.Event(), threading.Event()

    async def work(urls: list[str]) -> None:
        async with connect(urls) as client:
            worker = Worker(client, lease=1)

            @worker.task("stall")
            async def stall() -> None:
                await asyncio.sleep(0.2)  # the next receive is now waiting at a node
                stalled.set()
                proceed.wait(60)

            @worker.task("note")
            async def note() -> None:
                seen.append((worker.message.tries, worker.message.deliveries))
                worker.stop()

            await stall.send()
            await worker.run()

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("tasks")
            thread = asyncio.create_task(asyncio.to_thread(asyncio.run, work(setting.urls)))
            await until(stalled.is_set)
            await queue.send({"task": "note"})
            deadline = time.monotonic() + 10  # a busy machine may not have sent that receive

            async def expired() -> bool:
                found = [one for one in await queue.peek() if one.body["task"] == "note"]
                return found[0].state == "ready" and found[0].deliveries > 0

            await until(lambda: time.monotonic() > deadline or expired())
            was_lost = await expired()
            proceed.set()
            await thread
            assert seen[0][0] == 1
            assert seen[0][1] > was_lost

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("iterations", [0, 1])
def test_task_is_cancelled_after_its_function_has_ended__the_message_is_settled(
    iterations: int, fails: bool
) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("work", retries=0)
        async def work() -> None:
            cancel = asyncio.current_task().cancel  # as a watchdog that fires too late does
            if iterations:
                asyncio.get_running_loop().call_soon(cancel)
            else:
                cancel()
            if fails:
                raise ValueError

        await work.send()
        async with running(worker):
            await counts(queue, acked=int(not fails), dead=int(fails), leased=0)

    with_worker(scenario)


def test_suspect_waits_for_a_task_that_it_has_sent__it_does_not_run_alone_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(poison, "ALONE_S", 0.1)

    async def scenario(worker: Worker, queue: Queue) -> None:
        done = asyncio.Event()

        @worker.task("part")
        async def part() -> None:
            done.set()

        @worker.task("whole", retries=1)
        async def whole() -> None:
            await part.send()
            await done.wait()

        await whole.send()
        await crash(queue, 1, 1)
        async with running(worker):
            await counts(queue, acked=2)

    with_worker(scenario, grace=0)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_executor_calls__are_tracked_only_inside_a_task(new_loop: Any) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        attempt = attempts.Attempt("work", "tasks", message("a"), print)
        attempts.track_executor_calls(loop)
        wrapper = loop.run_in_executor
        attempts.track_executor_calls(loop)
        assert loop.run_in_executor is wrapper
        assert not await asyncio.to_thread(lambda: attempt.has_threads)
        attempts.current_attempt.set(attempt)
        assert await asyncio.to_thread(lambda: attempt.has_threads)
        assert not attempt.has_threads

    run(scenario(), loop_factory=new_loop)


def test_timeout_inside_a_task__is_not_blamed_on_its_time_limit() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("call", retries=0, timeout=600)
        async def call() -> None:
            async with asyncio.timeout(0):
                await asyncio.Event().wait()

        await call.send()
        async with running(worker):
            await counts(queue, dead=1)
        assert await dead_letter_reasons(queue) == {"call": "TimeoutError"}

    with_worker(scenario)
