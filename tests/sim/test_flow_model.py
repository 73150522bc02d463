"""Tests that the simulation reaches every rule of flow control, and that the rules hold."""

from __future__ import annotations

from collections import Counter
from itertools import islice

import pytest

from simulation.plan import Plan, seeds_with
from simulation.raftsim import Simulation
from simulation.upgrades import NEW
from simulation.world import NetFaults

LIMITS = {f"held_by_{name}" for name in ("max_in_flight", "rate", "key_max_in_flight", "key_rate")}
EVENTS = {
    "held_by_partition", "fair_ties", "fair_ordered", "keys_postponed", "buckets_changed",
    "refill_entries", "limited_targets", "unique_merged", "unique_after_lease", "unique_after_ttl",
    "backups_restored", "restore_retries", "replacements_refused", "revivals_refused",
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
    missing = Counter(dict.fromkeys(LIMITS, 100) | dict.fromkeys(EVENTS, 3))
    for seed in islice(seeds_with("queues", 1), 30):
        missing -= run_busy(seed)
        if not missing:
            break
    assert not missing
