"""Tests that the simulation reaches every rule of the task record, and that the rules hold."""

import logging
from collections import Counter
from itertools import islice

import pytest

from helpers.marks import slow_after
from simulation.plan import seeds_with
from simulation.queueing.direct import TaskRun
from simulation.runner import Work, run_seed
from simulation.zoo.search import SECONDS

STATES = ("succeeded", "failed", "retried", "cancelled", "expired", "deleted", "moved")
RULES = {
    *(f"recorded_{state}" for state in STATES), "results_found", "results_refused",
    "arguments_found", "found_among_repeats", "aliases_of_rows", "aliases_of_records",
    "aliases_to_rows", "aliases_to_records", "pages", "pages_dropped", "optional_trims",
    "cancelled_before_start", "retries_cancelled", "retries_accepted", "tombstones_removed",
    "HoldDeliveries", "at_most_once_expired", "at_most_once_nacked", "late_acks",
    "late_acks_of_letters", "late_rejects", "late_refused", "reruns_refused", "outbox_holds",
    "restores_of_cancelled", "lost_after_cancel",
}  # fmt: skip


@pytest.mark.parametrize("seed", slow_after(1, range(8)))
def test_generated_tasks__agree_with_the_model_and_with_a_restored_copy(seed):
    counts = TaskRun(seed, seconds=SECONDS if seed else 4).run()
    assert counts["results_found"]
    assert counts["pages"]


@pytest.mark.slow
def test_generated_tasks__reach_every_rule():
    counts = sum((TaskRun(seed).run() for seed in range(10, 14)), Counter())
    assert not RULES - set(counts)


@pytest.mark.slow
def test_seeds_with_faults__read_pages_from_files_and_include_a_rise_in_level(caplog):
    caplog.set_level(logging.CRITICAL, "dss")
    missing = {"pages_read_from_disk", "pages_dropped", "snapshots_installed", "unindexed_tasks"}
    for seed in islice(seeds_with("tasks", 1), 20):
        outcome = run_seed(Work(seed, SECONDS))
        assert not outcome.failure, f"seed {seed}: {outcome.failure}"
        totals = +Counter(outcome.totals)
        if totals["results_found"]:
            missing -= set(totals)
        if not missing:
            break
    assert not missing
