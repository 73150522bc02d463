"""The ticker visits only the groups that need it. simulation/deadlines.py checks the deadlines."""

from unittest import mock

import pytest
from engine_world import CONFIGURATION, GROUP, WaitingTally, World
from msgspec.structs import replace

from dss.server.core.raft.messages import NODE_HEARTBEAT
from dss.server.core.raft.raft import Raft
from dss.server.engine.ticker import CHECKPOINT_EVERY_MS, ENTRIES_PER_GROUP_MAX
from helpers.in_process.raft_nodes import Sink


def quiescent_world(*more_groups):
    world = World(quiesce_after=3)
    for node in world.nodes.values():
        for gid in more_groups:
            node.engine.create_group(gid, CONFIGURATION, WaitingTally())
    leader = world.elect()
    world.run(200)
    assert not any(node.engine.ticker.idle_groups().active for node in world.nodes.values())
    return world, leader


def test_one_group_is_busy__the_idle_groups_are_not_visited():
    world, leader = quiescent_world(2, 3, 4)
    visited, deadline_of = set(), Raft.next_deadline_ms.fget

    def record(raft):
        visited.add(raft.group)
        return deadline_of(raft)

    with mock.patch.object(Raft, "next_deadline_ms", property(record)):
        for rid in range(10):
            leader.propose(Sink(), rid)
            world.run(10)
            world.now += CHECKPOINT_EVERY_MS // 100
        world.run(CHECKPOINT_EVERY_MS)
    assert visited == {GROUP}


def test_each_entry_brings_a_timer_forward__the_heap_stays_bounded_and_the_last_one_fires():
    world, leader = quiescent_world()
    ticker, group = leader.engine.ticker, leader.group
    for due_ms in range(100_000, 0, -1_000):
        leader.machine.due_ms = group.raft.log_ms(world.now) + due_ms
        with mock.patch.object(group, "applied_index", group.applied_index + due_ms):
            ticker.changed_groups[group] = None
            ticker.next_tick_ms()
        assert len(ticker._heap) <= ENTRIES_PER_GROUP_MAX
    with mock.patch.object(leader.machine, "due", return_value=[]) as due:
        world.run(999)
        assert not due.called
        world.run()
        assert due.called


def test_timer_is_due_while_the_disk_is_exhausted__a_quiescent_leader_fires_it_afterwards():
    world, leader = quiescent_world()
    leader.machine.due_ms = leader.group.raft.log_ms(world.now) + 200
    leader.propose(Sink(), 1)
    world.run(100)
    leader.engine.space.is_exhausted = True
    with mock.patch.object(leader.machine, "due", return_value=[]) as due:
        world.run(200)
        assert leader.group.raft.quiescent
        assert not due.called
        leader.engine.space.is_exhausted = False
        world.run(leader.engine.settings.heartbeat_ms)
        assert due.called


@pytest.mark.parametrize("silent_from_ms", [0, 10])
def test_idle_node__ticks_only_to_send_and_notices_silence_at_the_next_interval(silent_from_ms):
    world, leader = quiescent_world()
    engine = leader.engine
    engine.settings = replace(engine.settings, relax_after=3, election_min_ms=60)
    start_ms = world.now - world.now % 20 + 20
    world.run(start_ms - world.now)
    world.now = start_ms + silent_from_ms
    for peer in world.nodes:
        engine.ticker.record_contact(peer)
    leader.sent.clear()
    ticks_ms = []
    while not engine.pending:
        world.now = engine.ticker.next_tick_ms()
        ticks_ms.append(world.now - start_ms)
        engine.tick()
    assert ticks_ms == [20, 40, 60, 70 + silent_from_ms]
    assert leader.sent == [NODE_HEARTBEAT] * (8 if silent_from_ms else 6)


def set_timer(world, leader, after_ms):
    """Apply an entry that leaves the machine's earliest timer `after_ms` away. Return its time."""
    due_ms = world.now + after_ms
    leader.machine.due_ms = leader.group.raft.log_ms(due_ms)
    leader.propose(Sink(), 1)
    world.run()
    assert leader.group.applied_index == leader.group.raft.log.last_index
    return due_ms


@pytest.mark.parametrize("timers_ms", [(300, 150), (150, 300), (300, 3), (3, 300), (300, 300, 4)])
def test_entries_replace_the_earliest_timer__the_last_one_fires_on_time(timers_ms):
    world, leader = quiescent_world()
    world.run(20 - world.now % 20)  # No heartbeat causes a visit between the entries.
    for after_ms in timers_ms:
        due_ms = set_timer(world, leader, after_ms)
    with mock.patch.object(leader.machine, "due", return_value=[]) as due:
        world.run(due_ms - world.now - 1)
        assert not due.called
        world.run()
        assert due.called
