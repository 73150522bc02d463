"""Deferred tasks and managed settings under generated leader changes, outages and cut links."""

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from dss.base.backoff import Backoff
from dss.base.ids import META_GROUP
from dss.client import Worker, connect
from dss.client.queues import deferrals, leases
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.in_process.worker_scenarios import running
from helpers.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("seed", range(8))]

NODES = ["queue-1", "queue-2", "queue-3"]


async def inject_fault(world, rng):
    """Cause one fault, let requests meet it, and end it."""
    kind, node = rng.choice(["leaders", "outage", "link"]), rng.choice(NODES)
    end_outage = world.outage() if kind == "outage" else None
    if kind == "link":
        world.link(node, False)
    await asyncio.sleep(rng.uniform(0, 0.15))
    if end_outage:
        end_outage()
    elif kind == "link":
        world.link(node, True)
    else:
        for number in world.queue_groups():
            world.lead(number, rng.choice(NODES))


def test_deferred_tasks__reach_the_worker_that_knows_them_and_no_other_delay_ends(
    seed, monkeypatch
):
    monkeypatch.setattr(deferrals, "BACKOFF", Backoff(3_600, 3_600))
    monkeypatch.setattr(leases, "OUTAGE_S", 0.05)
    rng, runs = random.Random(seed), []

    async def scenario(setting):
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            clients = [await enter(connect(rng.choice(setting.urls))) for _ in range(3)]
            new, *old = [Worker(one, concurrency=2) for one in clients]
            task, queue = new.task("new")(lambda name: runs.append(name)), clients[0].queue("tasks")
            await queue.create(
                **[{}, {"partitions": 3}, {"max_in_flight": 1}, {"fair": True}][seed % 4]
            )
            for worker in old:
                await enter(running(worker))
            await task.with_options(delay=3_600).send("delayed")
            await queue.send({"task": "absent"})
            await task.send("0")
            await counts(queue, delayed=3)
            # Without further sends, only the failover can make the next leader offer the task.
            total, starts_after = (1, 6) if seed < 4 else (7, rng.randint(1, 6))
            for step in range(1, 7):
                sends = [task.send(str(step))] if step < total else []
                await asyncio.gather(inject_fault(setting.world, rng), *sends)
                if step == starts_after:
                    await enter(running(new))
            await counts(queue, acked=total, delayed=2, dead=0)
            assert sorted(runs) == list(map(str, range(total)))

    run_with_queue_servers(scenario)


def test_managed_setting__has_its_managers_value_on_every_replica(seed):
    rng, managed = random.Random(seed), {"by": "resource", "settings": ["max_length"]}

    async def scenario(setting):
        world = setting.world

        async def request(method, **fields):
            url = f"{rng.choice(setting.urls)}/v1/queues/jobs"
            async with setting.http.request(method, url, json=fields) as response:
                assert response.ok or response.status in (503, 504), await response.text()
                return response.ok

        def stored():
            replicas = [world.groups[one].machines.values() for one in world.queue_groups()]
            queues = [machine.queue("jobs") for group in replicas for machine in group]
            queues.append(world.groups[META_GROUP].machines["lock-1"].queues["jobs"])
            return [one.settings for one in queues if one is not None]

        assert await request("PUT", max_length=100, managed=managed)
        for step in range(1, 7):
            requests = [
                request("PATCH", max_length=100 + step, managed=managed),
                request("PATCH", max_length=step, max_deliveries=step),
                request("PUT", **rng.choice([{}, {"max_length": step}])),
            ]
            await asyncio.gather(inject_fault(world, rng), *rng.sample(requests, 3))
            assert all(one.managed and (one.max_length or 0) >= 100 for one in stored())
        await until(lambda: request("PATCH", max_length=200, managed=managed))
        await until(lambda: request("PATCH", max_length=1, max_deliveries=9))
        await until(
            lambda: {(one.max_length, one.max_deliveries) for one in stored()} == {(200, 9)}
        )

    run_with_queue_servers(scenario)
