"""Runs one seed in a worker process, and returns its outcome as plain, picklable values."""

import logging
import time
import traceback
from collections import Counter

import msgspec

from simulation.moving.world import Moving
from simulation.raftsim import Simulation


class Outcome(msgspec.Struct):
    """The result and statistics of one seed. `failure` is a traceback, or "" if the seed passed."""

    seed: int
    failure: str
    converge_ms: float
    cpu_s: float
    totals: dict[str, int]
    faults: dict[str, int]


class Work(msgspec.Struct):
    """A seed to run. If `twice` is set, it runs a second time to check determinism."""

    seed: int
    seconds: float
    twice: bool = False
    moving: bool = False
    """If True, simulate partitions that move between queue nodes, instead of fixed Raft groups."""

    def simulation(self) -> Simulation:
        return (Moving if self.moving else Simulation)(self.seed, seconds=self.seconds)


def run_seed(work: Work) -> Outcome:
    """Run one seed and return its outcome. A failure is returned as a traceback, not raised."""
    # Seeds with moving partitions lose disks, and the nodes would log errors constantly.
    logging.getLogger("dss").setLevel(logging.CRITICAL if work.moving else logging.ERROR)
    simulation = work.simulation()
    failure = ""
    started = time.process_time()
    try:
        simulation.run()
        if work.twice:
            rerun = work.simulation()
            rerun.run()
            assert simulation.world.trace_hash == rerun.world.trace_hash, "not deterministic"
    except Exception:
        failure = traceback.format_exc()
    totals: Counter[str] = Counter(
        acknowledged=simulation.acknowledged,
        steps=simulation.world.steps,
        checks=simulation.checks,
        lost=simulation.net.lost,
        doubled=simulation.net.doubled,
        replayed=simulation.net.replayed,
        elections=simulation.elections,
        snapshots_taken=simulation.snapshots_taken,
        snapshots_installed=simulation.snapshots_installed,
    )
    totals.update(simulation.payload_files.counts)
    for workload in simulation.workloads.values():
        totals.update(workload.counts)
    cpu_s = time.process_time() - started
    return Outcome(
        work.seed, failure, simulation.converge_ms, cpu_s, totals, simulation.chaos.counts
    )
