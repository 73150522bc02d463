"""What the queues are to reach beside their peers. Source: docs/reference/performance.md."""

from __future__ import annotations

from collections.abc import Sequence

from bench.goals import Goal
from bench.measure import Workload
from bench.report import ratio

RATIOS = (
    ("1 in flight, DSS / NATS", "dss-1", "nats-1", 2.0),
    ("64 in flight, DSS / NATS", "dss-64", "nats-64", 4.0),
    ("64 in flight, DSS / Redis (not replicated)", "dss-64", "redis-64", 1.5),
    ("batches of 100, DSS / NATS", "dss-batches", "nats-batches", 9.0),
    ("64 in flight, ten times the backlog / the backlog", "dss-backlog-10", "dss-backlog", 0.9),
)
"""Title, numerator, denominator, goal."""


def judge(workloads: Sequence[Workload]) -> list[Goal]:
    """The goals that this run has figures for."""
    found = [(title, ratio(workloads, over, under), goal) for title, over, under, goal in RATIOS]
    return [Goal(title, value, goal, "x") for title, value, goal in found if value is not None]
