"""Queue services of several nodes over fakes: routing, receiving across nodes, hints, failures."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest

from dss.base.errors import DssError, NotFound, Unavailable
from dss.base.ids import META_GROUP, partition_group
from dss.server.core.queues.commands import Message, MessageWithOptions, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.services.metadata import view
from dss.server.services.metadata.calls import REGISTER
from dss.server.services.queues import polls as queue_polls
from dss.server.services.queues.receive import receiver as queue_receiver
from dss.server.services.queues.receive.balancing import AGE_TOLERANCE_MS
from dss.server.services.queues.receive.receiver import RECEIVE
from dss.server.services.queues.registry import CATCH_UP
from dss.server.services.queues.replicas import leadership
from dss.server.services.queues.replicas import partitions as queue_partitions
from dss.server.services.queues.scheduler import STALL_TIMEOUT_S, InFlightSends
from dss.server.services.queues.send.sender import DRAINED_MESSAGES
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import Leased, Outcome
from dss.server.transport.ports import Peer
from dss.server.transport.reachability import REACH
from helpers.in_process.queue_services import World
from helpers.waiting import run, until

Scenario = Callable[[World, list[QueueService]], Awaitable[None]]
SPREAD = QueueSettings(partitions=8)


def run_with_services(scenario: Scenario, **settings: Any) -> None:
    """Run `scenario` on a ready cluster of one lock node and three queue nodes."""

    async def whole() -> None:
        world = World(**settings)
        services = await world.start()
        try:
            await scenario(world, services)
        finally:
            await world.stop()

    run(whole())


def body(*values: int, key: str | None = None) -> list[Message]:
    return [Message(str(value).encode(), key=key) for value in values]


def bodies(leased: list[Leased]) -> list[int]:
    return [int(one.delivered.body) for one in leased]


def receipts(leased: list[Leased]) -> list[str]:
    return [receipt(t.partition, t.delivered.sequence, t.delivered.receipt_number) for t in leased]


def ok(outcomes: list[Outcome]) -> bool:
    return all(outcome.status < 400 for outcome in outcomes)


def lead_all(world: World, node: str | None) -> None:
    for group in world.queue_groups():
        world.lead(group, node)


def held(world: World, node: str) -> tuple[list[str], asyncio.Event]:
    """Record the node's proposals by command name, and hold them until the event is set."""
    consensus = world.nodes[node].consensus
    call, proposed, released = consensus.call, [], asyncio.Event()

    def hold(group: int, command: Any, on_result: Any = None) -> Awaitable[tuple[int, Any]]:
        proposed.append(type(command).__name__)

        async def later() -> tuple[int, Any]:
            await released.wait()
            return await call(group, command, on_result)

        return asyncio.ensure_future(later())

    consensus.call = hold  # type: ignore[method-assign]
    return proposed, released


def test_message_for_a_long_poll__is_sent_and_leased_in_one_log_write() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        one = services[0]
        lead_all(world, "queue-1")
        await one.put("jobs", SPREAD)
        waiting = asyncio.create_task(one.receive("jobs", 1, 30_000, None))
        await until(lambda: one.polls.waiting == 1)
        proposed, released = held(world, "queue-1")
        sending = asyncio.create_task(one.send("jobs", body(1)))
        await until(lambda: proposed == ["Send", "Receive"])
        assert not sending.done()
        released.set()
        assert ok(await sending)
        assert bodies(await waiting) == [1]

    run_with_services(scenario)


def test_in_flight_send_is_refused__the_long_poll_gets_the_next_message() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        one = services[0]
        lead_all(world, "queue-1")
        await one.put("jobs", SPREAD)
        waiting = asyncio.create_task(one.receive("jobs", 1, 30_000, None))
        await until(lambda: one.polls.waiting == 1)
        call = world.nodes["queue-1"].consensus.call

        async def full(group: int, command: Any, on_result: Any = None) -> tuple[int, Any]:
            world.nodes["queue-1"].consensus.call = call  # type: ignore[method-assign]
            await asyncio.sleep(0)
            return 429, {"code": "overloaded", "message": "full"}

        world.nodes["queue-1"].consensus.call = full  # type: ignore[assignment]
        assert not ok(await one.send("jobs", body(1)))
        assert not waiting.done()
        assert ok(await one.send("jobs", body(2)))
        assert bodies(await waiting) == [2]

    run_with_services(scenario)


def test_in_flight_sends__count_until_they_complete_or_stall() -> None:
    async def scenario() -> None:
        in_flight, now_s = InFlightSends(), 100.0
        sends = [in_flight.expect(count, now_s) for count in (1, 2, 4)]
        for send in sends[:2]:
            send.future = asyncio.get_running_loop().create_future()
        assert in_flight.total(now_s) == 7
        assert sends[0].future is not None
        sends[0].future.set_result((200, None))
        assert in_flight.total(now_s) == 6
        assert in_flight.total(now_s + STALL_TIMEOUT_S) == 0

    asyncio.run(scenario())


def test_sends_to_many_queues__the_scheduler_forgets_only_the_idle_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.server.services.queues.scheduler.IDLE_QUEUES_MAX", 2)
    monkeypatch.setattr("dss.server.services.queues.scheduler.STALL_TIMEOUT_S", 3_600)

    async def scenario(world: World, services: list[QueueService]) -> None:
        one = services[0]
        lead_all(world, "queue-1")
        names = [f"q{number}" for number in range(10)]
        for name in ("jobs", *names):
            await one.put(name, SPREAD)
        call = world.nodes["queue-1"].consensus.call
        proposed, released = held(world, "queue-1")
        sending = asyncio.create_task(one.send("jobs", body(1)))
        await until(lambda: proposed == ["Send"])
        world.nodes["queue-1"].consensus.call = call  # type: ignore[method-assign]
        for name in names:
            assert ok(await one.send(name, body(1)))
        assert len(one._scheduler._in_flight) <= 4
        assert list(one._scheduler.available("jobs").values()) == [1]
        released.set()
        assert ok(await sending)

    run_with_services(scenario)


def test_put_on_one_node__send_and_receive_on_the_others() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        one, two, three = services
        _, created = await one.put("jobs", SPREAD)
        assert created
        assert (await one.put("jobs", SPREAD))[1] is False
        assert ok(await two.send("jobs", body(1, 2, 3)))
        leased = await three.receive("jobs", 10, 0, None)
        assert bodies(leased) == [1, 2, 3]
        assert ok(await one.settlements.ack("jobs", receipts(leased)))
        assert [o.status for o in await two.settlements.ack("jobs", receipts(leased))] == [409] * 3
        stats = (await two.stats(["jobs"]))["jobs"]
        assert (stats["sent"], stats["acked"], stats["ready"], stats["leased"]) == (3, 3, 0, 0)

    run_with_services(scenario)


def test_change__keeps_the_settings_that_are_not_named() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        one, two, _ = services
        wanted = QueueSettings(visibility_ms=5, max_length=6, partitions=1)
        entry, created = await one.change("jobs", wanted, ("max_length",))
        assert (created, entry.settings) == (True, QueueSettings(max_length=6, partitions=1))
        entry, created = await two.change("jobs", wanted, ("visibility_ms",))
        assert (created, entry.settings) == (False, wanted)
        before = {number: group.index for number, group in world.groups.items()}
        assert await one.change("jobs", QueueSettings(), ()) == (entry, False)
        changed = [n for n, group in world.groups.items() if group.index != before[n]]
        assert changed == [META_GROUP], "the partitions have nothing to do"

    run_with_services(scenario)


def test_concurrent_changes__no_setting_is_lost() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await asyncio.gather(
            services[0].change("jobs", QueueSettings(visibility_ms=5), ("visibility_ms",)),
            services[1].change("jobs", QueueSettings(max_deliveries=6), ("max_deliveries",)),
            services[2].change("jobs", QueueSettings(max_length=7), ("max_length",)),
        )
        assert [queue.settings for queue in await services[0].list_queues()] == [
            QueueSettings(5, 6, 7, partitions=1)
        ]

    run_with_services(scenario)


def test_unknown_queue__404_that_explains_how_to_create_it() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        for attempt in (
            services[0].send("nope", body(1)),
            services[1].receive("nope", 1, 0, None),
            services[2].settlements.ack("nope", ["1-1-1"]),
            services[2].delete("nope"),
        ):
            with pytest.raises(DssError, match="does not exist") as caught:
                await attempt
            assert (caught.value.status, caught.value.code) == (404, "unknown_queue")

    run_with_services(scenario)


def test_batch_without_keys__one_command_in_one_led_partition() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        before = {number: group.index for number, group in world.groups.items()}
        outcomes = await services[0].send("jobs", body(*range(10)))
        changed = [n for n, group in world.groups.items() if group.index != before[n]]
        assert len(changed) == 1
        assert world.groups[changed[0]].leader == "queue-1"
        assert world.groups[changed[0]].index == before[changed[0]] + 1
        assert [outcome.body[1] for outcome in outcomes] == list(range(1, 11))
        partitions = [outcomes[0].body[0]]
        for _ in range(2 * DRAINED_MESSAGES // 100):
            partitions.append((await services[0].send("jobs", body(*range(100))))[0].body[0])
        assert sorted(dict.fromkeys(partitions)) == services[0].partitions.led
        assert len(services[0].partitions.led) > 1

    run_with_services(scenario)


def test_consumers_keep_up__messages_without_keys_stay_in_one_partition() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        service, partitions = services[0], set()
        await service.put("jobs", SPREAD)
        for _ in range(2 * DRAINED_MESSAGES // 100):
            sent = await service.send("jobs", body(*range(100)))
            leased = await service.receive("jobs", 100, 0, None)
            assert len(leased) == 100
            await service.settlements.ack("jobs", receipts(leased))
            partitions.add(sent[0].body[0])
        assert len(partitions) == 1

    run_with_services(scenario)


def test_keyed_messages__same_partition_from_every_node_and_in_order() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        entry, _ = await services[0].put("jobs", SPREAD)
        for number in range(30):
            service = services[number % 3]
            outcomes = await service.send(
                "jobs", body(number, key="a") + body(1_000 + number, key="b") + body(2_000)
            )
            assert outcomes[0].body[0] == service.partitions.partition_for(entry, "a")
            assert outcomes[1].body[0] == service.partitions.partition_for(entry, "b")
        leased: list[Leased] = []
        while some := await services[len(leased) % 3].receive("jobs", 7, 0, None):
            assert len(some) <= 7
            leased += some
        assert len(leased) == 90
        assert [v for v in bodies(leased) if v < 1_000] == list(range(30))
        assert [v for v in bodies(leased) if 1_000 <= v < 2_000] == list(range(1_000, 1_030))

    run_with_services(scenario)


@pytest.mark.parametrize("leader", ["queue-1", "queue-2"])
def test_long_poll__woken_by_a_hint_of_the_leading_node(
    leader: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, leader)
        poll = asyncio.ensure_future(services[0].receive("jobs", 5, 600_000, None))
        await until(lambda: services[0].polls.waiting == 1)
        await asyncio.sleep(0.02)
        call_count = world.nodes["queue-1"].transport.called.count((leader, RECEIVE.name))
        await asyncio.sleep(0.1)
        assert world.nodes["queue-1"].transport.called.count((leader, RECEIVE.name)) == call_count
        assert not poll.done()
        await services[2].send("jobs", body(7))
        assert bodies(await asyncio.wait_for(poll, 60)) == [7]
        assert services[0].polls.waiting == 0

    run_with_services(scenario)


def lead_by_two_others(world: World) -> None:
    """Let queue-2 and queue-3 lead alternate partitions, and queue-1 none."""
    for number, group in enumerate(world.queue_groups()):
        world.lead(group, ("queue-2", "queue-3")[number % 2])


def key_led_by(world: World, service: QueueService, node: str) -> str:
    entry = world.nodes[node].view.queues["jobs"]
    keys = (str(number) for number in range(1_000))
    return next(
        key
        for key in keys
        if service.partitions.leader(service.partitions.partition_for(entry, key)) == node
    )


def test_two_other_nodes_have_messages__the_older_ones_come_first() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_by_two_others(world)
        for first, node in ((0, "queue-2"), (100, "queue-3")):
            key = key_led_by(world, services[0], node)
            await services[0].send("jobs", body(*range(first, first + 10), key=key))
            await asyncio.sleep(2 * AGE_TOLERANCE_MS / 1_000)
        got = [bodies(await services[0].receive("jobs", 1, 0, None))[0] for _ in range(20)]
        assert got == [*range(10), *range(100, 110)]

    run_with_services(scenario)


def test_one_other_node_was_empty__tried_last_until_it_hints() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_by_two_others(world)
        key = key_led_by(world, services[0], "queue-3")
        await services[0].send("jobs", body(*range(10), key=key))
        called = world.nodes["queue-1"].transport.called
        for _ in range(10):
            assert len(await services[0].receive("jobs", 1, 1_000, None)) == 1
        assert called.count(("queue-3", RECEIVE.name)) == 10
        assert called.count(("queue-2", RECEIVE.name)) <= 1
        poll = asyncio.ensure_future(services[0].receive("jobs", 1, 600_000, None))
        await until(lambda: services[0].polls.waiting == 1)
        await asyncio.sleep(0.02)
        key = key_led_by(world, services[0], "queue-2")
        call_count = called.count(("queue-3", RECEIVE.name))
        await services[0].send("jobs", body(77, 78, key=key))
        assert bodies(await asyncio.wait_for(poll, 60)) == [77]
        assert called.count(("queue-3", RECEIVE.name)) == call_count, (
            "the one that hinted is tried first"
        )
        assert bodies(await services[0].receive("jobs", 1, 0, None)) == [78]

    run_with_services(scenario)


def test_consecutive_polls__peers_are_not_queried_again_before_they_hint(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)
    monkeypatch.setattr(queue_receiver, "TRUST_HINTS_S", 60.0)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, "queue-1")
        world.lead(world.queue_groups()[0], "queue-2")
        called = world.nodes["queue-1"].transport.called
        assert await services[0].receive("jobs", 1, 50, None) == []
        call_count = called.count(("queue-2", RECEIVE.name))
        for number in range(5):
            poll = asyncio.ensure_future(services[0].receive("jobs", 1, 600_000, None))
            await until(lambda: services[0].polls.waiting == 1)
            await services[0].send("jobs", body(number))
            assert bodies(await asyncio.wait_for(poll, 60)) == [number]
        assert called.count(("queue-2", RECEIVE.name)) == call_count == 1
        poll = asyncio.ensure_future(services[0].receive("jobs", 1, 600_000, None))
        await until(lambda: services[0].polls.waiting == 1)
        await services[1].send("jobs", body(77))
        assert bodies(await asyncio.wait_for(poll, 60)) == [77]

    run_with_services(scenario)


def test_long_poll__ends_empty_after_its_time() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        began = world.loop.time()
        assert await services[1].receive("jobs", 5, 150, None) == []
        assert 0.1 < world.loop.time() - began < 1

    run_with_services(scenario)


def test_long_poll__woken_when_a_lease_ends_on_another_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", QueueSettings(visibility_ms=200))
        lead_all(world, "queue-3")
        await services[0].send("jobs", body(1))
        assert bodies(await services[0].receive("jobs", 1, 0, None)) == [1]
        [again] = await services[1].receive("jobs", 1, 5_000, None)
        assert again.delivered.deliveries == 2

    run_with_services(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_many_polls_and_messages__each_is_delivered_once_and_no_wake_up_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        got: list[int] = []

        async def consume(number: int) -> None:
            while len(got) < 300:
                leased = await services[number % 3].receive("jobs", 3, 300, None)
                assert len(leased) <= 3
                got.extend(bodies(leased))

        consumers = [asyncio.ensure_future(consume(number)) for number in range(9)]
        for number in range(150):
            service = services[number % 3]
            assert ok(await service.send("jobs", body(2 * number)))
            assert ok(await service.send("jobs", body(2 * number + 1, key=str(number))))
        await asyncio.wait_for(asyncio.gather(*consumers), 60)
        assert sorted(got) == list(range(300))

    run_with_services(scenario)


def test_woken_poll_is_cancelled__the_next_one_gets_the_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(queue_polls, "RECHECK_INTERVAL_S", 60.0)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, "queue-1")
        polls = []
        for number in range(2):
            polls.append(asyncio.ensure_future(services[0].receive("jobs", 1, 600_000, None)))
            await until(lambda number=number: services[0].polls.waiting == number + 1)
        await asyncio.sleep(0.05)
        original = services[0].polls.ready

        def ready(queue: str, count: int) -> None:
            original(queue, count)
            polls[0].cancel()

        monkeypatch.setattr(services[0].polls, "ready", ready)
        await services[0].send("jobs", body(1))
        assert bodies(await asyncio.wait_for(polls[1], 60)) == [1]
        assert polls[0].cancelled()

    run_with_services(scenario)


def test_wrong_leaders__leadership_is_transferred_to_the_preferred_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leadership, "INTERVAL_S", 0.02)
    # Some leaderships may have been transferred before the test takes them back.
    monkeypatch.setattr(leadership, "TRANSFER_RETRY_S", 0.1)

    async def scenario(world: World, services: list[QueueService]) -> None:
        lead_all(world, "queue-1")
        await until(
            lambda: all(row.leader == row.preferred_leader for row in services[0].placement.local())
        )

    run_with_services(scenario)


@pytest.mark.parametrize("response", [None, ["queue-1"]], ids=["silent", "cut from queue-3"])
def test_preferred_leader_does_not_reach_all_voters__no_transfer_until_it_does(
    monkeypatch: pytest.MonkeyPatch, response: list[str] | None
) -> None:
    monkeypatch.setattr(leadership, "INTERVAL_S", 0.02)
    monkeypatch.setattr(leadership, "TRANSFER_RETRY_S", 0.1)

    async def scenario(world: World, services: list[QueueService]) -> None:
        def led(preferred: str) -> dict[str | None, None]:
            """Return the current leaders of the partitions that `preferred` should lead."""
            placed = msgspec.to_builtins(services[0].placement.local())
            return {row["leader"]: None for row in placed if row["preferred_leader"] == preferred}

        def report_reach(peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
            if response is not None:
                reply(200, msgspec.msgpack.encode(response))

        handlers = world.nodes["queue-2"].transport.calls
        original, handlers[REACH.name] = handlers[REACH.name], report_reach
        await asyncio.sleep(0.05)
        lead_all(world, "queue-1")
        await until(lambda: led("queue-3") == {"queue-3": None})
        assert led("queue-2") == {"queue-1": None}
        handlers[REACH.name] = original
        await until(lambda: led("queue-2") == {"queue-2": None})

    run_with_services(scenario)


def test_leader_moves_while_a_poll_waits__the_message_still_arrives() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, "queue-2")
        poll = asyncio.ensure_future(services[0].receive("jobs", 5, 600_000, None))
        await until(lambda: services[0].polls.waiting == 1)
        lead_all(world, None)
        await asyncio.sleep(0.02)
        lead_all(world, "queue-3")
        await services[1].send("jobs", body(1))
        assert bodies(await asyncio.wait_for(poll, 60)) == [1]

    run_with_services(scenario)


def test_no_leaders__send_and_receive_return_503_at_once() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, None)
        [outcome] = await services[0].send("jobs", body(1))
        assert (outcome.status, outcome.body["code"]) == (503, "no_quorum")
        with pytest.raises(DssError) as caught:
            await services[0].receive("jobs", 1, 0, None)
        assert caught.value.status == 503
        assert services[0].readiness() is not None

    run_with_services(scenario)


def test_one_partition_without_leader__keyless_messages_go_elsewhere() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        lead_all(world, "queue-2")
        groups = world.queue_groups()
        for group in groups[1:]:
            world.lead(group, None)
        assert ok(await services[0].send("jobs", body(1)))
        assert bodies(await services[2].receive("jobs", 1, 0, None)) == [1]

    run_with_services(scenario)


def test_partition_missed_the_put__configured_by_the_first_send() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        lead_all(world, None)
        await services[0].put("jobs", SPREAD)
        for group in world.queue_groups():
            # No listener is notified, so the leader does not reconcile.
            world.groups[group].leader = "queue-1"
        outcomes = await services[1].send("jobs", body(1, key="k"))
        assert ok(outcomes)

    run_with_services(scenario)


def test_partition_missed_the_put__reconciled_by_its_next_leader() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        lead_all(world, None)
        await services[0].put("jobs", SPREAD)
        lead_all(world, "queue-3")
        machines = world.nodes["queue-1"].queues.partitions.machines
        await until(lambda: all(machine.configured("jobs") for machine in machines.values()))
        await services[1].delete("jobs")
        await until(lambda: not any(machine.queues() for machine in machines.values()))

    run_with_services(scenario)


def test_deleted_and_recreated__old_messages_gone_everywhere() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        await services[0].send("jobs", body(*range(10)))
        await services[1].delete("jobs")
        await services[2].put("jobs", SPREAD)
        assert ok(await services[1].send("jobs", body(99)))
        assert bodies(await services[0].receive("jobs", 100, 0, None)) == [99]

    run_with_services(scenario)


@pytest.mark.parametrize("deletes", [False, True])
def test_change_or_deletion__returns_once_the_other_nodes_have_it(monkeypatch, deletes) -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        one, two, _ = services
        await one.put("jobs", QueueSettings())
        await two.get("jobs")
        adopt, states = two._view.adopt, []
        monkeypatch.setattr(two._view, "adopt", states.append)
        pause = QueueSettings(paused=True)
        request = asyncio.create_task(
            one.delete("jobs") if deletes else one.change("jobs", pause, ("paused",))
        )
        await until(lambda: ("queue-2", CATCH_UP.name) in world.nodes["queue-1"].transport.called)
        await asyncio.wait([request], timeout=0.05)
        assert not request.done()
        adopt(states[-1])
        await request
        assert two.paused_queues() == ({} if deletes else {"jobs": True})

    run_with_services(scenario)


def test_creation_or_unchanged_settings__wait_for_no_other_node() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        for _ in range(2):
            await services[0].put("jobs", SPREAD)
        assert ("queue-2", CATCH_UP.name) not in world.nodes["queue-1"].transport.called

    run_with_services(scenario)


def test_other_node_is_cut_off__a_change_and_a_deletion_succeed() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", QueueSettings())
        world.link("queue-2", up=False)
        entry, _ = await services[0].change("jobs", QueueSettings(paused=True), ("paused",))
        assert entry.settings.paused
        await services[0].delete("jobs")
        assert services[0].queue_names() == []

    run_with_services(scenario)


def test_copy_of_the_metadata_lags__an_existing_queue_is_never_called_unknown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """After a start, a node's copy can arrive seconds later than the result of its `Sync`."""
    monkeypatch.setattr(view, "CATCH_UP_S", 0.05)

    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("old", QueueSettings())
        await services[1].get("old")
        view = services[1]._view
        with monkeypatch.context() as held:
            held.setattr(view, "adopt", lambda state: None)
            await services[0].put("new", QueueSettings())
            await services[0].delete("old")
            await services[0].put("old", QueueSettings())
            with pytest.raises(Unavailable, match="copy of the metadata is behind") as refused:
                await services[1].send("new", body(1))
            assert refused.value.retry_after_ms
            [outcome] = await services[1].send("old", body(1))
            assert (outcome.status, outcome.body["code"]) == (503, "unavailable")
        assert ok(await services[1].send("new", body(2)))
        assert ok(await services[1].send("old", body(3)))
        assert bodies(await services[0].receive("old", 100, 0, None)) == [3]
        with pytest.raises(NotFound):
            await services[1].send("never", body(4))

    run_with_services(scenario)


def test_max_length__429_queue_full() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", QueueSettings(max_length=3))
        assert ok(await services[1].send("jobs", body(1, 2, 3)))
        with pytest.raises(DssError, match="max_length is 3") as caught:
            await services[2].send("jobs", body(4))
        assert (caught.value.status, caught.value.code) == (429, "queue_full")

    run_with_services(scenario)


def test_batch_exceeds_max_length__the_error_names_its_size_and_the_remedy() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", QueueSettings(max_length=3))
        with pytest.raises(DssError, match=r"batch of 4 .* smaller batches, or raise") as caught:
            await services[0].send("jobs", body(1, 2, 3, 4))
        assert (caught.value.status, caught.value.code) == (429, "queue_full")
        assert "purge" not in caught.value.message
        assert ok(await services[0].send("jobs", body(1, 2)))
        with pytest.raises(DssError, match=r"purge jobs.* batch of 2 .* smaller batches"):
            await services[0].send("jobs", body(3, 4))

    run_with_services(scenario)


def test_retry_to_a_full_queue__is_a_duplicate() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", QueueSettings(max_length=1))
        message = MessageWithOptions(Message(b"1"), dedup_id="order-7")
        [first] = await services[0].send("jobs", [message])
        [again] = await services[1].send("jobs", [message])
        assert (again.status, again.duplicate, again.body) == (200, True, first.body)
        with pytest.raises(DssError, match="max_length is 1"):
            await services[1].send("jobs", [message, *body(2)])

    run_with_services(scenario)


def test_first_lock_node_knows_no_leader__a_queue_node_registers_through_another() -> None:
    async def scenario() -> None:
        world = World(locks=3, queues=1, replication_factor=1)
        for name in ("lock-2", "lock-3", "lock-1"):
            await world.node(name).start()
        world.nodes["lock-1"].consensus._apply = lambda *_: (503, {"code": "no_quorum"})
        node = world.node("queue-1")
        await node.start()
        await until(lambda: node.readiness() is None)
        await world.stop()

    run(scenario())


def test_fewer_replicas_than_nodes__every_node_still_serves_everything() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        assert all(0 < len(s.partitions.machines) < 8 for s in services)
        await services[0].put("jobs", SPREAD)
        for number in range(24):
            assert ok(await services[number % 3].send("jobs", body(number, key=str(number))))
        got: list[int] = []
        while leased := await services[len(got) % 3].receive("jobs", 4, 50, None):
            got += bodies(leased)
            assert ok(await services[(len(got) + 1) % 3].settlements.ack("jobs", receipts(leased)))
        assert sorted(got) == list(range(24))
        assert (await services[1].stats(["jobs"]))["jobs"]["acked"] == 24

    run_with_services(scenario, replication_factor=1)


def test_queue_nodes_before_lock_nodes__everything_comes_up() -> None:
    async def whole() -> None:
        world = World(locks=2, queues=2)
        for name in ("queue-1", "queue-2"):
            await world.node(name).start()
        await asyncio.sleep(0.05)
        reason = world.nodes["queue-1"].readiness()
        assert reason is not None
        assert "lock" in reason
        for name in ("lock-1", "lock-2"):
            await world.node(name).start()
        await until(lambda: all(node.readiness() is None for node in world.nodes.values()))
        table = world.nodes["queue-1"].view.table
        assert len(table) == 8
        assert table == world.nodes["queue-2"].view.table
        await world.nodes["queue-1"].queues.put("jobs", SPREAD)
        world.link("lock-1", up=False)
        assert ok(await world.nodes["queue-2"].queues.send("jobs", body(1)))
        await world.stop()

    asyncio.run(whole())


def test_lock_node_in_no_peer_list__is_used_once_it_is_discovered() -> None:
    async def whole() -> None:
        world = World(queues=1, partitions=1, replication_factor=1)
        [service] = await world.start(queues=1)
        seen = world.nodes["queue-1"].view
        world.list_nodes(2, 1)
        await world.node("lock-2").start()
        await until(lambda: [n.id for n in seen.nodes().raft_peers] == ["lock-1", "lock-2"])
        assert seen.nodes().me == world.configs["queue-1"].me
        world.link("lock-1", up=False)
        world.lead(META_GROUP, "lock-2")
        await service.put("jobs", QueueSettings())
        await until(lambda: "jobs" in seen.queues)
        await world.stop()

    asyncio.run(whole())


def test_start_with_data__yields_between_partitions_and_is_ready_only_after_the_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        before = services[0].partitions
        consensus = world.nodes["queue-1"].consensus
        recovered = {int(partition_group(partition)): None for partition in before.machines}
        monkeypatch.setattr(consensus, "recovered_groups", lambda: recovered)
        monkeypatch.setattr(consensus, "load_group", lambda group, machine: asyncio.sleep(0))
        again = queue_partitions.Partitions(
            consensus, world.nodes["queue-1"].transport, services[0]._view,
            world.configs["queue-1"],
            lambda queue, partition: None, lambda queue, partition, messages: None,
        )  # fmt: skip
        starting = asyncio.create_task(again.start())
        seen = {}
        while not starting.done():
            seen[len(again.machines)] = again.readiness()
            await asyncio.sleep(0)
        again.stop()
        assert len(seen) >= len(recovered) == 8
        assert all("loading partitions" in str(reason) for n, reason in seen.items() if n < 8)
        assert again.readiness() is None

    run_with_services(scenario)


def test_node_with_another_disk__not_ready_and_bootstraps_nothing() -> None:
    async def whole() -> None:
        world = World(queues=3)
        await world.start(queues=3)
        await world.nodes["queue-3"].stop()
        for group in world.groups.values():
            group.machines.pop("queue-3", None)
        reborn = world.node("queue-3", incarnation="new-disk")
        await reborn.start()
        await until(lambda: reborn.transport.called.count(("lock-1", REGISTER.name)) > 0)
        await until(lambda: "disk was lost" in (reborn.queues.readiness() or ""))
        assert "disk was lost" in (reborn.view.readiness() or "")
        assert reborn.queues.partitions.machines == {}
        machine = world.groups[0].machines["lock-1"]
        assert machine.members["queue-3"].lost_disks == ("new-disk",)
        await world.stop()

    asyncio.run(whole())


def test_disk_replaced_while_its_registration_waits_for_a_leader__the_new_disk_registers():
    async def whole():
        world = World(queues=1)
        await world.node("lock-1").start()
        world.lead(META_GROUP, None)
        for disk in ("old-disk", "new-disk"):
            node = world.node("queue-1", incarnation=disk)
            await node.start()
            await until(lambda node=node: ("lock-1", REGISTER.name) in node.transport.called)
            await asyncio.sleep(0.01)
            if disk == "old-disk":
                await node.stop()
        world.lead(META_GROUP, "lock-1")
        members = world.groups[META_GROUP].machines["lock-1"].members
        await until(lambda: "queue-1" in members)
        assert members["queue-1"].incarnation == "new-disk"
        await world.stop()

    run(whole())


def test_priorities_in_partitions_of_all_nodes__highest_first() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        sent = [(number, service) for number in range(9) for service in services]
        for priority, service in sorted(sent, key=lambda one: one[0] * 5 % 9):
            await service.send(
                "jobs", [MessageWithOptions(Message(b"%d" % priority), priority=priority)]
            )
        leased = []
        for number in range(len(sent)):
            leased += bodies(await services[number % 2].receive("jobs", 1, 0, None))
        assert leased == sorted((priority for priority, _ in sent), reverse=True)

    run_with_services(scenario)


def test_local_partitions_never_empty__messages_of_other_nodes_do_not_starve() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        await services[1].send("jobs", body(7))
        await asyncio.sleep(2 * AGE_TOLERANCE_MS / 1_000)
        await services[0].send("jobs", body(1))
        assert bodies(await services[0].receive("jobs", 1, 0, None)) == [7]

    run_with_services(scenario)


@pytest.mark.parametrize(
    ("there", "wanted", "first"), [(10, 20, range(10, 20)), (5, 20, range(3)), (10, 4, range(3))]
)
def test_three_local_messages__a_peer_is_preferred_if_it_has_far_more(
    there: int, wanted: int, first: range
) -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        await services[0].send("jobs", body(*range(3)))
        await services[1].send("jobs", body(*range(10, 10 + there)))
        assert bodies(await services[0].receive("jobs", wanted, 0, None)) == list(first)

    run_with_services(scenario)


def test_backlog_at_another_node__a_single_local_message_does_not_starve() -> None:
    async def scenario(world: World, services: list[QueueService]) -> None:
        await services[0].put("jobs", SPREAD)
        await services[0].send("jobs", body(7))
        await asyncio.sleep(2 * AGE_TOLERANCE_MS / 1_000)
        await services[1].send("jobs", body(*[1] * 1_000))
        assert bodies(await services[0].receive("jobs", 10, 0, None)) == [7]

    run_with_services(scenario)
