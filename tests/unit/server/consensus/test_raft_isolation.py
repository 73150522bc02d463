"""A node without a leader must distinguish an election in progress from being isolated."""

import asyncio
from contextlib import asynccontextmanager

from dss.base.errors import Indeterminate
from dss.server.consensus.isolation import IsolationMonitor
from helpers.in_process.raft_nodes import GROUP, SETTINGS, Sink, run_with_hosts
from helpers.waiting import until

ELECTION_S = SETTINGS.election_max_ms / 1_000


@asynccontextmanager
async def watched(member):
    """Run an IsolationMonitor. Yield it, and a list that records each detected isolation."""
    found = []
    watch = IsolationMonitor(member.host, lambda: found.append(member.name))
    await watch.start()
    try:
        yield watch, found
    finally:
        await watch.stop()


def drop_incoming(member):
    """Drop all messages to `member`, while its links stay up."""
    member.links.received = lambda link, messages: None


def restore_incoming(member):
    del member.links.received


def delay_pings(member, late_ms):
    """Make pings from `member` take `late_ms` or time out. Return the list of pinged nodes."""
    loop, pinged = asyncio.get_running_loop(), []

    def call(other, method, body, timeout_ms):
        pinged.append(other)
        echo = loop.create_future()
        if late_ms < timeout_ms:
            loop.call_later(late_ms / 1_000, echo.set_result, b"")
        else:
            loop.call_later(timeout_ms / 1_000, echo.set_exception, Indeterminate("no answer"))
        return echo

    member.links.call = call
    return pinged


def test_no_leader_but_a_quorum_responds__not_isolated():
    """Slow peers do not count as isolation, as long as they could still elect a leader."""

    async def scenario(world):
        old, follower = world.leader, world.followers[0]
        for member in world.members.values():
            member.links.on_raft(lambda *message: None)  # Prevent any election.
        pinged = delay_pings(follower, 0.8 * SETTINGS.election_min_ms)
        async with watched(follower) as (watch, found):
            await world.drop(old)
            await until(lambda: len(pinged) >= 10)
            assert (watch.refusal(), found) == (None, [])

    run_with_hosts(scenario)


def test_no_peer_responds__isolated_once_and_requests_fail_until_contact_returns():
    async def scenario(world):
        for member in (world.followers[0], world.leader):
            async with watched(member) as (watch, found):
                sink = Sink()
                await asyncio.sleep(ELECTION_S)  # Let the monitor make its first contact.
                drop_incoming(member)
                await until(watch.refusal)
                assert (watch.refusal().status, watch.refusal().code) == (503, "no_quorum")
                member.submit(sink, 1)
                assert sink.statuses == {1: 503}
                await asyncio.sleep(ELECTION_S)
                restore_incoming(member)
                await until(lambda watch=watch: watch.refusal() is None)
                assert found == [member.name]
                await world.settled()
                member.submit(sink, 2)
                await until(lambda sink=sink: len(sink.responses) == 2)
                assert sink.statuses[2] == 200

    run_with_hosts(scenario)


def test_just_started_without_contact__not_isolated_during_the_grace_period(monkeypatch):
    """A restarted node usually reaches its peers soon, so its clients should not be redirected."""

    async def scenario(world):
        member = world.followers[0]
        drop_incoming(member)
        await until(lambda: member.host.leader_of(GROUP) is None)
        pinged = delay_pings(member, 60_000)
        async with watched(member) as (watch, found):
            await until(lambda: len(pinged) >= 10)
            assert (watch.refusal(), found) == (None, [])
            monkeypatch.setattr("dss.server.consensus.isolation.STARTUP_GRACE_S", 0)
        async with watched(member) as (watch, found):
            await until(watch.refusal)

    run_with_hosts(scenario)


def test_request_is_held_when_isolation_is_detected__503_at_once():
    async def scenario(world):
        member, sink = world.followers[0], Sink()
        drop_incoming(member)
        await until(lambda: member.host.leader_of(GROUP) is None)
        member.submit(sink, 1)
        assert not sink.responses
        member.host.forwarder.expect_leader(False)
        assert sink.statuses == {1: 503}

    run_with_hosts(scenario)
