"""The `dss queue` commands that need the cache too, and tasks on nodes of an older release."""

import asyncio
import json
import time
from functools import partial
from uuid import uuid4

import pytest

from dss.cli.main import main
from dss.client import TaskFailed, Worker, connect
from dss.client.worker.schedules import Scheduler
from helpers.clients.queue_stats import counts
from helpers.processes.fault_cluster import FaultCluster
from helpers.waiting import run, until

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
            assert (code, "a worker has received it" in err) == (1, True)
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


@pytest.mark.slow
@pytest.mark.parametrize("released", ["5f3ce5a", "b578516"], indirect=True)
def test_mixed_releases__tasks_fail_as_before_and_the_new_node_searches(
    released, dss, tmp_path, request
):
    old = {"PYTHONPATH": str(released), "PARTITIONS": "6"}
    cluster = FaultCluster(tmp_path / "data", 3, role="queue", env=old)
    request.addfinalizer(cluster.stop)
    del cluster.env_of("queue-3")["PYTHONPATH"]
    cluster.start()

    async def search(queue):
        url = cluster.url("queue-3")
        code, out, err = await dss(url, "peek", queue, "--search", "[42]", "--json")
        assert (code, err) == (0, "")
        return [one["id"] for one in json.loads(out)["items"]]

    async def scenario():
        async with connect(cluster.endpoints()) as client:
            for number in range(6):  # Both releases lead some of these queues' partitions.
                worker = Worker(client, queue=f"tasks-{number}")
                task = worker.task("divide", retries=1, pause=0)(lambda by: 1 / by)
                await task.with_options(delay=HOUR).send(41)
                wanted = await task.with_options(delay=HOUR).send(42)
                await task.send(0)
                running = asyncio.create_task(worker.run(signals=False))
                await counts(client.queue(worker.queue), nacked=1, dead=1)
                worker.stop()
                await running
                async with connect(cluster.url("queue-3")) as direct:
                    [letter] = [one async for one in direct.queue(worker.queue).dead_letters()]
                assert letter.reason == "ZeroDivisionError: division by zero"
                # If an older node leads, the search reads this node's replica, which can lag.
                assert await until(partial(search, worker.queue), 5) == [wanted]

    run(scenario())
