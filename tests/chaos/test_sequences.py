"""The availability rule on real processes. docs/reference/failure-matrix.md lists the variables."""

import itertools
import os
import time

import pytest
from chaos_page import RESULTS
from sequence_cluster import INITIAL, KINDS
from sequence_runner import run_sequence

from simulation.sequences.events import parse, to_text
from simulation.sequences.generator import generate
from simulation.sequences.shrinker import shrink

pytestmark = pytest.mark.chaos

PAIR_EVERY = 4
"""The seeds that are multiples of this number use a Redis pair."""
SHRINK_RUNS = int(os.environ.get("SEQUENCE_SHRINK_RUNS", "6"))
INCIDENTS = {
    "new_lock_node_fails": "add lock-4 +500ms; kill lock-4",
    "queues_without_lock_nodes": "restart queue-3; cold-start queue-1,queue-2; start lock-1",
    "lost_machine_then_restarts": "lose cache-2,lock-2,queue-2; restart cache-1; restart cache-3",
    "bursts_on_slow_links": "throttle queue-1 queue-2 +0ms; throttle queue-1 queue-3 +0ms; "
    "throttle cache-1 cache-2; overload queue-1; overload cache-1; overload lock-1",
}


def selected_seeds():
    ranges = (part.split("-") for part in os.environ.get("SEQUENCE_SEEDS", "1-40").split(","))
    return [seed for ends in ranges for seed in range(int(ends[0]), int(ends[-1]) + 1)]


def check(name, seed, events, released):
    logs, failures, runs = RESULTS.parent / f"sequence-{name}", [], itertools.count(1)

    def fails(candidate):
        folder, began_s = logs / f"shrink-{next(runs)}" if failures else logs, time.monotonic()
        outcome = run_sequence(candidate, released, folder, has_pair=seed % PAIR_EVERY == 0)
        print(
            f"\nsequence {name}: {len(outcome.events)} events, {time.monotonic() - began_s:.0f} s,"
            f" longest recovery {outcome.recovery_s:.1f} s, {outcome.lease_waits} lease waits,"
            f" {len(outcome.violations)} violations ",
            end="", flush=True,
        )  # fmt: skip
        if outcome.violations:
            failures[1:] = [(outcome, folder)]
        return bool(outcome.violations)

    if fails(events):
        shrink(INITIAL, failures[0][0].events, fails, runs_max=SHRINK_RUNS)
        pytest.fail("\n\n".join(describe(seed, *each) for each in failures), pytrace=False)


def describe(seed, outcome, logs):
    variables = f"SEQUENCE_SEEDS={seed} SEQUENCE_EVENTS='{to_text(outcome.events)}'"
    replay = f"To replay: {variables} make chaos ARGS='-k generated'"
    return "\n".join([*outcome.violations, f"The logs are in {logs}", replay])


@pytest.mark.parametrize("seed", selected_seeds())
def test_generated_sequence__keeps_the_rule(seed, released):
    events = parse(os.environ.get("SEQUENCE_EVENTS", "")) or generate(seed, INITIAL, KINDS)
    INITIAL.after(events)  # Reject an impossible sequence before any process starts.
    assert all(event.kind in KINDS for event in events), f"use only {', '.join(sorted(KINDS))}"
    check(seed, seed, events, released)


@pytest.mark.parametrize("name", INCIDENTS)
def test_incident__keeps_the_rule(name, released):
    check(name, PAIR_EVERY, parse(INCIDENTS[name]), released)
