"""Many queues, many registered tasks in one worker, and many workers."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

from benchmarks.scale.meter import Meter, expect, until
from dss.client import Queue, Task, Worker
from tools.cluster.http import http

TASKS = 2_000
"""How many tasks are timed together."""


async def get(meter: Meter, path: str) -> bytes:
    """Request a path from a queue node. A thread does it, so that the workers keep running."""
    response = await asyncio.to_thread(http, "GET", meter.cluster.url("queue-1") + path)
    expect(f"the status of {path}", response.status, 200)
    return response.body


async def pass_message(queue: Queue, body: int) -> None:
    await queue.send(body)
    (message,) = await queue.receive()
    await queue.ack(message)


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
        await meter.repeat("queues: one send, receive and ack", partial(pass_message, last))
        await meter.repeat("queues: change one", lambda at: last.create(max_length=100 + at))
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


async def call(task: Task, number: int) -> None:
    expect("a result", await task.result(await task.send(number)), 2 * number)


async def registered_tasks(meter: Meter, count: int) -> None:
    async with meter.client() as client, AsyncExitStack() as stack:
        worker = Worker(client)
        with meter.step("registered tasks: register"):
            tasks = [worker.task(f"task-{at}", result_ttl=60)(double) for at in range(count)]
        with meter.step("registered tasks: start, until a result"):
            await stack.enter_async_context(running(worker))
            await call(tasks[0], 1)
        await meter.idle("registered tasks")
        await meter.repeat("registered tasks: one task", partial(call, tasks[-1]))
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
        while len(await listed(path)) < count:  # noqa: ASYNC110 (a listing has no event)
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
        lists = await meter.repeat("workers: list over HTTP", lambda _: listed("workers"))
        expect("the listed workers", set(map(len, lists)), {count})
        stats = await meter.repeat("workers: queue.stats", lambda _: queue.stats())
        expect("the leased tasks", {counts["leased"] for counts in stats}, {count})
        statuses = await meter.repeat(
            "workers: first status of a task", lambda at: queue.status(ids[at % count])
        )
        statuses += await meter.repeat("workers: later status", lambda _: queue.status(ids[0]))
        expect("the tasks' states", {status.state for status in statuses}, {"running"})
        with meter.step("workers: stop all"):
            may_end.set()
            await stack.aclose()
