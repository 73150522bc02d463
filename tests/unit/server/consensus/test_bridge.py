"""Partial partitions: if two members can reach only the third, the third becomes the leader."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dss.server.consensus import bridge
from dss.server.consensus.bridge import MISSED_ROUNDS_MAX, PING_INTERVAL_S, BridgeMonitor
from helpers.in_process.raft_nodes import GROUP, Sink, run_with_hosts
from helpers.waiting import until


def cut(world, *names):
    """Drop the messages between the named members, while their links stay up."""
    for member in world.members.values():
        links, send = member.links, member.links.buffer
        others = set(names) - {member.name}

        def to(node, message, send=send, others=others):
            if node not in others:
                send(node, message)

        if member.name in names:
            links.buffer = to


@asynccontextmanager
async def bridged(world):
    bridges = [BridgeMonitor(member.host, lambda: True) for member in world.members.values()]
    await asyncio.gather(*(bridge.start() for bridge in bridges))
    try:
        yield
    finally:
        await asyncio.gather(*(bridge.stop() for bridge in bridges))


@pytest.mark.slow
@pytest.mark.smoke
def test_leader_and_one_follower_cut_from_each_other__the_third_leads_and_all_are_served():
    async def scenario(world):
        async with bridged(world):
            leader, (lost, third) = world.leader, world.followers
            cut(world, leader.name, lost.name)
            await until(lambda: third.host.is_leader(GROUP), 20)
            for number, member in enumerate(world.members.values()):
                await until(lambda member=member: member.host.leader_of(GROUP) == third.name)
                sink = Sink()
                member.submit(sink, number)
                await until(lambda sink=sink: sink.responses)
                assert sink.statuses == {number: 200}
            await asyncio.sleep(3 * MISSED_ROUNDS_MAX * PING_INTERVAL_S)
            assert third.host.is_leader(GROUP), "leadership moved again"

    run_with_hosts(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_follower_is_gone__the_leader_stays():
    async def scenario(world):
        async with bridged(world):
            leader, (gone, third) = world.leader, world.followers
            cut(world, leader.name, gone.name)
            cut(world, third.name, gone.name)
            await asyncio.sleep(4 * MISSED_ROUNDS_MAX * PING_INTERVAL_S)
            assert leader.host.is_leader(GROUP)

    run_with_hosts(scenario)


def test_follower_returns_to_the_third_node_first__the_leader_stays(monkeypatch):
    """The leader's link recovers only after the third node has reported on the follower."""

    async def scenario(world):
        leader, (lost, _) = world.leader, world.followers
        sends = {member: member.links.buffer for member in world.members.values()}
        decode = bridge.decode_reachable

        def heal():
            for member, send in sends.items():
                member.links.buffer = send

        def decode_then_heal(response):
            requests.append(asyncio.get_running_loop().call_later(0.1, heal))
            return decode(response)

        requests = []
        monkeypatch.setattr(bridge, "decode_reachable", decode_then_heal)
        async with bridged(world):
            cut(world, leader.name, lost.name)
            await until(lambda: requests, 20)
            await asyncio.sleep(3 * PING_INTERVAL_S)
            assert leader.host.is_leader(GROUP)

    run_with_hosts(scenario)
