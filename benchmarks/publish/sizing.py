"""Derive the sizing advice and its worked example from the published throughputs."""

import math
from typing import NamedTuple

from benchmarks.publish.results import Results
from benchmarks.publish.tables import Table

SHARE = 0.2
"""The part of a measured throughput to plan for: half, on cores that are 2.5 times slower."""
EXAMPLE_LOCK_CYCLES = 300
EXAMPLE_MESSAGES = 2_000
EXAMPLE_READS = 5_000


class Budget(NamedTuple):
    """The operations per second to plan for."""

    lock_cycles: int
    messages_per_node: int
    reads_per_node: int
    batched_reads_per_node: int
    writes: int


def budget(results: Results) -> Budget:
    caches = results["caches"]
    return Budget(
        lock_cycles=_planned(results["locks"].per_s("sdk-64")),
        messages_per_node=_planned(results["json"].per_s("dss-connections") / 3),
        # With one request in flight, at most one core is working at any time.
        reads_per_node=_planned(caches.per_s("dss-get-1")),
        batched_reads_per_node=_planned(caches.per_s("dss-get-64") / 2),
        writes=_planned(caches.per_s("dss-put-64")),
    )


def _planned(per_s: float) -> int:
    """Return SHARE of a throughput, rounded down to two significant digits."""
    planned = int(per_s * SHARE)
    return planned - planned % int(10 ** max(0, len(str(planned)) - 2))


def budget_table(plan: Budget) -> Table:
    return [
        ["Work", "Plan per second", "Based on"],
        ["Lock cycles", f"{plan.lock_cycles:,} per cluster", "64 in flight"],
        ["Messages", f"{plan.messages_per_node:,} per core", "32 producer connections, 3 nodes"],
        ["Cache reads, blocking", f"{plan.reads_per_node:,} per core", "1 in flight"],
        [
            "Cache reads, asyncio",
            f"{plan.batched_reads_per_node:,} per core",
            "64 in flight, 2 nodes",
        ],
        ["Cache writes", f"{plan.writes:,} per cluster", "64 in flight"],
    ]


def example_table(plan: Budget) -> Table:
    if plan.lock_cycles < EXAMPLE_LOCK_CYCLES:
        raise ValueError("the example's locks exceed the plan: measure again on an idle machine")
    rows = [
        ["Shop's peak per second", "Calculation", "Cores"],
        [f"{EXAMPLE_LOCK_CYCLES:,} lock cycles", f"below {plan.lock_cycles:,}", "3"],
    ]
    total = 3
    for title, load, per_node, nodes_min in (
        ("messages in 12 queues", EXAMPLE_MESSAGES, plan.messages_per_node, 3),
        ("blocking cache reads", EXAMPLE_READS, plan.reads_per_node, 2),
    ):
        needed = math.ceil(load / per_node)
        cores = max(nodes_min, needed + 1)
        calculation = f"{load:,} ÷ {per_node:,} rounds up to {needed}, plus one spare"
        if cores > needed + 1:
            calculation += f", but at least {nodes_min}"
        rows.append([f"{load:,} {title}", calculation, str(cores)])
        total += cores
    return [*rows, ["Total", "with two Redis servers", str(total + 2)]]
