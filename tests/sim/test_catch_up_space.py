"""A replica that returns to a different backlog, with a disk that cannot hold both backlogs."""

from types import SimpleNamespace

import pytest

from dss.server.common.internal_limits import DISK_RESERVE_DIVISOR, SNAPSHOT_KEEP_MS
from dss.server.core.queues.commands import Configure, Message, Purge, QueueSettings, Send
from dss.server.engine.group import NULL_SINK
from simulation.plan import Plan
from simulation.raftsim import Simulation
from simulation.upgrades import NEW
from simulation.world import NetFaults

QUEUE_SEED = 9
DISK_BYTES = 400_000
BATCH = (Message(bytes(10_000)),) * 2


class Trio:
    """Three replicas without faults. `away` stopped with a backlog of 240 kB, now purged."""

    def __init__(self):
        plan = Plan.of(QUEUE_SEED)
        plan.nodes, plan.joins_ms, plan.sync_ms = 3, 0.0, 0.0
        plan.net = NetFaults()
        plan.snapshot_every_entries, plan.log_budget_bytes, plan.chunk_bytes = 100_000, 30_000, 200
        plan.queues.budget_bytes = plan.queues.spill_bytes_min = 10_000
        plan.queues.file_bytes = plan.queues.chunk_bytes = 20_000
        self.sim = Simulation(QUEUE_SEED, plan=plan)
        self.sim.chaos.active = False
        self.sim.upgrades.scenario = NEW
        self.sim.upgrades.start()
        nodes = [self.sim.nodes[name] for name in ("n1", "n2", "n3")]
        for node in nodes:
            node.start()
        self.wait(3_000)
        for queue in ("kept", "backlog"):
            self.propose(Configure(queue, 1, 1, QueueSettings()))
        self.propose(Send("kept", 1, (Message(b"old"),)))
        self.send(12)
        self.away = next(node for node in nodes if node is not self.leader)
        self.away.crash()
        self.propose(Purge("backlog"))

    @property
    def leader(self):
        return self.sim.leaders(1)[0]

    @property
    def group(self):
        return self.away.engine.groups[1]

    @property
    def used(self):
        return self.away.snapshot_files.used_bytes()

    def wait(self, ms):
        self.sim.world.run_until(self.sim.world.now + ms)

    def until(self, condition, step_ms=1):
        for _ in range(10_000):
            if condition():
                return
            self.wait(step_ms)
            total, free = self.away.snapshot_files.space()
            assert free >= total // DISK_RESERVE_DIVISOR
        pytest.fail("timed out")

    def propose(self, command):
        self.leader.propose(1, 0, command, NULL_SINK)
        self.wait(200)

    def send(self, batches):
        for _ in range(batches):
            self.propose(Send("backlog", 1, BATCH))

    def come_back(self):
        self.away.snapshot_files.capacity_bytes = DISK_BYTES
        self.away.start()

    def check_catches_up(self):
        index = max(node.raft(1).commit_index for node in self.sim.nodes.values() if node.alive)
        self.until(lambda: self.group.applied_index >= index, step_ms=10)
        self.wait(3_000)
        self.sim.payload_files.check_repaired()  # Every replica has all of its payloads.
        assert self.group.stall is None
        assert not self.away.engine.payloads.reader.damaged


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("fault", ["none", "power loss", "election"])
def test_backlog_was_replaced__the_old_one_is_freed_first(fault):
    trio = Trio()
    trio.send(12)
    trio.come_back()
    trio.until(lambda: trio.used < 120_000)
    assert not trio.away.engine.snapshotter.installed
    if fault == "power loss":
        trio.away.crash()
        trio.come_back()
    elif fault == "election":
        trio.leader.crash()
    trio.check_catches_up()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("remedy", ["purge", "larger disk"])
def test_backlog_does_not_fit__takes_no_space_and_is_reported_until_remedied(remedy, caplog):
    trio = Trio()
    trio.send(24)
    trio.come_back()
    trio.until(lambda: trio.group.stall and trio.group.stall.problem)
    trio.wait(10_000)
    assert caplog.text.count("cannot catch up: its disk lacks 1 MiB") == 1
    assert trio.used < 20_000
    if remedy == "purge":
        trio.propose(Purge("backlog"))
    else:
        trio.away.snapshot_files.capacity_bytes *= 2
    trio.check_catches_up()


@pytest.mark.slow
@pytest.mark.smoke
def test_long_stall__neither_node_keeps_the_outdated_snapshot():
    trio = Trio()
    trio.send(24)
    trio.come_back()
    trio.until(lambda: trio.group.stall)
    first = trio.group.stall.identity[0]
    trio.send(4)
    trio.wait(SNAPSHOT_KEEP_MS + 10_000)
    assert trio.group.stall.problem
    for node in (trio.away, trio.leader):
        assert node.engine.snapshots.meta(1, first) is None


def test_other_partition_is_fetching__its_remaining_space_is_left_to_it():
    trio = Trio()
    trio.send(12)
    trio.come_back()
    fetching = trio.away.engine.payloads._fetching
    fetching.append(SimpleNamespace(_remaining_bytes=200_000))
    trio.until(lambda: trio.group.stall)
    assert trio.used < 20_000
    fetching.clear()
    trio.check_catches_up()
    assert not fetching


def test_uninstalled_snapshot_at_the_same_index__does_not_replace_the_nodes_own():
    trio = Trio()
    engine = trio.leader.engine
    trio.wait(3_000)
    trio.propose(Send("kept", 1, (Message(b"new"),)))
    group, index = engine.groups[1], engine.groups[1].applied_index
    engine.snapshots.save(1, index, group.raft.term, 0, group.configuration, [b"received"])
    engine.snapshotter.take(group)
    trio.until(lambda: group.snapshot_index == index)
    assert engine.snapshots.load(1, index) != b"received"
