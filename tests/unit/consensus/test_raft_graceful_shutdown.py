"""Planned stops: whom a node waits for, and whom it need not wait for."""

import asyncio

import pytest
from raft_world import GROUP, Process, Sink, run_with_hosts, specs
from waiting import until

from dss.consensus import graceful_shutdown
from dss.core.raft import effects as fx
from dss.core.raft.messages import Configuration, Member


@pytest.fixture
def for_ever(monkeypatch):
    """Who waits although there is nobody to wait for does not come back within the test."""
    monkeypatch.setattr(graceful_shutdown, "DRAIN_MS", 600_000)
    monkeypatch.setattr(graceful_shutdown, "DRAIN_QUIET_MS", 600_000)


async def hand_over(member):
    await member.host.drain()


async def written(member):
    sink = Sink()
    member.submit(sink, 1)
    await until(lambda: sink.statuses)
    return sink.statuses[1]


@pytest.mark.usefixtures("for_ever")
def test_all_stop_at_once__nobody_waits_for_anybody():
    async def scenario(world):
        await asyncio.gather(*map(hand_over, world.members.values()))

    run_with_hosts(scenario)


@pytest.mark.usefixtures("for_ever")
def test_the_only_node_stops__it_waits_for_nobody():
    async def within():
        async with asyncio.timeout(60):
            alone = Process("a", specs("a"))
            await alone.start(Configuration((Member("a", "inc-a"),)))
            await until(lambda: alone.host.is_leader(GROUP))
            sink = Sink()
            alone.submit(sink, 1)
            await hand_over(alone)
            assert sink.statuses == {1: 200}
            await alone.stop()

    asyncio.run(within())


def test_leader_and_another_go__the_one_that_stays_leads():
    async def scenario(world):
        leader = world.leader
        going, staying = world.followers
        # Of two with the same log the first that answered is asked: let it be the one that goes.
        await asyncio.gather(hand_over(going), asyncio.sleep(0.03))
        await hand_over(leader)
        await until(lambda: staying.host.is_leader(GROUP))
        assert not going.host.is_leader(GROUP)

    run_with_hosts(scenario)


def test_node_that_goes__is_handed_nothing():
    async def scenario(world):
        leader = world.leader
        going, staying = world.followers
        await hand_over(going)
        await until(lambda: leader.host._shutdown.is_leaving(going.name))
        leader.host.transfer(GROUP, going.name)
        assert await written(leader) == 200
        assert leader.host.is_leader(GROUP)
        leader.host.transfer(GROUP, staying.name)
        await until(lambda: staying.host.is_leader(GROUP))

    run_with_hosts(scenario)


@pytest.mark.usefixtures("for_ever")
def test_group_comes_back_to_a_node_that_goes__it_is_handed_over_again():
    """From a node that has not heard yet that it goes, or from one of an older release."""

    async def scenario(world):
        going = world.leader
        raft = going.host.engine.groups[GROUP].raft

        def successors():
            return [m for m in world.members.values() if m is not going and m.host.is_leader(GROUP)]

        stopping = asyncio.create_task(hand_over(going))
        await until(successors)
        [heir] = successors()
        assert await written(heir) == 200
        term = heir.host.engine.groups[GROUP].raft.term
        heir.host.engine.post_event(GROUP, fx.Transfer(going.name))
        await until(lambda: raft.term > term + 1 and successors())
        stopping.cancel()
        await asyncio.wait([stopping])

    run_with_hosts(scenario)


def test_one_goes_and_comes_back__it_may_lead_again():
    async def scenario(world):
        leader = world.leader
        one, two = world.followers
        await hand_over(one)
        await until(lambda: leader.host._shutdown._leaving)
        for listener in leader.links._on_link:
            listener(one.name, True, "")  # its new process
        assert set(leader.host._shutdown._successors(GROUP)) == {one.name, two.name}

    run_with_hosts(scenario)


@pytest.mark.usefixtures("for_ever")
def test_nothing_can_be_committed_any_more__the_drain_ends():
    async def scenario(world):
        leader = world.leader
        for member in world.followers:
            await world.drop(member)
        await until(lambda: not any(map(leader.links.peer, ("a", "b", "c"))))
        sink = Sink()
        leader.submit(sink, 1)
        await hand_over(leader)
        await leader.stop()
        del world.members[leader.name]
        assert sink.statuses[1] in (503, 504)

    run_with_hosts(scenario)


@pytest.mark.parametrize("all_go", [False, True])
def test_answers_are_owed_and_a_quorum_is_there__they_are_waited_for(all_go):
    async def scenario(world):
        sinks = [Sink() for _ in world.members]
        leader = world.leader
        going = list(world.members.values()) if all_go else [leader]
        for member in world.members.values():
            member.host._syncing = True  # a slow disk: nothing is committed meanwhile
        for sink, member in zip(sinks, world.members.values(), strict=True):
            member.submit(sink, 1)

        def go_on():
            for member in world.members.values():
                member.host._syncing = False
                member.host.wake()

        asyncio.get_running_loop().call_later(0.06, go_on)
        await asyncio.gather(*map(hand_over, going))
        assert [sink.statuses for sink in sinks] == [{1: 200}] * 3

    run_with_hosts(scenario)
