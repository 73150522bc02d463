"""Closed-loop measurement: N workers each start a new iteration as soon as their last one ends."""

import asyncio
import statistics
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from time import perf_counter

WARM_UP_S = 0.4

Cycle = Callable[[int, int], Awaitable[int]]
"""One iteration of a workload. `cycle(worker, n)` runs the worker's n-th iteration, and returns the
number of operations completed.
"""


@dataclass(slots=True)
class Round:
    """The throughput and latency percentiles from one timed run of a workload."""

    per_s: float
    p50_ms: float
    p99_ms: float


@dataclass(slots=True)
class Workload:
    """A function (`cycle`) that `in_flight` concurrent workers call in a loop, and its results."""

    key: str
    title: str
    unit: str
    in_flight: int
    cycle: Cycle
    rounds: list[Round] = field(default_factory=list)

    def median(self) -> Round:
        return Round(
            per_s=statistics.median(r.per_s for r in self.rounds),
            p50_ms=statistics.median(r.p50_ms for r in self.rounds),
            p99_ms=statistics.median(r.p99_ms for r in self.rounds),
        )


async def measured_elsewhere(worker: int, n: int) -> int:
    """Stand in for the `cycle` of a workload whose rounds `measure` does not run."""
    raise AssertionError("this workload is measured elsewhere")


async def measure(workload: Workload, seconds: float, warm_up_s: float = WARM_UP_S) -> None:
    """Warm up, run the workload for `seconds`, and append the result to `workload.rounds`.

    Latency is measured per call of `workload.cycle`.
    """
    await _run(workload, warm_up_s)
    units, latencies, elapsed = await _run(workload, seconds)
    workload.rounds.append(summary(units, latencies, elapsed))


def summary(units: int, latencies: list[float], elapsed_s: float) -> Round:
    """Compute throughput and percentiles. `latencies` is in seconds, and must not be empty."""
    latencies.sort()
    return Round(
        per_s=units / elapsed_s,
        p50_ms=1_000 * latencies[len(latencies) // 2],
        p99_ms=1_000 * latencies[min(len(latencies) - 1, len(latencies) * 99 // 100)],
    )


async def _run(workload: Workload, seconds: float) -> tuple[int, list[float], float]:
    started = perf_counter()
    until = started + seconds
    latencies: list[float] = []
    units = 0

    async def worker(number: int) -> None:
        nonlocal units
        n = 0
        while (before := perf_counter()) < until:
            done = await workload.cycle(number, n)
            units += done
            latencies.append(perf_counter() - before)
            n += 1

    async with asyncio.TaskGroup() as group:
        for number in range(workload.in_flight):
            group.create_task(worker(number))
    return units, latencies, perf_counter() - started
