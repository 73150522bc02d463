"""A queue's name is not used again while a partition can accept messages for the deleted queue."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dss.base.errors import Indeterminate, NotFound, Unavailable
from dss.base.ids import META_GROUP, partition_group
from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.metadata.commands import ChangeQueue, DeleteQueue
from dss.server.core.queues.commands import Managed, Message, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.services.metadata import view
from helpers.in_process.queue_services import World
from helpers.waiting import run, until

PLAIN = QueueSettings()
DECLARED = QueueSettings(managed=Managed("a DSSQueue", (), enforced=True))


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(view, "CATCH_UP_S", 0.02)


def with_queue(scenario, settings=PLAIN, **options):
    """Run `scenario` with the world, the services of queue-1 and queue-2, and the queue `jobs`."""

    async def whole():
        world = World(**options)
        current, stale, _ = await world.start()
        try:
            entry, _ = await current.put("jobs", settings)
            await stale.get("jobs")
            await scenario(world, current, stale, entry)
        finally:
            await world.stop()

    run(whole())


@asynccontextmanager
async def missed_by(world, stale, partition):
    """Keep the block's changes from `stale` and `partition`, which that node then leads."""
    stale._view.adopt = lambda state: None
    world.lead(partition_group(partition), None)
    yield
    world.lead(partition_group(partition), "queue-2")
    await asyncio.sleep(0)


async def catch_up(current, stale):
    del stale._view.adopt
    stale._view.adopt(current._view.state)
    entry = await current.get("jobs")
    machines = current.partitions.machines.values()
    await until(lambda: all(one.has_queue("jobs", entry.incarnation) for one in machines))


async def is_accepted(service, count=1):
    outcomes = await service.send("jobs", [Message(b"1")] * count)
    return any(outcome.status < 400 for outcome in outcomes)


async def try_create(service):
    try:
        await service.put("jobs", PLAIN)
    except Unavailable:
        return False
    return True


async def delete(service, entry):
    await service.delete(entry.name)


async def expire(service, entry):
    await service._registry.expire(entry)


def pending_drops(world):
    return world.groups[META_GROUP].machines["lock-1"].pending_drops


@pytest.mark.parametrize("remove", [delete, expire])
@pytest.mark.parametrize("count", [1, 3])
def test_partition_missed_the_deletion__no_send_is_lost_after_the_creation(remove, count):
    async def scenario(world, current, stale, entry):
        async with missed_by(world, stale, entry.layout[0]):
            await remove(current, entry)
            is_created = await try_create(current)
        assert is_created or await try_create(current)
        was_accepted = await is_accepted(stale, count)
        await catch_up(current, stale)
        assert len(await current.receive("jobs", 10, 0, None)) == count * was_accepted
        assert await is_accepted(stale)

    with_queue(scenario)


def test_partition_missed_the_deletion_of_a_dead_letter_queue__no_letter_is_lost():
    async def scenario(world, current, stale, entry):
        source, _ = await current.put("source", QueueSettings(dead_letter_queue="jobs"))
        assert source.layout != entry.layout
        await stale.send("source", [Message(b"1")])
        [leased] = await stale.receive("source", 1, 0, None)
        async with missed_by(world, stale, source.layout[0]):
            await current.delete("jobs")
            is_created = await try_create(current)
        assert is_created or await try_create(current)
        await stale.settlements.reject("source", [receipt_of(leased)], "failed")
        await catch_up(current, stale)
        assert len(await current.receive("jobs", 10, 0, None)) == 1

    with_queue(scenario)


def receipt_of(leased):
    return receipt(leased.partition, leased.delivered.sequence, leased.delivered.receipt_number)


def test_partition_has_no_leader__only_the_name_that_it_has_not_dropped_is_refused():
    async def scenario(world, current, stale, entry):
        await current.put("dropped", PLAIN)
        await current.delete("dropped")
        [partition] = entry.layout
        async with missed_by(world, stale, partition):
            await current.delete("jobs")
            with pytest.raises(Unavailable, match=f"partition {partition} has not confirmed"):
                await current.put("jobs", PLAIN)
            with pytest.raises(NotFound):
                await current.get("jobs")
            for name in ("fresh", "dropped"):
                assert (await current.put(name, PLAIN))[1]
        assert (await current.put("jobs", PLAIN))[1]
        assert not pending_drops(world)

    with_queue(scenario)


def test_partition_missed_the_deletion_of_a_declared_queue__indeterminate_until_it_confirms():
    async def scenario(world, current, stale, entry):
        async with missed_by(world, stale, entry.layout[0]):
            with pytest.raises(Indeterminate, match="has not confirmed"):
                await current.delete("jobs")
        await current.delete("jobs")
        assert not await is_accepted(stale)
        await catch_up(current, stale)
        assert await is_accepted(stale)

    with_queue(scenario, DECLARED)


def test_node_crashed_before_it_dropped_the_queue__the_creation_drops_it():
    async def scenario(world, current, stale, entry):
        async with missed_by(world, stale, entry.layout[0]):
            await current._view.propose(DeleteQueue("jobs"))
        assert await is_accepted(stale)
        await current.put("jobs", PLAIN)
        assert not await is_accepted(stale)

    with_queue(scenario)


def test_queue_node_of_the_previous_release__cannot_reuse_a_reserved_name():
    async def scenario(world, current, stale, entry):
        await current._view.propose(DeleteQueue("jobs"))
        status, _ = await current._view.propose(ChangeQueue("jobs"))
        assert status == 503
        assert (await current.put("jobs", PLAIN))[1]
        assert not pending_drops(world)

    with_queue(scenario)


def test_lock_nodes_at_the_previous_level__a_name_can_be_reused():
    async def scenario(world, current, stale, entry):
        await current.delete("jobs")
        assert not pending_drops(world)
        assert (await current.put("jobs", PLAIN))[1]

    with_queue(scenario, level=SERVED_LEVEL_MIN)
