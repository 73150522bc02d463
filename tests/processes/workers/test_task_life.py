"""A task has one state that can be read by its id, and its caller learns how it ended."""

import asyncio
import json
import os
import pickle
import random
import subprocess
import threading
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial
from uuid import uuid4

import pytest

from dss.client import (
    Conflict,
    Invalid,
    Reject,
    TaskFailed,
    TaskGone,
    TooLarge,
    Unavailable,
    Worker,
    connect,
    report_progress,
    sync,
)
from dss.client.queues import task_waiting
from dss.testing import run_until_empty
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running
from helpers.waiting import run, until, wait_until

HOUR = 3_600
PATIENCE_S = 50
"""Less than the timeout of a scenario, so that a wait that does not end shows as TimeoutError."""


class Shop:
    """A queue, and a task that does as the next entry of `script` says."""

    def __init__(self, client, **options):
        self.client = client
        self.worker = Worker(client, queue=f"life-{uuid4().hex}", **options)
        self.queue = client.queue(self.worker.queue)
        self.script = []
        self.task = self.worker.task("export", retries=0, result_ttl=HOUR)(self.export)

    async def export(self):
        step = self.script.pop(0)
        if isinstance(step, Exception):
            raise step
        return await asyncio.Future() if step == "hang" else step

    async def reaches(self, sent, state):
        async def has_state():
            return (await self.task.status(sent)).state == state

        await until(has_state)

    async def run_to(self, sent, step, state):
        self.script.append(step)
        async with running(self.worker):
            await self.reaches(sent, state)

    async def redriven(self, **options):
        """Return the id of a task whose stored failure is outdated."""
        sent = await self.task.send()
        await self.run_to(sent, KeyError("first"), "failed")
        assert await self.queue.redrive(**options) == 1
        return sent

    async def result(self, sent, wait=PATIENCE_S):
        """Describe what `result` returns or raises."""
        try:
            return await self.task.result(sent, wait=wait)
        except TaskGone as gone:
            return f"gone: {gone.status.state}"
        except TaskFailed as failure:
            return str(failure).partition(" failed: ")[2]
        except TimeoutError:
            return "timeout"


def with_shop(cluster, scenario, **options):
    async def main():
        async with connect(cluster.endpoints()) as client:
            shop = Shop(client, **options)
            await shop.queue.create()
            await scenario(shop)
            await shop.queue.delete()

    run(main())


async def succeed(shop, sent):
    await shop.run_to(sent, 7, "succeeded")


async def fail(shop, sent):
    await shop.run_to(sent, ValueError("second"), "failed")


async def cancel_waiting(shop, sent):
    assert (await shop.task.cancel(sent)).state == "cancelled"


async def cancel_running(shop, sent):
    shop.script.append("hang")
    async with running(shop.worker):
        await until(lambda: not shop.script)
        assert (await shop.queue.cancel(sent, wait=None)).state == "cancelled"


async def cancel_and_lose_the_worker(shop, sent):
    [message] = await shop.queue.receive(wait=None, visibility=HOUR)
    status = await shop.task.cancel(sent, wait=0)
    assert (status.state, status.cancelling) == ("running", True)
    await shop.queue.extend(message, visibility=0.001)


async def withdraw(shop, sent):
    await shop.queue.withdraw(sent)


async def purge(shop, sent):
    await shop.queue.purge()


async def reject_without_a_worker(shop, sent):
    await shop.queue.reject(*await shop.queue.receive(wait=None), reason="by hand")


async def acknowledge_without_a_worker(shop, sent):
    await shop.queue.ack(*await shop.queue.receive(wait=None))


ENDINGS = {
    succeed: ("succeeded", 7),
    fail: ("failed", "ValueError: second"),
    cancel_waiting: ("cancelled", "it was cancelled"),
    cancel_running: ("cancelled", "it was cancelled"),
    cancel_and_lose_the_worker: ("cancelled", "it was cancelled"),
    withdraw: ("deleted", "gone: deleted"),
    purge: ("deleted", "gone: deleted"),
    reject_without_a_worker: ("failed", "by hand"),
    acknowledge_without_a_worker: ("acknowledged", "gone: acknowledged"),
}


@pytest.mark.slow
@pytest.mark.parametrize("history", [None, pytest.param(HOUR, marks=pytest.mark.smoke)])
def test_each_ending__reaches_the_status_the_watcher_and_the_caller(cluster, history):
    async def check(client, end, is_redriven):
        shop = Shop(client)
        await shop.queue.create(history=history)
        sent = await (shop.redriven() if is_redriven else shop.task.send())
        assert (await shop.task.status(sent)).state == "waiting"
        assert await shop.result(sent, wait=0) == "timeout"
        caller, changes = asyncio.create_task(shop.result(sent)), shop.task.watch(sent)
        assert (await anext(changes)).state == "waiting"
        await end(shop, sent)
        states = [one.state async for one in changes]
        seen = (states[-1], await caller)
        assert seen == ENDINGS[end], (end.__name__, is_redriven)
        assert set(states[:-1]) <= {"waiting", "running"}
        assert ((await shop.task.cancel(sent)).state, await shop.result(sent, wait=0)) == seen
        if history:
            assert [(one.task_id, one.state) async for one in shop.queue.history()] == [
                (sent, seen[0])
            ]
        await shop.queue.delete()

    async def scenario():
        async with connect(cluster.endpoints()) as client, asyncio.TaskGroup() as group:
            for end in ENDINGS:
                for is_redriven in (False, True):
                    group.create_task(check(client, end, is_redriven))

    run(scenario(), 120)


@pytest.mark.slow
def test_expiry_and_unknown_ids__end_the_wait_with_a_timeout_error(cluster):
    async def scenario(shop):
        sent = await shop.task.with_options(ttl=0.05).send()
        assert await shop.result(sent, wait=None) == "gone: expired"
        for invented in (f"{sent}0", "0-1", "999-1", "order-42", "é/../x y"):
            with pytest.raises(TimeoutError, match="the id is wrong") as raised:
                await shop.task.result(invented, wait=None)
            assert pickle.loads(pickle.dumps(raised.value)).status.state == "unknown"
            assert [one.state async for one in shop.task.watch(invented)] == ["unknown"]
            assert (await shop.task.cancel(invented)).state == "unknown"
        elsewhere = shop.task.with_options(queue=f"missing-{uuid4().hex}")
        assert (await elsewhere.status(sent)).state == "expired"  # It is in the declared queue.
        assert (await elsewhere.status(uuid4().hex)).state == "unknown"

    with_shop(cluster, scenario)


@pytest.mark.slow
def test_redrive_to_another_queue__the_caller_gets_the_outcome_from_there(cluster):
    async def scenario(shop):
        other = Shop(shop.client)
        await other.queue.create()
        sent = await shop.redriven(to=other.queue.name)
        status = await shop.task.status(sent)
        assert (status.state, status.location) == ("moved", other.queue.name)
        assert await shop.result(sent, wait=0) == "timeout"
        caller = asyncio.create_task(shop.result(sent))
        await other.run_to(sent, 8, "succeeded")
        assert (await caller, await shop.result(sent, wait=0)) == (8, 8)

    with_shop(cluster, scenario)


@pytest.mark.slow
def test_dead_letter_queue__the_task_has_failed_until_it_is_redriven(cluster):
    async def scenario(shop):
        letters = shop.client.queue(f"{shop.queue.name}-dead")
        await letters.create()
        await shop.queue.create(dead_letter_queue=letters.name)
        sent = await shop.task.send()
        await fail(shop, sent)
        assert (await shop.task.status(sent)).location == letters.name
        assert await shop.result(sent, wait=0) == "ValueError: second"
        assert await letters.redrive() == 1
        assert await shop.result(sent, wait=0) == "timeout"
        await fail(shop, sent)
        await letters.ack(*await letters.receive(wait=None))
        assert await shop.result(sent, wait=0) == "ValueError: second"

    with_shop(cluster, scenario)


def test_queue_is_deleted__its_tasks_and_results_are_unknown(cluster):
    async def scenario(shop):
        sent = await shop.task.send()
        await succeed(shop, sent)
        await shop.queue.delete()
        assert await shop.result(sent) == "gone: unknown"

    with_shop(cluster, scenario)


def test_queue_nodes_are_unavailable__the_caller_waits_and_never_sees_a_gone_task(
    cluster, monkeypatch
):
    request, outage = task_waiting.request, [Unavailable("no leader")] * 4

    async def failing(*args):
        if outage:
            raise outage.pop()
        return await request(*args)

    async def scenario(shop):
        sent = await shop.task.send()
        await succeed(shop, sent)
        monkeypatch.setattr(task_waiting, "request", failing)
        with pytest.raises(Unavailable):
            await shop.task.result(sent, wait=0)
        assert (await shop.result(sent), outage) == (7, [])

    with_shop(cluster, scenario)


def test_cache_is_unavailable__each_ending_still_reaches_the_caller(cluster):
    async def refuse(*args, **kwargs):
        raise Unavailable("down")

    async def scenario(shop):
        shop.client.cache.entry = shop.client.cache.set = refuse
        for end in (succeed, fail, cancel_waiting, purge):
            sent = await shop.task.send()
            await end(shop, sent)
            assert ((await shop.task.status(sent)).state, await shop.result(sent)) == ENDINGS[end]

    with_shop(cluster, scenario)


@pytest.mark.slow
def test_cancellations_race_with_starts__no_cancelled_task_finishes_or_is_retried(cluster):
    async def scenario(shop):
        starts, finished, rng = Counter(), set(), random.Random(1)

        @shop.worker.task("race", retries=900, pause=0, result_ttl=HOUR)
        async def race(number, duration_s, fails):
            starts[number] += 1
            await asyncio.sleep(duration_s)
            if fails:
                raise OSError("again")
            finished.add(number)

        async def check(number, duration_s, fails, delay_s):
            sent = await race.send(number, duration_s, fails)
            await asyncio.sleep(delay_s)
            state = (await race.cancel(sent, wait=None)).state
            started = starts[number]
            expected = "it was cancelled" if state == "cancelled" else None
            try:
                outcome = await race.result(sent, wait=0)
            except TaskFailed as failure:
                outcome = str(failure).partition(" failed: ")[2]
            assert outcome == expected
            return state, started

        plans = [
            (number, rng.choice([0, 0.05, HOUR]), False, rng.choice([0, 0.01, 0.1]))
            if number % 4
            else (number, 0.05, True, rng.random() / 5)
            for number in range(80)
        ]
        async with running(shop.worker):
            ends = await asyncio.gather(*[check(*plan) for plan in plans])
            await counts(shop.queue, ready=0, leased=0, delayed=0, dead=0)
        assert ends == [
            ("succeeded" if at in finished else "cancelled", starts[at]) for at in range(80)
        ]

    with_shop(cluster, scenario, concurrency=8)


@pytest.mark.slow
def test_cancel_of_a_prefetched_or_delayed_task__it_never_starts(cluster):
    async def scenario(shop):
        delayed = await shop.task.with_options(delay=HOUR).send()
        status = await shop.task.status(delayed)
        assert (status.reason, status.due_at > datetime.now(UTC)) == ("delay", True)
        await cancel_waiting(shop, delayed)
        sent = [await shop.task.send() for _ in range(2)]
        async with shop.queue.consume(prefetch=2) as messages:
            async for message in messages:
                [prefetched] = set(sent) - {message.headers["dss-task-id"]}
                await until(partial(has_reason, shop, prefetched, "prefetched"))
                status = await shop.task.cancel(prefetched, wait=None)
                assert (status.state, status.attempts) == ("cancelled", 0)
                await shop.queue.ack(message)
                break
        await counts(shop.queue, ready=0, leased=0, delayed=0)
        assert await shop.result(prefetched, wait=0) == "it was cancelled"

    async def has_reason(shop, sent, reason):
        return (await shop.task.status(sent)).reason == reason

    with_shop(cluster, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "state"),
    [
        ("reports", "cancelled"),
        ("reports late", "cancelled"),
        ("waits for a subprocess", "cancelled"),
        ("ignores an exit code", "cancelled"),
        ("fails", "cancelled"),
        ("returns", "succeeded"),
    ],
)
def test_cancel_of_a_thread__it_ends_once_and_is_not_retried(cluster, kind, state):
    async def scenario(shop):
        starts, gate = [], threading.Event()

        @shop.worker.task("thread", pause=0, result_ttl=HOUR)
        def thread():
            starts.append(kind)
            if "subprocess" in kind:
                return subprocess.run(["sleep", "600"]).returncode
            if "exit code" in kind:
                return os.system("sleep 600")
            if kind != "reports":
                gate.wait(PATIENCE_S)
            while "reports" in kind:
                report_progress("working")
                time.sleep(0.01)
            return {"returns": 1}[kind]

        sent = await thread.send()
        async with running(shop.worker):
            await until(lambda: starts)
            cancelling = asyncio.create_task(thread.cancel(sent, wait=None))
            async for status in thread.watch(sent):
                if status.cancelling and status.uninterruptible:
                    # A node responds sooner than this for a task that it cannot interrupt.
                    await asyncio.wait([cancelling], timeout=3 if "late" in kind else 0)
                    gate.set()
            assert ((await cancelling).state, status.state) == (state, state)
            await counts(shop.queue, ready=0, leased=0, delayed=0, dead=0)
        assert len(starts) == 1
        shop.task = thread
        assert await shop.result(sent, wait=0) == (1 if kind == "returns" else "it was cancelled")

    with_shop(cluster, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_blocking_client__shows_progress_cancels_searches_and_reruns(cluster):
    with sync.connect(cluster.endpoints()) as client:
        name = f"life-{uuid4().hex}"
        settings = {"history": timedelta(hours=1), "history_max_bytes": 2**20}
        worker = sync.Worker(client, queue=name, queue_settings={name: settings})
        queue, seen, began = client.queue(name), [], datetime.now(UTC) - timedelta(minutes=1)

        @worker.task("export", retries=1, pause=0, result_ttl=HOUR)
        def export(order):
            if order == 13:
                raise Reject("no such order")
            if worker.message.tries == 1:
                raise OSError("disk")
            for page in (1, 2):
                report_progress({"page": page})
                next(
                    one for one in export.watch(worker.message.id) if one.progress == {"page": page}
                )
            seen.append(queue.status(worker.message.id))
            return order

        good, bad, cancelled = (
            export.with_options(key="eu").send(42),
            export.send(13),
            export.send(7),
        )
        assert queue.settings()["history_ms"] == 1_000 * HOUR
        with pytest.raises(Conflict, match="still waiting"):
            queue.rerun(good)
        assert export.cancel(cancelled).state == queue.cancel(cancelled).state == "cancelled"
        with pytest.raises(TaskFailed, match="it was cancelled"):
            export.result(cancelled)
        with pytest.raises(TaskGone):
            export.result("invented", wait=None)
        run_until_empty(worker, check=False)

        assert (seen[0].state, seen[0].attempts, seen[0].is_final) == ("running", 2, False)
        [status] = queue.watch(good)
        assert (status.state, status.name, status.args) == ("succeeded", "export", "[42]")
        assert (status.error_type, status.error, status.attempts) == ("OSError", "disk", 2)
        assert began < status.sent_at <= status.ended_at
        assert json.loads(status.to_json())["state"] == export.status(good).state
        for match, expected in [
            ({"name": "export", "since": began, "until": None}, {good, bad, cancelled}),
            ({"search": "[42]"}, {good}),
            ({"key": "eu"}, {good}),
            ({"state": "failed"}, {bad}),
            ({"id": cancelled}, {cancelled}),
            ({"until": began.timestamp()}, set()),
        ]:
            assert {one.task_id for one in queue.history(**match)} == expected, match
        again = queue.rerun(cancelled)
        assert (again, queue.rerun(bad)) == (cancelled, bad)
        run_until_empty(worker, check=False)
        assert export.result(again) == 7
        queue.create(history=None)
        wait_until(
            "the history is empty", lambda: [one.task_id for one in queue.history()] == [bad], 60
        )
        queue.delete()


def test_def_task_of_the_asyncio_worker__looks_up_and_cancels_without_await(cluster):
    async def scenario(shop):
        @shop.worker.task("supervise", retries=0, result_ttl=HOUR)
        def supervise():
            sent = shop.task.with_options(delay=HOUR).send()
            return [shop.task.status(sent).state, shop.task.cancel(sent).state]

        async with running(shop.worker):
            assert await supervise.result(await supervise.send()) == ["waiting", "cancelled"]

    with_shop(cluster, scenario)


def test_same_unique_id_or_dedup_id__merges_only_calls_of_the_same_task(cluster):
    async def scenario(shop):
        other = shop.worker.task("invoice")(lambda: None)
        await shop.queue.delete()
        await shop.queue.create(partitions=1)
        for option in ("unique_id", "dedup_id"):
            tasks = [one.with_options(**{option: "order-42"}) for one in (shop.task, other)]
            sent = [await task.send() for task in tasks * 2]
            assert (sent[:2], len(set(sent))) == (sent[2:], 2)

    with_shop(cluster, scenario)


def test_bad_input__is_refused_with_its_cause(cluster):
    async def scenario(shop):
        queue = shop.queue
        for call in (queue.status, queue.cancel, queue.rerun, shop.task.result, shop.worker.cancel):
            for bad in (None, "", 42):
                with pytest.raises(Invalid, match="the string that its send returned"):
                    await call(bad)
        with pytest.raises(Invalid, match="wait"):
            await queue.cancel("0-1", wait=-1)
        with pytest.raises(TypeError, match="no condition 'queue'"):
            await anext(queue.history(queue="other"))
        for match in ({"since": "today"}, {"state": "waiting"}, {"since": 9, "until": 1}):
            with pytest.raises(Invalid, match=next(iter(match))):
                await anext(queue.history(**match))
        for settings in ({"history": -1}, {"history": True}, {"history_max_bytes": "1G"}):
            with pytest.raises(Invalid, match="history"):
                await queue.create(**settings)

    with_shop(cluster, scenario)
    assert report_progress("outside a worker") is None
    with pytest.raises(TooLarge, match="Store the details elsewhere"):
        report_progress("x" * 2_000)
    with pytest.raises(TypeError):
        report_progress(object())
