"""The queue service reads the payloads that a partition has spilled to files."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from dss.base.errors import Unavailable
from dss.base.ids import partition_group
from dss.base.limits import MIB, RECEIVE_BYTES_MAX
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.services.queues.admin.peek import PeekRequest
from helpers.in_process.queue_services import World
from helpers.instant_timers import instant
from helpers.waiting import run, until

MESSAGES = [Message(b"%d" % n, n == 1, {"n": str(n)}, "k") for n in range(3)]
at_any_node = pytest.mark.parametrize("node", [0, 1], ids=["leader", "peer"])


def run_spilling(scenario, **settings):
    """Run the scenario with MESSAGES spilled in queue `jobs`. `queue-1` leads all partitions.

    The scenario's third argument is the spilled payloads of the messages' partition.
    """

    async def whole():
        world = World()
        world.spills = True
        services = await world.start()
        try:
            for group in world.queue_groups():
                world.lead(group, "queue-1")
            await services[0].put("failed", QueueSettings())
            await services[0].put("jobs", QueueSettings(**settings))
            partition, _ = (await services[0].send("jobs", MESSAGES))[0].body
            spilled = world.groups[partition_group(partition)].spilled
            assert list(spilled) == [1, 2, 3]
            await scenario(world, services, spilled)
        finally:
            await world.stop()

    run(whole())


def contents(items):
    """Return the messages in a receive result or a peek result, as they were sent."""
    found = (getattr(one, "delivered", one) for one in items)
    return [Message(one.body, one.base64, one.headers, one.key) for one in found]


def receipts(leased):
    return [receipt(t.partition, t.delivered.sequence, t.delivered.receipt_number) for t in leased]


def hold_reads(world):
    """Make the payload reads of `queue-1` wait. Return the events (started, released)."""
    consensus, started, released = (
        world.nodes["queue-1"].consensus,
        asyncio.Event(),
        asyncio.Event(),
    )
    read = consensus.read_payloads

    async def held(group, sequences):
        started.set()
        await released.wait()
        return await read(group, sequences)

    consensus.read_payloads = held
    return started, released


@at_any_node
def test_receive__returns_spilled_and_buffered_messages_in_order(node):
    async def scenario(world, services, spilled):
        world.spills = False
        await services[0].send("jobs", [Message(b"buffered", key="k")])
        leased = await services[node].receive("jobs", 9, 0, None)
        assert contents(leased) == [*MESSAGES, Message(b"buffered", key="k")]
        assert [(one.delivered.tries, one.delivered.token) for one in leased] == [
            (1, token) for token in (1, 2, 3, 4)
        ]
        assert {
            one.status for one in await services[node].settlements.ack("jobs", receipts(leased))
        } == {200}

    run_spilling(scenario)


@at_any_node
def test_receive_cancelled_during_the_read__releases_without_counting_an_attempt(node):
    async def scenario(world, services, spilled):
        started, released = hold_reads(world)
        receiving = asyncio.create_task(services[node].receive("jobs", 9, 0, None))
        await started.wait()
        receiving.cancel()
        await asyncio.sleep(0)
        released.set()
        leased = await services[0].receive("jobs", 9, 20_000, None)
        assert contents(leased) == MESSAGES
        assert {(one.delivered.deliveries, one.delivered.tries) for one in leased} == {(2, 1)}

    run_spilling(scenario, visibility_ms=600_000)


def test_peer_disconnects_during_the_read__its_messages_are_released():
    async def scenario(world, services, spilled):
        started, released = hold_reads(world)
        receiving = asyncio.create_task(services[1].receive("jobs", 9, 0, None))
        await started.wait()
        world.link("queue-2", up=False)
        released.set()
        assert await receiving == []
        assert contents(await services[0].receive("jobs", 9, 20_000, None)) == MESSAGES

    run_spilling(scenario, visibility_ms=600_000)


def test_read_fails__the_receive_fails_and_releases_its_messages():
    async def scenario(world, services, spilled):
        async def fail(group, sequences):
            raise Unavailable("queue-1 is stopping")

        world.nodes["queue-1"].consensus.read_payloads = fail
        with pytest.raises(Unavailable):
            await services[0].receive("jobs", 9, 0, None)
        await until(lambda: services[0].partitions.counts("jobs")["ready"] == 3)

    run_spilling(scenario, visibility_ms=600_000)


@at_any_node
def test_unreadable_payload__is_not_delivered_and_the_others_are(node):
    async def scenario(world, services, spilled):
        del spilled[2]
        assert contents(await services[node].receive("jobs", 9, 0, None)) == MESSAGES[::2]
        assert services[0].payloads.unreadable == 1

    run_spilling(scenario)


@at_any_node
def test_unreadable_payload_at_the_front__a_long_poll_gets_the_next_message(node):
    async def scenario(world, services, spilled):
        del spilled[1], spilled[2]
        assert contents(await services[node].receive("jobs", 1, 20_000, None)) == MESSAGES[2:]

    run_spilling(scenario, visibility_ms=600_000)


def test_unreadable_payload_in_an_ordered_queue__becomes_a_dead_letter_and_unblocks_its_key():
    async def scenario(world, services, spilled):
        del spilled[1]
        assert contents(await services[0].receive("jobs", 9, 20_000, 100)) == [MESSAGES[1]]
        [letter, *_], _ = await services[0].dead_letters(PeekRequest("jobs", 1, dead=True))
        assert (letter.sequence, letter.tries, letter.cause) == (1, 2, "expired")
        assert (letter.body, letter.headers) == (b"", {"dss-unreadable": "true"})

    run_spilling(scenario, ordered=True, max_deliveries=2)


@at_any_node
def test_peek__shows_spilled_payloads(node):
    async def scenario(world, services, spilled):
        assert contents((await services[node].peek(PeekRequest("jobs", 2)))[0]) == MESSAGES[:2]
        [newest] = (await services[node].peek(PeekRequest("jobs", 1, newest=True)))[0]
        assert contents([newest]) == MESSAGES[2:]

    run_spilling(scenario)


def test_peek_at_large_messages__reads_only_what_fits_into_the_response():
    async def scenario(world, services, spilled):
        await services[0].management.purge("jobs")
        for key in range(24):
            await services[0].send("jobs", [Message(bytes(MIB // 2), key=str(key))])
        consensus, sizes = world.nodes["queue-1"].consensus, []
        read = consensus.read_payloads

        async def measured(group, sequences):
            found = await read(group, sequences)
            sizes.extend(map(len, found.values()))
            return found

        consensus.read_payloads = measured
        assert len((await services[0].peek(PeekRequest("jobs", 100)))[0]) == len(sizes) == 15
        assert sum(sizes) <= RECEIVE_BYTES_MAX

    run_spilling(scenario)


@at_any_node
def test_dead_letters__are_paged_with_their_spilled_payloads(node):
    async def scenario(world, services, spilled):
        await services[0].settlements.reject(
            "jobs", receipts(await services[0].receive("jobs", 9, 0, None)), "r"
        )
        first, cursor = await services[node].dead_letters(PeekRequest("jobs", 2, dead=True))
        second, end = await services[node].dead_letters(
            PeekRequest("jobs", 2, dead=True, after=cursor)
        )
        assert (contents(first + second), end) == (MESSAGES, None)
        assert {(one.cause, one.reason) for one in first + second} == {("rejected", "r")}

    run_spilling(scenario)


@at_any_node
def test_dead_letter_queue__spilled_payloads_get_the_dead_letter_headers(node):
    async def scenario(world, services, spilled):
        await services[0].settlements.reject(
            "jobs", receipts(await services[0].receive("jobs", 1, 0, None)), "r"
        )
        headers = {
            "n": "0",
            "dss-dead-queue": "jobs",
            "dss-dead-cause": "rejected",
            "dss-dead-reason": "r",
            "dss-dead-tries": "1",
        }
        expected = [Message(b"0", False, headers, "k")]
        assert contents((await services[node].peek(PeekRequest("failed", 9)))[0]) == expected
        assert contents(await services[node].receive("failed", 9, 0, None)) == expected

    run_spilling(scenario, dead_letter_queue="failed")


async def fill_tenants(service, keys, size=0):
    messages = [Message(b"job %d" % n + b" " * size, key=str(n % keys)) for n in range(600)]
    await service.send("jobs", messages)
    return {one.body for one in (*MESSAGES, *messages)}


def record_reads(world):
    consensus, reads = world.nodes["queue-1"].consensus, []
    read = consensus.read_payloads
    consensus.read_payloads = lambda group, some: reads.append(some) or read(group, some)
    return reads


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("keys", [3, 40, 600])
def test_fair_backlog__is_read_ahead_in_few_reads(keys):
    async def scenario(world, services, spilled):
        bodies, reads = await fill_tenants(services[0], keys), record_reads(world)
        while leased := await services[0].receive("jobs", 2, 0, None):
            for one in leased:
                bodies.remove(one.delivered.body)
            await services[0].settlements.ack("jobs", receipts(leased))
        assert not bodies
        assert len(reads) < 60, "each of the 302 receives would otherwise read"
        assert sum(map(len, reads)) < 700

    run_spilling(scenario, fair=True)


@pytest.mark.slow
@pytest.mark.smoke
def test_fair_backlog_with_one_huge_message__only_the_others_are_read_ahead():
    async def scenario(world, services, spilled):
        await fill_tenants(services[0], 600)
        _, huge = (await services[0].send("jobs", [Message(bytes(MIB), key="huge")]))[0].body
        reads = record_reads(world)
        for _ in range(295):
            await services[0].receive("jobs", 2, 0, None)
        assert len(reads) < 60
        assert max(map(max, reads)) == huge - 1

    run_spilling(scenario, fair=True)


@pytest.mark.slow
@pytest.mark.smoke
def test_fair_backlog_of_large_messages__is_read_ahead_within_the_budget(monkeypatch):
    monkeypatch.setattr("dss.server.services.queues.read_ahead.FAIR_READ_AHEAD_BYTES", 20_000)

    async def scenario(world, services, spilled):
        await fill_tenants(services[0], 600, size=1_000)
        reads = record_reads(world)
        for _ in range(100):
            await services[0].receive("jobs", 2, 0, None)
        assert 200 < sum(map(len, reads)) <= 220

    run_spilling(scenario, fair=True)


@at_any_node
def test_many_receives_behind_a_slow_read__share_one_read(node):
    async def scenario(world, services, spilled):
        await services[0].send("jobs", [Message(b"%d" % n) for n in range(3, 40)])
        _, released = hold_reads(world)
        consensus = world.nodes["queue-1"].consensus
        reads = consensus.read_payloads = AsyncMock(wraps=consensus.read_payloads)
        receives = asyncio.gather(*(services[node].receive("jobs", 1, 0, None) for _ in range(40)))
        await until(lambda: services[0].partitions.counts("jobs")["leased"] == 40)
        for _ in range(10):
            await asyncio.sleep(0)
        released.set()
        assert sorted(int(one.delivered.body) for (one,) in await receives) == list(range(40))
        assert reads.call_count == 3

    run_spilling(scenario)


@pytest.mark.slow
@instant
async def test_leader_needs_seconds_for_a_read__its_peer_gets_the_messages_with_a_full_lease():
    world = World(partitions=1)
    world.spills = True
    leader, peer, _ = await world.start()
    try:
        world.lead(partition_group(0), "queue-1")
        await leader.put("jobs", QueueSettings())
        await leader.send("jobs", MESSAGES)
        world.loop.call_later(7, hold_reads(world)[1].set)
        leased = await peer.receive("jobs", 3, 0, 10_000)
        await asyncio.sleep(9)
        outcomes = await peer.settlements.ack("jobs", receipts(leased))
        assert [each.status for each in outcomes] == [200] * 3
    finally:
        await world.stop()


@pytest.mark.slow
@instant
async def test_large_response_from_a_peer_is_slow__the_next_ones_start_smaller():
    world = World(partitions=1)
    world.spills = True
    leader, peer, _ = await world.start()
    try:
        world.lead(partition_group(0), "queue-1")
        await leader.put("jobs", QueueSettings())
        for _ in range(20):
            await leader.send("jobs", [Message(bytes(MIB // 2))])
        world.loop.call_later(7, hold_reads(world)[1].set)
        for count in (8, 2, 8):
            world.lead(partition_group(0), "queue-1")
            assert len(await peer.receive("jobs", 8, 0, None)) == count
    finally:
        await world.stop()
