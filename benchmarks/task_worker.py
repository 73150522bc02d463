"""The worker of `benchmarks.task_history`: drains a queue, and prints its tasks per second.

It imports only the SDK, so that it also runs with that of a baseline checkout.
"""

import asyncio
import sys
from time import perf_counter

import uvloop

from dss.client import Worker, connect

TASK = "invoice"
WARM_UP_DIVISOR = 10


async def drain(address: str, queue: str, count: int) -> float:
    times: list[float] = []
    is_drained = asyncio.Event()
    async with connect(address) as client:
        worker = Worker(client, queue=queue)

        @worker.task(TASK)
        async def invoice(order: int) -> None:
            times.append(perf_counter())
            if len(times) == count:
                is_drained.set()

        running = asyncio.create_task(worker.run())
        await is_drained.wait()
        worker.stop()
        await running
    measured = times[count // WARM_UP_DIVISOR : count]
    return (len(measured) - 1) / (measured[-1] - measured[0])


if __name__ == "__main__":
    print(uvloop.run(drain(sys.argv[1], sys.argv[2], int(sys.argv[3]))))
