"""Generated workflows on simulated partitions, under faults and across restores."""

import logging
from collections import Counter

import pytest
from msgspec.structs import replace

from dss.server.core.queues.partition import Partition
from dss.server.core.queues.workflows import cut
from dss.server.core.queues.workflows.children import Children
from dss.server.core.queues.workflows.cut import WorkflowCut
from dss.server.core.queues.workflows.parents import Parents
from dss.server.core.queues.workflows.store import WorkflowStore
from dss.server.services.queues.workflows.courier import Courier
from simulation.workflows.run import Run


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level(logging.CRITICAL, "dss")


def test_generated_workflows__end_as_a_sequential_run_and_leave_nothing():
    counts = sum((Run(seed).run() for seed in range(8)), Counter())
    assert {"cleanups", "retried_gathers", "restored_runs", "stale_fence"} <= set(+counts)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 500, 100))
def test_more_seeds__end_as_a_sequential_run(first):
    counts = sum((Run(seed).run() for seed in range(first, first + 100)), Counter())
    assert {"SweepLink", "backup_running", "stale_receipt"} <= set(counts)


def _suspend_whatever_has_happened(self, command, run, suspension, suspend=Parents._suspend):
    suspend(self, command, run, replace(suspension, events=run.events))


def _accept_any_receipt(self, queue, delivery, leased_run=Parents.leased_run):
    holder = self.queue(queue)
    record = holder.messages.get(delivery[0]) if holder else None
    return leased_run(self, queue, (delivery[0], record.receipt_number) if record else delivery)


def _nothing(*_):
    return None


BUGS = {
    "no fence": ["twice|no progress", (WorkflowStore, "lowest_fence", lambda *_: 0)],
    "a retry ignores dead letters": ["twice", (Children, "_adopt", lambda *_: False)],
    "a cancelled child starts again": ["ran again", (Children, "_continue_runs", _nothing)],
    "a wake-up is lost": ["no progress", (Parents, "_suspend", _suspend_whatever_has_happened)],
    "any receipt writes": [
        "journal_changed|ran again",
        (Parents, "leased_run", _accept_any_receipt),
    ],
    "a new leader sends nothing": ["no progress", (Courier, "_scan_run", _nothing)],
    "a new leader reports nothing": ["no progress", (Courier, "_scan_link", _nothing)],
    "deleted queues are not swept": ["no progress", (Children, "has_lost_children", _nothing)],
    "children are not cancelled": ["no progress", (WorkflowStore, "cancel_gathers", _nothing)],
    "a cancellation skips the cleanup": ["^r[0-9]", (Partition, "_has_started_run", _nothing)],
    "couriers ignore backups": ["twice|no progress", (WorkflowStore, "is_frozen", False)],
    "a backup keeps newer children": ["twice", (WorkflowCut, "_remove_child", _nothing)],
    "a backup drops newer signals": [
        "lost a signal|no progress",
        (cut, "_with_signals", lambda earlier, *_: earlier),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_seeded_bug__is_found(monkeypatch, bug):
    violation, patch = BUGS[bug]
    monkeypatch.setattr(*patch)
    with pytest.raises(AssertionError, match=violation):  # noqa: PT012  # Any seed.
        for seed in range(200):
            Run(seed).run()
