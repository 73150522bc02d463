"""The queue nodes agree on the median of their clocks, over real links."""

import asyncio
import time
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from dss.server.consensus import wall_clock
from dss.server.consensus.wall_clock import WallClock
from helpers.in_process.raft_nodes import Process, specs
from helpers.waiting import run, until

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch):
    monkeypatch.setattr(wall_clock, "POLL_INTERVAL_S", 0.05)


@asynccontextmanager
async def nodes_with(hours, absent=0):
    """Start one node per item of `hours`, which is how far its clock is ahead and may change."""
    listed = specs(*(f"n{at}" for at in range(len(hours))))
    nodes = [Process(spec.id, listed, role="queue") for spec in listed]
    async with AsyncExitStack() as stack:
        for at, node in enumerate(nodes):
            clock = node.host.wall_clock = WallClock(
                node.host,
                lambda: len(hours) + absent,
                lambda at=at: time.monotonic_ns() // 10**6 + hours[at] * HOUR_MS,
            )
            stack.push_async_callback(node.stop)
            stack.push_async_callback(clock.stop)
            await node.links.start()
            await clock.start()
        await until(lambda: all(a is b or a.links.peer(b.name) for a in nodes for b in nodes))
        await asyncio.sleep(0.3)
        yield nodes


def agreed(nodes):
    offsets = (node.host.wall_offset_ms() for node in nodes)
    return {offset and round(offset / HOUR_MS) for offset in offsets}


@pytest.mark.parametrize(
    ("hours", "absent", "expected"),
    [
        ([5], 0, 5),
        ([5], 2, None),
        ([0, 0], 1, 0),
        ([0, -24], 1, None),
        ([24, 0, 0], 0, 0),
        ([0, -24, 0], 0, 0),
        ([1, 2, 9], 0, None),
    ],
)
def test_clocks_differ__all_nodes_use_the_time_of_a_majority(hours, absent, expected):
    async def scenario():
        async with nodes_with(hours, absent) as nodes:
            assert agreed(nodes) == {expected}

    run(scenario())


def test_clocks_jump__only_a_majority_moves_the_time(caplog):
    async def scenario():
        hours = [0, 0, 0]
        async with nodes_with(hours) as nodes:
            hours[0] = 1
            await asyncio.sleep(0.5)
            assert agreed(nodes) == {0}
            assert caplog.text.count("n0 is 3600 s ahead of the agreed time") == 3
            hours[1] = 1
            await until(lambda: agreed(nodes) == {1})

    run(scenario())


def test_correct_node_stops__the_others_keep_the_agreed_time(monkeypatch):
    monkeypatch.setattr(wall_clock, "READING_TTL_MS", 200)

    async def scenario():
        async with nodes_with([0, 0, -1]) as (stopped, *others):
            await stopped.links.stop()
            await asyncio.sleep(0.5)
            assert agreed(others) == {0}

    run(scenario())


def test_all_clocks_jump_as_after_a_suspend__no_node_uses_the_old_time():
    async def scenario():
        hours = [0, 0, 0]
        async with nodes_with(hours) as nodes:
            hours[:] = 8, 8, 8
            assert agreed(nodes) == {None}
            await until(lambda: agreed(nodes) == {8})

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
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
