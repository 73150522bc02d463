"""A node that reaches no leader: an election, which passes, or a cut, which its clients leave."""

import asyncio
from contextlib import asynccontextmanager

from raft_world import GROUP, SETTINGS, Sink, run_with_hosts
from waiting import until

from dss.base.errors import Indeterminate
from dss.consensus.isolation import IsolationMonitor

ELECTION_S = SETTINGS.election_max_ms / 1_000


@asynccontextmanager
async def watched(member):
    """Its CutOff, and how often that was found."""
    found = []
    watch = IsolationMonitor(member.host, lambda: found.append(member.name))
    await watch.start()
    try:
        yield watch, found
    finally:
        await watch.stop()


def deaf(member):
    """What others send does not arrive any more; the links stay up."""
    member.links.received = lambda link, messages: None


def hearing(member):
    del member.links.received


def answer_late(member, late_ms):
    """Others echo after `late_ms`, or not in time. Returns the list of who was asked."""
    loop, asked = asyncio.get_running_loop(), []

    def call(other, method, body, timeout_ms):
        asked.append(other)
        echo = loop.create_future()
        if late_ms < timeout_ms:
            loop.call_later(late_ms / 1_000, echo.set_result, b"")
        else:
            loop.call_later(timeout_ms / 1_000, echo.set_exception, Indeterminate("no answer"))
        return echo

    member.links.call = call
    return asked


def test_no_leader_for_long_and_the_others_are_there__not_cut_off():
    """However slow they are, if they could still elect one."""

    async def scenario(world):
        old, follower = world.leader, world.followers[0]
        for member in world.members.values():
            member.links.on_raft(lambda *message: None)  # nobody is elected
        asked = answer_late(follower, 0.8 * SETTINGS.election_min_ms)
        async with watched(follower) as (watch, found):
            await world.drop(old)
            await until(lambda: len(asked) >= 10)
            assert (watch.refusal(), found) == (None, [])

    run_with_hosts(scenario)


def test_hears_nobody__cut_off_once_and_nothing_is_held_until_it_hears_again():
    async def scenario(world):
        for member in (world.followers[0], world.leader):
            async with watched(member) as (watch, found):
                sink = Sink()
                await asyncio.sleep(ELECTION_S)  # it has met the others
                deaf(member)
                await until(watch.refusal)
                assert (watch.refusal().status, watch.refusal().code) == (503, "no_quorum")
                member.submit(sink, 1)
                assert sink.statuses == {1: 503}
                await asyncio.sleep(ELECTION_S)
                hearing(member)
                await until(lambda watch=watch: watch.refusal() is None)
                assert found == [member.name]
                await world.settled()
                member.submit(sink, 2)
                await until(lambda sink=sink: len(sink.responses) == 2)
                assert sink.statuses[2] == 200

    run_with_hosts(scenario)


def test_has_just_started_and_not_met_the_others__holds_what_comes(monkeypatch):
    """A node that restarts is soon reached by them: nobody need be sent away."""

    async def scenario(world):
        member = world.followers[0]
        deaf(member)
        await until(lambda: member.host.leader_of(GROUP) is None)
        asked = answer_late(member, 60_000)
        async with watched(member) as (watch, found):
            await until(lambda: len(asked) >= 10)
            assert (watch.refusal(), found) == (None, [])
            monkeypatch.setattr("dss.consensus.isolation.STARTUP_GRACE_S", 0)
        async with watched(member) as (watch, found):
            await until(watch.refusal)

    run_with_hosts(scenario)


def test_request_held_when_the_cut_is_found__503_at_once():
    async def scenario(world):
        member, sink = world.followers[0], Sink()
        deaf(member)
        await until(lambda: member.host.leader_of(GROUP) is None)
        member.submit(sink, 1)
        assert not sink.responses
        member.host.forwarder.expect_leader(False)
        assert sink.statuses == {1: 503}

    run_with_hosts(scenario)
