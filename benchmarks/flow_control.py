"""Benchmark rate limits, concurrency limits and fair queues, each against a plain queue."""

import argparse
import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any
from unittest.mock import patch

import uvloop

from benchmarks import cli, goals, report
from benchmarks.goals import Goal
from benchmarks.queue_clients import Load
from benchmarks.queues import BACKLOG, BATCH, System, console, loads, start_system
from dss.client import Client, Message, NewMessage, Rate, connect

RESULTS = Path(__file__).parent / "results" / "flow_control.json"
CONSUMERS = 20
RATES = (1, 10, 100, 1_000)
RATE_S = 10
JOB_S = 0.02
WAIT_SAMPLES = 200
TENANT_LOADS = {
    "64 in flight": (Load("single", 64, option="tenant"), 0),
    "64 in flight, backlog": (Load("single-backlog", 64, option="tenant"), BACKLOG),
    "batches": (Load("batch", 10 * BATCH, BATCH, option="tenant"), 0),
    "batches, backlog": (Load("batch-backlog", 10 * BATCH, BATCH, option="tenant"), BACKLOG),
}


@asynccontextmanager
async def consumers(
    address: str, queue: str, handle: Callable[[Message], Awaitable[None]]
) -> AsyncIterator[None]:
    """Run CONSUMERS consumers, each with its own connection."""

    async def consume() -> None:
        async with connect(address) as client:
            async for message in client.queue(queue).consume(1):
                await handle(message)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(consume()) for _ in range(CONSUMERS)]
        yield
        for task in tasks:
            task.cancel()


async def delivered_per_s(client: Client, address: str, job_s: float, **settings: Any) -> float:
    """Return the rate at which the consumers drain a backlog, after the initial burst."""
    queue, times = client.queue("drained"), []
    await queue.create(**settings)
    await queue.send_many(range(2 * RATE_S * max(RATES)))

    async def handle(_: Message) -> None:
        times.append(perf_counter())
        await asyncio.sleep(job_s)

    async with consumers(address, queue.name, handle):
        await asyncio.sleep(2)
        times.clear()
        await asyncio.sleep(RATE_S)
    await queue.delete()
    return (len(times) - 1) / (times[-1] - times[0])


async def limit_goals(client: Client, address: str) -> list[Goal]:
    found = []
    for rate in RATES:
        with console.status(f"a rate of {rate} per second"):
            ratio = await delivered_per_s(client, address, 0, rate=Rate(rate)) / rate
        found.append(Goal(f"delivered / a limit of {rate} per s", ratio, 0.98, "x", floor=0.9))
    with console.status("a concurrency limit"):
        ratio = await delivered_per_s(client, address, JOB_S, max_in_flight=CONSUMERS)
        ratio /= await delivered_per_s(client, address, JOB_S)
    return [*found, Goal("one slot per consumer / no limit", ratio, 0.98, "x", floor=0.9)]


async def tenant_goal(client: Client, backlog: int) -> Goal:
    """Compare a small tenant's wait behind a large tenant that holds a lease, and alone."""
    busy, empty = client.queue("busy"), client.queue("empty")
    for queue in (busy, empty):
        await queue.create(fair=True, visibility=3_600)
    with console.status("filling") as status:
        for sent in range(0, backlog, 10_000):
            status.update(f"sent {sent:,} of {backlog:,} messages")
            await busy.send_many([NewMessage(0, key="large")] * min(10_000, backlog - sent))
    await busy.receive()
    waits_s: dict[str, list[float]] = {busy.name: [], empty.name: []}
    for queue in (busy, empty) * WAIT_SAMPLES:
        began_s = perf_counter()
        await queue.send(0, key="small")
        [message] = await queue.receive(wait=10)
        waits_s[queue.name].append(perf_counter() - began_s)
        if message.key != "small":
            raise RuntimeError("the large tenant was served first")
        await queue.ack(message)
    await busy.delete()
    ratio = median(waits_s[busy.name]) / median(waits_s[empty.name])
    title = f"a small tenant's wait behind {backlog:,} / alone"
    return Goal(title, ratio, 1.2, "x", at_most=True, floor=3)


async def throughput_ratio(
    sides: list[tuple[System, Load]], backlog: int, arguments: argparse.Namespace
) -> float:
    """Alternate two workloads, and return the median ratio of the first to the second."""
    for system, load in sides:
        await system.servers.create(load)
    for number in range(arguments.rounds):
        for system, load in sides if number % 2 else reversed(sides):
            with console.status(f"round {number + 1}: {load.queue}"):
                await system.measure(load.queue, load, backlog, arguments.seconds)
    rounds = (system.workloads[load.queue].rounds for system, load in sides)
    return float(median(first.per_s / second.per_s for first, second in zip(*rounds, strict=True)))


async def start(stack: AsyncExitStack, checkout: Path | None = None) -> System:
    """Start a cluster, a producer and a consumer, from `checkout` if one is given."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-")))
    with patch.dict(os.environ, {"PYTHONPATH": str(checkout / "nodes")} if checkout else {}):
        system = await start_system("dss", folder, stack, 0)
    assert system is not None
    return system


async def run(arguments: argparse.Namespace) -> None:
    load_before, found = report.warn_if_busy(console), []
    async with AsyncExitStack() as stack:
        system = await start(stack)
        if arguments.baseline:
            async with AsyncExitStack() as inner:
                before = await start(inner, arguments.baseline.resolve())
                for key in ("1", "64", "batches", "dedup"):
                    load, _ = loads(0)[key]
                    ratio = await throughput_ratio([(system, load), (before, load)], 0, arguments)
                    found.append(Goal(f"plain / baseline: {key}", ratio, 1.0, "x", floor=0.95))
        client = await stack.enter_async_context(connect(system.servers.address))
        if "limits" in arguments.only:
            found += await limit_goals(client, system.servers.address)
        for title, (load, backlog) in TENANT_LOADS.items() if "fair" in arguments.only else ():
            fair = replace(load, queue=f"fair-{load.queue}", fair=True)
            ratio = await throughput_ratio([(system, fair), (system, load)], backlog, arguments)
            found.append(Goal(f"fair / plain: {title}", ratio, 0.8, "x", floor=0.6))
        if "tenant" in arguments.only:
            found.append(await tenant_goal(client, arguments.backlog))
    workloads = list(system.workloads.values())
    goals.show(console, workloads, found)
    run = {"seconds": arguments.seconds, "rounds": arguments.rounds, "load_before": load_before}
    goals.write(arguments.output, workloads, found, {"cpu_us_per_message": system.cpu_us()}, run)


def main() -> None:
    parser = cli.new_parser(
        "benchmarks.flow_control", __doc__, seconds=2.0, rounds=5, output=RESULTS
    )
    cli.add_choices(parser, "--only", ("limits", "fair", "tenant"), "parts to run")
    parser.add_argument(
        "--backlog", type=cli.positive(int), default=1_000_000, help="the large tenant's messages"
    )
    parser.add_argument(
        "--baseline",
        type=cli.checkout,
        help="a checkout of another commit, to compare plain queues with",
    )
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
