"""Timers of Raft groups without traffic, on the real engine in simulated time."""

import pytest

from dss.base.limits import IDEMPOTENCY_KEEP_MS
from dss.server.core.locks.commands import SessionCreate, SessionEnd
from dss.server.core.queues import commands as c
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.ticker import CHECKPOINT_EVERY_MS
from helpers.in_process.raft_nodes import Sink
from simulation.locks.load import keyed
from simulation.plan import Plan
from simulation.raftsim import Simulation
from simulation.world import NetFaults

SESSION = "a" * 32
LATE_MS = 5_000


class Quiet(Simulation):
    """Three nodes with one group. Only the test sends requests and injects faults."""

    def __init__(self, workload):
        plan = Plan.of(1)
        plan.nodes, plan.workloads, plan.net = 3, (workload,), NetFaults()
        plan.drift = plan.joins_ms = plan.sync_ms = 0.0
        plan.settings = RaftSettings(heartbeat_ms=100, quiesce_after=2)
        super().__init__(1, plan=plan)
        self.chaos.active = False
        self.upgrades.scenario = "new"
        self.upgrades.start()
        for node in self.nodes.values():
            node.start()
        self.wait(3_000)
        if workload == "queues":
            self.do(c.Configure("q", 1, 1, c.QueueSettings(dedup_window_ms=40_000)))

    @property
    def leader(self):
        [leader] = self.leaders(1)
        return leader

    def wait(self, duration_ms):
        """Let time pass, and return the number of log entries that were written meanwhile."""
        before = self.witnesses[1].top
        self.world.run_until(self.world.now + duration_ms)
        return self.witnesses[1].top - before

    def do(self, command):
        sink = Sink()
        self.leader.propose(1, 1, command, sink)
        self.wait(20)
        [(_, _, body)] = sink.responses
        return body

    def send(self, **options):
        return self.do(
            c.SendWithOptions("q", 1, (c.MessageWithOptions(c.Message(b"1"), **options),))
        )

    def outage(self, duration_ms=100_000):
        self.chaos.outage(duration_ms)
        self.wait(duration_ms)
        self._converge()


def test_dedup_window__counts_uptime_but_not_downtime():
    group = Quiet("queues")
    group.send(dedup_id="a")
    group.wait(35_000)
    group.outage()
    assert group.send(dedup_id="a").duplicates
    group.wait(5_000 + LATE_MS)
    assert not group.send(dedup_id="a").duplicates


def test_session__counts_uptime_but_not_downtime():
    group = Quiet("locks")
    group.do(SessionCreate(60_000, "", SESSION))
    group.wait(50_000)
    group.outage()
    group.wait(9_000)
    assert group.leader.machine(1).sessions == 1
    group.wait(1_000 + LATE_MS)
    assert group.leader.machine(1).sessions == 0
    assert group.wait(10_000) == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_idempotency_key_without_a_session__counts_uptime_but_not_downtime():
    group = Quiet("locks")
    create = keyed(SessionCreate(60_000, "", SESSION), "key")
    group.do(create)
    group.do(SessionEnd(SESSION))
    group.wait(IDEMPOTENCY_KEEP_MS - 5_000)
    group.outage()
    group.do(create)
    assert group.leader.machine(1).sessions == 0
    group.wait(5_000 + LATE_MS)
    assert group.wait(10_000) == 0
    group.do(create)
    assert group.leader.machine(1).sessions == 1


def test_partition__writes_checkpoints_only_while_it_has_a_timer():
    group = Quiet("queues")
    group.send()
    group.outage()
    assert group.wait(20_000) == 0
    sent = group.send(delay_ms=86_400_000)
    assert 9 <= group.wait(10 * CHECKPOINT_EVERY_MS) <= 10
    group.do(c.Withdraw("q", sent.sequences))
    assert group.wait(20_000) == 0
    assert group.leader.raft(1).quiescent


def test_busy_partition__writes_no_checkpoints():
    group = Quiet("queues")
    for _ in range(20):
        group.send(delay_ms=60_000)
        assert group.wait(500) == 0


def test_all_clocks_jump_as_after_a_suspend__a_due_message_becomes_ready():
    group = Quiet("queues")
    group.send(delay_ms=3_600_000)
    for node in group.nodes.values():
        node.wall_skew_ms = 3_600_000
    group.wait(300)
    assert group.leader.machine(1).ready("q") == 1


def test_clocks_jump_while_the_group_is_quiescent__it_does_not_wait_for_a_checkpoint():
    group = Quiet("queues")
    group.send(delay_ms=3_600_000)
    while not group.wait(100):
        pass
    group.wait(CHECKPOINT_EVERY_MS // 2)
    assert group.leader.raft(1).quiescent
    for node in group.nodes.values():
        node.wall_skew_ms = 3_600_000
    group.wait(300)
    assert group.leader.machine(1).ready("q") == 1
