"""Disks that fill at any moment, among other faults, stop no node and break no invariant."""

import sys
from functools import partial

import pytest

from simulation.plan import Plan
from simulation.raftsim import Simulation
from simulation.simnode import SimNode


def check_space(node):
    """Do the work of the disk monitor."""
    engine, space = node.engine, node.engine.space
    free = min(files.space()[1] for files in (node.wal_files, node.snapshot_files))
    space.update(100_000, max(0, free))
    running = {name: each.engine for name, each in node.sim.nodes.items() if each.engine}
    full = [name for name, each in running.items() if each.space.is_full]
    space.dispensable = [
        gid
        for gid, group in engine.groups.items()
        if sum(v in running and v not in full for v in group.raft.membership.voters)
        >= group.raft.membership.quorum
    ]
    engine.log_budget.leave_behind(full, ())
    node.later(200, partial(check_space, node))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_disks_fill_up__no_node_stops_and_all_converge(seed, monkeypatch):
    start = SimNode.start

    def start_with_monitor(node):
        start(node)
        check_space(node)

    monkeypatch.setattr(SimNode, "start", start_with_monitor)
    plan = Plan.of(seed)
    plan.kinds = ("disk_full", "disk_full", "crash", "partition", "transfer")
    plan.fault_every_ms, plan.joins_ms, plan.segment_bytes = 500.0, 0.0, 65_536
    simulation = Simulation(seed, plan=plan, seconds=20)
    died = simulation.chaos.died

    def check_cause(node, **how):
        assert "No space" not in str(sys.exception())
        died(node, **how)

    simulation.chaos.died = check_cause
    simulation.run()
    assert simulation.acknowledged > 0
