"""The lists of workers and tasks, the reasons why messages wait, and cancellations."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import pytest

from dss.client import Worker, connect, report_progress
from dss.client.queues import heartbeat
from dss.client.worker.attempts import current_attempt
from dss.server.api.common.auth import Guard
from dss.server.services.queues.admin import finished
from dss.server.services.queues.receive import consumers, workers
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.inputs.token_specs import bearer_of, secret_of, token_spec
from helpers.waiting import until

pytestmark = pytest.mark.slow

BEAT = {"worker": "w", "framework": "worker", "slots": 1}
DELIVERY = {"id": "0-1", "deliveries": 1}
BUSY = BEAT | {"used": 1, "running": [DELIVERY | {"running_ms": 5, "name": "export"}]}
COUNT = {"name": "export", "outcome": "succeeded", "count": 1, "total_ms": 10, "max_ms": 10}


@pytest.fixture(autouse=True)
def fast_heartbeats(monkeypatch):
    monkeypatch.setattr(heartbeat, "INTERVAL_S", 0.02)


def with_queue(scenario, **options):
    async def connected(setting):
        setting.http.headers.update(bearer_of("all"))
        async with connect(",".join(setting.urls), token=secret_of("all")) as client:
            await client.queue("jobs").create()
            await scenario(setting, client, client.queue("jobs"))

    guard = Guard([token_spec("all"), token_spec("team", "team")])
    run_with_queue_servers(connected, guard, **options)


async def listed(setting, what, field="items", token="all"):
    url = f"{setting.urls[2]}/v1/queues:{what}"
    async with setting.http.get(url, headers=bearer_of(token)) as response:
        return (await response.json())[field]


async def waits_for(setting, *reasons):
    async def matches():
        items = (await setting.get("jobs/messages"))[1]["items"]
        return tuple(one.get("waiting", {}).get("reason") for one in items) == reasons

    await until(matches, 10)


async def interrupt(setting, delivery):
    url = f"{setting.urls[1]}/v1/queues/jobs/interrupt"
    async with setting.http.post(url, json=delivery) as response:
        return "interrupted" if response.ok else (await response.json())["code"]


@asynccontextmanager
async def working(client, **options):
    """Run a worker whose task `hang` waits until it is cancelled."""
    worker = Worker(client, queue="jobs", grace=0, **options)

    @worker.task("hang", pause=0)
    async def hang(fails_first=False):
        assert not fails_first or current_attempt.get().message.tries > 1
        await asyncio.Event().wait()

    running = asyncio.create_task(worker.run(signals=False))
    try:
        yield hang
    finally:
        worker.stop()
        await running


@pytest.mark.parametrize("reports", [True, False])
def test_worker_that_is_busy_with_another_queue__is_never_reported_missing(monkeypatch, reports):
    monkeypatch.setattr(consumers, "IDLE_S", 0)
    if not reports:
        monkeypatch.setattr("dss.base.client_identity.HEARTBEATS_MARK", "")
        monkeypatch.setattr(heartbeat.Heartbeats, "start", lambda *_: None)

    async def scenario(setting, client, queue):
        async with working(client, queues=["jobs", "other"], concurrency=1) as hang:
            await until(partial(listed, setting, "workers?queue=jobs"))
            await hang.with_options(queue="other").send()
            await asyncio.sleep(0.5)
            await hang.send()
            await waits_for(setting, "no_free_slot" if reports else "queued")
            assert (await setting.get("jobs/consumers"))[1]["total"] == 1
            (one,) = await listed(setting, "workers")
            assert (one["queues"], one["used"]) == (["jobs", "other"], 1 if reports else None)
        if reports:
            await client.queue("empty").create()
            assert not [one async for one in client.queue("empty").consume(idle=0)]
            assert not await listed(setting, "workers")
            await waits_for(setting, "no_worker")

    with_queue(scenario)


def test_tasks_that_the_worker_cannot_run__say_why(monkeypatch):
    monkeypatch.setattr(consumers, "IDLE_S", 0)

    async def scenario(setting, client, queue):
        await queue.send_many([{"task": "absent"}, {"task": "hang", "args": [1, 2]}])
        async with working(client):
            await waits_for(setting, "unknown_task", "wrong_arguments")
        await waits_for(setting, "no_worker", "no_worker")
        unknown, _ = (await setting.get("jobs/messages"))[1]["items"]
        assert unknown["release_reason"] == "unknown task 'absent'"

    with_queue(scenario)


def test_promotion__ends_delays_and_retries_but_keeps_pauses_and_order():
    async def scenario(setting, client, queue):
        await queue.delete()
        await queue.create(ordered=True)
        ids = [await queue.send(0, key="a")]
        await queue.nack(*await queue.receive(), delay=600)
        ids += [await queue.send(1, key=key, delay=600) for key in "bb"]
        await waits_for(setting, "retry", "delay", "behind")
        await queue.pause()
        assert await setting.post("jobs/promote", {"ids": 2 * ids}) == (200, {"count": 2})
        await waits_for(setting, "paused", "paused", "behind")
        await queue.resume()
        assert [one.id for one in await queue.receive(3)] == ids[:2]
        assert await setting.post("jobs/promote", {"ids": ids}) == (200, {"count": 0})

    with_queue(scenario)


def test_interruption__hits_only_the_named_attempt():
    async def scenario(setting, client, queue):
        async with working(client) as hang:
            target, other = [(await hang.status(await hang.send(one))).id for one in (True, False)]
            await asyncio.sleep(0.3)
            assert await interrupt(setting, {"id": target, "deliveries": 1}) == "not_running"
            assert await interrupt(setting, {"id": target, "deliveries": 2}) == "interrupted"
            await waits_for(setting, None)
            await asyncio.sleep(0.1)
            assert [one["id"] for one in await listed(setting, "running")] == [other]
            recent = await listed(setting, "finished", "recent")
            assert [one["outcome"] for one in recent] == ["cancelled", "retried"]

    with_queue(scenario)


def test_attempt_that_has_lost_its_lease__is_not_interrupted(monkeypatch):
    async def scenario(setting, client, queue):
        async with working(client) as hang:
            delivery = {"id": (await hang.status(await hang.send())).id, "deliveries": 1}
            await until(partial(listed, setting, "running"))
            monkeypatch.setattr(heartbeat.Leases, "is_certainly_leased", lambda *_: False)
            await asyncio.sleep(0.1)
            assert await interrupt(setting, delivery) == "uninterruptible"

    with_queue(scenario)


def test_attempt_that_ends_during_its_cancellation__is_not_reported_as_cancelled():
    async def scenario(setting, client, queue):
        async def is_requested():
            return (await setting.post("jobs/heartbeat", BUSY))[1]["interrupt"] == [DELIVERY]

        await is_requested()
        request = asyncio.create_task(interrupt(setting, DELIVERY))
        await until(is_requested)
        retry = BUSY | {"running": [BUSY["running"][0] | {"deliveries": 2}]}
        assert (await setting.post("jobs/heartbeat", retry))[1]["interrupt"] == []
        assert await request == "not_running"

    with_queue(scenario)


def test_worker_that_moves_between_nodes__has_its_newest_state_and_writes_no_entry():
    async def scenario(setting, client, queue):
        await asyncio.sleep(0.2)
        entries = setting.entries()
        for node, beat, used in (
            (1, BUSY, [1]),
            (2, BEAT, [0]),
            (3, BEAT | {"state": "ended"}, []),
        ):
            await asyncio.sleep(0.01)
            counts = [COUNT | {"total_ms": 10 * node, "max_ms": 10 * node}]
            await setting.post("jobs/heartbeat", beat | {"counts": counts}, node)
            assert [one["used"] for one in await listed(setting, "workers")] == used
        (totals,) = await listed(setting, "finished", "totals")
        assert (totals["succeeded"], totals["mean_ms"], totals["max_ms"]) == (3, 20, 30)
        assert setting.entries() == entries

    with_queue(scenario)


def test_scoped_token__sees_nothing_of_a_workers_other_queues():
    async def scenario(setting, client, queue):
        await client.queue("team").create()
        await setting.post("jobs/heartbeat", BUSY | {"counts": [COUNT]})
        await setting.post("team/heartbeat", BEAT)
        (one,) = await listed(setting, "workers", token="team")
        assert one["queues"] == ["team"]
        for listing in (("running", "items"), ("finished", "totals")):
            assert await listed(setting, *listing)
            assert not await listed(setting, *listing, token="team")

    with_queue(scenario)


def test_flood_of_workers_and_task_names__is_bounded(monkeypatch):
    monkeypatch.setattr(workers, "CONSUMERS_MAX", 4)
    monkeypatch.setattr(workers, "HEARTBEATS_BYTES_MAX", 100)
    monkeypatch.setattr(finished, "TASK_TOTALS_MAX", 3)

    async def scenario(setting, client, queue):
        for name in "abcdefgh":
            beat = BUSY | {"worker": name, "counts": [COUNT | {"name": name}]}
            await setting.post("jobs/heartbeat", beat)
        assert [len(await listed(setting, one)) for one in ("workers", "running")] == [4, 2]
        assert len(await listed(setting, "finished", "totals")) == 3
        too_long = BUSY | {"running": 251 * BUSY["running"]}
        assert (await setting.post("jobs/heartbeat", too_long))[0] == 422

    with_queue(scenario)


@pytest.mark.parametrize("memory_bytes", [workers.HEARTBEATS_BYTES_MAX, 4_000])
def test_more_tasks_than_one_heartbeat_lists__each_has_progress_and_can_be_cancelled(
    monkeypatch, memory_bytes
):
    monkeypatch.setattr(heartbeat, "HEARTBEAT_ITEMS_MAX", 10)
    monkeypatch.setattr(workers, "HEARTBEATS_BYTES_MAX", memory_bytes)

    async def scenario(setting, client, queue):
        worker = Worker(client, queue="jobs", grace=0, concurrency=35)
        started, interrupted = [], []

        @worker.task("call")
        async def call():
            started.append(worker.task_id)
            report_progress(worker.task_id)
            try:
                await asyncio.Event().wait()
            finally:
                interrupted.append(worker.task_id)

        async def has_progress(task_id):
            return (await call.status(task_id)).progress == task_id

        async def lists(count):
            return await listed(setting, "running", "total") == count

        sent = [await call.send() for _ in range(35)]
        running = asyncio.create_task(worker.run(signals=False))
        await until(lambda: sorted(started) == sorted(sent))
        chosen = [started[-1], started[15], started[0]]
        for task_id in chosen:
            await until(partial(has_progress, task_id))
            assert (await call.cancel(task_id)).state == "cancelled"
        assert interrupted == chosen
        for task_id in started[1:7]:  # The heartbeat loses its last part.
            await call.cancel(task_id)
        if memory_bytes > 4_000:
            await until(partial(lists, 26))
        worker.stop()
        await running

    with_queue(scenario)


def test_idle_worker__causes_no_stream_of_heartbeats(monkeypatch, caplog):
    call, calls = heartbeat.Heartbeats._call, []
    monkeypatch.setattr(heartbeat.Heartbeats, "_call", lambda *args: calls.append(1) or call(*args))

    async def scenario(setting, client, queue):
        async with working(client):
            await asyncio.sleep(0.5)
            assert len(calls) <= 2
            assert not [one for one in caplog.records if one.levelname in ("WARNING", "ERROR")]

    with_queue(scenario)
