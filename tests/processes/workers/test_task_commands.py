"""The `dss queue` commands that need the cache too."""

import asyncio
import json
import time
from uuid import uuid4

import pytest

from dss.cli.main import main
from dss.client import TaskFailed, Worker, connect
from dss.client.worker.schedules import Scheduler
from helpers.waiting import run

HOUR = 3_600


@pytest.fixture
def dss(capsys):
    async def call(endpoints, *words):
        capsys.readouterr()
        code = await asyncio.to_thread(main, ["queue", *words, "--endpoints", endpoints])
        return code, *capsys.readouterr()

    return call


def test_cancel__fails_the_result_for_which_a_caller_waits(cluster, dss):
    async def scenario():
        async with connect(cluster.endpoints()) as client:
            queue = client.queue(f"tasks-{uuid4().hex}")
            task = Worker(client, queue=queue.name).task("mail", result_ttl=HOUR)(print)
            running, waiting = await task.send(), await task.with_options(delay=HOUR).send()
            await queue.receive(wait=None, visibility=HOUR)
            caller = asyncio.create_task(task.result(waiting))
            assert (await dss(cluster.endpoints(), "cancel", queue.name, waiting))[::2] == (0, "")
            with pytest.raises(TaskFailed, match="it was cancelled"):
                await caller
            code, _, err = await dss(cluster.endpoints(), "cancel", queue.name, running)
            assert (code, f"nothing was changed: task {running} is running" in err) == (1, True)
            with pytest.raises(TimeoutError):
                await task.result(running, wait=0)
            await queue.delete()

    run(scenario())


def test_schedules__show_the_last_run_that_was_sent_and_the_next_one(cluster, dss):
    async def scenario():
        async with connect(cluster.endpoints()) as client:
            worker = Worker(client, queue=f"team/{uuid4().hex}")
            worker.schedule(worker.task("report")(print), "@hourly", name="eu/1", catch_up=60)
            now_s = time.time()
            start_s = now_s // HOUR * HOUR - 3 * HOUR
            scheduler = Scheduler(client, worker._schedules["eu/1"], start_s + 1)
            prefix = f"dss/schedules/{worker.queue}/"
            await client.cache.set(prefix + "not a marker", [1])

            async def listed():
                out = (await dss(cluster.endpoints(), "schedules", worker.queue, "--json"))[1]
                [one] = json.loads(out)["items"]
                assert (one["name"], one["task"], one["cron"]) == ("eu/1", "report", "0 * * * *")
                return one["last_run_s"], one["next_run_s"], one["overdue"]

            await scheduler.handle(start_s, start_s + 1)
            assert await listed() == (None, start_s + HOUR, True)
            await scheduler.handle(start_s + HOUR, start_s + HOUR)
            await scheduler.handle(start_s + 3 * HOUR, start_s + 3.5 * HOUR)  # too late to send
            expected = (start_s + HOUR, start_s + 4 * HOUR, False)
            assert await listed() == expected

            older = {"run_s": start_s + 3 * HOUR, "handled": True, "cron": "0 * * * *"}
            await client.cache.set(prefix + "eu/1", older)
            restarted = Scheduler(client, worker._schedules["eu/1"], now_s + 1)
            await restarted.handle(older["run_s"], now_s + 1)
            assert await listed() == (older["run_s"], *expected[1:])
            await client.cache.delete_prefix(prefix + "not")
            await client.cache.delete(prefix + "eu/1")
            await client.queue(worker.queue).delete()

    run(scenario())
