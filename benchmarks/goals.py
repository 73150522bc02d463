"""Performance goals: the `Goal` type, its table and JSON output, and the lock service's goals."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.failover import SLOW_S
from benchmarks.measure import Workload
from benchmarks.report import ratio, throughput_table, write_json


@dataclass(slots=True, frozen=True)
class Goal:
    """A measured value and its target (`goal`), with an optional looser target (`floor`)."""

    title: str
    measured: float
    goal: float
    unit: str
    at_most: bool = False
    floor: float | None = None

    @property
    def reached(self) -> bool:
        return self._meets(self.goal)

    @property
    def acceptable(self) -> bool:
        return self.reached or (self.floor is not None and self._meets(self.floor))

    def _meets(self, bound: float) -> bool:
        return self.measured <= bound if self.at_most else self.measured >= bound

    @property
    def mark(self) -> str:
        """✔ if the value meets `goal`, ~ if it only meets the looser target `floor`, else ✘."""
        return "✔" if self.reached else "~" if self.acceptable else "✘"

    def describe(self) -> str:
        sign = "≤" if self.at_most else "≥"
        floor = f" (floor {self.floor:g})" if self.floor is not None else ""
        return f"{sign} {self.goal:g} {self.unit}{floor}"


RATIOS = (
    ("64 in flight, raw stream / etcd v3lock", "stream-64", "etcd-64", 10.0, 7.0),
    ("64 in flight, raw stream / PySyncObj tuned (no fsync)", "stream-64", "pysync-64", 4.0, None),
    ("64 in flight, HTTP / etcd v3lock", "http-64", "etcd-64", 3.0, 1.7),
    ("1 in flight, raw stream / etcd v3lock", "stream-1", "etcd-1", 3.0, 2.5),
    (
        "hand-offs, 16 on one lock, raw stream / etcd v3lock",
        "stream-handoff",
        "etcd-handoff",
        10.0,
        None,
    ),
)
"""The goals for throughput ratios, as (title, key of the numerator's workload, key of the
denominator's workload, ratio to reach, lowest acceptable ratio or None).
"""

HANDOFF_SPREAD = 3.0
FAILOVER_S = 0.5
FAILOVER_OF_ETCD = 0.4
LOCK_KIB = 1.0
RECOVERY_S = 10.0
KEEPALIVE_PERCENT = 20.0


def evaluate(workloads: Sequence[Workload], results: dict[str, Any]) -> list[Goal]:
    """Return the locks' performance goals that this run measured, with the measured values."""
    goals = []
    for title, numerator, denominator, goal, floor in RATIOS:
        value = ratio(workloads, numerator, denominator)
        if value is not None:
            goals.append(Goal(title, value, goal, "x", floor=floor))
    for workload in workloads:
        if workload.key == "stream-handoff" and workload.rounds:
            spread = median(r.p99_ms / r.p50_ms for r in workload.rounds)
            goals.append(Goal("hand-offs, p99 / p50", spread, HANDOFF_SPREAD, "x", at_most=True))
    if "out_of_order" in results:
        goals.append(
            Goal("hand-offs out of FIFO order", results["out_of_order"], 0, "", at_most=True)
        )
    if "failover" in results:
        p99 = results["failover"]["p99_s"]
        goals.append(Goal("failover, p99", p99, FAILOVER_S, "s", at_most=True))
        title = f"failovers above {SLOW_S} s, of {len(results['failover']['trials_s'])}"
        goals.append(Goal(title, results["failover"]["slow"], 0, "", at_most=True))
        if "etcd_failover" in results:
            part = p99 / results["etcd_failover"]["median_s"]
            title = "failover, p99 / etcd's median"
            goals.append(Goal(title, part, FAILOVER_OF_ETCD, "x", at_most=True))
    for key, title, limit, unit in (
        ("lock_kib", "memory per held lock", LOCK_KIB, "KiB"),
        ("recovery_s", "log recovery time", RECOVERY_S, "s"),
    ):
        if key in results:
            goals.append(Goal(title, results[key], limit, unit, at_most=True))
    if "lock_run_ratio" in results:
        title = "time of `dss lock run x -- true` / `dss status`"
        goals.append(Goal(title, results["lock_run_ratio"], 1.3, "x", at_most=True, floor=2))
    if "keepalive" in results:
        keepalive = results["keepalive"]
        percent = keepalive["leader_percent"]
        title = "sessions kept alive, leader's CPU"
        goals.append(Goal(title, percent, KEEPALIVE_PERCENT, "% of a core", at_most=True))
        goals.append(
            Goal(
                "sessions expired during keepalive test", keepalive["expired"], 0, "", at_most=True
            )
        )
    return goals


def show(console: Console, workloads: Sequence[Workload], goals: Sequence[Goal]) -> None:
    table = throughput_table(workloads)
    if table.row_count:
        console.print(table)
    table = Table(title="goals", title_justify="left")
    for column in ("", "metric", "measured", "goal"):
        table.add_column(column, justify="right" if column == "measured" else "left")
    for goal in goals:
        style = "green" if goal.reached else "yellow" if goal.acceptable else "bold red"
        measured = f"{goal.measured:.2f} {goal.unit}"
        table.add_row(f"[{style}]{goal.mark}[/{style}]", goal.title, measured, goal.describe())
    if table.row_count:
        console.print(table)


def write(
    path: Path,
    workloads: Sequence[Workload],
    goals: Sequence[Goal],
    results: dict[str, Any],
    settings: dict[str, Any],
) -> None:
    evaluated = [
        {**asdict(goal), "reached": goal.reached, "acceptable": goal.acceptable} for goal in goals
    ]
    write_json(path, workloads, settings, {"found": results, "goals": evaluated})
