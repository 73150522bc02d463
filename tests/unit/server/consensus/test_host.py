"""Three hosts in one process: each request gets one response, despite leader or disk failures."""

import asyncio
import errno
import threading

import pytest

from dss.base.errors import DssError, NoQuorum
from dss.server.consensus.cycle_scheduler import LONE_PROPOSALS
from dss.server.core.raft.messages import (
    NOOP,
    AppendRequest,
    Configuration,
    Entry,
    Member,
    SnapshotChunk,
)
from dss.server.engine.engine import SOLE_WRITER_SYNCS
from dss.server.storage.wal import Wal
from dss.server.transport.wire import encode_frames
from helpers.in_process.raft_nodes import GROUP, Sink, run_with_hosts
from helpers.waiting import until
from simulation.disk import SimFiles, _Inode
from simulation.tally import Add, Tally


def test_propose_through_a_follower__succeeds_and_is_applied_everywhere():
    async def scenario(world):
        sink = Sink()
        world.followers[0].submit(sink, 1, 2, 3)
        await until(lambda: len(sink.responses) == 3)
        assert sink.statuses == {1: 200, 2: 200, 3: 200}
        assert sink.flushed == 3
        await until(lambda: all(m.machine.idents == [1, 2, 3] for m in world.members.values()))
        assert not world.followers[0].host.forwarder.groups_in_flight()

    run_with_hosts(scenario)


@pytest.mark.parametrize(
    ("linger", "iterations", "entries"), [(False, 2, 2), (True, 2, 1), (True, 9, 2)]
)
def test_calls_a_few_loop_iterations_apart__share_an_entry_only_with_linger(
    linger, iterations, entries
):
    async def scenario(world):
        host = world.leader.host
        await host.call(GROUP, Add(1))
        host.linger_on_call = linger
        raft = host.engine.groups[GROUP].raft
        before = raft.last_index
        first = host.call(GROUP, Add(2))
        for _ in range(iterations):
            await asyncio.sleep(0)
        await asyncio.gather(first, host.call(GROUP, Add(3)))
        assert raft.last_index - before == entries

    run_with_hosts(scenario)


def test_call_with_a_callback__gets_the_result_before_the_future_wakes_its_task():
    async def scenario(world):
        for member in (world.leader, world.followers[0]):
            results = []
            future = member.host.call(GROUP, Add(1), results.append)
            assert [await future] == results

    run_with_hosts(scenario)


def test_call_with_a_callback__gets_a_refusal():
    async def scenario(world):
        host, results = world.leader.host, []
        host.set_admission(lambda group, command: (429, {}))
        await host.call(GROUP, Add(1), results.append)
        assert results == [(429, {})]

    run_with_hosts(scenario)


def test_callback_of_a_call_raises__other_calls_and_the_node_continue(caplog):
    async def scenario(world):
        host, results = world.leader.host, []
        host.call(GROUP, Add(1), lambda result: 1 / 0)
        assert [await host.call(GROUP, Add(2), results.append)] == results
        assert (await host.call(GROUP, Add(3)))[0] == 200
        assert "unexpected_error" in caplog.text

    run_with_hosts(scenario)


async def entries_for_two_calls(host, iterations):
    """Make two calls some loop iterations apart, and return how many log entries they take."""
    raft = host.engine.groups[GROUP].raft
    before = raft.last_index
    first = host.call(GROUP, Add(1))
    for _ in range(iterations):
        await asyncio.sleep(0)
    await asyncio.gather(first, host.call(GROUP, Add(2)))
    return raft.last_index - before


async def with_lone_client(host):
    host.linger_on_call = True
    for number in range(LONE_PROPOSALS):
        await host.call(GROUP, Add(number))
    await until(lambda: not host.engine.pending)


async def follower_of_a_sole_writer(world):
    """Return a follower that has synced only one group, and its link to the leader."""
    follower = world.followers[0]
    for number in range(SOLE_WRITER_SYNCS + 2):
        await world.leader.host.call(GROUP, Add(number))
        await until(lambda: follower.host.log_end(GROUP) == world.leader.host.log_end(GROUP))
    await until(lambda: not follower.host.engine.pending)
    return follower.host, follower.links.up[world.leader.name]


def append_frames(host, count):
    """Return frames that each append one more entry to the log of `host`."""
    raft = host.engine.groups[GROUP].raft
    last, term = raft.last_index, raft.term
    frames = []
    for index in range(last + 1, last + 1 + count):
        entry = Entry(index, term, NOOP, raft.log.last_log_ms, b"")
        frames.append(encode_frames([AppendRequest(GROUP, term, index - 1, term, 0, (entry,))]))
    return b"".join(frames)


@pytest.mark.parametrize(
    ("frames", "obstacle", "syncs_at_once"),
    [(1, None, 1), (3, None, 0), (1, "another writer", 0), (1, "slow disk", 0)],
)
def test_entries_arrive__they_share_one_sync_which_waits_only_if_more_may_join(
    frames, obstacle, syncs_at_once
):
    async def scenario(world):
        host, link = await follower_of_a_sole_writer(world)
        if obstacle == "another writer":
            voters = Configuration((Member(host.node_id, host.incarnation),))
            host.create_group(GROUP + 1, voters, Tally())
            await until(lambda: host.is_leader(GROUP + 1) and not host.engine.pending)
        host.sync_policy.threaded = obstacle == "slow disk"
        wal, raft = host.engine.wal, host.engine.groups[GROUP].raft
        before, cycles, last = wal.syncs, host.engine.cycles, raft.last_index + frames
        link.data_received(append_frames(host, frames))
        assert host.engine.cycles - cycles == wal.syncs - before == syncs_at_once
        await until(lambda: raft.last_index == last and wal.syncs > before)
        assert wal.syncs - before == 1

    run_with_hosts(scenario)


def test_lone_client__does_not_linger_until_calls_overlap():
    async def scenario(world):
        host = world.leader.host
        await with_lone_client(host)
        assert await entries_for_two_calls(host, 2) == 2
        assert await entries_for_two_calls(host, 2) == 1

    run_with_hosts(scenario)


@pytest.mark.parametrize("is_cycle_requested", [False, True])
def test_lone_client_wakes_a_task__its_call_shares_the_entry(is_cycle_requested):
    async def scenario(world):
        host, woken = world.leader.host, asyncio.Event()

        async def poll():
            await woken.wait()
            await host.call(GROUP, Add(2))

        polling = asyncio.create_task(poll())
        await with_lone_client(host)
        raft = host.engine.groups[GROUP].raft
        before = raft.last_index
        if is_cycle_requested:
            host.wake()
        woken.set()
        await asyncio.gather(host.call(GROUP, Add(1)), polling)
        assert raft.last_index == before + 1

    run_with_hosts(scenario)


def test_leader_stops__transfers_leadership_and_every_request_gets_one_response():
    async def scenario(world):
        sink, old = Sink(), world.leader
        follower = world.followers[0]
        stopping = asyncio.get_running_loop().create_task(old.stop())
        del world.members[old.name]
        for ident in range(1, 41):
            (follower if ident % 2 else old).submit(sink, ident)
            await asyncio.sleep(0.002)
        await stopping
        await until(lambda: len(sink.responses) == 40)
        await world.settled()
        acknowledged = [rid for rid, status in sink.statuses.items() if status == 200]
        assert len(sink.statuses) == 40
        assert len(acknowledged) >= 20
        assert set(acknowledged) <= set(world.leader.machine.idents)
        assert set(sink.statuses.values()) <= {200, 503, 504}

    run_with_hosts(scenario)


def test_leader_dies_with_forwarded_requests__indeterminate_then_served_by_the_next():
    async def scenario(world):
        sink, old, follower = Sink(), world.leader, world.followers[0]
        old.host._stopped = True  # Like SIGSTOP: the link stays up, but nothing responds.
        follower.submit(sink, 1)
        await until(lambda: sink.responses)
        assert sink.statuses == {1: 504}
        await world.drop(old)
        await world.settled()
        world.leader.submit(sink, 2)
        await until(lambda: len(sink.responses) == 2)
        assert sink.statuses[2] == 200
        await asyncio.sleep(0.05)
        assert len(sink.responses) == 2

    run_with_hosts(scenario)


def test_no_quorum__503():
    async def scenario(world):
        survivor = world.followers[0]
        for member in list(world.members.values()):
            if member is not survivor:
                await world.drop(member)
        await until(lambda: survivor.host.leader_of(GROUP) is None)
        status, body = await survivor.host.call(GROUP, Add(1))
        assert (status, body["code"]) == (503, "no_quorum")
        with pytest.raises(NoQuorum):
            await survivor.host.read(GROUP)

    run_with_hosts(scenario)


def test_deposed_leader_without_its_peers__its_proposals_and_reads_end():
    async def scenario(world):
        leader = world.leader
        for member in world.followers:
            await world.drop(member)
        sink = Sink()
        leader.submit(sink, 1)
        with pytest.raises(NoQuorum):
            await leader.host.read(GROUP)
        await until(lambda: sink.responses)
        assert sink.statuses == {1: 504}
        assert not leader.host.is_leader(GROUP)

    run_with_hosts(scenario)


def test_fsync_error__the_node_stops_and_no_request_hangs():
    async def scenario(world):
        leader, sink = world.leader, Sink()
        leader.disk.fail["datasync"] = [errno.EIO]
        leader.submit(sink, 1)
        await until(lambda: leader.reasons)
        assert "log cannot be written" in leader.reasons[0]
        assert sink.statuses == {1: 504}
        leader.submit(sink, 2)
        assert sink.statuses[2] == 503
        with pytest.raises(DssError):
            await leader.host.read(GROUP)
        assert (await leader.host.call(GROUP, Add(3)))[0] == 503
        others = [m for m in world.members.values() if m is not leader]
        await until(lambda: any(m.host.is_leader(GROUP) for m in others))

    run_with_hosts(scenario)


def test_disk_fails_when_a_snapshot_arrives__the_node_stops():
    async def scenario(world):
        leader = world.leader
        follower = next(m for m in world.members.values() if m is not leader)

        def fail(*of):
            raise OSError(errno.EIO, "Input/output error")

        follower.host.engine.snapshotter.withhold_chunk = fail
        term = leader.host.engine.groups[GROUP].raft.term
        chunk = SnapshotChunk(GROUP, term, 9, 1, 5, Configuration(()), 1, 0, b"x")
        leader.links.send(follower.name, chunk)
        leader.links.flush()
        await until(lambda: follower.reasons)
        assert "Input/output error" in follower.reasons[0]

    run_with_hosts(scenario)


def test_fsync_error_in_the_thread__the_node_stops():
    async def scenario(world):
        leader, sink = world.leader, Sink()
        leader.host.sync_policy.threaded = True
        leader.submit(sink, 1)
        await until(lambda: sink.statuses == {1: 200})
        leader.disk.fail["datasync"] = [errno.EIO]
        leader.submit(sink, 2)
        await until(lambda: leader.reasons)
        assert sink.statuses[2] == 504

    run_with_hosts(scenario)


@pytest.mark.parametrize("threaded", [False, True])
def test_broken_invariant_in_a_cycle__the_node_stops_loudly(caplog, threaded):
    async def scenario(world):
        leader, sink = world.leader, Sink()
        leader.host.sync_policy.threaded = threaded

        def broken(*_):
            raise AssertionError("the impossible happened")

        leader.machine.apply = broken
        leader.submit(sink, 1)
        await until(lambda: leader.reasons)
        assert "the impossible happened" in leader.reasons[0]
        assert "this node is stopping" in caplog.text
        assert "Traceback" in caplog.text
        assert len(leader.reasons) == 1

    run_with_hosts(scenario)


def test_broken_invariant_in_a_tick__the_node_stops():
    async def scenario(world):
        follower = world.followers[0]

        def broken():
            raise AssertionError("no such deadline")

        follower.host.engine.tick = broken
        await until(lambda: follower.reasons)
        assert "no such deadline" in follower.reasons[0]

    run_with_hosts(scenario)


def test_node_stops__waiting_requests_fail():
    async def scenario(world):
        leader = world.leader
        for member in world.followers:
            await world.drop(member)
        calls = [asyncio.ensure_future(leader.host.call(GROUP, Add(n))) for n in range(3)]
        reading = asyncio.ensure_future(leader.host.read(GROUP))
        await asyncio.sleep(0.01)
        del world.members[leader.name]
        await leader.stop()
        assert {status for status, _ in await asyncio.gather(*calls)} <= {503, 504}
        with pytest.raises(NoQuorum):
            await reading

    run_with_hosts(scenario)


def test_group_created_during_a_threaded_sync__durable_waits_for_the_next_sync():
    """`durable()` must not trust the fsync that was already running."""

    async def scenario(world):
        leader, sink = world.leader, Sink()
        leader.host.sync_policy.threaded = True
        gate, real = threading.Event(), leader.host.engine.sync

        def slow():
            gate.wait(2)
            real()

        leader.host.engine.sync = slow
        leader.submit(sink, 1)
        await until(lambda: leader.host._syncing)
        configuration = Configuration((Member(leader.name, f"inc-{leader.name}"),))
        leader.host.create_group(9, configuration, Tally())
        durable = asyncio.ensure_future(leader.host.durable())
        await asyncio.sleep(0.01)
        assert not durable.done()
        gate.set()
        await durable
        _, recovered = Wal.open(_durable(leader.disk), segment_bytes=65_536)
        assert 9 in recovered

    run_with_hosts(scenario)


def _durable(disk):
    """Return a copy of the disk that holds only the synced data."""
    after = SimFiles(disk.rng)
    after._names = {n: _Inode(bytes(i.durable)) for n, i in disk._durable_names.items()}
    after._durable_names = dict(after._names)
    return after


def test_entry_is_applied__the_rollback_check_finds_its_group():
    async def scenario(world):
        host = world.leader.host
        await host.call(GROUP, Add(1))
        host.applied_groups.clear()
        await host.call(GROUP, Add(2))
        assert host.applied_groups == {GROUP}

    run_with_hosts(scenario)


def test_reads_on_the_leader__see_what_was_acknowledged_before():
    async def scenario(world):
        leader = world.leader
        for ident in range(5):
            assert (await leader.host.call(GROUP, Add(ident)))[0] == 200
            await leader.host.read(GROUP)
            assert leader.machine.idents[-1] == ident
        with pytest.raises(NoQuorum):
            await world.followers[0].host.read(GROUP)

    run_with_hosts(scenario)


def test_log_grows_quickly__a_spare_segment_is_prepared_before_the_timer_fires(monkeypatch):
    monkeypatch.setattr("dss.server.consensus.host.RECLAIM_EVERY_S", 3_600)
    monkeypatch.setattr("dss.server.consensus.host.SPARE_EVERY_BYTES", 5_000)

    async def scenario(world):
        leader = world.leader
        assert not leader.host.engine.wal.prepared
        leader.submit(Sink(), *range(1, 500))
        await until(lambda: leader.host.engine.wal.prepared)

    run_with_hosts(scenario)
