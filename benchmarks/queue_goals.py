"""The performance goals of the queues."""

from collections.abc import Sequence

from benchmarks.goals import Goal
from benchmarks.measure import Workload
from benchmarks.report import ratio

RATIOS = (
    ("1 in flight, DSS / NATS", "dss-1", "nats-1", 2.0),
    ("64 in flight, DSS / NATS", "dss-64", "nats-64", 4.0),
    ("64 in flight, DSS / Redis (not replicated)", "dss-64", "redis-64", 1.5),
    ("batches of 100, DSS / NATS", "dss-batches", "nats-batches", 9.0),
    ("JSON, DSS / NATS", "dss-json", "nats-json", 6.0),
    ("JSON with headers, DSS / NATS", "dss-headers", "nats-headers", 5.0),
    ("JSON with dedup_id, DSS / NATS", "dss-dedup", "nats-dedup", 4.0),
    ("JSON with 1,000 keys, DSS / NATS", "dss-keys", "nats-keys", 4.0),
    ("JSON from 32 connections, DSS / NATS", "dss-connections", "nats-connections", 4.0),
    ("1 KB, with a backlog / without", "dss-backlog", "dss-1k", 0.9),
)
"""The goals for throughput ratios, as (title, key of the numerator's workload, key of the
denominator's workload, minimum ratio to reach).
"""


def evaluate(workloads: Sequence[Workload]) -> list[Goal]:
    """Return the queues' performance goals that this run measured, with the measured values."""
    ratios = [
        (title, ratio(workloads, numerator, denominator), goal)
        for title, numerator, denominator, goal in RATIOS
    ]
    return [Goal(title, value, goal, "x") for title, value, goal in ratios if value is not None]
