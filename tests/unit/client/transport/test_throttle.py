"""A client's backoff from a node that sheds every request beyond ten at once."""

import asyncio
from unittest.mock import Mock

import pytest

from dss.base.errors import Overloaded
from dss.client.clock import clock_s
from dss.client.transport.channel import Channel
from dss.client.transport.routing import RoutingPolicy
from helpers.instant_timers import instant

SERVICE_S = 0.2


class Node:
    def __init__(self, places=10, service_s=SERVICE_S):
        self.places, self.service_s, self.refused = places, service_s, 0
        policy = RoutingPolicy("cache", self)
        self.channel = Channel(policy, Mock(), Mock(is_direct_call=lambda: False))

    async def request(self, op, args, on_late_response):
        if not self.places:
            self.refused += 1
            await asyncio.sleep(0.01)
            return 429, {"code": "overloaded", "reason": "queue_delay", "retry_after_ms": 500}
        self.places -= 1
        await asyncio.sleep(self.service_s)
        self.places += 1
        return 200, {}

    async def call(self, delay_s=0.0, **options):
        """Return the call's latency, or None if it raises Overloaded."""
        await asyncio.sleep(delay_s)
        began_s = clock_s()
        try:
            await self.channel.call("set", {}, **options)
        except Overloaded:
            return None
        return clock_s() - began_s

    async def try_lock(self, delay_s=0.0):
        """Make a call that is due at once. Return whether it has succeeded, and its duration."""
        await asyncio.sleep(delay_s)
        began_s = clock_s()
        self.channel.throttle.suspect_overload()
        try:
            await self.channel.throttle.wait(began_s, due_s=began_s)
        except Overloaded:
            return False, clock_s() - began_s
        await self.channel.call("set", {})
        return True, clock_s() - began_s


@instant
async def test_burst_of_overdue_calls__completes():
    node = Node()
    outcomes = await asyncio.gather(*map(node.try_lock, [0] * 200 + [1, 2, 3]))
    assert all(is_granted for is_granted, _ in outcomes)


@instant
async def test_overdue_calls_keep_arriving__the_excess_fails_after_a_second():
    node = Node()
    outcomes = await asyncio.gather(*(node.try_lock(number / 150) for number in range(450)))
    assert 0.9 < max(took_s for is_granted, took_s in outcomes if not is_granted) < 1.1


@pytest.mark.slow
@instant
async def test_burst_that_outlasts_the_retry_limit__completes_with_few_refusals():
    node = Node()
    calls = [node.call() for _ in range(1_000)] + [node.call(second) for second in range(15)]
    assert None not in await asyncio.gather(*calls)
    assert node.refused < 1_300
    await asyncio.sleep(3)
    assert not node.channel.throttle.is_active


@pytest.mark.slow
@instant
async def test_three_times_the_capacity__new_calls_stay_fast_and_old_ones_fail():
    node = Node()
    latencies = await asyncio.gather(*(node.call(number / 150) for number in range(3_000)))
    assert sum(each is not None and each < 1 for each in latencies) > 800
    assert latencies.count(None) > 1_000
    assert node.refused < 300


@pytest.mark.parametrize("timeout_s", [2.0, 2.8, 3.6])
@instant
async def test_burst_outlasts_its_timeout__calls_that_would_be_late_are_not_sent(timeout_s):
    node = Node(places=50, service_s=0.8)
    node.channel.throttle.suspect_overload()
    # A call that is sent too late raises CallTimeoutError.
    latencies = await asyncio.gather(*(node.call(timeout_s=timeout_s) for _ in range(50)))
    assert None in latencies
    assert max(filter(None, latencies)) > timeout_s - node.service_s


@pytest.mark.parametrize(
    ("op", "args", "options"), [("claim", {"wait_ms": 900}, {"timeout_s": 1.2}), ("keys", {}, {})]
)
@instant
async def test_load_wait_or_scan_takes_long__later_calls_are_still_sent(op, args, options):
    node = Node(service_s=0.8)
    node.channel.throttle.suspect_overload()
    await node.channel.call(op, args, **options)
    node.service_s = 0.001
    assert None not in await asyncio.gather(*(node.call(timeout_s=0.05) for _ in range(10)))


@pytest.mark.parametrize("backlog_s", [0.1, 0.4, 0.8])
@instant
async def test_node_has_worked_off_its_backlog__the_client_regains_its_speed_in_a_second(backlog_s):
    node, began_s = Node(places=0, service_s=0.05), clock_s()
    asyncio.get_running_loop().call_later(backlog_s, setattr, node, "places", 100)
    assert None not in await asyncio.gather(*(node.call() for _ in range(200)))
    assert clock_s() - began_s < backlog_s + 1


@instant
async def test_node_refuses_everything__every_call_ends_with_overloaded():
    node = Node(places=0)
    calls = [node.call() for _ in range(50)] + [node.call(1.5, timeout_s=0.002)]
    assert set(await asyncio.gather(*calls)) == {None}
    assert node.refused < 150


@pytest.mark.parametrize("reason", ["queue_delay", "memory"])
@instant
async def test_slow_node_refuses_until_the_start_of_a_burst_is_done__the_burst_completes(reason):
    durations_s, done_s = list(range(1, 11)), clock_s() + 10

    class SlowNode(Node):
        async def request(self, op, args, on_late_response):
            is_accepted = bool(durations_s) or clock_s() >= done_s
            await asyncio.sleep(durations_s.pop() if durations_s else 0.01)
            return (200, {}) if is_accepted else (429, {"code": "overloaded", "reason": reason})

    assert None not in await asyncio.gather(*map(SlowNode().call, [0] * 50))
