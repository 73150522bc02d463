"""Many queues, many registered tasks in one worker, and many workers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from benchmarks.scale.meter import Meter, expect, until
from dss.client import Worker
from tools.cluster.http import http

REPEATS = 20
"""How many operations are timed one at a time."""
TASKS = 2_000
"""How many tasks are timed together."""


async def get(meter: Meter, path: str) -> bytes:
    """Request a path from a queue node. A thread does it, so that the workers keep running."""
    response = await asyncio.to_thread(http, "GET", meter.cluster.url("queue-1") + path)
    expect(f"the status of {path}", response.status, 200)
    return response.body


async def queues(meter: Meter, count: int) -> None:
    names = [f"queue-{at:04}" for at in range(count)]
    cluster = meter.cluster
    async with meter.client() as client:
        *most, last = map(client.queue, names)
        with meter.step("queues: create all"):
            for queue in (*most, last):
                await queue.create()
        with meter.step("queues: send to each"):
            await asyncio.gather(*(queue.send(queue.name) for queue in most))
        await meter.idle("queues")
        with meter.step("queues: one send, receive and ack", REPEATS):
            for number in range(REPEATS):
                await last.send(number)
                (message,) = await last.receive()
                await last.ack(message)
        with meter.step("queues: change the settings of one", REPEATS):
            for number in range(REPEATS):
                await last.create(max_length=100 + number)
        with meter.step("queues: dss queue list"):
            listing = await meter.dss("queue", "list")
        expect("the unlisted queues", [name for name in names if name not in listing], [])
        with meter.step("queues: dss status"):
            await meter.dss("status")
        with meter.step("queues: metrics of one node"):
            await get(meter, "/metrics")
        for name in cluster.names("queue"):
            cluster.kill(name)
        with meter.step("queues: restart all queue nodes"):
            for name in cluster.names("queue"):
                cluster.start_node(name)
            await until("the nodes are ready", cluster.all_ready)
        with meter.step("queues: receive from each"):
            received = await asyncio.gather(*(queue.receive(wait=10) for queue in most))
        expect("the messages", [message.body for (message,) in received], names[:-1])
        with meter.step("queues: delete all"):
            for queue in (*most, last):
                expect("a deletion", await queue.delete(), True)


@asynccontextmanager
async def running(*workers: Worker) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        for worker in workers:
            group.create_task(worker.run(signals=False))
        yield
        for worker in workers:
            worker.stop()


async def double(number: int) -> int:
    return 2 * number


async def registered_tasks(meter: Meter, count: int) -> None:
    async with meter.client() as client, AsyncExitStack() as stack:
        worker = Worker(client)
        with meter.step("registered tasks: register"):
            tasks = [worker.task(f"task-{at}", result_ttl=60)(double) for at in range(count)]
        with meter.step("registered tasks: start, until a result"):
            await stack.enter_async_context(running(worker))
            expect("a result", await tasks[0].result(await tasks[0].send(1)), 2)
        await meter.idle("registered tasks")
        with meter.step("registered tasks: one task", REPEATS):
            for task in [tasks[-1]] * REPEATS:
                expect("a result", await task.result(await task.send(1)), 2)
        chosen = [tasks[at % count] for at in range(TASKS)]
        with meter.step("registered tasks: one of many tasks", TASKS):
            ids = await worker.send_many(task.prepare(1) for task in chosen)
            results = [task.result(id) for task, id in zip(chosen, ids, strict=True)]
            expect("the results", set(await asyncio.gather(*results)), {2})


async def workers(meter: Meter, count: int) -> None:
    """Connect workers with one slot each, and read the status while each slot runs a task."""
    may_end = asyncio.Event()

    async def listed(path: str) -> list[Any]:
        return json.loads(await get(meter, f"/v1/queues:{path}"))["items"]

    async def until_listed(path: str) -> None:
        while len(await listed(path)) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async with meter.client() as client, AsyncExitStack() as stack:
        queue = client.queue("tasks")
        await queue.create()
        fleet = []
        for _ in range(count):
            own_client = await stack.enter_async_context(meter.client())
            fleet.append(Worker(own_client, queue=queue.name, concurrency=1))
            fleet[-1].task("wait")(may_end.wait)
        with meter.step("workers: start all"):
            await stack.enter_async_context(running(*fleet))
            await until_listed("workers")
        await meter.idle("workers")
        with meter.step("workers: start a task on each"):
            ids = [await queue.send({"task": "wait"}) for _ in range(count)]
            await until_listed("running")
        await meter.idle("busy workers")
        with meter.step("workers: dss status"):
            await meter.dss("status")
        for path in ("workers", "running"):
            with meter.step(f"workers: dss queue {path}"):
                output = await meter.dss("queue", path)
            expect(f"dss queue {path} lists all", len(output.splitlines()) >= count, True)
            with meter.step(f"workers: GET /v1/queues:{path}", REPEATS):
                for _ in range(REPEATS):
                    expect(f"the {path}", len(await listed(path)), count)
        with meter.step("workers: queue.stats", REPEATS):
            for _ in range(REPEATS):
                expect("the leased tasks", (await queue.stats())["leased"], count)
        with meter.step("workers: queue.status of a task", REPEATS):
            for _ in range(REPEATS):
                expect("a task's state", (await queue.status(ids[0])).state, "running")
        with meter.step("workers: stop all"):
            may_end.set()
            await stack.aclose()
