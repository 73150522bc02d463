"""A consumer makes fewer requests while its node is busy, and does not leave that node at once."""

import asyncio

import pytest

from dss.client.queues.leases import Leases
from dss.client.queues.subscription import Subscription
from dss.client.transport import health
from helpers.fakes.scripted_queue import ScriptedQueue, message
from helpers.instant_timers import instant


async def process(queue, count):
    queue.ready = [message(f"r{number}", lost_leases=0) for number in range(count)]
    subscription = Subscription(Leases(queue), attempts_of=lambda _: 5)
    for each in await subscription.receive(count, 0):
        assert subscription.try_start(each)
        await asyncio.sleep(0.02)
        subscription.ack(each)
    return subscription


@pytest.mark.parametrize(("delay_s", "requests"), [(0.1, [100]), (1, range(5, 25))])
@instant
async def test_acks__are_combined_only_while_the_node_is_slow(delay_s, requests):
    queue = ScriptedQueue()
    queue.delay_s = delay_s
    await (await process(queue, 100)).end(10)
    assert len(queue.requests["ack"]) in requests
    assert sum(map(len, queue.requests["ack"])) == 100
    assert not queue.requests["extend"], "no message has run long enough to record its start"


@instant
async def test_end_while_acks_are_held_back__requeues_no_processed_message():
    queue = ScriptedQueue()
    queue.delay_s = 3
    await (await process(queue, 50)).end(0.1)
    assert not queue.requests["release"]
    assert len({receipt for request in queue.requests["ack"] for receipt in request}) == 50


@pytest.mark.parametrize(
    ("late_responses", "quiet_s", "patience_s"),
    [(1, 0, health.SUSPECT_S), (2, 0, health.ABANDON_S), (2, health.BUSY_S, health.SUSPECT_S)],
)
def test_silent_node__gets_more_time_if_it_was_busy(late_responses, quiet_s, patience_s):
    watchdog = health.Watchdog("queue", lambda: None, lambda _: 0)

    def tick(*ids):
        acks = [health.InFlight(number, None, b"", "ack", {"queue": "jobs"}) for number in ids]
        watchdog.tick({ack.id: ack for ack in acks})

    for request_id in range(1, 1 + late_responses):
        tick(request_id)
        tick(request_id)
    for _ in range(1 + round(quiet_s / health.TICK_S)):
        tick()
    watchdog.on_activity(is_transferring=False)
    while not watchdog.is_suspect:
        tick(99)
    assert watchdog.unresponsive_s == patience_s
