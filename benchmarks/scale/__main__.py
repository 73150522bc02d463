"""Measure each scenario at a usual size and at ten times that size, and report the growth.

The cost of one operation should stay the same, and that of all operations should grow tenfold.
"""

import argparse
import asyncio
import gc
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import uvloop
from rich.console import Console
from rich.table import Table

from benchmarks import cli, report
from benchmarks.scale import backups, memory, queues, waits
from benchmarks.scale.meter import Cost, Meter, running_cluster

RESULTS: Final = Path(__file__).parent.parent / "results" / "scale.json"
FACTOR: Final = 10
TIMEOUT_S: Final = 600


class Scenario(NamedTuple):
    run: Callable[[Meter, int], Awaitable[None]]
    size: int
    """The usual size."""


SCENARIOS: Final = {
    "watchers": Scenario(waits.watchers, 200),
    "waiters": Scenario(waits.waiters, 200),
    "queues": Scenario(queues.queues, 100),
    "tasks": Scenario(queues.registered_tasks, 200),
    "workers": Scenario(queues.workers, 50),
    "backup": Scenario(backups.backups, 100_000),
}

type Rows = dict[str, dict[int, Cost]]
"""The costs of each step, by size."""

console = Console(emoji=False)


def measure(scenario: Scenario, size: int, idle_s: float, rows: Rows) -> None:
    def record(title: str, cost: Cost) -> None:
        rows.setdefault(title, {})[size] = cost
        elapsed, nodes, client = map(milliseconds, cost)
        console.print(f"{size:,} {title}: {elapsed} ms, CPU {nodes} + {client}", highlight=False)

    # This process stands for many, so its garbage collections would be far longer than theirs.
    gc.disable()
    with running_cluster() as cluster:
        uvloop.run(asyncio.wait_for(scenario.run(Meter(cluster, idle_s, record), size), TIMEOUT_S))
    gc.enable()


def measure_memory(seconds: float, cores: float) -> list[memory.Sample]:
    def record(sample: memory.Sample) -> None:
        samples.append(sample)
        sizes = ", ".join(f"{role} {mib:.0f}" for role, mib in sample.rss_mib.items())
        console.print(f"{sample.elapsed_s:.0f} s, {sample.jobs:,} jobs: {sizes} MiB")

    samples: list[memory.Sample] = []
    with running_cluster() as cluster:
        uvloop.run(memory.mixed_run(cluster, seconds, cores, record))
    return samples


def milliseconds(seconds: float) -> str:
    return f"{1_000 * seconds:,.{0 if seconds >= 0.01 else 2}f}"


def growth(costs: dict[int, Cost]) -> dict[str, float]:
    """Return by what factor the elapsed time, and the CPU time of all processes, have grown."""
    usual, large = costs.values()
    return {"elapsed": large.elapsed_s / usual.elapsed_s, "cpu": large.cpu_s / usual.cpu_s}


def show(rows: Rows) -> None:
    table = Table("step", "sizes", "elapsed", "growth", "nodes' CPU", "client's CPU", "CPU growth")
    table.title = "milliseconds"
    for title, costs in rows.items():
        pairs = zip(*costs.values(), strict=True)
        elapsed, nodes, client = (" / ".join(map(milliseconds, pair)) for pair in pairs)
        sizes = " / ".join(f"{size:,}" for size in costs)
        factors = {kind: f"{factor:.1f}" for kind, factor in growth(costs).items()}
        table.add_row(title, sizes, elapsed, factors["elapsed"], nodes, client, factors["cpu"])
    if rows:
        console.print(table)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    cli.add_choices(parser, "--only", [*SCENARIOS, "memory"], "scenarios to run")
    number = partial(parser.add_argument, type=cli.positive(float))
    number("--scale", default=1.0, help="a factor for all sizes")
    number("--idle-seconds", default=5.0, help="duration of each measurement of idle CPU time")
    number("--memory-seconds", default=1_800.0, help="duration of the mixed run")
    number("--memory-cores", default=1.0, help="the most CPU time per second of the mixed run")
    parser.add_argument("--output", type=Path, default=RESULTS, help="the JSON result file")
    arguments = parser.parse_args()
    settings = vars(arguments) | {"load_before": report.warn_if_busy(console)}
    output = settings.pop("output")
    rows: Rows = {}
    for name, scenario in SCENARIOS.items():
        usual = max(2, round(scenario.size * arguments.scale))
        for size in (usual, FACTOR * usual) if name in arguments.only else ():
            measure(scenario, size, arguments.idle_seconds, rows)
    samples = []
    if "memory" in arguments.only:
        samples = measure_memory(arguments.memory_seconds, arguments.memory_cores)
    show(rows)
    steps = {
        title: {"growth": growth(costs)} | {str(n): cost._asdict() for n, cost in costs.items()}
        for title, costs in rows.items()
    }
    found = {"steps": steps, "memory": [sample._asdict() for sample in samples]}
    report.write_json(output, [], settings, found)


if __name__ == "__main__":
    main()
