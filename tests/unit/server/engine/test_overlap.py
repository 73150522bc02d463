"""The work that the engine does, and does not do, while a thread syncs the WAL."""

import pytest
from engine_world import GROUP, World

from dss.server.core.raft import messages as msg
from helpers.in_process.raft_nodes import Sink


@pytest.fixture
def world():
    world = World()
    world.leader = world.elect()
    world.run(20)
    world.followers = [node for node in world.nodes.values() if node is not world.leader]
    return world


def acknowledge(world):
    world.deliver()
    for follower in world.followers:
        follower.cycle()
    world.deliver()


def end_sync(node):
    node.engine.sync()
    node.engine.finish()


def test_acknowledgement_during_the_next_sync__completes_the_request(world):
    leader, sink = world.leader, Sink()
    leader.propose(sink, 1)
    leader.cycle()
    acknowledgements = len(world.net)
    leader.propose(sink, 2)
    assert leader.engine.begin()
    later = [world.net.pop() for _ in range(len(world.net) - acknowledgements)]
    acknowledge(world)
    leader.engine.overlap()
    assert sink.statuses == {1: 200}

    world.net.extend(later)
    acknowledge(world)
    leader.engine.overlap()
    assert sink.statuses == {1: 200}, "the leader's own disk does not have entry 2 yet"
    end_sync(leader)
    assert sink.statuses == {1: 200, 2: 200}


def test_all_nodes_in_a_long_sync__heartbeats_keep_the_leader(world):
    term, sink = world.leader.group.raft.term, Sink()
    world.leader.propose(sink, 1)
    for node in (world.leader, *world.followers):
        assert node.engine.begin()
        world.deliver()
    for _ in range(100):
        world.now += 10
        for node in world.nodes.values():
            node.engine.tick()
            node.engine.overlap()
            world.deliver()
    for follower in world.followers:
        end_sync(follower)
        follower.engine.tick()
        follower.cycle()
        assert follower.group.raft.leader == world.leader.name
    end_sync(world.leader)
    world.run(5)
    assert (sink.statuses, world.leader.group.raft.term) == ({1: 200}, term)


def test_newer_term_during_a_sync__waits_for_the_next_cycle(world):
    leader, peer = world.leader, world.followers[0].name
    term = leader.group.raft.term
    leader.propose(Sink(), 1)
    assert leader.engine.begin()
    leader.engine.receive(peer, f"inc-{peer}", [msg.HeartbeatResponse(GROUP, term + 1)])
    leader.engine.overlap()
    assert leader.group.raft.term == term
    end_sync(leader)
    leader.cycle()
    assert leader.group.raft.term == term + 1


def test_stalled_sync__only_written_requests_have_an_unknown_outcome(world):
    leader, sink = world.leader, Sink()
    leader.propose(sink, 1)
    assert leader.engine.begin()
    leader.propose(sink, 2)
    assert leader.engine.may_overlap
    world.now += leader.engine.overlap_ms
    assert not leader.engine.may_overlap
    leader.engine.applier.fail_writes("has a stalled disk")
    end_sync(leader)
    world.run(20)
    assert sorted(response[:2] for response in sink.responses) == [(1, 504), (2, 503)]
    assert leader.machine.idents == [1]
