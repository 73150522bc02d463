"""Tests that the simulation reaches the rare events of payload storage, and what it found there."""

import logging
from collections import Counter
from itertools import islice

import pytest

from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.server.core.queues.commands import Configure, Message, Purge, QueueSettings, Send
from dss.server.engine.group import NULL_SINK
from dss.server.engine.payload_files import FILE_OVERHEAD_BYTES
from simulation.plan import Plan, seeds_with
from simulation.raftsim import Simulation
from simulation.runner import Work, run_seed
from simulation.upgrades import NEW
from simulation.zoo.search import SECONDS

QUEUE_SEED = 9


@pytest.mark.slow
def test_queue_seeds__reach_every_payload_event(caplog):
    caplog.set_level(logging.CRITICAL, "dss")
    missing = {
        "spilled_bytes", "read_from_disk", "compactions", "repairs", "catch_up_fetches",
        "peer_reads", "timers_postponed", "partial_sweeps", "payload_corrupt",
        "payload_truncate", "payload_lose", "payload_error", "payload_crash", "crash_in_catch_up",
        "reclaims_during_reads", "catch_up_frees", "catch_up_stalls",
    }  # fmt: skip
    for seed in islice(seeds_with("queues", 1), 60):
        outcome = run_seed(Work(seed, SECONDS))
        assert not outcome.failure, f"seed {seed}: {outcome.failure}"
        missing -= set(Counter(outcome.totals) + Counter(outcome.faults))
        if not missing:
            break
    assert not missing


@pytest.mark.slow
def test_upkeep_of_all_groups__does_no_more_than_that_of_the_selected_ones(monkeypatch):
    def trace():
        simulation = Simulation(QUEUE_SEED, seconds=SECONDS // 2)
        simulation.run()
        return simulation.world.trace_hash

    selected = trace()
    monkeypatch.setattr("dss.server.engine.payloads._needs_upkeep", lambda state, now_ms: True)
    assert trace() == selected


class OneNode:
    """A node without faults or clients, whose log alone causes no snapshots."""

    def __init__(self):
        plan = Plan.of(QUEUE_SEED)
        plan.nodes, plan.joins_ms, plan.sync_ms = 1, 0.0, 0.0
        plan.snapshot_every_entries, plan.log_budget_bytes = 100_000, None
        plan.queues.budget_bytes = plan.queues.spill_bytes_min = 10_000
        self.sim = Simulation(QUEUE_SEED, plan=plan)
        self.sim.chaos.active = False
        self.sim.upgrades.scenario = NEW
        self.sim.upgrades.start()
        self.node = self.sim.nodes["n1"]
        self.node.start()
        self.wait(3_000)
        for queue in ("kept", "purged"):
            self.propose(Configure(queue, 1, 1, QueueSettings()))
        self.propose(Send("kept", 1, (Message(b"old"),)))
        self.floor = min(self.sim.workloads[1].model.sent) - 1

    def wait(self, ms):
        self.sim.world.run_until(self.sim.world.now + ms)

    def propose(self, command):
        self.node.propose(1, 0, command, NULL_SINK)
        self.wait(40)

    def spill_and_purge(self):
        """Spill and delete messages between two runs of the node's maintenance."""
        self.wait(self.node.engine.payloads._maintain_at_ms - self.node.now_ms() + 200)
        self.propose(Send("purged", 1, (Message(bytes(1_000)),) * 50))
        assert self.file_bytes() > 50_000
        self.propose(Purge("purged"))

    def export(self, backup):
        engine = self.node.engine
        engine.snapshotter.export(engine.groups[1], lambda exported: exported.release(), backup)
        self.wait(100)

    def file_bytes(self):
        disk = self.node.snapshot_files
        return sum(len(disk.contents(name)) for name in disk.names() if name.endswith(".pay"))


@pytest.mark.parametrize("restart", [False, True])
def test_payloads_deleted_right_after_their_spill__are_reclaimed(restart):
    one = OneNode()
    one.spill_and_purge()
    if restart:  # The replayed messages are deleted again before the node would spill them.
        one.node.crash()
        one.node.start()
    one.wait(10_000)
    assert 0 < one.file_bytes() <= FILE_OVERHEAD_BYTES  # A smaller file is not worth rewriting.


def test_files_smaller_than_the_buffer__are_reclaimed_only_once_sends_pause():
    one = OneNode()
    one.spill_and_purge()
    payloads = one.node.engine.payloads
    payloads.budget_bytes, spilled = 1_000_000, payloads.spilled_bytes
    file = payloads.groups[1].files[-1]
    one.propose(Send("kept", 1, (Message(bytes(1_000)),) * 100))
    for _ in range(20):
        one.propose(Send("kept", 1, (Message(b"x"),)))
        one.wait(1_000)
    assert (payloads.spilled_bytes, file in payloads.groups[1].files) == (spilled, True)
    one.wait(15_000)
    assert file not in payloads.groups[1].files


def test_newest_messages_deleted_before_a_spill__every_spilled_range_is_readable():
    one = OneNode()
    payloads = one.node.engine.payloads
    state, budget = payloads.groups[1], payloads.budget_bytes
    one.propose(Send("kept", 1, (Message(bytes(1_000)),) * 5))
    one.propose(Send("purged", 1, (Message(b"x"),) * 3))
    one.propose(Purge("purged"))
    payloads.budget_bytes = 1_000  # Other partitions use up the budget.
    one.wait(1_500)
    payloads.budget_bytes = budget
    one.propose(Send("kept", 1, (Message(bytes(1_000)),) * 20))
    assert state.machine.payloads.spilled == one.floor + 29
    assert state.gaps(0, one.floor + 29) == []


def test_backup_starts_while_a_compaction_waits__the_deleted_payloads_are_not_copied():
    one = OneNode()
    engine, payloads = one.node.engine, one.node.engine.payloads
    state, payloads.file_bytes = payloads.groups[1], 50_000
    for _ in range(20):
        one.propose(Send("kept", 1, (Message(b"k"),)))
        one.propose(Send("purged", 1, (Message(bytes(1_000)),) * 40))
    one.wait(3_000)
    payloads._rebuilding.acquire(lambda: None)  # Another partition's job is running.
    for _ in range(2):
        one.propose(Purge("purged"))
    one.wait(5_000)
    assert state.working
    engine.snapshotter.export(state.group, lambda exported: exported.release())
    payloads._rebuilding.release()
    one.wait(10_000)
    assert max(file.size for file in state.files) < 2 * payloads.file_bytes


@pytest.mark.parametrize("backup", ["id", ""], ids=["this release", "older release"])
def test_frequent_backups__hold_neither_deleted_nor_newer_payloads(backup):
    one = OneNode()
    one.node.engine.payloads.file_bytes = 5_000
    for _ in range(3):
        one.spill_and_purge()
        one.export(backup)
        one.spill_and_purge()
        one.wait(5_000)
        assert one.file_bytes() < 7_000  # The file of the one remaining message.


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_backlog_purged_during_a_backup__its_files_stay_only_until_copied(is_abandoned):
    one = OneNode()
    payloads = one.node.engine.payloads
    holds, payloads.file_bytes = payloads.groups[1].holds, 5_000
    one.propose(Send("purged", 1, (Message(bytes(1_000)),) * 50))
    one.export("id")
    one.propose(Purge("purged"))
    one.wait(5_000)
    assert one.file_bytes() > 50_000
    holds.renew("id", one.floor + 31, one.floor + 51, one.node.now_ms())
    one.wait(5_000)
    assert 20_000 < one.file_bytes() < 30_000
    if is_abandoned:
        one.wait(BACKUP_IDLE_MS_MAX)
    else:
        holds.release("id")
    one.wait(5_000)
    assert one.file_bytes() <= FILE_OVERHEAD_BYTES
