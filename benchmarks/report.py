"""Output shared by the benchmarks: tables, throughput ratios, warnings and the JSON result file."""

import json
import os
import platform
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.measure import Workload

BUSY_PER_CPU = 0.5
"""The load average per CPU above which other processes distort the results."""

RATIOS = (
    ("SDK 64 / etcd 64", "sdk-64", "etcd-64", 1.0, ""),
    ("SDK 1 / etcd 1", "sdk-1", "etcd-1", 1.0, ""),
    ("raw stream 64 / etcd 64", "stream-64", "etcd-64", 1.0, "≥ 4x"),
    ("raw stream 1 / etcd 1", "stream-1", "etcd-1", 1.0, ""),
    ("HTTP lock requests 64 / minimal server, JSON POST 64", "http-64", "post-64", 2.0, "≥ 0.5x"),
    ("HTTP lock requests 64 / minimal server, GET 64", "http-64", "get-64", 2.0, ""),
    ("HTTP lock requests 1 / minimal server, JSON POST 1", "http-1", "post-1", 2.0, ""),
)
"""The throughput ratios to report, as (title, key of the numerator's workload, key of the
denominator's workload, factor, goal). The ratio is multiplied by the factor. A factor of 2 converts
lock operations to HTTP requests, because each operation is an acquire and a release.
"""


def warn_if_busy(console: Console) -> float:
    """Return the one-minute load average, and warn if the machine is too busy for a benchmark."""
    load = os.getloadavg()[0]
    if load > BUSY_PER_CPU * (os.cpu_count() or 1):
        console.print(
            f"[bold red]This machine is busy (load {load:.1f} on {os.cpu_count()} CPUs): "
            "throughput will be too low and the ratios unreliable.[/bold red]"
        )
    return load


def skipped(console: Console, reason: str, install_command: str) -> None:
    """Report that a comparison is skipped because a program or package is missing."""
    console.print(
        f"[bold red]{reason}: comparison skipped.[/bold red] Install it with: {install_command}"
    )


def ratio(workloads: Sequence[Workload], numerator: str, denominator: str) -> float | None:
    """Return the ratio of two workloads' throughputs, or None if one of them did not run.

    The workloads are measured in repeated rounds, and the result is the median of the rounds'
    ratios. Comparing within each round cancels out slow changes in the machine's speed.
    """
    rounds = {w.key: w.rounds for w in workloads if w.rounds}
    if numerator not in rounds or denominator not in rounds:
        return None
    pairs = zip(
        rounds[numerator], rounds[denominator], strict=False
    )  # a failed run leaves a partial round
    return median(a.per_s / b.per_s for a, b in pairs)


def ratios(workloads: Sequence[Workload]) -> dict[str, float]:
    """Return the throughput ratios listed in RATIOS, by title. Skip any that were not measured."""
    found = {title: (ratio(workloads, a, b), factor) for title, a, b, factor, _ in RATIOS}
    return {title: value * factor for title, (value, factor) in found.items() if value is not None}


def write(
    path: Path, workloads: Sequence[Workload], idle: dict[str, Any], settings: dict[str, Any]
) -> None:
    write_json(path, workloads, settings, {"ratios": ratios(workloads), "idle": idle})


def write_json(
    path: Path, workloads: Sequence[Workload], settings: dict[str, Any], extra: dict[str, Any]
) -> None:
    """Write the time, machine, settings and measurements to `path`, plus the keys of `extra`."""
    document = {
        "at": datetime.now(UTC).isoformat(timespec="seconds"),
        "machine": {
            "cpus": os.cpu_count(),
            "python": platform.python_version(),
            "system": platform.platform(),
        },
        "settings": settings,
        "workloads": {
            w.key: {
                "title": w.title,
                "unit": w.unit,
                "in_flight": w.in_flight,
                "median": asdict(w.median()),
                "rounds": [asdict(r) for r in w.rounds],
            }
            for w in workloads
            if w.rounds
        },
        **extra,
    }
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(document, indent=2, ensure_ascii=False) + "\n")


def throughput_table(workloads: Sequence[Workload]) -> Table:
    """Build the throughput and latency table. The unit column is omitted if no workload has one."""
    units = any(w.unit for w in workloads)
    table = Table(title="median of the rounds", title_justify="left")
    unit = ["unit"] if units else []
    for column in ("workload", "in flight", "per second", *unit, "p50 ms", "p99 ms"):
        table.add_column(column, justify="left" if column in ("workload", "unit") else "right")
    for w in workloads:
        if w.rounds:
            m = w.median()
            unit = [w.unit] if units else []
            table.add_row(
                w.title, str(w.in_flight), f"{m.per_s:,.0f}", *unit,
                f"{m.p50_ms:.2f}", f"{m.p99_ms:.2f}",
            )  # fmt: skip
    return table


def show(console: Console, workloads: Sequence[Workload], idle: dict[str, Any]) -> None:
    console.print(throughput_table(workloads))
    goals = {title: goal for title, _, _, _, goal in RATIOS}
    for title, value in ratios(workloads).items():
        goal = f"   (goal {goals[title]})" if goals[title] else ""
        console.print(f"{title}: [bold]{value:.2f}x[/bold]{goal}")
    if not idle:
        return
    for system, part in idle.items():
        cpu = part["cpu_percent"]
        rss = part["rss_mib"]
        console.print(
            f"idle {system}: {cpu['all']:.1f} % of one core in total"
            + ("   (goal 10 %)" if system == "dss" else "")
            + f"; largest RSS {max(rss.values()):.0f} MiB"
            + ("   (goal 60 MiB)" if system == "dss" else "")
        )
        console.print(
            "   " + ", ".join(f"{n} {cpu[n]:.1f} % {rss[n]:.0f} MiB" for n in rss), highlight=False
        )
