"""Tests that the simulation reaches every rule of flow control, and that the rules hold."""

import random
from collections import Counter
from itertools import islice

import pytest

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.queues.commands import (
    Configure,
    Message,
    Pause,
    QueueSettings,
    Rate,
    Receive,
    Send,
)
from dss.server.core.queues.machine import QueueMachine
from simulation.plan import Plan, seeds_with
from simulation.queueing import flow_users
from simulation.queueing.direct import DirectRun
from simulation.queueing.model import PartitionModel
from simulation.raftsim import Simulation
from simulation.upgrades import NEW
from simulation.world import NetFaults

LIMITS = {f"held_by_{name}" for name in ("max_in_flight", "rate", "key_max_in_flight", "key_rate")}
EVENTS = {
    "held_by_partition", "fair_ties", "fair_ordered", "buckets_changed",
    "refill_entries", "limited_targets", "unique_merged", "unique_after_lease", "unique_after_ttl",
    "backups_restored", "restore_retries", "replacements_refused",
    "full_refunds", "late_refunds", "scarce_tokens", "drained_leases", "indexing_continued",
    "held_by_timed_pause", "held_by_key_paused", "held_by_key_timed_pause", "promoted",
    "ordered_with_leases", "blocked_after_lease",
}  # fmt: skip


def run_busy(seed: int, seconds: float = 10.0) -> Counter[str]:
    """Run a seed with busy clients, a fast network, and frequent snapshots and restarts."""
    plan = Plan.of(seed)
    plan.nodes, plan.joins_ms, plan.clients, plan.think_ms, plan.sync_ms = 3, 0.0, 0, 20.0, 0.3
    plan.net, plan.snapshot_every_entries = NetFaults(delay_ms_min=1.0), 100
    plan.kinds, plan.fault_every_ms, plan.down_ms_max = ("crash", "transfer"), 1_000.0, 100.0
    plan.queues.flow_control, plan.queues.fault_every_ms = True, 0.0
    simulation = Simulation(seed, seconds=seconds, plan=plan)
    simulation.upgrades.scenario = NEW
    simulation.run()
    return simulation.workloads[1].counts


@pytest.mark.slow
def test_busy_limited_queues__reach_every_rule_and_agree_with_the_model():
    missing = Counter(dict.fromkeys(LIMITS, 100) | dict.fromkeys(EVENTS, 3), revivals_refused=1)
    for seed in islice(seeds_with("queues", 1), 30):
        missing -= run_busy(seed)
        if not missing:
            break
    assert not missing


def compare_without_raft(seed: int, entries: int = 2_000) -> Counter[str]:
    run = DirectRun(seed)
    run.start(flow_users.everyone(run))
    run.run(entries)
    return run.model.counts


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_generated_commands__agree_with_the_model_and_with_a_restored_copy(seed):
    assert compare_without_raft(seed)["delivered"]


@pytest.mark.parametrize("seed", range(5))
def test_pauses_end_and_buckets_refill_in_one_entry__the_machine_agrees_with_the_model(seed):
    rng, machine, model = random.Random(seed), QueueMachine(0), PartitionModel()
    machine.level = FEATURE_LEVEL
    commands = [
        Configure("jobs", 1, 1, QueueSettings(fair=True, key_rate=Rate(1))),
        Send("jobs", 1, tuple(Message(b"", key=key) for key in "abcde" * 2)),
        *[Receive("jobs")] * 5,
        *(Pause("jobs", rng.randint(100, 1_900), key) for key in rng.sample("abcde", 2)),
    ]
    for now_ms, command in [*enumerate(commands, 1), (2_000, Receive("jobs", 5))]:
        [result] = machine.apply(now_ms, now_ms, [command])
        model.applied(now_ms, now_ms, [(command, result, ())])
    assert model.counts["delivered"] == 10


@pytest.mark.slow
def test_more_keys_are_due_than_one_entry_admits__the_machine_agrees_with_the_model():
    """A seed with Raft rarely gets there, and takes much longer."""
    assert any(compare_without_raft(seed)["keys_postponed"] >= 3 for seed in range(50))
