"""A node that has left a group discards its data, fails outstanding requests, and may rejoin."""

import pytest
from engine_world import GROUP, WaitingTally, World

from dss.server.core.raft.messages import Configuration, Member
from helpers.in_process.raft_nodes import Sink

LEFT_AT = 62
"""An index at or after the entry that removes the node."""


def changed(world, name, *, remove):
    """Make the leader remove `name`, or add it again."""
    leader = next(node for node in world.nodes.values() if node.leads)
    outcomes = []
    member = Member(name, f"inc-{name}")
    leader.engine.change_members(GROUP, member, remove=remove, done=outcomes.append)
    world.run(200)
    assert outcomes == [""]


def follower_of(world):
    """Return a follower that holds data, part of it in a snapshot."""
    leader = world.elect()
    for ident in range(60):
        leader.propose(Sink(), ident)
        world.run(1)
    world.run(30)
    return next(node for node in world.nodes.values() if node is not leader)


def leave(node):
    node.machine = WaitingTally()
    return node.engine.reset_group(GROUP, node.machine, LEFT_AT)


def snapshots(node):
    return [name for name in node.snapshot_files.list() if name.endswith(".snap")]


@pytest.mark.parametrize("reclaimed", [True, False])
def test_node_has_left__its_data_is_deleted_and_replicated_again_when_it_rejoins(reclaimed):
    world = World(snapshot_every=20)
    node = follower_of(world)
    changed(world, node.name, remove=True)
    term = node.group.raft.term
    assert snapshots(node)
    assert leave(node)
    world.run(5)
    if reclaimed:
        node.engine.reclaim()
        assert snapshots(node) == []
    assert node.group.configuration == Configuration((), left_at=LEFT_AT)
    assert (node.group.raft.term, node.group.applied_index, node.machine.idents) == (term, 0, [])
    changed(world, node.name, remove=False)
    assert node.machine.idents == list(range(60))
    node.crash()
    node.start()
    world.run(200)
    assert node.machine.idents == list(range(60))
    assert node.name in node.group.raft.membership.voters


def test_node_crashes_after_leaving__its_configuration_is_empty_and_old_snapshots_go():
    world = World(snapshot_every=20)
    node = follower_of(world)
    changed(world, node.name, remove=True)
    assert leave(node)
    world.run(5)
    node.crash()
    node.start()
    assert (node.group.configuration, node.machine.idents) == (
        Configuration((), left_at=LEFT_AT),
        [],
    )
    assert snapshots(node)
    node.engine.reclaim()
    assert snapshots(node) == []


def test_node_leaves__each_outstanding_request_gets_one_response():
    world = World()
    node = follower_of(world)
    changed(world, node.name, remove=True)
    sink, reads, changes = Sink(), [], []
    node.propose(sink, 1, 2)
    node.engine.read(GROUP, lambda leader, ok: reads.append(ok))
    node.engine.change_members(GROUP, Member("d", "d"), remove=False, done=changes.append)
    assert leave(node)
    assert sink.statuses == {1: 503, 2: 503}
    assert sink.flushed == 2
    assert (reads, changes) == ([False], ["indeterminate"])
    world.run(50)
    assert len(sink.responses) == 2
    assert len(reads) == len(changes) == 1


def test_cycle_or_snapshot_in_progress__leaving_is_refused():
    world = World()
    node = follower_of(world)
    changed(world, node.name, remove=True)
    node.propose(Sink(), 1)
    node.engine.begin()
    assert not leave(node), "a running cycle has written to the old log"
    node.engine.sync()
    node.engine.finish()
    node.engine.snapshotter.take(node.group)
    assert not leave(node), "a snapshot is being written"
    world.run(5)
    assert leave(node)


def test_between_cycles__is_when_a_busy_node_can_leave():
    world = World()
    node = follower_of(world)
    changed(world, node.name, remove=True)
    node.propose(Sink(), 1)
    node.engine.begin()
    left = []
    node.engine.between_cycles(lambda: left.append(leave(node)))
    assert left == []
    node.engine.sync()
    node.engine.finish()
    assert left == [True]


def test_snapshot_record_is_not_written_yet__leaving_is_refused_and_the_file_survives():
    world = World()
    node = follower_of(world)
    changed(world, node.name, remove=True)
    node.engine.snapshotter.take(node.group)
    [(work, done)] = node.offloaded
    node.offloaded.clear()
    work()
    done()
    left = leave(node)
    node.engine.reclaim()
    node.engine.begin()
    node.crash()
    node.start()
    assert not left
    assert len(snapshots(node)) == 1
