"""A queue's own partitions: placement, delivery order, dead letters and limits."""

import asyncio
from collections import Counter

import pytest

from dss.base.errors import DssError
from dss.base.ids import META_GROUP, partition_group
from dss.base.slots import point
from dss.server.core.metadata.commands import Origin, PutQueue
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import Message, MessageWithOptions, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.services.queues.admin import maintenance
from dss.server.services.queues.admin.peek import PeekRequest
from dss.server.services.queues.receive import balancing
from dss.server.services.queues.replicas.partitions import LEADER_CLOCK_EVERY_S
from helpers.in_process.queue_services import World
from helpers.waiting import run, until

OLDER_S = 2 * balancing.AGE_TOLERANCE_MS / 1_000


def run_in_world(scenario, queues=3, **settings):
    async def whole():
        world = World(queues=queues, **settings)
        services = await world.start(queues=queues)
        try:
            await scenario(world, services)
        finally:
            await world.stop()

    run(whole())


def message(number, key=None):
    return Message(str(number).encode(), key=key)


async def receive(service, queue, count=1):
    return [int(one.delivered.body) for one in await service.receive(queue, count, 0, None)]


async def reject_next(service, queue):
    (one,) = await service.receive(queue, 1, 0, None)
    text = receipt(one.partition, one.delivered.sequence, one.delivered.receipt_number)
    assert (await service.settlements.reject(queue, [text], ""))[0].status == 200


async def create_with_old_layout(world, service, name):
    world.apply(META_GROUP, [PutQueue(name)])
    return await service.get(name)


async def error_code(work):
    with pytest.raises(DssError) as caught:
        await work
    return caught.value.code


def test_new_queue__is_fifo_for_all_kinds_of_messages_through_all_nodes():
    async def scenario(world, services):
        entry, _ = await services[0].put("jobs", QueueSettings())
        assert entry.settings.partitions == len(entry.layout) == 1
        for first in range(0, 90, 3):
            batch = [
                message(first),
                message(first + 1, key=f"user-{first}"),
                MessageWithOptions(message(first + 2), dedup_id=f"id-{first}"),
            ]
            await services[first // 3 % 3].send("jobs", batch)
        received = [await receive(services[turn % 3], "jobs", 2) for turn in range(45)]
        assert [number for some in received for number in some] == list(range(90))

    run_in_world(scenario)


def test_similar_names__spread_evenly_over_leaders_and_partitions():
    async def scenario(world, services):
        table, used = world.nodes["queue-1"].view.table, []
        for number in range(6):
            used += (await services[0].put(f"jobs-{number}", QueueSettings()))[0].layout
            leaders = Counter(table[partition].nodes[0] for partition in used)
            assert len(leaders) == min(3, len(used))
        assert list(leaders.values()) == [2, 2, 2]
        assert len(set(used)) == 6
        wide, _ = await services[0].put("wide", QueueSettings(partitions=3))
        assert len({table[partition].nodes[0] for partition in wide.layout}) == 3

    run_in_world(scenario)


def test_partitions_setting__is_fixed_and_survives_old_clients_and_a_restore():
    async def scenario(world, services):
        one = services[0]
        entry, _ = await one.put("jobs", QueueSettings(partitions=3))
        world.apply(META_GROUP, [PutQueue("jobs", QueueSettings(max_deliveries=2))])
        await one.put("jobs", QueueSettings(), ())
        await one.change("jobs", QueueSettings(), ("partitions",))
        assert await error_code(one.put("jobs", QueueSettings(partitions=2))) == "partitions_fixed"
        assert await error_code(one.put("wide", QueueSettings(partitions=9))) == "invalid"
        restored = MetaMachine()
        restored.restore(world.groups[META_GROUP].machines["lock-1"].snapshot())
        restored.reset_for_restore(Origin("backup", 1))
        assert restored.queues["jobs"].layout == entry.layout
        assert restored.queues["jobs"].settings.partitions == 3

    run_in_world(scenario)


def test_old_queue__keeps_all_partitions_and_its_hash():
    async def scenario(world, services):
        one = services[0]
        await create_with_old_layout(world, one, "jobs")
        await one.put("jobs", QueueSettings(max_deliveries=3), ())
        entry, _ = await one.change("jobs", QueueSettings(partitions=8), ("partitions",))
        assert (entry.layout, entry.settings.partitions) == ((), None)
        outcomes = await one.send("jobs", [message(n, key=str(n)) for n in range(20)])
        expected = [point(f"jobs\0{n}".encode()) % 8 for n in range(20)]
        assert [outcome.body[0] for outcome in outcomes] == expected

    run_in_world(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("queues", [3, 5])
def test_several_partitions__a_steady_flow_of_new_messages_does_not_starve_old_ones(
    queues, monkeypatch
):
    monkeypatch.setattr(balancing, "AGE_TOLERANCE_MS", 10)
    monkeypatch.setattr(balancing, "PROBE_INTERVAL_S", 0.0)

    async def scenario(world, services):
        one = services[0]
        await create_with_old_layout(world, one, "jobs")
        await one.send("jobs", [message(n, key=f"user-{n}") for n in range(100)])
        await asyncio.sleep(OLDER_S)
        received = []
        for number in range(100, 200 if queues == 3 else 300):  # A probe may find nothing.
            await one.send("jobs", [message(number)])
            received += await receive(one, "jobs")
        assert set(range(100)) <= set(received)

    run_in_world(scenario, queues=queues)


def test_idle_follower_whose_clock_stands_still__its_messages_still_age():
    async def scenario(world, services):
        one = services[0]
        await one.put("jobs", QueueSettings(partitions=3))
        await services[1].send("jobs", [message(1)])
        consensus, sent_ms = world.nodes["queue-1"].consensus, world.now_ms()
        consensus.log_ms = lambda group: world.now_ms() if consensus.is_leader(group) else sent_ms
        await asyncio.sleep(OLDER_S)
        await one.send("jobs", [message(2)])
        assert await receive(one, "jobs") == [1]

    run_in_world(scenario)


def test_leader_of_an_idle_partition_steps_down__it_keeps_the_partitions_clock():
    async def scenario(world, services):
        entry, _ = await services[0].put("jobs", QueueSettings())
        [partition] = entry.layout
        name = services[0].partitions.leader(partition)
        leader = world.nodes[name]
        leader.consensus.log_ms = lambda group: world.now_ms() + 60_000
        await asyncio.sleep(LEADER_CLOCK_EVERY_S)
        await leader.queues.send("jobs", [message(1)])
        world.lead(partition_group(partition), "queue-2" if name == "queue-1" else "queue-1")
        leader.consensus.log_ms = lambda group: 0
        await asyncio.sleep(0.5)
        assert partition not in leader.queues.partitions.led
        assert abs(leader.queues.partitions.log_ms(partition) - world.now_ms() - 60_000) < 100

    run_in_world(scenario)


def test_dead_letters_from_other_partitions__are_found_oldest_first():
    async def scenario(world, services):
        one = services[0]
        await one.put("dead", QueueSettings())
        for number in range(3):
            await one.put(f"jobs-{number}", QueueSettings(dead_letter_queue="dead"))
        for number in range(3):
            await one.send(f"jobs-{number}", [message(number)])
            await reject_next(one, f"jobs-{number}")
            await asyncio.sleep(OLDER_S)
        await one.send("dead", [message(3)])
        assert (await one.stats(["dead"]))["dead"]["ready"] == 4
        assert [int(item.body) for item in (await one.peek(PeekRequest("dead", 9)))[0]] == [
            0,
            1,
            2,
            3,
        ]
        assert [await receive(one, "dead") for _ in range(2)] == [[0], [1]]
        assert await one.management.purge("dead") == 2

    run_in_world(scenario)


@pytest.mark.parametrize("limit", [{"max_length": 3}, {"max_bytes": 3}])
def test_queue_limit__is_exact_on_nodes_with_and_without_a_replica(limit):
    async def scenario(world, services):
        for number, service in enumerate(services):
            name = f"round-{number}"
            await service.put("jobs", QueueSettings(**limit))
            for each in range(3):
                item = MessageWithOptions(message(each), dedup_id=f"{name}-{each}")
                assert (await service.send("jobs", [item]))[0].status == 200
            assert (await service.send("jobs", [item]))[0].duplicate
            with pytest.raises(DssError, match="3 ready"):
                await service.send("jobs", [message(4)])
            await service.management.purge("jobs")

    run_in_world(scenario, queues=5)


def test_max_dead_letters__is_enforced_by_a_node_without_a_replica(monkeypatch):
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.01)

    async def scenario(world, services):
        keeper = next(service for service in services if 0 in service.partitions.led)
        for number in range(8):
            entry, _ = await keeper.put(f"jobs-{number}", QueueSettings(max_dead_letters=1))
            if entry.layout[0] not in keeper.partitions.machines:
                break
        assert entry.layout[0] not in keeper.partitions.machines
        for number in range(3):
            await keeper.send(entry.name, [message(number)])
            await reject_next(keeper, entry.name)

        async def has_one():
            return (await keeper.stats([entry.name]))[entry.name]["dead"] == 1

        await until(has_one)

    run_in_world(scenario, queues=5)


def test_send_with_options__shares_its_log_write_with_a_waiting_receive():
    async def scenario(world, services):
        entry, _ = await services[0].put("jobs", QueueSettings())
        leader = world.nodes[services[0].partitions.leader(entry.layout[0])]
        waiting = asyncio.create_task(leader.queues.receive("jobs", 1, 30_000, None))
        await until(lambda: leader.queues.polls.waiting == 1)
        call, proposed, released = leader.consensus.call, [], asyncio.Event()

        async def later(group, command, on_result):
            proposed.append(type(command).__name__)
            await released.wait()
            return await call(group, command, on_result)

        leader.consensus.call = later
        item = MessageWithOptions(message(1), dedup_id="a")
        sending = asyncio.create_task(leader.queues.send("jobs", [item]))
        await until(lambda: sorted(proposed) == ["Receive", "SendWithOptions"])
        released.set()
        assert (await sending)[0].status == 200
        assert len(await waiting) == 1

    run_in_world(scenario)
