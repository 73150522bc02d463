"""Results and schedules of `Worker` while a queue node and the cache nodes are killed."""

import asyncio
from collections import defaultdict
from contextlib import AsyncExitStack
from itertools import count

import pytest

from dss.base.ids import FIRST_PARTITION_GROUP
from dss.client import Worker, connect
from dss.client.queues.leases import retry_during_outage
from dss.client.worker import sending
from dss.client.worker.attempts import current_attempt
from helpers.clients.queue_stats import counts
from helpers.waiting import run, until, wait_until

pytestmark = pytest.mark.faults

CALLERS = 8


@pytest.fixture
def sent_runs(monkeypatch):
    """Return the message ids that the schedulers got for each run, by the run's `dedup_id`."""
    ids, send_task = defaultdict(set), sending.send_task

    async def recording(client, queue, name, message, *more):
        of_run = ids[message["dedup_id"]] if name == "tick" else set()
        response = await send_task(client, queue, name, message, *more)
        of_run.add(response["id"])
        return response

    monkeypatch.setattr(sending, "send_task", recording)
    return ids


def kill_leader(cluster, message_id):
    """Kill the node that leads the message's partition."""
    group_id = FIRST_PARTITION_GROUP + int(message_id.partition("-")[0])

    def leader():
        groups = cluster.raft_groups("queue-1")
        return next(group["leader"] for group in groups if group["group_id"] == group_id)

    cluster.kill(wait_until("the partition has a leader", leader))


def test_killed_queue_and_cache_nodes__lose_no_result_and_repeat_no_run(own_cluster, sent_runs):
    own_cluster.counts |= {"lock": 1}
    own_cluster.start()
    ticks, squares, numbers, stop = set(), {}, count(), asyncio.Event()

    def tick():
        ticks.add(current_attempt.get().message.id)  # `worker.message` has the task's id instead.

    def new_worker(client):
        worker = Worker(client)
        worker.schedule(worker.task("tick")(tick), "* * * * * *")
        return worker, worker.task("square", result_ttl=3_600)(lambda number: number**2)

    async def call_squares(square, queue):
        while not stop.is_set():
            number = next(numbers)
            send = square.with_options(dedup_id=str(number)).send
            task_id = await retry_during_outage(queue.name, lambda: send(number))  # noqa: B023
            squares[number] = await square.result(task_id, wait=None)
            await asyncio.sleep(0.05)

    async def progress():
        more_ticks, more_squares = len(ticks) + 3, len(squares) + 2 * CALLERS
        await until(lambda: len(ticks) >= more_ticks and len(squares) >= more_squares, 120)

    async def main():
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            connections = [connect(own_cluster.endpoints()) for _ in range(4)]
            client, *others = [await stack.enter_async_context(each) for each in connections]
            queue, (_, square) = client.queue("tasks"), new_worker(client)
            workers = [new_worker(each)[0] for each in others]
            working = [group.create_task(each.run(signals=False)) for each in workers]
            callers = [group.create_task(call_squares(square, queue)) for _ in range(CALLERS)]
            await progress()
            await asyncio.to_thread(kill_leader, own_cluster, min(ticks))
            await progress()
            workers[0].stop()
            for names in (["cache-1"], ["cache-2"], ["cache-1", "cache-2"]):
                await until(lambda: asyncio.to_thread(own_cluster.all_ready), 120)
                for name in names:
                    await asyncio.to_thread(own_cluster.kill, name)
                await progress()
            stop.set()
            await asyncio.gather(*callers)
            confirmed = set().union(*sent_runs.values())
            await until(lambda: confirmed <= ticks)
            for each in workers[1:]:
                each.stop()
            await asyncio.gather(*working)
            await counts(queue, dead=0)

    run(main(), 600)
    assert squares == {number: number**2 for number in range(next(numbers))}
    assert {run_id: ids for run_id, ids in sent_runs.items() if len(ids) > 1} == {}
    assert len(ticks) <= len(sent_runs)
