"""This release starts on the logs and snapshots of an earlier one."""

import logging
from collections import Counter

import pytest

from simulation.old_data import OldData

SITUATIONS = ("crashes", "dead_members", "new_replicas", "old_snapshots_installed")


@pytest.fixture(autouse=True)
def quiet_logs(caplog):
    caplog.set_level(logging.CRITICAL, "dss")


def simulate(seeds):
    counts = Counter()
    for seed in seeds:
        simulation = OldData(seed)
        try:
            simulation.run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        counts += simulation.counts
    return counts


def test_old_data__is_raised_by_a_quorum_and_replaced_with_a_snapshot():
    counts = simulate(range(1, 9))
    assert counts["crashes"], counts
    assert counts["dead_members"], counts


@pytest.mark.sim
def test_many_seeds__meet_every_situation():
    counts = simulate(range(9, 300))
    assert all(counts[situation] for situation in SITUATIONS), counts
