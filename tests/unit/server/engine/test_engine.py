"""Engines connected in memory, on simulated disks: the order of syncs, responses and sends."""

import msgspec
import pytest
from engine_world import CONFIGURATION, GROUP, WaitingTally, World

from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import (
    NODE_HEARTBEAT,
    AppendRequest,
    AppendResponse,
    Configuration,
    Entry,
    HeartbeatResponse,
    Member,
)
from dss.server.engine.group import NULL_SINK
from dss.server.engine.snapshotter import SNAPSHOTS_PER_RECLAIM
from helpers.in_process.raft_nodes import Sink

ALONE = Configuration((Member("a", "inc-a"),))


def test_proposals_of_one_cycle__share_one_entry_and_each_gets_one_response():
    world = World()
    leader = world.elect()
    first, second = Sink(), Sink()
    before = leader.group.raft.last_index
    leader.propose(first, 1, 2)
    leader.propose(second, 1, 3)
    world.run(20)
    assert leader.group.raft.last_index == before + 1
    assert first.statuses == {1: 200, 2: 200}
    assert second.statuses == {1: 200, 3: 200}
    assert len(first.responses) == first.flushed == 2
    assert all(node.machine.idents == [1, 2, 1, 3] for node in world.nodes.values())


def test_batch_too_large_for_one_entry__is_split_and_each_command_gets_one_response():
    world = World()
    leader = world.elect()
    before = leader.group.raft.last_index
    sink, other = Sink(), Sink()
    leader.propose(other, 7)
    leader.propose(sink, *range(4_096))
    world.run(20)
    assert sink.statuses == dict.fromkeys(range(4_096), 200)
    assert len(sink.responses) == sink.flushed == 4_096
    assert other.statuses == {7: 200}
    sizes = [
        len(msgspec.msgpack.decode(entry.payload))
        for entry in leader.group.raft.log.slice(before + 1, leader.group.raft.last_index)
    ]
    assert sizes == [1, 1_000, 1_000, 1_000, 1_000, 96]
    assert all(node.machine.idents == [7, *range(4_096)] for node in world.nodes.values())


def test_much_is_committed_at_once__a_cycle_applies_a_bounded_part_of_it():
    world = World()
    leader = world.elect()
    slow = next(node for node in world.nodes.values() if node is not leader)
    world.cut = {slow.name}
    for start in range(0, 6_000, 600):
        leader.propose(Sink(), *range(start, start + 600))
        world.run(1)
    applied = []
    apply = slow.engine.applier.apply

    def counted(group):
        before = slow.engine.applier.commands_applied
        apply(group)
        applied.append(slow.engine.applier.commands_applied - before)

    slow.engine.applier.apply = counted
    world.cut = set()
    world.run(200)
    assert slow.machine.idents == list(range(6_000))
    assert max(applied) == 1_200, "two entries: the first that reaches the bound is the last"
    assert slow.engine.applier.entries_applied == slow.group.applied_index


def test_few_large_commands_are_committed_at_once__a_cycle_applies_a_bounded_part_of_them(
    monkeypatch,
):
    """One command can carry a thousand messages, so a long log of them must not block the loop."""
    monkeypatch.setattr("dss.server.engine.applier.APPLY_STEP_BYTES", 3)
    world = World()
    leader = world.elect()
    slow = next(node for node in world.nodes.values() if node is not leader)
    world.cut = {slow.name}
    for number in range(20):
        leader.propose(Sink(), number)
        world.run(1)
    applied = []
    apply = slow.engine.applier.apply

    def counted(group):
        before = slow.engine.applier.commands_applied
        apply(group)
        applied.append(slow.engine.applier.commands_applied - before)

    slow.engine.applier.apply = counted
    world.cut = set()
    world.run(200)
    assert slow.machine.idents == list(range(20))
    assert max(applied) == 1, "an entry is never cut, and reaches the bound here"


def test_much_is_committed_while_the_disk_syncs__it_is_applied_meanwhile():
    world = World("a", ALONE)
    node = world.elect()
    sinks = [Sink() for _ in range(5)]
    for number, sink in enumerate(sinks):
        node.propose(sink, *range(1_000 * number, 1_000 * number + 1_000))
    node.cycle()
    assert len(node.machine.idents) == 1_000
    assert [len(sink.responses) for sink in sinks] == [1_000, 0, 0, 0, 0]
    other = Sink()
    node.propose(other, 5_000)
    assert node.engine.begin(), "what follows happens beside its sync"
    while node.soon_steps:
        node.soon_steps.pop(0)()
    assert [sink.flushed for sink in sinks] == [1_000] * 5
    assert not other.responses
    node.engine.sync()
    node.engine.finish()
    world.run(1)
    assert other.statuses == {5_000: 200}
    assert node.machine.idents == list(range(5_001))


def test_snapshot_arrives_while_entries_await_applying__it_replaces_them():
    world = World(snapshot_every=20)
    leader = world.elect()
    slow = next(node for node in world.nodes.values() if node is not leader)
    group, engine = slow.group, slow.engine
    for start in range(0, 40_000, 1_000):
        leader.propose(Sink(), *range(start, start + 1_000))
        world.run(1)
        if start == 20_000:
            engine.applier.apply = lambda group: None  # Lag, as on a busy machine.
            world.run(1)
            world.cut = {slow.name}
    assert group.to_apply
    del engine.applier.apply
    leader.engine.reclaim()
    world.cut = set()
    world.run(300)
    assert engine.snapshotter.installed == 1
    assert not group.to_apply
    assert slow.machine.idents == leader.machine.idents == list(range(40_000))


def test_lone_voter__responds_only_after_its_sync():
    world = World("a", ALONE)
    node, sink = world.elect(), Sink()
    node.propose(sink, 1)
    assert node.engine.begin()
    assert not sink.responses
    assert node.machine.idents == []
    node.engine.sync()
    assert not sink.responses
    node.engine.finish()
    assert sink.statuses == {1: 200}


def follower_that_was_sent_an_entry():
    world = World()
    leader = world.elect()
    follower = next(node for node in world.nodes.values() if node is not leader)
    leader.propose(Sink(), 1)
    leader.cycle()
    world.deliver()
    return follower


def test_follower__acknowledges_only_after_its_sync():
    follower = follower_that_was_sent_an_entry()
    follower.sent.clear()
    assert follower.engine.begin()
    assert not [m for m in follower.sent if isinstance(m, AppendResponse)]
    follower.engine.sync()
    follower.engine.finish()
    [ack] = [m for m in follower.sent if isinstance(m, AppendResponse)]
    assert ack.ok
    assert ack.index == follower.group.raft.last_index


def order_of(node, monkeypatch):
    """Record the writes, syncs, sends and flushes of `node` in the returned list."""
    done = []

    def noting(of, name, what):
        original = getattr(of, name)

        def noted(*args, **kwargs):
            done.append(what)
            return original(*args, **kwargs)

        monkeypatch.setattr(of, name, noted)

    wal = node.engine.wal
    noting(wal, "write", "write")
    noting(wal, "sync", "sync")
    noting(node, "send", "send")
    noting(node, "flush", "flush")
    return done


def test_leader__sends_its_requests_before_writing_its_own_log(monkeypatch):
    world = World()
    leader = world.elect()
    done = order_of(leader, monkeypatch)
    leader.propose(Sink(), 1)
    leader.cycle()
    assert done == ["send", "send", "flush", "write", "sync"]


def test_follower__sends_its_acknowledgement_right_after_the_sync(monkeypatch):
    follower = follower_that_was_sent_an_entry()
    done = order_of(follower, monkeypatch)
    follower.cycle()
    # The first flush sends what else the links hold, such as a forwarded request.
    assert done == ["flush", "write", "sync", "send", "flush"]


@pytest.mark.parametrize("voters", [1, 3])
def test_own_sync__is_stepped_at_once_only_where_it_commits(voters: int):
    world = World("a", ALONE) if voters == 1 else World()
    leader, sink = world.elect(), Sink()
    raft = leader.group.raft
    leader.propose(sink, 1)
    leader.cycle()
    assert (raft.synced_index == raft.last_index) is (voters == 1)
    world.run(20)
    assert raft.synced_index == raft.commit_index == raft.last_index
    assert sink.statuses == {1: 200}


def test_failed_sync__nothing_is_acknowledged():
    world = World("a", ALONE)
    node, sink = world.elect(), Sink()
    node.wal_files.fail["datasync"] = [5]
    node.propose(sink, 1)
    assert node.engine.begin()
    with pytest.raises(Exception, match="sync failed"):
        node.engine.sync()
    assert not sink.responses
    node.engine.abandon()
    assert sink.statuses == {1: 504}


def test_group_created_while_a_sync_runs__still_needs_the_next_one():
    world = World("a", ALONE)
    node = world.elect()
    node.propose(Sink(), 1)
    assert node.engine.begin()
    node.engine.create_group(2, ALONE, WaitingTally())
    node.engine.sync()
    node.engine.finish()
    assert node.engine.pending
    assert node.engine.begin()
    node.engine.sync()
    node.crash()
    node.start()
    assert 2 in node.engine.recovered


def test_power_failure_after_the_response__the_command_is_still_there():
    world = World()
    leader, sink = world.elect(), Sink()
    leader.propose(sink, 7)
    world.run(5)
    assert sink.statuses == {7: 200}
    for node in world.nodes.values():
        node.crash()
    for node in world.nodes.values():
        node.start()
    assert world.elect().machine.idents == [7]


def test_other_incarnation_or_non_member__its_responses_are_dropped(caplog):
    caplog.set_level("INFO")
    world = World()
    leader = world.elect()
    term = leader.group.raft.term
    for peer, incarnation in (("b" if leader.name != "b" else "a", "wiped"), ("z", "inc-z")):
        for _ in range(3):
            leader.engine.receive(peer, incarnation, [HeartbeatResponse(GROUP, term + 5)])
    world.run(1)
    assert leader.leads
    assert leader.group.raft.term == term
    assert leader.engine.mismatched_incarnations == 6
    assert leader.engine.replaced_disk_responses == 3
    assert caplog.text.count("its disk was lost") == caplog.text.count("z is not a member") == 1


def test_leader_is_cut_off__proposals_and_reads_fail_first_and_waits_later(monkeypatch):
    monkeypatch.setattr("dss.server.engine.applier.WAITS_LEADERLESS_MS", 2_000)
    world = World()
    old, sink, reads = world.elect(), Sink(), []
    old.propose(sink, 1, padding=b"waits")
    world.run(20)
    assert not sink.responses
    world.cut = {old.name}
    old.propose(sink, 2)
    old.engine.read(GROUP, lambda leader, ok: reads.append(ok))
    world.run(400)
    assert not old.leads
    assert sink.statuses == {2: 504}
    assert reads == [False]
    world.run(2_000)
    assert sink.statuses == {1: 504, 2: 504}
    world.cut = set()
    new = world.elect()
    assert new is not old
    new.propose(Sink(), 3)
    world.run(50)
    assert old.machine.idents == new.machine.idents == [1, 3]
    assert len(sink.responses) == sink.flushed == 2
    group = old.group
    assert not group.proposals
    assert not group.waits
    assert not group.reads
    assert not group.read_waiters


def test_leader_is_cut_off_briefly__its_blocked_requests_complete_afterwards():
    world = World()
    old, sink = world.elect(), Sink()
    old.propose(sink, 1, padding=b"waits")
    world.run(20)
    world.cut = {old.name}
    world.run(1_000)
    assert not old.leads
    assert not sink.responses
    world.cut = set()
    new = world.elect()
    assert new is not old
    new.propose(Sink(), 2)
    world.run(50)
    assert sink.responses == [(1, 200, "woken")]
    assert not old.group.waits


def test_leader_transfer__outstanding_proposals_complete_when_the_successor_commits():
    world = World()
    old, sink = world.elect(), Sink()
    old.propose(sink, 1, padding=b"waits")
    world.run(20)
    for ident in (2, 3, 4):
        old.propose(sink, ident, padding=b"waits")
        old.cycle()
    assert len(old.group.proposals) == 3
    old.engine.post_event(GROUP, fx.Transfer(None))
    world.run(60)
    new = world.elect()
    assert new is not old
    assert not old.group.proposals
    assert len(old.group.waits) == 4, "they wait inside the machine, also here"
    assert not sink.responses
    new.propose(Sink(), 5)
    world.run(20)
    assert sink.statuses == dict.fromkeys((1, 2, 3, 4), 200)
    assert not old.group.waits


def test_deposed_leader_is_overwritten__its_proposals_are_indeterminate_at_once():
    world = World()
    old, sink = world.elect(), Sink()
    world.cut = {old.name}
    for ident in range(1, 6):
        old.propose(sink, ident)
        world.run(1)
    first = min(old.group.proposals)
    assert len(old.group.proposals) == 5
    old.engine.receive(
        "b" if old.name != "b" else "a",
        "inc-b" if old.name != "b" else "inc-a",
        [
            AppendRequest(
                GROUP, 99, first - 1, old.group.raft.term, 0, (Entry(first, 99, 0, 0, b""),)
            )
        ],
    )
    world.run(1)
    assert sink.statuses == dict.fromkeys(range(1, 6), 504)
    assert not old.group.proposals


def test_blocked_command__gets_its_response_when_woken():
    world = World()
    leader, sink = world.elect(), Sink()
    leader.propose(sink, 1, padding=b"waits")
    world.run(5)
    assert not sink.responses
    leader.propose(sink, 2)
    world.run(5)
    assert sink.responses == [(2, 200, 2), (1, 200, "woken")]
    assert not leader.group.waits


def test_read__true_once_applied_and_false_on_a_follower():
    world = World()
    leader, done, sink = world.elect(), [], Sink()
    leader.propose(sink, 1)
    world.run(5)
    assert sink.statuses == {1: 200}
    leader.engine.read(GROUP, lambda node, ok: done.append((ok, list(leader.machine.idents))))
    world.run(20)
    assert done == [(True, [1])]
    follower = next(node for node in world.nodes.values() if node is not leader)
    follower.engine.read(GROUP, lambda node, ok: done.append((node, ok)))
    world.run(1)
    assert done[1] == (leader.name, False)


def test_timer_commands_refused_with_client_commands__are_proposed_again():
    world = World("a", ALONE)
    node, sink = world.elect(), Sink()
    node.machine.due_ms = 0
    node.propose(sink, 1)
    node.engine.tick()
    [proposal] = node.group.pending
    assert [part[1] for part in proposal.sinks] == [sink, NULL_SINK]
    node.group.raft._leading.transfer_target = "b"
    node.group.raft._leading.transfer_until_ms = world.now + 5
    node.cycle()
    assert [code for _, code in node.refusals] == ["transferring"]
    assert not node.group.due_in_flight
    world.run(30)
    assert 1_000_000 in node.machine.idents


def test_follower_far_behind__gets_the_snapshot_and_the_old_file_goes():
    world = World(snapshot_every=20)
    leader = world.elect()
    slow = next(node for node in world.nodes.values() if node is not leader)
    slow.crash()
    for ident in range(60):
        leader.propose(Sink(), ident)
        world.run(1)
    assert leader.engine.snapshotter.taken >= 2
    leader.engine.reclaim()
    known = leader.engine.snapshots.latest(GROUP)
    assert [n for n in leader.snapshot_files.list() if n.endswith(".snap")] == [
        f"{GROUP:010d}-{known.index:016d}.snap"
    ]
    slow.start()
    world.run(300)
    assert slow.engine.snapshotter.installed == 1
    assert slow.machine.idents == leader.machine.idents == list(range(60))
    slow.crash()
    slow.start()
    world.run(300)
    assert slow.machine.idents == list(range(60))


def test_many_quiet_groups_pin_the_log__a_few_snapshots_per_reclaim(monkeypatch):
    monkeypatch.setattr("dss.server.engine.snapshotter.SMALL_BYTES", 0)
    world = World("a", ALONE)
    node = world.elect()
    for gid in range(10, 16):
        node.engine.create_group(gid, ALONE, WaitingTally())
    world.run(200)
    for ident in range(60):
        node.propose(Sink(), ident, padding=bytes(1_000))
        world.run(0)
    assert node.engine.wal.segments > 3
    node.engine.reclaim()
    assert len(node.offloaded) == SNAPSHOTS_PER_RECLAIM
    for _ in range(6):
        world.run(2)
        node.engine.reclaim()
    world.run(2)
    assert node.engine.snapshotter.taken >= 7
    node.engine.reclaim()
    assert node.engine.wal.segments <= 3


def test_node_stops__every_outstanding_request_gets_one_response():
    world = World()
    leader, sink, reads = world.elect(), Sink(), []
    leader.propose(sink, 1, padding=b"waits")
    world.run(20)
    leader.propose(sink, 2)
    leader.cycle()
    leader.propose(sink, 3)
    leader.engine.read(GROUP, lambda node, ok: reads.append(ok))
    leader.engine.abandon()
    leader.engine.abandon()
    assert sink.statuses == {1: 504, 2: 504, 3: 503}
    assert len(sink.responses) == sink.flushed == 3
    assert reads == [False]


def test_transfer__the_other_node_leads_and_the_log_goes_on():
    world = World()
    old = world.elect()
    target = next(name for name in world.nodes if name != old.name)
    old.engine.post_event(GROUP, fx.Transfer(target))
    world.run(30)
    assert world[target].leads
    assert not old.leads


def quiescent_cluster():
    world = World(quiesce_after=3)
    for gid in (2, 3, 4):
        for node in world.nodes.values():
            node.engine.create_group(gid, CONFIGURATION, WaitingTally())
    world.elect()
    world.run(400)
    groups = [group for node in world.nodes.values() for group in node.engine.groups.values()]
    assert len(groups) == 12
    assert all(group.raft.quiescent for group in groups)
    return world


def test_idle_groups__share_one_node_level_heartbeat():
    world = quiescent_cluster()
    for node in world.nodes.values():
        node.sent.clear()
    world.run(199)
    for node in world.nodes.values():
        assert set(node.sent) == {NODE_HEARTBEAT}
        assert len(node.sent) <= 2 * 20
    # A request wakes only its own group.
    leader, sink = world.elect(), Sink()
    leader.propose(sink, 1)
    world.run(5)
    assert sink.statuses == {1: 200}
    awake = [gid for gid, group in leader.engine.groups.items() if not group.raft.quiescent]
    assert awake == [GROUP]


def test_node_of_quiescent_leaders_goes_silent__its_groups_elect_within_the_usual_time():
    world = quiescent_cluster()
    dead = world.elect()
    led = [gid for gid, group in dead.engine.groups.items() if group.raft.role == "leader"]
    dead.up = False
    world.run(100 + 100)
    for gid in led:
        leaders = [
            node.name
            for node in world.nodes.values()
            if node.up and node.engine.groups[gid].raft.role == "leader"
        ]
        assert len(leaders) == 1
    assert all(
        group.raft.quiescent or gid in led
        for node in world.nodes.values()
        if node.up
        for gid, group in node.engine.groups.items()
        if group.raft.role != "leader"
    )


def test_quiescent_leader_is_cut_off__it_notices_without_any_request():
    world = quiescent_cluster()
    old = world.elect()
    world.cut = {old.name}
    world.run(300)
    assert not any(group.raft.role == "leader" for group in old.engine.groups.values())
    world.cut = set()
    world.run(500)
    assert all(
        group.raft.quiescent
        for node in world.nodes.values()
        for group in node.engine.groups.values()
    )


def test_quiescent_groups__node_heartbeats_are_flushed_without_a_cycle(monkeypatch):
    engine = quiescent_cluster().elect().engine
    later_ms, calls = engine.hooks.now_ms() + engine.settings.heartbeat_ms, []
    monkeypatch.setattr(engine.hooks, "now_ms", lambda: later_ms)
    monkeypatch.setattr(engine.hooks, "send", lambda peer, message: calls.append("send"))
    monkeypatch.setattr(engine.hooks, "flush", lambda: calls.append("flush"))
    engine.tick()
    assert calls == ["send", "send", "flush"]
