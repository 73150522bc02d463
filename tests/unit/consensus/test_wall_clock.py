"""The queue nodes agree on the median of their clocks, over real links."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
from raft_world import Process, specs
from waiting import run, until

from dss.consensus import wall_clock
from dss.consensus.wall_clock import WallClock

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch):
    monkeypatch.setattr(wall_clock, "POLL_INTERVAL_S", 0.05)


@asynccontextmanager
async def nodes_with(hours):
    """Start one node per item of `hours`, which is how far its clock is ahead and may change."""
    listed = specs(*(f"n{at}" for at in range(len(hours))))
    nodes = [Process(spec.id, listed, role="queue") for spec in listed]
    async with AsyncExitStack() as stack:
        for at, node in enumerate(nodes):
            clock = WallClock(
                node.host, lambda at=at: time.monotonic_ns() // 10**6 + hours[at] * HOUR_MS
            )
            stack.push_async_callback(node.stop)
            stack.push_async_callback(clock.stop)
            await node.links.start()
            await clock.start()
        await until(lambda: all(a is b or a.links.peer(b.name) for a in nodes for b in nodes))
        await asyncio.sleep(0.3)
        yield nodes


def agreed(nodes):
    return {round(node.host.wall_offset_ms() / HOUR_MS) for node in nodes}


@pytest.mark.parametrize(
    ("hours", "median"), [([5], 5), ([0, 24], 0), ([24, 0, 0], 0), ([0, -24, 0], 0), ([1, 2, 9], 2)]
)
def test_clocks_differ__all_nodes_use_the_median(hours, median):
    async def scenario():
        async with nodes_with(hours) as nodes:
            assert agreed(nodes) == {median}

    run(scenario())


def test_clocks_jump__only_a_majority_moves_the_time(caplog):
    async def scenario():
        hours = [0, 0, 0]
        async with nodes_with(hours) as nodes:
            hours[0] = 1
            await asyncio.sleep(0.5)
            assert agreed(nodes) == {0}
            assert caplog.text.count("clock is 3600 s ahead of the median") == 1
            hours[1] = 1
            await until(lambda: agreed(nodes) == {1})

    run(scenario())


def test_correct_node_stops__it_outvotes_a_slow_clock_until_its_reading_expires(monkeypatch):
    async def scenario():
        async with nodes_with([0, 0, -1]) as (stopped, *others):
            await stopped.links.stop()
            await asyncio.sleep(0.5)
            assert agreed(others) == {0}
            monkeypatch.setattr(wall_clock, "READING_TTL_MS", 400)
            await until(lambda: agreed(others) == {-1})

    run(scenario())


def test_slow_responses__do_not_change_the_offset(monkeypatch):
    respond = WallClock._on_call

    def respond_late(*args):
        asyncio.get_running_loop().call_later(0.5, respond, *args)

    monkeypatch.setattr(WallClock, "_on_call", respond_late)

    async def scenario():
        async with nodes_with([0, 0, 0]) as nodes:
            await asyncio.sleep(1)
            assert all(abs(node.host.wall_offset_ms()) < 10 for node in nodes)

    run(scenario())
