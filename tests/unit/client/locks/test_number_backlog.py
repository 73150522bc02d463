"""One client can overload a node that refuses nothing, because its calls queue for numbers."""

import asyncio
from unittest.mock import Mock

import pytest

from dss.base.errors import Overloaded
from dss.client.clock import clock_s
from dss.client.locks import window
from dss.client.locks.channel import LockChannel
from dss.client.locks.sessions import Session
from dss.client.transport.routing import LockRouting
from dss.client.transport.stream import Stream
from helpers.instant_timers import instant

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CAPACITY_PER_S = 100


class Node:
    """Executes the commands of one session in order, however many there are."""

    def __init__(self, monkeypatch):
        monkeypatch.setattr(window, "COMMANDS_MAX", 30)
        affinity, self._free_s = Mock(is_direct_call=lambda: False), 0.0
        self.channel = LockChannel(LockRouting(Stream([])), Mock(), affinity)
        self.channel.policy.interceptor = self
        self.session = Session(self.channel, "s", 3_600_000, clock_s())

    async def request(self, op, args, on_late_response):
        self._free_s = max(self._free_s, clock_s()) + 1 / CAPACITY_PER_S
        await asyncio.sleep(self._free_s - clock_s())
        return 200, {}

    async def acquire(self, delay_s=0.0):
        """Wait a second for a lock. Return whether the call has succeeded, and its duration."""
        await asyncio.sleep(delay_s)
        began_s = clock_s()
        try:
            await self.session.do("acquire", {}, began_s + 1)
        except Overloaded:
            return False, clock_s() - began_s
        return True, clock_s() - began_s


@pytest.mark.parametrize("load", [1.5, 3])
@instant
async def test_calls_arrive_too_fast__the_excess_fails_and_the_delay_stays_bounded(
    load, monkeypatch
):
    node, per_s = Node(monkeypatch), load * CAPACITY_PER_S
    outcomes = await asyncio.gather(*(node.acquire(n / per_s) for n in range(int(16 * per_s))))
    node.session.lose("")
    assert sum(is_granted for is_granted, _ in outcomes) > 0.7 * 16 * CAPACITY_PER_S
    assert max(took_s for _, took_s in outcomes) < 7
    assert not all(is_granted for is_granted, _ in outcomes)


@pytest.mark.parametrize(("callers", "calls"), [(1_000, 1), (400, 3), (50, 20)])
@pytest.mark.parametrize("arrival_s", [0, 1])
@instant
async def test_fixed_number_of_callers__every_call_succeeds(callers, calls, arrival_s, monkeypatch):
    node = Node(monkeypatch)

    async def call_repeatedly(number):
        await asyncio.sleep(arrival_s * number / callers)
        return all([(await node.acquire())[0] for _ in range(calls)])

    assert all(await asyncio.gather(*map(call_repeatedly, range(callers))))
    node.session.lose("")
    assert not node.channel.throttle.is_active
