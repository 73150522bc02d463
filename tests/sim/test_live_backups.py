"""Backups of simulated partitions, while jobs move between them and leaders fail."""

import logging
from collections import Counter

import pytest

from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.dedup import DedupIds
from dss.server.core.queues.marks import Mark
from simulation.backups.run import Run
from simulation.backups.source import SimSource


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "dss")


def test_backups_with_failovers__lose_no_job_and_abandoned_ones_pin_nothing(tmp_path):
    counts = Run(2, tmp_path).run()
    assert counts["restored_after_failover"]
    assert counts["killed"]


@pytest.mark.slow
@pytest.mark.parametrize("first", range(10, 40, 5))
def test_more_seeds__lose_no_job(tmp_path, first):
    counts = sum((Run(seed, tmp_path).run() for seed in range(first, first + 5)), Counter())
    events = {"restored_after_failover", "restored_with_files", "redrives", "cancellations"}
    assert events | {"deletions", "acks_during_backups", "killed"} <= set(counts)


def _keep_newer_ids(self, entries, add=DedupIds.add):
    add(self, vars(self).pop("cleared", None) or entries)


def _remember_ids(self, clear=DedupIds.clear):
    self.cleared = list(self.entries(-1))
    clear(self)


BUGS = {
    "no marks": [(SimSource, "begin", lambda *_: None)],
    "nothing is pinned": [(Mark, "pin", lambda *_: 0)],
    "newer dedup ids stay": [
        (DedupIds, "add", _keep_newer_ids),
        (DedupIds, "clear", _remember_ids),
    ],
    "deleted queues stay deleted": [(MetaMachine, "reinstate", lambda *_: None)],
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_seeded_bug__is_found(tmp_path, monkeypatch, bug):
    for patch in BUGS[bug]:
        monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match="has lost the jobs"):  # noqa: PT012  # Any seed.
        for seed in range(20):
            Run(seed, tmp_path).run()
