"""Runs several Raft engines in one process, on simulated disks. The test delivers messages."""

import random
from collections import deque

from dss.server.core.machine import PENDING, Wake
from dss.server.core.raft.messages import (
    Configuration,
    Member,
)
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.engine import Engine
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from simulation.disk import SimFiles
from simulation.tally import Add, Tally

GROUP = 1
CONFIGURATION = Configuration(tuple(Member(n, f"inc-{n}") for n in "abc"))


class WaitingTally(Tally):
    """A test state machine whose commands can block, like an acquire request for a busy lock.

    An `Add` command blocks if its `padding` is not empty. Any other `Add` command unblocks all
    blocked commands.
    """

    def __init__(self):
        super().__init__()
        self.waiting, self.wakes, self.due_ms = [], [], None

    def apply(self, index, log_ms, commands):
        results = super().apply(index, log_ms, commands)
        for at, command in enumerate(commands):
            if command.padding:
                self.waiting.append((index, at))
                results[at] = PENDING
            else:
                self.wakes += [Wake(i, p, 200, "woken") for i, p in self.waiting]
                self.waiting = []
        return results

    def take_wakes(self):
        wakes, self.wakes = self.wakes, []
        return wakes

    def next_due_ms(self):
        return self.due_ms

    def due(self, log_ms):
        return [Add(1_000_000)]


class Node:
    """A Raft engine and its I/O callbacks. `world` delivers its messages and advances its clock."""

    def __init__(self, world, name, configuration):
        self.world, self.name, self.configuration = world, name, configuration
        self.wal_files = SimFiles(random.Random(1))
        self.snapshot_files = SimFiles(random.Random(2))
        self.up = False
        self.start()

    def start(self):
        self.sent, self.refusals, self.roles, self.offloaded = [], [], [], []
        self.soon_steps = []
        self.machine = WaitingTally()
        wal, recovered = Wal.open(self.wal_files, segment_bytes=16_384)
        self.engine = Engine(
            node_id=self.name,
            incarnation=f"inc-{self.name}",
            wal=wal,
            recovered=recovered,
            snapshots=SnapshotStore(self.snapshot_files),
            settings=RaftSettings(
                heartbeat_ms=10,
                election_min_ms=50,
                election_max_ms=100,
                log_tail_entries=5,
                quiesce_after=self.world.quiesce_after,
            ),
            rng=lambda gid: random.Random(self.name),
            hooks=self,
            snapshot_every_entries=self.world.snapshot_every,
            log_budget_bytes=self.world.log_budget,
        )
        if not self.engine.open_group(GROUP, self.machine):
            self.engine.create_group(GROUP, self.configuration, self.machine)
        self.up = True

    def crash(self):
        self.up = False
        self.wal_files = self.wal_files.crash(random.Random(3))
        self.snapshot_files = self.snapshot_files.crash(random.Random(4))

    @property
    def group(self):
        return self.engine.groups[GROUP]

    @property
    def leads(self):
        return self.up and self.group.raft.role == "leader"

    def now_ms(self):
        return self.world.now

    def wall_offset_ms(self):
        return None

    def send(self, peer, message):
        self.sent.append(message)
        self.world.net.append((self.name, peer, message))

    def flush(self): ...

    def wake(self): ...

    def soon(self, step):
        self.soon_steps.append(step)

    def refused(self, group, proposal, code, leader):
        self.refusals.append((proposal, code))

    def role_changed(self, group, role, term, leader, reason):
        self.roles.append(role)

    def voted(self, group, term, candidate): ...

    def applied(self, group): ...

    def offload(self, work, done):
        self.offloaded.append((work, done))

    def cycle(self):
        if self.engine.begin():
            self.engine.sync()
        self.engine.finish()

    def propose(self, sink, *rids, padding=b""):
        commands = [Add(rid, padding) for rid in rids]
        items = b"".join(map(self.machine.codec.encode_item, rids, commands, strict=False))
        self.engine.propose(GROUP, rids, items, commands, sink)


class World:
    def __init__(
        self,
        names="abc",
        configuration=CONFIGURATION,
        snapshot_every=100_000,
        quiesce_after=0,
        log_budget=None,
    ):
        self.log_budget = log_budget
        self.now, self.net, self.cut = 1_000, deque(), set()
        self.snapshot_every = snapshot_every
        self.quiesce_after = quiesce_after
        self.nodes = {name: Node(self, name, configuration) for name in names}

    def __getitem__(self, name):
        return self.nodes[name]

    def run(self, ms=0):
        """Advance the clock by `ms`. Every millisecond, deliver messages and run the engines."""
        for _ in range(ms + 1):
            for node in self.nodes.values():
                if node.up:
                    node.engine.tick()
            for _ in range(20):
                self.deliver()
                for node in self.nodes.values():
                    while node.offloaded:
                        work, done = node.offloaded.pop(0)
                        work()
                        done()
                    steps, node.soon_steps = node.soon_steps, []
                    for step in steps:
                        step()
                    if node.up and node.engine.pending:
                        node.cycle()
            self.now += 1

    def deliver(self):
        for _ in range(len(self.net)):
            sender, receiver, message = self.net.popleft()
            node = self.nodes[receiver]
            if node.up and not {sender, receiver} & self.cut:
                node.engine.receive(sender, f"inc-{sender}", [message])

    def elect(self):
        for _ in range(50):
            self.run(10)
            leaders = [node for node in self.nodes.values() if node.leads]
            if len(leaders) == 1 and leaders[0].group.raft.commit_index:
                return leaders[0]
        raise AssertionError("no leader")
