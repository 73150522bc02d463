"""The judge of the failure matrix accepts a healthy journal, and rejects each kind of harm."""

import math
from dataclasses import replace

import pytest
from chaos_events import Event, Lease
from chaos_flow import PRIORITIES
from chaos_history import History
from chaos_judge import Observation, judge
from chaos_matrix import CELLS, SMOKE
from chaos_page import PAGE, with_results
from chaos_workloads import WORKLOADS

from simulation.linearize import Operation

CELL = "slow_disk-queue-leader"


def steps(start_s=0, end_s=40, kinds=("accepted", "ok", "ran"), per_s=5):
    times = [n / per_s for n in range(start_s * per_s, end_s * per_s)]
    return [Event(at_s, "app", kind, str(at_s), due_s=at_s) for at_s in times for kind in kinds]


def verdict_of(events, cell=CELL, workload="messages", **changes):
    """Judge a cell whose fault lasts from second 10 to second 30."""
    reports = [(13, ["queue-1: its disk is slow"])]
    seen = Observation(events, {"app": 5}, (5, 35), 10, 30, 40, ["queue-1"], reports)
    return judge(replace(seen, **changes), CELLS[cell].expectation(), {"app": WORKLOADS[workload]})


def plus(*extra):
    return steps() + [Event(at_s, "app", *fields) for at_s, *fields in extra]


def test_healthy_journal__passes_with_its_figures():
    verdict = verdict_of(steps(0, 10) + steps(12))
    assert verdict.failures == []
    figures = verdict.pause_s, verdict.throughput, verdict.named_after_s
    assert figures == pytest.approx((2, 0.9, 3))


HARM = {
    "requests paused for 5.0 s": steps(0, 10) + steps(15),
    "requests paused for 8.0 s": steps(0, 32),
    "requests paused for 30.0 s": [],
    "deliveries paused for 6.0 s": steps(0, 10) + steps(10, 16, ["ok"]) + steps(16),
    "throughput fell to 0.40": steps(per_s=2),
    "1 x Unavailable": plus((11, "error", "Unavailable")),
    "1 x LockLost": plus((33, "error", "LockLost")),
    "wrong result": plus((11, "wrong")),
    "lost work: 1": plus((9, "accepted", "x")),
    "28.0 s late": plus((11, "accepted", "x", "", 11), (39, "ran", "x")),
    "1.0 s early": plus((11, "accepted", "x", "", 13), (12, "ran", "x")),
    "several messages": plus((11, "ran", "x", "0-1"), (12, "ran", "x", "0-2")),
}


@pytest.mark.parametrize("failure", HARM)
def test_harm_to_the_application__fails(failure):
    assert failure in str(verdict_of(HARM[failure]).failures)


@pytest.mark.parametrize(
    ("changes", "failure"),
    [
        ({"reports": []}, "did not name"),
        ({"reports": [(13, ["queue-1: not responding"])]}, "did not name"),
        ({"reports": [(13, ["queue-2: a slower disk than queue-1"])]}, "did not name"),
        ({"faulty": ["queue-1", "queue-2"]}, "did not name"),
        ({"cell": "redis_kill-pair-primary", "faulty": ["127.1"]}, "did not name"),
        ({"exited": ["queue-1", "lock-2"]}, "exited without a fault: ['lock-2']"),
        ({"unrecovered": ["app exited"]}, "no recovery"),
        ({"cell": "busy_cores-cluster"}, "false alarm"),
        ({"cell": "no_fault-cluster", "reports": []}, "never ran"),
        ({"cell": "equal_disks-cluster", "reports": [(13, [])], "elections": 2}, "2 elections"),
    ],
)
def test_misbehaving_cluster__fails(changes, failure):
    (found,) = verdict_of(steps(), **changes).failures
    assert failure in found


def test_unknown_outcome__is_allowed_only_for_unsafe_writes_to_the_faulty_service():
    events = plus((11, "error", "Indeterminate"))
    assert not verdict_of(events).failures
    assert verdict_of(events, workload="tasks").failures
    assert verdict_of(events, workload="cache").failures


def test_redelivery__is_counted_and_allowed_only_when_a_queue_node_fails():
    events = plus((3, "ran", "x"), (12, "ran", "x"))
    assert (verdict_of(events).repeated, verdict_of(events).failures) == (1, [])
    assert verdict_of(events, "kill-lock-leader").failures == ["app: repeated work: 1"]


def test_outage__excuses_only_the_workloads_of_that_service():
    events = steps(0, 10) + steps(35)
    assert not verdict_of(events, "outage-queue-service").failures
    assert verdict_of(events, "outage-lock-service").failures


@pytest.mark.parametrize(
    ("standby", "harmed"),
    [
        ({"kept": "new"}, []),
        ({"kept": "new", "unknown": "maybe"}, []),
        ({"kept": "old"}, ["kept"]),
        ({}, ["kept"]),
        ({"kept": "new", "deleted": "old"}, ["deleted"]),
    ],
)
def test_history__finds_a_loss_that_the_reads_through_the_cache_missed(standby, harmed):
    history, old = History(), Operation(0, 1, ("PUT", "old"))
    history.operations = {
        "kept": [old, Operation(2, 3, ("PUT", "new")), Operation(4, 5, ("GET", "new"))],
        "deleted": [old, Operation(2, 3, ("DELETE", "")), Operation(4, 5, ("GET", ""))],
        "unknown": [Operation(0, math.inf, ("PUT", "maybe"))],
    }
    found = history.violations({"primary": {"kept": "new"}.get, "standby": standby.get})
    assert [line.split()[0] for line in found] == harmed


def leases(keys, times, latency_s=0.01, work_s=0.0):
    found = [Lease(key, at_s - latency_s, at_s, at_s + work_s) for key in keys for at_s in times]
    return [Event(lease.received_s, "app", "leased", lease=lease) for lease in found]


STEADY = leases(PRIORITIES, range(0, 40, 4))


@pytest.mark.parametrize(
    ("events", "failure"),
    [
        (STEADY + leases(PRIORITIES, [13, 14], work_s=2), "exceeded max_in_flight with 8"),
        (STEADY + leases(["last"], [13, 13.5, 14], work_s=2), "exceeded key_max_in_flight with 3"),
        (leases(PRIORITIES, [n * 0.7 for n in range(57)]), "the queue exceeded rate"),
        (STEADY + leases(["last"], [14] * 4), "key last exceeded key_rate"),
        ([e for e in STEADY if e.lease.key != "last" or e.at_s < 10], "no delivery for 32.0 s"),
    ],
)
def test_limited_queue_exceeds_a_limit_or_starves_a_key__fails(events, failure):
    (found,) = verdict_of(events, workload="limited").failures
    assert failure in found


def test_late_responses_from_the_limited_queue__are_not_mistaken_for_a_burst():
    events = STEADY + leases(PRIORITIES, [19] * 3, latency_s=6, work_s=2)
    assert verdict_of(events, workload="limited").failures == []


def test_smoke_cells__exist():
    assert CELLS.keys() >= SMOKE


def test_page__shows_a_missed_limit_and_replaces_the_earlier_table():
    row = {"fault": "Flood", "target": "cluster", **vars(verdict_of(steps(0, 10) + steps(15)))}
    results = {"machine": "a laptop", "cells_total": {"results": 2}, "cells": {"flood": row}}
    page = with_results(PAGE.read_text(), results)
    assert "| Flood | cluster | 5.0 s | 0.75 | 0 | 0 | 0/0 | 0.0 s | 3 s | MISSED |" in page
    assert "1 of 2 cases" in page
    assert "| pair primary |" in page
    assert with_results(page, results) == page
