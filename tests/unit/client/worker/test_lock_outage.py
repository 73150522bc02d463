"""Workers start on an existing queue while the lock nodes are unavailable."""

import asyncio
from contextlib import closing

from dss.client import Worker, connect, sync
from dss.dramatiq import DssBroker
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.in_process.worker_scenarios import running


async def create_queue_and_lose_lock_node(setting: Setting) -> None:
    async with connect(setting.urls) as client:
        await client.queue("tasks").create()
    for service in setting.services:
        await service.get("tasks")
    setting.world.link("lock-1", False)


def test_worker_starts_during_the_outage__it_runs_tasks():
    async def scenario(setting: Setting) -> None:
        await create_queue_and_lose_lock_node(setting)
        async with connect(setting.urls) as client:
            worker, done = Worker(client), asyncio.Event()

            @worker.task("finish")
            async def finish():
                done.set()

            await finish.send()
            async with running(worker), asyncio.timeout(30):
                await done.wait()

    run_with_queue_servers(scenario)


def test_dramatiq_starts_during_the_outage__it_subscribes():
    def subscribe(urls: list[str]) -> None:
        with sync.connect(urls) as client, closing(DssBroker(client)) as broker:
            broker.declare_queue("tasks")
            broker.consume("tasks").close()

    async def scenario(setting: Setting) -> None:
        await create_queue_and_lose_lock_node(setting)
        await asyncio.to_thread(subscribe, setting.urls)

    run_with_queue_servers(scenario)
