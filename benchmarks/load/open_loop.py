"""Open-loop measurement: requests start on a schedule, whether or not earlier ones have ended."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from time import perf_counter

from benchmarks.measure import summary
from dss.client import DssError

TICK_S = 0.005
RAMP = 1 / 3
"""The first part of a step, which is not counted, because the queues are still filling."""


@dataclass(slots=True)
class Step:
    """The outcome of one offered rate.

    Attributes:
        goodput_per_s: the rate of the requests that succeeded before their deadline.
        p99_ms: their latency, counted from the scheduled start. None if none succeeded.
        failures: the number of the other requests, by error.
        lag_ms: the p99 of how late the requests started. A high value means that the load
            generator, and not the cluster, was the bottleneck.
    """

    offered_per_s: float
    goodput_per_s: float
    p99_ms: float | None
    failures: dict[str, int]
    lag_ms: float


async def offer(
    request: Callable[[], Awaitable[object]], per_s: float, seconds: float, deadline_s: float
) -> Step:
    """Start `per_s` requests per second, and cancel each `deadline_s` after its scheduled start."""
    count = max(1, round(per_s * seconds))
    latencies: list[float] = []
    lags: list[float] = []
    failures: Counter[str] = Counter()

    async def attempt(due_s: float, is_counted: bool) -> None:
        lag_s, failure = perf_counter() - due_s, ""
        try:
            async with asyncio.timeout(deadline_s - lag_s):
                await request()
        except (DssError, TimeoutError) as error:
            failure = type(error).__name__
        latency_s = perf_counter() - due_s
        if is_counted:
            lags.append(lag_s)
            if failure or latency_s > deadline_s:
                failures[failure or TimeoutError.__name__] += 1
            else:
                latencies.append(latency_s)

    started_s = perf_counter()
    async with asyncio.TaskGroup() as group:
        for number in range(count):
            due_s = started_s + number / per_s
            while perf_counter() < due_s:  # noqa: ASYNC110 - a schedule, not a wait for an event
                await asyncio.sleep(TICK_S)
            group.create_task(attempt(due_s, number >= int(count * RAMP)))
    p99_ms = summary(0, latencies, seconds).p99_ms if latencies else None
    lag_ms = summary(0, lags, seconds).p99_ms
    return Step(per_s, per_s * len(latencies) / len(lags), p99_ms, dict(failures), lag_ms)
