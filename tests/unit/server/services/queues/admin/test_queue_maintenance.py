"""Dropping dead letters and deleting unused queues, also while queue nodes are down."""

import asyncio

import pytest

from dss.base.errors import Unavailable
from dss.base.ids import partition_group
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.services.queues.admin import maintenance
from helpers.in_process.queue_services import World
from helpers.waiting import run, until


@pytest.fixture(autouse=True)
def _frequent_trimming(monkeypatch):
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.01)
    monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 3_600.0)


def run_in_world(scenario, queues=3):
    async def whole():
        world = World(queues=queues)
        services = await world.start(queues=queues)
        try:
            await scenario(world, services)
        finally:
            await world.stop()

    run(whole())


def take_down(world, *nodes):
    """Disconnect `nodes`, and elect a leader in each partition that still has a quorum."""
    for node in nodes:
        world.link(node, up=False)
    for number in world.queue_groups():
        left = sorted(set(world.groups[number].machines) - set(nodes))
        world.lead(number, left[0] if len(left) > 1 else None)


def pass_a_minute(services):
    for each in (service._maintenance for service in services):
        each._started_s -= 61
        each._used = {name: (version, at - 61) for name, (version, at) in each._used.items()}
        each._seen_s = {node: at - 61 for node, at in each._seen_s.items()}


async def after_expiry(service):
    await service._maintenance._expire()
    return [entry.name for entry in await service.list_queues()]


@pytest.mark.parametrize("queues", [3, 5])
def test_minority_is_down__excess_dead_letters_are_dropped(queues):
    async def scenario(world, services):
        service = services[0]
        await service.put("jobs", QueueSettings(partitions=8))
        await service.send("jobs", [Message(b"x", key=str(n)) for n in range(40)])
        while leased := await service.receive("jobs", 40, 0, None):
            ids = [(t.partition, t.delivered.sequence, t.delivered.receipt_number) for t in leased]
            await service.settlements.reject("jobs", [receipt(*each) for each in ids], "")

        def dead():
            groups = [world.groups[number] for number in world.queue_groups()]
            return sum(one.machines[one.leader].dead("jobs") for one in groups if one.leader)

        # With five nodes, partition 0 loses its quorum.
        take_down(world, *sorted(world.groups[partition_group(0)].machines)[-(queues // 2) :])
        assert dead() > 2
        changed = asyncio.create_task(
            service.change("jobs", QueueSettings(max_dead_letters=2), ("max_dead_letters",))
        )
        await until(lambda: dead() == 2)
        changed.cancel()

    run_in_world(scenario, queues)


def test_node_is_down__an_unused_queue_expires_counted_from_the_outage():
    async def scenario(world, services):
        for name in ("idle", "used"):
            await services[0].put(name, QueueSettings(expires_ms=60_000))
        pass_a_minute(services)
        take_down(world, "queue-3")
        assert await after_expiry(services[0]) == ["idle", "used"]
        pass_a_minute(services)
        await services[1].receive("used", 1, 0, None)
        assert await after_expiry(services[0]) == ["used"]

    run_in_world(scenario)


@pytest.mark.parametrize("doubt", ["linked to a peer", "leads a partition", "older peer"])
def test_unreachable_node_may_still_serve__no_queue_expires(doubt):
    async def scenario(world, services):
        await services[0].put("jobs", QueueSettings(expires_ms=60_000))
        take_down(world, "queue-3")
        transport = world.nodes["queue-2"].transport
        if doubt == "linked to a peer":
            transport.peer = lambda node: world.nodes[node].peer
        elif doubt == "leads a partition":
            world.lead(partition_group(5), "queue-3")
        else:
            del transport.calls[maintenance.CONTACTS.name]
        pass_a_minute(services)
        assert await after_expiry(services[0]) == ["jobs"]

    run_in_world(scenario)


DIRECT = "celery/worker@host.dq2"


@pytest.mark.parametrize("queues", [3, 5])
def test_direct_queue_of_a_celery_worker__is_deleted_only_if_empty_and_unused(queues):
    async def scenario(world, services):
        kept = ["a@delayed.dq2", "a@paused.dq2", "a@ready.dq2", "a@used.dq2", "other"]
        for name in (DIRECT, *kept):
            await services[0].put(name, QueueSettings(paused="paused" in name))
        await services[1].send("a@ready.dq2", [Message(b"x")])
        await services[1].send("a@delayed.dq2", [Message(b"x", delay_ms=3_600_000)])
        assert DIRECT in await after_expiry(services[0])
        pass_a_minute(services)
        await services[2].receive("a@used.dq2", 1, 0, None)
        assert await after_expiry(services[0]) == kept
        await services[1].put(DIRECT, QueueSettings())
        for name in (DIRECT, *kept):
            assert (await services[1].send(name, [Message(b"x")]))[0].status < 300

    run_in_world(scenario, queues)


@pytest.mark.parametrize("step", ["_fence_all", "_expire_one"])
@pytest.mark.parametrize("node", [0, 1])
def test_send_during_the_deletion_of_a_direct_queue__is_kept_or_refused(step, node):
    async def scenario(world, services):
        await services[0].put(DIRECT, QueueSettings())
        pass_a_minute(services)
        original, outcomes = getattr(services[0]._maintenance, step), []

        async def after_a_send(*args):
            try:
                await services[node].send(DIRECT, [Message(b"x")])
                outcomes.append("sent")
            except Unavailable:
                outcomes.append("refused")
            return await original(*args)

        setattr(services[0]._maintenance, step, after_a_send)
        expected = ([DIRECT], ["sent"]) if step == "_fence_all" else ([], ["refused"])
        assert (await after_expiry(services[0]), outcomes) == expected

    run_in_world(scenario)


def test_peer_without_fences__the_direct_queue_stays():
    async def scenario(world, services):
        await services[0].put(DIRECT, QueueSettings())
        del world.nodes["queue-2"].transport.calls[maintenance.FENCE.name]
        pass_a_minute(services)
        assert await after_expiry(services[0]) == [DIRECT]

    run_in_world(scenario)
