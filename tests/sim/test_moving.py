"""Runs a few seeds of the partition move simulation. `make sim` runs more."""

import logging
from collections import Counter

import pytest

from simulation.moving.world import Moving

pytestmark = pytest.mark.slow


def test_seeds__nothing_is_lost_and_all_kinds_of_change_happen(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.CRITICAL, "dss")
    happened: Counter[str] = Counter()
    for seed in range(2001, 2013):
        world = Moving(seed, seconds=12)
        world.run()
        assert world.acknowledged > 0
        assert world.bootstrapped.keys() == world.workloads.keys()
        happened += world.chaos.counts
    kinds = ("added", "removed", "wipe", "replaced", "left")
    assert [kind for kind in kinds if not happened[kind]] == []


def test_clock_drifts_while_commits_are_slow__clock_updates_do_not_multiply():
    world = Moving(39, seconds=30)
    assert world.plan.drift >= 0.2
    assert world.plan.settings.max_inflight == world.plan.settings.max_append_bytes == 1
    world.run()
    (workload,) = world.workloads.values()
    assert 0 < workload.counts["SetClock"] < 1_000
