"""A queue node refuses sends before its memory or disk runs out, and serves everything else."""

import asyncio

import pytest

from dss.base.errors import DssError, Overloaded
from dss.base.limits import DISK_RESERVE_BYTES, MIB
from dss.server.api.common.auth import Guard
from dss.server.core.queues import sizes
from dss.server.core.queues.commands import (
    Message,
    MessageWithOptions,
    QueueSettings,
    RestoredMessage,
)
from dss.server.core.queues.receipts import receipt
from dss.server.observe.metrics import Registry
from dss.server.observe.resources import Usage
from dss.server.services.queues import metrics
from dss.server.services.queues.admin.peek import PeekRequest
from dss.server.services.queues.admin.restore import RestoreRequest, SavedMessage
from dss.server.services.queues.capacity import REPORT_EVERY_S
from dss.server.services.queues.send.admission import OMITTED_REASON
from helpers.in_process.queue_services import World
from helpers.inputs.token_specs import token_spec
from helpers.waiting import run

LARGE = Message(bytes(MIB))
SMALL = Message(b"1")


def run_with_limit(scenario, memory_mib=128, queues=3, **settings):
    """Run the scenario on queue nodes that have the queues `jobs` and `other`."""

    async def whole():
        world = World(queues=queues, **settings)
        services = await world.start(queues=queues)
        for service in services:
            service.capacity.resources.memory_limit = memory_mib * MIB
        try:
            for name in ("jobs", "other"):
                await services[0].put(name, QueueSettings())
            await scenario(world, services)
        finally:
            await world.stop()

    run(whole())


async def send(service, queue, message):
    """Send one message, after the nodes have exchanged their usage."""
    await asyncio.sleep(2 * REPORT_EVERY_S)
    [outcome] = await service.send(queue, [message])
    return outcome


async def fill(service, queue="jobs", message=LARGE):
    """Return how many messages fit, and the body of the refusal."""
    for count in range(200):
        outcome = await send(service, queue, message)
        if outcome.status >= 400:
            assert (outcome.status, outcome.body["code"]) == (429, "queue_full")
            return count, outcome.body
    raise AssertionError("no send was refused")


def receipts(leased):
    return [receipt(t.partition, t.delivered.sequence, t.delivered.receipt_number) for t in leased]


@pytest.mark.slow
@pytest.mark.smoke
def test_full_memory__the_refusal_names_the_resource_the_largest_queue_and_the_remedy():
    async def scenario(world, services):
        count, refusal = await fill(services[0])
        assert 15 < count < 40, "128 MiB leave 40 MiB for messages and a copy of one partition"
        assert (refusal["resource"], refusal["largest_queue"]) == ("memory", "jobs")
        for words in (
            refusal["node"],
            f"{count} ready",
            "dss queue purge jobs",
            "QUEUE_MEMORY_MIB",
        ):
            assert words in refusal["message"]
        for service in services:
            assert (await send(service, "jobs", LARGE)).status == 429

    run_with_limit(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_full_memory__the_refusal_names_no_queue_that_some_token_may_not_know():
    async def scenario(world, services):
        await fill(services[0])
        for service in services:
            service.admission.is_common_queue = Guard([token_spec("a", "other")]).is_common_queue
        _, refusal = await fill(services[0], "other")
        assert "jobs" not in str(refusal)
        assert (await send(services[0], "jobs", LARGE)).body["largest_queue"] == "jobs"

    run_with_limit(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_spilled_payloads__count_as_disk_and_not_as_memory():
    async def scenario(world, services):
        world.spills = True
        for _ in range(50):
            assert (await send(services[0], "jobs", LARGE)).status == 200
        await asyncio.sleep(1)
        report = services[0].capacity.own()
        assert (report.memory.used // 10_000, report.disk.used // MIB) == (0, 50)

    run_with_limit(scenario, queues=1, replication_factor=1)


@pytest.mark.slow
@pytest.mark.smoke
def test_index_of_spilled_messages_fills_the_memory__sends_are_refused(monkeypatch):
    monkeypatch.setattr(sizes, "ROW_BYTES", MIB)

    async def scenario(world, services):
        world.spills = True
        count, refusal = await fill(services[0], message=SMALL)
        assert 19 <= count <= 21, "128 MiB leave 21 MiB for the index, and 11 for records"
        assert (refusal["resource"], refusal["largest_queue"]) == ("memory", "jobs")
        assert (await send(services[0], "other", SMALL)).status == 200

    run_with_limit(scenario, queues=1, replication_factor=1)


@pytest.mark.slow
@pytest.mark.smoke
def test_disk_fills_up__payloads_need_their_size_once():
    async def scenario(world, services):
        world.spills = True
        one = services[0]
        for count in range(20):
            one.capacity.resources.disk_free = DISK_RESERVE_BYTES + (20 - count) * MIB
            outcome = await send(one, "jobs", LARGE)
            if outcome.status != 200:
                break
        assert 17 <= count < 20
        assert (outcome.body["resource"], outcome.body["largest_queue"]) == ("disk", "jobs")
        assert (await send(one, "other", SMALL)).status == 200
        assert len(await one.receive("jobs", 1, 0, None)) == 1

    run_with_limit(scenario, memory_mib=512, queues=1, replication_factor=1)


@pytest.mark.slow
@pytest.mark.smoke
def test_full_queue__other_queues_work_and_draining_frees_capacity():
    async def scenario(world, services):
        one = services[0]
        await fill(one)
        for key in map(str, range(16)):
            assert (await send(one, "other", Message(b"1", key=key))).status == 200
        leased = await one.receive("jobs", 2, 0, None)
        assert [
            outcome.status for outcome in await one.settlements.ack("jobs", receipts(leased))
        ] == [200] * 2
        assert (await send(one, "jobs", LARGE)).status == 200

    run_with_limit(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_second_queue_fills_the_rest__its_refusal_names_the_first():
    async def scenario(world, services):
        await fill(services[0])
        _, refusal = await fill(services[1], "other", Message(bytes(MIB // 8)))
        assert refusal["largest_queue"] == "jobs"

    run_with_limit(scenario)


def test_headers_and_dedup_ids__count_although_the_bodies_are_empty():
    async def scenario(world, services):
        one = services[0]
        before = one.capacity.own().memory.used
        headers = {f"h{at}": "v" * 1_000 for at in range(32)}
        await send(one, "jobs", Message(b"", headers=headers))
        await one.send("other", [MessageWithOptions(SMALL, dedup_id=str(at)) for at in range(100)])
        await one.management.purge("other")
        await asyncio.sleep(1)
        assert one.capacity.own().memory.used - before > 32_000 + 100 * 100

    run_with_limit(scenario)


@pytest.mark.parametrize("full", [0, 2], ids=["leader", "follower"])
@pytest.mark.parametrize("second_fault", ["full", "down", "stuck", "memory"])
def test_one_replica_lacks_disk__sends_are_refused_only_after_a_second_fault(full, second_fault):
    async def scenario(world, services):
        for group in world.queue_groups():
            world.lead(group, "queue-1")
        services[full].capacity.resources.disk_free = DISK_RESERVE_BYTES
        assert (await send(services[full], "jobs", LARGE)).status == 200
        if second_fault == "full":
            services[1].capacity.resources.disk_free = DISK_RESERVE_BYTES
        elif second_fault == "down":
            world.link("queue-2", up=False)
        elif second_fault == "stuck":
            services[0].bypass(set(), {"queue-2"})
        else:
            services[full].capacity.resources.resident = 200 * MIB
        refusal = (await send(services[0], "jobs", LARGE)).body
        assert refusal["resource"] == ("memory" if second_fault == "memory" else "disk")

    run_with_limit(scenario)


def test_volume_smaller_than_the_usual_reserve__still_takes_messages():
    async def scenario(world, services):
        resources = services[0].capacity.resources
        resources.disk_total, resources.disk_free = 64 * MIB, 16 * MIB
        assert (await send(services[0], "jobs", LARGE)).status == 200

    run_with_limit(scenario)


def test_resident_memory_above_the_estimate__sends_are_refused():
    async def scenario(world, services):
        services[0].capacity.resources.resident = 122 * MIB
        assert (await send(services[0], "jobs", SMALL)).body["resource"] == "memory"
        services[0].capacity.resources.resident = 60 * MIB
        assert (await send(services[0], "jobs", SMALL)).status == 200

    run_with_limit(scenario)


def test_fragmented_memory__reduces_the_capacity_but_a_short_peak_does_not():
    async def scenario(world, services):
        capacity = services[0].capacity
        capacity.resources.resident = 256 * MIB
        await asyncio.sleep(1)
        assert capacity.own().memory.capacity == 216 * MIB
        await asyncio.sleep(5)
        assert capacity.own().memory == Usage(0, 16 * MIB)

    run_with_limit(scenario, memory_mib=512)


def test_memory_that_a_compacted_log_has_freed__is_no_fragmentation(monkeypatch):
    async def scenario(world, services):
        capacity = services[0].capacity
        for log_mib, resident_mib in [(60, 116), (0, 116), (0, 56), (0, 116)]:
            monkeypatch.setattr(capacity._consensus, "log_bytes", lambda mib=log_mib: mib * MIB)
            capacity.resources.resident = resident_mib * MIB
            await asyncio.sleep(6)
            capacities_mib.append(capacity.own().memory.capacity // MIB)

    capacities_mib = []
    run_with_limit(scenario, memory_mib=512)
    assert capacities_mib == [216, 216, 216, 156]


def test_full_node_without_a_replica__messages_without_a_key_go_to_other_partitions():
    async def scenario(world, services):
        await services[0].put("wide", QueueSettings(partitions=8))
        services[1].capacity.resources.disk_free = 0
        assert (await send(services[0], "wide", SMALL)).status == 200
        keyed = [await send(services[0], "wide", Message(b"", key=str(at))) for at in range(20)]
        assert {outcome.status for outcome in keyed} == {200, 429}

    run_with_limit(scenario, replication_factor=1)


def test_full_node__a_retried_send_is_still_recognized_as_a_duplicate():
    async def scenario(world, services):
        message = MessageWithOptions(SMALL, dedup_id="order-1")
        first = await send(services[0], "jobs", message)
        for service in services:
            service.capacity.resources.disk_free = 0
        again = await send(services[0], "jobs", message)
        assert (again.body, again.duplicate) == (first.body, True)
        assert (
            await send(services[0], "jobs", MessageWithOptions(SMALL, dedup_id="order-2"))
        ).status == 429

    run_with_limit(scenario)


def test_node_is_out_of_memory__a_reject_succeeds_and_its_reason_is_omitted():
    async def scenario(world, services):
        one = services[0]
        await one.send("jobs", [SMALL, SMALL])
        for resident in (0, 128 * MIB):
            services[1].capacity.resources.resident = resident
            await asyncio.sleep(1)
            leased = await one.receive("jobs", 1, 0, None)
            await one.settlements.reject("jobs", receipts(leased), "é" + "x" * 999)
        letters, _ = await one.dead_letters(PeekRequest("jobs", 10, dead=True))
        assert {letter.reason for letter in letters} == {"é" + "x" * 999, OMITTED_REASON}

    run_with_limit(scenario)


def test_many_concurrent_sends__wait_in_order_and_the_excess_is_refused():
    async def scenario(world, services):
        await asyncio.sleep(1)
        batches = [[Message(bytes(300_000), key="k")] for _ in range(60)]
        sends = [services[0].send("jobs", batch) for batch in batches]
        results = await asyncio.gather(*sends, return_exceptions=True)
        sent = [result[0].body for result in results if not isinstance(result, Overloaded)]
        assert 25 < len(sent) < 35, "a quarter of the free 32 MiB may wait"
        assert sent == sorted(sent)
        assert (await send(services[0], "jobs", SMALL)).status == 200

    run_with_limit(scenario)


def test_stalled_sends_fill_the_window__another_queue_still_sends():
    async def scenario(world, services):
        one, consensus = services[0], world.nodes["queue-1"].consensus
        call, consensus.call = consensus.call, lambda *_: world.loop.create_future()
        stalled = [asyncio.create_task(one.send("jobs", [LARGE])) for _ in range(3)]
        await asyncio.sleep(1)
        consensus.call = call
        assert (await send(one, "other", SMALL)).status == 200
        for task in stalled:
            task.cancel()

    run_with_limit(scenario)


def test_waiting_send_is_cancelled__the_sends_behind_it_go_on():
    async def scenario(world, services):
        sends = [asyncio.create_task(services[0].send("jobs", [LARGE])) for _ in range(3)]
        await asyncio.sleep(0)
        sends[1].cancel()
        assert (await sends[2])[0].status == 200
        assert (await services[0].stats(["jobs"]))["jobs"]["ready"] == 2

    run_with_limit(scenario)


@pytest.mark.parametrize("short_of_memory", [0, 1], ids=["leader", "node of the consumer"])
def test_node_is_short_of_memory__a_receive_gets_less_but_never_nothing(short_of_memory):
    async def scenario(world, services):
        for group in world.queue_groups():
            world.lead(group, "queue-1")
        await services[0].send("jobs", [Message(bytes(100_000))] * 10)
        assert len(await services[1].receive("jobs", 5, 0, None)) == 5
        services[short_of_memory].capacity.resources.resident = 500 * MIB
        assert len(await services[1].receive("jobs", 5, 0, None)) == 1

    run_with_limit(scenario, memory_mib=512)


def test_node_is_short_of_memory__many_receives_of_large_messages_take_turns():
    async def scenario(world, services):
        for group in world.queue_groups():
            world.lead(group, "queue-1")
        for _ in range(20):
            await services[0].send("jobs", [Message(bytes(1_000_000))])
        services[0].capacity.resources.resident = 500 * MIB
        receives = [asyncio.create_task(services[0].receive("jobs", 1, 0, None)) for _ in range(20)]
        done, _ = await asyncio.wait(receives, timeout=0.1)
        assert 0 < len(done) < 20
        services[0].requests.memory.response_bytes = 100 * MIB
        results = await asyncio.gather(*receives, return_exceptions=True)
        assert sum(isinstance(each, Overloaded) for each in results) == 20 - len(done)
        services[0].requests.memory.response_bytes = 0
        assert await services[0].receive("jobs", 1, 0, None)

    run_with_limit(scenario, memory_mib=512)


def test_max_bytes__counts_bodies_headers_and_keys_of_one_queue():
    async def scenario(world, services):
        one = services[0]
        await one.put("jobs", QueueSettings(max_bytes=25))
        message = Message(b"12345", headers={"a": "é"}, key="k2")
        await one.send("jobs", [message, message])
        with pytest.raises(DssError, match="holds 20 bytes, its max_bytes is 25") as refused:
            await one.send("jobs", [message])
        assert (refused.value.code, refused.value.body()["resource"]) == ("queue_full", "max_bytes")
        assert (await send(one, "jobs", Message(b"12345"))).status == 200
        assert (await send(one, "other", LARGE)).status == 200

    run_with_limit(scenario)


def test_move_to_a_node_without_capacity__waits_until_it_has_some():
    async def scenario(world, services):
        partition, _ = (await send(services[0], "jobs", LARGE)).body
        services[1].capacity.resources.disk_free = DISK_RESERVE_BYTES + MIB
        await asyncio.sleep(1)
        with pytest.raises(DssError, match="queue-2 has too little disk left for a replica"):
            services[0].admission.check_move("queue-2", partition)
        services[0].admission.check_move("queue-3", partition)
        services[1].capacity.resources.disk_free = 2**40
        for _ in range(5):
            partition, _ = (await send(services[0], "jobs", Message(LARGE.body, key="k"))).body
        services[2].capacity._memory = lambda *_: Usage(1, 1)
        await asyncio.sleep(1)
        with pytest.raises(DssError, match="queue-3 has too little memory"):
            services[0].admission.check_move("queue-3", partition)

    run_with_limit(scenario)


def test_move_of_spilled_payloads__needs_disk_space_but_hardly_any_memory():
    async def scenario(world, services):
        world.spills = True
        for _ in range(10):
            partition, _ = (await send(services[0], "jobs", Message(LARGE.body, key="k"))).body
        services[1].capacity.resources.disk_free = DISK_RESERVE_BYTES + 8 * MIB
        services[2].capacity.resources.memory_limit = 80 * MIB
        await asyncio.sleep(1)
        with pytest.raises(DssError, match="queue-2 has too little disk left for a replica of 10"):
            services[0].admission.check_move("queue-2", partition)
        services[0].admission.check_move("queue-3", partition)

    run_with_limit(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_metrics__show_usage_capacity_and_refusals():
    async def scenario(world, services):
        registry = Registry()
        metrics.register(registry, services[0])
        count, _ = await fill(services[0])
        lines = [line for line in registry.render().decode().splitlines() if line[0] != "#"]
        values = {name: float(value) for name, value in (x.rsplit(" ", 1) for x in lines)}
        assert values['dss_queue_bytes{queue="jobs"}'] == count * MIB
        used = values['dss_queue_used_bytes{resource="memory"}']
        assert 0.85 < used / values['dss_queue_capacity_bytes{resource="memory"}'] <= 1
        assert values['dss_queue_refused_total{resource="memory"}'] > 0
        assert values['dss_queue_refused_total{resource="disk"}'] == 0

    run_with_limit(scenario, queues=1, replication_factor=1)


def test_redrive_into_a_fair_queue__is_refused_while_the_memory_is_full(monkeypatch):
    monkeypatch.setattr(sizes, "FAIR_KEY_BYTES", 200 * MIB)

    async def scenario(world, services):
        service = services[0]
        await service.put("fair", QueueSettings(fair=True))
        await service.send("fair", [Message(b"1", key="a"), Message(b"1", key="b")])
        failed, running = receipts(await service.receive("fair", 2, 0, None))
        await service.settlements.reject("fair", [failed], "")
        assert (await send(service, "fair", Message(b"1", key="c"))).status == 429
        with pytest.raises(DssError, match="too little memory"):
            await service.management.redrive("fair", None, None)
        await service.settlements.ack("fair", [running])
        assert (await send(service, "other", Message(b"1"))).status == 200
        assert await service.management.redrive("fair", None, None) == 1

    run_with_limit(scenario, queues=1)  # Another replica could still count the acknowledged key.


@pytest.mark.slow
@pytest.mark.smoke
def test_full_memory__a_restore_is_refused_but_its_retries_and_status_are_not():
    async def scenario(world, services):
        async def restore(*positions):
            saved = [SavedMessage(RestoredMessage(LARGE, at), 0, 0) for at in positions]
            request = RestoreRequest("id", (await services[0].get("jobs")).incarnation, saved)
            return await services[0].restorer.restore("jobs", request)

        await restore(1)
        await fill(services[0])
        with pytest.raises(DssError, match="too little memory"):
            await restore(2)
        assert ((await restore(1)).added, (await restore()).position) == (0, 1)

    run_with_limit(scenario)
