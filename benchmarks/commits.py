"""Measure how many sync times a commit takes, on disks as slow as network volumes."""

import argparse
import asyncio
import random
import statistics
from collections.abc import Awaitable, Callable
from time import perf_counter

from dss.client import Client, connect

CLIENTS = 8
QUEUE = "commits"
THINK_TIMES_S = {"saturated": 0.0, "paced": 0.02}
"""The mean wait between a client's requests. Without one, the clients fall into step."""

Commit = Callable[[Client, int], Awaitable[float]]
"""`commit(client, number)` makes a write as client `number`, and returns its duration."""


def add_option(parser: argparse.ArgumentParser) -> None:
    def milliseconds(text: str) -> float:
        if not 0 <= float(text) <= 1_000:
            raise argparse.ArgumentTypeError("expected 0 to 1000 milliseconds")
        return float(text)

    parser.add_argument(
        "--sync-delay-ms",
        type=milliseconds,
        default=0,
        help=f"make each sync of DSS take this long, report the median commit time of {CLIENTS} "
        "clients in sync times, and run no other system",
    )


async def lock_commit_s(client: Client, number: int) -> float:
    started = perf_counter()
    async with client.lock(f"commits/{number}"):
        pass
    return (perf_counter() - started) / 2  # the acquire and the release are one commit each


async def send_commit_s(client: Client, number: int) -> float:
    started = perf_counter()
    await client.queue(QUEUE).send(number)
    return perf_counter() - started


async def measure(
    commit: Commit, endpoints: str, sync_delay_ms: float, seconds: float
) -> dict[str, float]:
    """Return the median commit time for each think time, in milliseconds and in sync times."""

    async def durations_s(number: int, think_s: float) -> list[float]:
        async with connect(endpoints) as client:
            await commit(client, number)  # connects, and creates a lock session
            found, end = [], perf_counter() + seconds
            while perf_counter() < end:
                found.append(await commit(client, number))
                await asyncio.sleep(random.uniform(0, 2 * think_s))
            return found

    results = {"sync_delay_ms": sync_delay_ms}
    for name, think_s in THINK_TIMES_S.items():
        clients = await asyncio.gather(*(durations_s(n, think_s) for n in range(CLIENTS)))
        median_ms = 1_000 * statistics.median(each for found in clients for each in found)
        results[f"{name}_median_ms"] = round(median_ms, 2)
        results[f"{name}_median_syncs"] = round(median_ms / sync_delay_ms, 2)
    return results
