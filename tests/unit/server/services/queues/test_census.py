"""The totals over a node's replicas always equal those of a full scan."""

import asyncio
from unittest import mock

from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.core.queues.machine import QueueMachine
from helpers.in_process.queue_services import World
from helpers.waiting import run


def check(service):
    census = service.capacity._census
    census.update()
    machines = census._partitions.all_machines()
    assert census.overhead_bytes == sum(machine.overhead_bytes for machine in machines)
    assert set(census.filled) == {machine for machine in machines if not machine.is_empty}
    return census


def test_queue_is_created_filled_and_deleted__the_totals_follow_and_idle_replicas_are_not_read():
    async def scenario():
        world = World(queues=1)
        [service] = await world.start(queues=1)
        try:
            before = check(service).overhead_bytes
            await service.put("jobs", QueueSettings())
            assert check(service).overhead_bytes > before
            await service.send("jobs", [Message(b"1")])
            [filled] = check(service).filled
            await asyncio.sleep(1.5)
            assert check(service).take_used() == [filled]
            await service.delete("jobs")
            await asyncio.sleep(0.1)
            assert not check(service).filled
            await asyncio.sleep(1.5)
            with mock.patch.object(QueueMachine, "is_empty", mock.PropertyMock()) as is_empty:
                assert service.capacity._census.take_used() == []
            assert not is_empty.called
            replicas = service.capacity._census._partitions
            replicas.machines[0] = replicas.new_machine(0)
            check(service)
        finally:
            await world.stop()

    run(scenario())
