"""One memory budget for the logs of all groups, and the engine's admission hook."""

from engine_world import CONFIGURATION, GROUP, WaitingTally, World

from dss.server.core.raft.messages import Configuration, Member
from dss.server.engine import log_budget
from helpers.in_process.raft_nodes import Sink
from simulation.tally import Add

ALONE = Configuration((Member("a", "inc-a"),))
BUDGET = 40_000


def write(world, gid, ident, size=1_000):
    [leader] = [
        n for n in world.nodes.values() if n.up and n.engine.groups[gid].raft.role == "leader"
    ]
    command = Add(ident, bytes(size))
    item = leader.machine.codec.encode_item(ident, command)
    leader.engine.propose(gid, [ident], item, [command], Sink())
    world.run(0)


def test_many_groups__stay_within_one_budget_on_every_node():
    world = World(log_budget=BUDGET)
    for node in world.nodes.values():
        for gid in range(10, 16):
            node.engine.create_group(gid, CONFIGURATION, WaitingTally())
    world.run(300)
    for ident in range(300):
        write(world, 10 + ident % 6, ident)
        assert max(node.engine.log_budget.usage() for node in world.nodes.values()) < 1.1 * BUDGET
    assert [node.engine.snapshotter.installed for node in world.nodes.values()] == [0, 0, 0]


def test_many_groups_with_small_entries__a_restart_replays_few_of_them(monkeypatch):
    monkeypatch.setattr(log_budget, "REPLAY_ENTRIES_MAX", 50)
    world = World(log_budget=1_000 * BUDGET)
    for node in world.nodes.values():
        for gid in range(10, 16):
            node.engine.create_group(gid, CONFIGURATION, WaitingTally())
    world.run(300)
    for ident in range(300):
        write(world, 10 + ident % 6, ident, size=1)
        for node in world.nodes.values():
            node.engine.reclaim()
    world.run(300)
    for node in world.nodes.values():
        groups = node.engine.groups.values()
        assert sum(group.applied_index - group.snapshot_index for group in groups) <= 60
        assert node.engine.snapshotter.taken < 30


def test_follower_is_down__the_leader_keeps_its_budget_and_sends_a_snapshot_later():
    world = World(log_budget=BUDGET)
    leader = world.elect()
    absent = next(node for node in world.nodes.values() if node is not leader)
    absent.crash()
    for ident in range(20):
        write(world, GROUP, ident, size=10_000)
        assert leader.engine.log_budget.usage() <= BUDGET
    absent.start()
    world.run(300)
    assert absent.engine.snapshotter.installed == 1
    assert absent.machine.idents == list(range(20))


def test_follower_is_a_little_behind__the_entries_that_it_needs_are_kept():
    world = World(log_budget=BUDGET)
    leader = world.elect()
    slow = next(node for node in world.nodes.values() if node is not leader)
    for ident in range(30):
        write(world, GROUP, ident)
    assert leader.engine.snapshotter.taken == 0
    slow.crash()
    for ident in range(30, 34):
        write(world, GROUP, ident)
    assert leader.engine.snapshotter.taken == 1
    slow.start()
    world.run(300)
    assert (slow.engine.snapshotter.installed, slow.machine.idents) == (0, list(range(34)))


def test_writes_outpace_a_snapshot_transfer__one_snapshot_is_still_enough():
    world = World(log_budget=BUDGET)
    leader = world.elect()
    absent = next(node for node in world.nodes.values() if node is not leader)
    absent.crash()
    for ident in range(20):
        write(world, GROUP, ident, size=10_000)
    absent.start()
    withhold_chunk, absent.engine.snapshotter.withhold_chunk = (
        absent.engine.snapshotter.withhold_chunk,
        lambda *_: True,
    )
    world.run(30)
    sent = leader.group.raft.snapshot_in_transfer
    for ident in range(20, 40):
        write(world, GROUP, ident, size=10_000)
    assert leader.group.raft.log.base_index <= sent
    absent.engine.snapshotter.withhold_chunk = withhold_chunk
    world.run(300)
    assert (absent.engine.snapshotter.installed, absent.machine.idents) == (1, list(range(40)))


def test_quiet_group_pins_the_wal__it_is_snapshotted_when_the_wal_outgrows_its_bound(monkeypatch):
    monkeypatch.setattr(log_budget, "WAL_SEGMENT_BYTES", 16_384)
    world = World("a", ALONE, log_budget=BUDGET)
    node = world.elect()
    node.engine.create_group(10, ALONE, WaitingTally())
    world.run(200)
    for ident in range(600):
        write(world, GROUP, ident)
        node.engine.wal.reclaim()
        assert node.engine.wal.segments <= 15
    assert node.engine.groups[10].snapshot_index > 0


def test_admission__refused_commands_get_a_response_and_are_never_logged():
    world = World()
    leader = world.elect()
    leader.engine.admission = lambda gid, command: (429, "full") if command.ident == 2 else None
    sink = Sink()
    leader.propose(sink, 1, 2, 3)
    world.run(30)
    assert [response[:2] for response in sink.responses] == [(2, 429), (1, 200), (3, 200)]
    assert [node.machine.idents for node in world.nodes.values()] == [[1, 3]] * 3
