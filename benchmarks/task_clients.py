"""The programs of `benchmarks.tasks` that run in their own processes.

They use only the SDK's public API, so that they also run with that of a baseline revision.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from time import perf_counter
from typing import Any

import uvloop

from benchmarks.task_models import echoing_tasks
from dss.client import Task, Worker, connect

IN_FLIGHT = 64
ORDER = {"order": 42, "customer": "ann@example.org"}


def adding_task(worker: Worker) -> Task[[int, int], Any]:
    """Register the task whose result the caller awaits."""

    @worker.task("add", result_ttl=3_600)
    async def add(first: int, second: int) -> int:
        return first + second

    return add


async def work(address: str) -> None:
    """Run `adding_task` and `echoing_tasks` until SIGTERM."""
    async with connect(address) as client:
        worker = Worker(client, queue="results", concurrency=IN_FLIGHT)
        adding_task(worker)
        echoing_tasks(worker)
        await worker.run()


async def _per_s(count: int, call: Callable[[], Awaitable[object]]) -> float:
    numbers = iter(range(count))

    async def repeat() -> None:
        for _ in numbers:
            await call()

    started = perf_counter()
    await asyncio.gather(*(repeat() for _ in range(IN_FLIGHT)))
    return count / (perf_counter() - started)


async def rates(address: str, count: int) -> dict[str, float]:
    """Return the rates of sending and running tasks without a result, and of plain messages."""
    found, ends = {}, []
    async with connect(address) as client:
        worker, is_drained = Worker(client, queue="invoices"), asyncio.Event()
        warm_up = max(1, count // 10)

        @worker.task("invoice")
        async def invoice(order: int, customer: str) -> None:
            ends.append(perf_counter())
            if len(ends) == warm_up + count:
                is_drained.set()

        await _per_s(warm_up, lambda: invoice.send(42, "ann@example.org"))
        found["send a task"] = await _per_s(count, lambda: invoice.send(42, "ann@example.org"))
        running = asyncio.create_task(worker.run(signals=False))
        await is_drained.wait()
        worker.stop()
        await running
        found["run a task"] = count / (ends[warm_up + count - 1] - ends[warm_up - 1])

        queue = client.queue("messages")
        await queue.create()
        await _per_s(warm_up, lambda: queue.send(ORDER))
        found["send a message"] = await _per_s(count, lambda: queue.send(ORDER))
        left, started = warm_up + count, perf_counter()
        async with queue.consume() as messages:
            async for _ in messages:
                if (left := left - 1) == 0:
                    break
        found["consume a message"] = (warm_up + count) / (perf_counter() - started)
    return found


if __name__ == "__main__":
    if sys.argv[1] == "work":
        uvloop.run(work(sys.argv[2]))
    else:
        print(json.dumps(uvloop.run(rates(sys.argv[2], int(sys.argv[3])))))
