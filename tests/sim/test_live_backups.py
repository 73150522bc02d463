"""Backups of simulated partitions, while jobs move between them and leaders fail."""

import logging
from collections import Counter
from unittest import mock

import pytest

from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.backups import Backups
from dss.server.core.queues.cut import ExportedPartition
from dss.server.core.queues.dedup import DedupIds
from dss.server.core.queues.marks import Mark
from dss.server.core.queues.record_store import RecordStore
from dss.server.core.queues.records import Record
from simulation.backups.run import Run
from simulation.backups.source import SimSource


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "dss")


def test_backups_with_failovers__lose_no_job_and_abandoned_ones_pin_nothing(tmp_path):
    counts = Run(2, tmp_path).run()
    assert counts["restored_after_failover"]
    assert counts["killed"]
    assert counts["results_restored"]


@pytest.mark.slow
@pytest.mark.parametrize("first", range(10, 40, 5))
def test_more_seeds__lose_no_job(tmp_path, first):
    counts = sum((Run(seed, tmp_path).run() for seed in range(first, first + 5)), Counter())
    events = {"restored_after_failover", "restored_with_files", "redrives", "cancellations"}
    events |= {"deletions", "acks_during_backups", "killed"}
    assert events <= set(counts)
    assert counts["lost_at_most_once"]


def _keep_newer_ids(self, entries, add=DedupIds.add):
    add(self, vars(self).pop("cleared", None) or entries)


def _remember_ids(self, clear=DedupIds.clear):
    self.cleared = list(self.entries(-1))
    clear(self)


def _seal_without_closing(self, command, mark_backup=Backups._mark_backup):
    with mock.patch.object(RecordStore, "in_order", return_value=[]):
        return mark_backup(self, command)


def _requeue_every_pinned_task(self, index, mark, revive=ExportedPartition._revive):
    with mock.patch.object(Record, "must_not_rerun", False):
        revive(self, index, mark)


def _keep_newer_pages(self, through, remove=ExportedPartition._remove_newer_records):
    remove(self, self._sequence)


LOST = "has lost the jobs|has no successor"
BUGS = {
    "open pages stay open": ["is lost", (Backups, "_mark_backup", _seal_without_closing)],
    "newer pages stay": [
        "has no successor",
        (ExportedPartition, "_remove_newer_records", _keep_newer_pages),
    ],
    "pinned tasks run twice": [
        "would run twice",
        (ExportedPartition, "_revive", _requeue_every_pinned_task),
    ],
    "no marks": [LOST, (SimSource, "begin", lambda *_: None)],
    "nothing is pinned": [LOST, (Mark, "pin", lambda *_: 0)],
    "newer dedup ids stay": [
        LOST,
        (DedupIds, "add", _keep_newer_ids),
        (DedupIds, "clear", _remember_ids),
    ],
    "deleted queues stay deleted": [LOST, (MetaMachine, "reinstate", lambda *_: None)],
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_seeded_bug__is_found(tmp_path, monkeypatch, bug):
    violation, *patches = BUGS[bug]
    for patch in patches:
        monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012  # Any seed.
        for seed in range(20):
            Run(seed, tmp_path).run()
