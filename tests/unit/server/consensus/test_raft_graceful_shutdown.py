"""Graceful shutdown: leader transfer, and when the drain does and does not wait."""

import asyncio

import pytest

from dss.server.consensus import graceful_shutdown
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import Configuration, Member
from helpers.in_process.raft_nodes import GROUP, Process, Sink, run_with_hosts, specs
from helpers.waiting import until


@pytest.fixture
def endless_drain(monkeypatch):
    """Make the drain so long that a node that waits unnecessarily makes the test time out."""
    monkeypatch.setattr(graceful_shutdown, "DRAIN_MS", 600_000)
    monkeypatch.setattr(graceful_shutdown, "DRAIN_QUIET_MS", 600_000)


async def drain(member):
    await member.host.drain()


async def written(member):
    sink = Sink()
    member.submit(sink, 1)
    await until(lambda: sink.statuses)
    return sink.statuses[1]


@pytest.mark.usefixtures("endless_drain")
def test_all_stop_at_once__no_node_waits():
    async def scenario(world):
        await asyncio.gather(*map(drain, world.members.values()))

    run_with_hosts(scenario)


@pytest.mark.usefixtures("endless_drain")
def test_the_only_node_stops__it_does_not_wait():
    async def within():
        async with asyncio.timeout(60):
            alone = Process("a", specs("a"))
            await alone.start(Configuration((Member("a", "inc-a"),)))
            await until(lambda: alone.host.is_leader(GROUP))
            sink = Sink()
            alone.submit(sink, 1)
            await drain(alone)
            assert sink.statuses == {1: 200}
            await alone.stop()

    asyncio.run(within())


def test_leader_and_a_follower_stop__the_remaining_node_leads():
    async def scenario(world):
        leader = world.leader
        stopping_node, staying = world.followers
        # Both followers have the same log, so the leader could pick either. It must skip the
        # stopping one.
        await asyncio.gather(drain(stopping_node), asyncio.sleep(0.03))
        await drain(leader)
        await until(lambda: staying.host.is_leader(GROUP))
        assert not stopping_node.host.is_leader(GROUP)

    run_with_hosts(scenario)


def test_transfer_to_a_stopping_node__is_ignored():
    async def scenario(world):
        leader = world.leader
        stopping_node, staying = world.followers
        await drain(stopping_node)
        await until(lambda: leader.host._shutdown.is_leaving(stopping_node.name))
        leader.host.transfer(GROUP, stopping_node.name)
        assert await written(leader) == 200
        assert leader.host.is_leader(GROUP)
        leader.host.transfer(GROUP, staying.name)
        await until(lambda: staying.host.is_leader(GROUP))

    run_with_hosts(scenario)


@pytest.mark.usefixtures("endless_drain")
def test_stopping_node_becomes_leader_again__it_transfers_again():
    """A peer may transfer to it before seeing its announcement, or may run an older release."""

    async def scenario(world):
        stopping_node = world.leader
        raft = stopping_node.host.engine.groups[GROUP].raft

        def successors():
            return [
                m
                for m in world.members.values()
                if m is not stopping_node and m.host.is_leader(GROUP)
            ]

        stopping = asyncio.create_task(drain(stopping_node))
        await until(successors)
        [successor] = successors()
        assert await written(successor) == 200
        term = successor.host.engine.groups[GROUP].raft.term
        successor.host.engine.post_event(GROUP, fx.Transfer(stopping_node.name))
        await until(lambda: raft.term > term + 1 and successors())
        stopping.cancel()
        await asyncio.wait([stopping])

    run_with_hosts(scenario)


def test_stopped_node_restarts__it_is_a_possible_successor_again():
    async def scenario(world):
        leader = world.leader
        one, two = world.followers
        await drain(one)
        await until(lambda: leader.host._shutdown._leaving)
        for listener in leader.links._on_link:
            listener(one.name, True, "")  # The restarted process connects.
        assert set(leader.host._shutdown._successors(GROUP)) == {one.name, two.name}

    run_with_hosts(scenario)


@pytest.mark.usefixtures("endless_drain")
def test_quorum_is_lost__the_drain_ends():
    async def scenario(world):
        leader = world.leader
        for member in world.followers:
            await world.drop(member)
        await until(lambda: not any(map(leader.links.peer, ("a", "b", "c"))))
        sink = Sink()
        leader.submit(sink, 1)
        await drain(leader)
        await leader.stop()
        del world.members[leader.name]
        assert sink.statuses[1] in (503, 504)

    run_with_hosts(scenario)


@pytest.mark.parametrize("all_go", [False, True])
def test_requests_in_flight_with_a_quorum__the_drain_waits_for_them(all_go):
    async def scenario(world):
        sinks = [Sink() for _ in world.members]
        leader = world.leader
        stopping_node = list(world.members.values()) if all_go else [leader]
        for member in world.members.values():
            member.host._syncing = True  # Simulate a slow disk, so that nothing commits.
        for sink, member in zip(sinks, world.members.values(), strict=True):
            member.submit(sink, 1)

        def go_on():
            for member in world.members.values():
                member.host._syncing = False
                member.host.wake()

        asyncio.get_running_loop().call_later(0.06, go_on)
        await asyncio.gather(*map(drain, stopping_node))
        assert [sink.statuses for sink in sinks] == [{1: 200}] * 3

    run_with_hosts(scenario)
