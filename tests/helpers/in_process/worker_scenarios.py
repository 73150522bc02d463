"""Run a scenario with a `Worker` on three queue nodes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from dss.base.levels import FEATURE_LEVEL
from dss.client import Queue, Worker, connect
from helpers.in_process.queue_servers import Setting, run_with_queue_servers


@asynccontextmanager
async def running(worker: Worker) -> AsyncIterator[asyncio.Task[None]]:
    """Run the worker inside the block, and stop it afterwards."""
    task = asyncio.create_task(worker.run(signals=False))
    await asyncio.sleep(0)
    try:
        yield task
    finally:
        worker.stop()
        await task


def with_worker(
    scenario: Callable[[Worker, Queue], Awaitable[None]], level: int = FEATURE_LEVEL, **options: Any
) -> None:
    """Run `scenario` with a new worker, which is not started, and the worker's queue."""

    async def main(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            await scenario(Worker(client, **options), client.queue("tasks"))

    run_with_queue_servers(main, level=level)


async def dead_letter_reasons(queue: Queue) -> dict[str, str]:
    """Return the reason of each dead letter, by task name."""
    return {str(one.body["task"]): str(one.reason) async for one in queue.dead_letters()}
