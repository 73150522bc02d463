"""The limits after which a worker's child process is replaced."""

import asyncio

from dss.client import Worker
from dss.client.queues.queue import requests_of
from dss.client.worker.outbox.relay import Relays
from dss.client.worker.runner import run_queues
from dss.client.worker.task_leases import TaskLeases
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import with_worker
from helpers.waiting import until


def test_message_arrives_while_the_process_is_being_replaced__it_is_requeued_unstarted():
    async def scenario(worker, queue):
        ran, gate, stopping, reasons = [], asyncio.Event(), asyncio.Event(), []

        @worker.task("work")
        async def work(name):
            ran.append(name)
            await gate.wait()

        async def is_settled():
            stats = await queue.stats()
            return stats["ready"] == 1 or stats["acked"] == 2

        shared = worker._context(worker.client, reasons.append, Relays(worker.client, []))
        working = asyncio.create_task(
            run_queues([TaskLeases(requests_of(queue))], shared, stopping, asyncio.Event())
        )
        await work.send("first")
        await until(lambda: ran)
        await counts(queue, leased=1)  # meanwhile, the worker opens a receive for its other slot
        gate.set()
        await until(lambda: reasons)
        await work.send("second")
        await until(is_settled)
        stopping.set()
        await working
        assert ran == ["first"], "a task that starts now would get only the grace period"
        assert [message.tries for message in await queue.receive(wait=None)] == [1]

    with_worker(scenario, processes=1, concurrency=2, max_memory_mib=1)


def test_configure_without_processes__also_removes_their_limits():
    worker = Worker(processes=2, max_tasks=10, max_memory_mib=500)
    worker.configure(processes=None)
    assert worker._options == Worker()._options
