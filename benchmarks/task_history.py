"""Measure what a history costs a `Worker` and a queue node, and how lookups and searches scale."""

import argparse
import asyncio
import json
import os
import random
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import NamedTuple
from unittest.mock import patch
from urllib.parse import quote

import uvloop
from rich.console import Console

from benchmarks import cli, goals, report
from benchmarks.cluster import Cluster, Http
from benchmarks.goals import Goal
from benchmarks.processes import peak_rss_mib, precise_cpu_s
from benchmarks.task_worker import TASK
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client import Queue, connect
from tools.cluster.local import LocalCluster

RESULTS = Path(__file__).parent / "results" / "task_history.json"
TASKS_PER_S = 5_000
"""How many tasks a worker is given for each second that a measurement should take."""
BATCH = 100
IN_FLIGHT = 8
HISTORY_S = 86_400
LOOKUPS = 500
SEARCHED_TASKS = 100_000
NODE_MIB = 512
"""The memory limit of a queue node in the Compose file and on Kubernetes."""

console = Console()


@asynccontextmanager
async def cluster_of(checkout: Path | None) -> AsyncIterator[Cluster]:
    """Start a cluster. With `checkout`, its nodes and the workers run that version of DSS."""
    env = {"QUEUE_MEMORY_MIB": str(NODE_MIB)}
    env |= {"PYTHONPATH": str(checkout / "nodes")} if checkout else {}
    with tempfile.TemporaryDirectory(prefix="dss-bench-") as folder, patch.dict(os.environ, env):
        cluster = Cluster(Path(folder))
        try:
            await cluster.ready()
            yield cluster
        finally:
            cluster.stop()


async def fill(queue: Queue, count: int) -> list[str]:
    """Send `count` tasks, and return the first id of each batch."""
    starts, ids = iter(range(0, count, BATCH)), []

    async def send() -> None:
        for start in starts:
            orders = range(start, min(count, start + BATCH))
            sent = await queue.send_many({"task": TASK, "args": [order]} for order in orders)
            ids.append(sent[0].id)

    await asyncio.gather(*(send() for _ in range(IN_FLIGHT)))
    return ids


async def work(cluster: Cluster, queue: str, count: int) -> float:
    """Let a worker in its own process run `count` tasks. Return its tasks per second."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.task_worker", cluster.endpoints(), queue, str(count),
        stdout=asyncio.subprocess.PIPE, cwd=Path(__file__).parent.parent,
    )  # fmt: skip
    output, _ = await process.communicate()
    return float(output)


async def tasks_per_s(cluster: Cluster, count: int, *, has_history: bool) -> float:
    async with connect(cluster.endpoints()) as client:
        queue = client.queue("tasks")
        await (queue.create(history=HISTORY_S) if has_history else queue.create())
        await fill(queue, count)
        rate = await work(cluster, queue.name, count)
        await queue.delete()
    return rate


async def throughput_goals(arguments: argparse.Namespace) -> list[Goal]:
    """Give each round fresh clusters, because two clusters of one version can differ by a fifth."""
    count = round(TASKS_PER_S * arguments.seconds)
    history_ratios, baseline_ratios = [], []
    for number in range(arguments.rounds):
        async with cluster_of(None) as cluster:
            order = (False, True) if number % 2 else (True, False)
            rates = {kept: await tasks_per_s(cluster, count, has_history=kept) for kept in order}
        history_ratios.append(rates[True] / rates[False])
        line = f"round {number + 1}: {rates[False]:,.0f} tasks/s, with history {rates[True]:,.0f}"
        if arguments.baseline:
            async with cluster_of(arguments.baseline.resolve()) as cluster:
                both = [await tasks_per_s(cluster, count, has_history=False) for _ in order]
            before = both[order.index(False)]
            baseline_ratios.append(rates[False] / before)
            line += f", baseline {before:,.0f}"
        console.print(line)
    found = [Goal("Worker: history / none", median(history_ratios), 0.9, "x", floor=0.75)]
    if baseline_ratios:
        found.append(
            Goal("Worker: no history / baseline", median(baseline_ratios), 1, "x", floor=0.97)
        )
    return found


async def lookup_ratio(*sides: tuple[Queue, list[str]]) -> float:
    """Return the median time of a lookup in the first queue, relative to that in the second."""
    durations_s: list[list[float]] = [[] for _ in sides]
    for _ in range(LOOKUPS):
        for (queue, ids), found in zip(sides, durations_s, strict=True):
            message_id, started = random.choice(ids), perf_counter()
            status = await queue.status(message_id)
            found.append(perf_counter() - started)
            if status.name != TASK:
                raise RuntimeError(f"the lookup of {message_id} has failed: {status}")
    return median(durations_s[0]) / median(durations_s[1])


async def scale_goals(count: int) -> list[Goal]:
    found = []
    async with cluster_of(None) as cluster, connect(cluster.endpoints()) as client:
        counts = {client.queue("large"): count, client.queue("small"): 10}
        sides = []
        for queue, size in counts.items():
            await queue.create(history=HISTORY_S, max_length=size)
            with console.status(f"sending {size:,} tasks"):
                sides.append((queue, await fill(queue, size)))
        for state in ("waiting", "ended"):
            title = f"status: {count:,} / 10 {state} tasks"
            found.append(Goal(title, await lookup_ratio(*sides), 1, "x", at_most=True, floor=2))
            for queue, size in counts.items() if state == "waiting" else ():
                with console.status(f"running {size:,} tasks"):
                    await work(cluster, queue.name, size)
        if (kept := (await sides[0][0].stats())["history"]) != count:
            raise RuntimeError(f"the history has {kept:,} of the {count:,} tasks")
        peak_mib = max(peak_rss_mib(cluster.pid(name)) for name in cluster.names("queue"))
    return [*found, Goal("peak memory of a queue node", peak_mib, NODE_MIB, "MiB", at_most=True)]


class SearchCost(NamedTuple):
    elapsed_s: float
    cpu_s: float
    """The CPU time of all queue nodes."""


async def search_cost(http: Http, cluster: Cluster) -> SearchCost:
    """Search a whole history for a text that no task has."""
    url = f"{cluster.queue[0]}/v1/queues/tasks/tasks/history?search=absent"
    pids = [cluster.pid(name) for name in cluster.names("queue")]
    cpu_before_s = sum(map(precise_cpu_s, pids))
    started = perf_counter()
    page = json.loads(await http.get(url))
    while page["next"]:
        page = json.loads(await http.get(f"{url}&cursor={quote(page['next'])}"))
    return SearchCost(perf_counter() - started, sum(map(precise_cpu_s, pids)) - cpu_before_s)


async def fill_history(cluster: LocalCluster, count: int) -> None:
    async with connect(cluster.endpoints()) as client:
        queue = client.queue("tasks")
        await queue.create(history=HISTORY_S, max_length=count)
        await fill(queue, count)
        while messages := await queue.receive(BATCH_ITEMS_MAX):
            await queue.ack(*messages)
        if (kept := (await queue.stats())["history"]) != count:
            raise RuntimeError(f"the history has {kept:,} of the {count:,} tasks")


async def search_goals(arguments: argparse.Namespace) -> list[Goal]:
    checkouts = [None, arguments.baseline.resolve()] if arguments.baseline else [None]
    async with AsyncExitStack() as stack:
        http = Http()
        stack.push_async_callback(http.close)
        clusters = [await stack.enter_async_context(cluster_of(each)) for each in checkouts]
        for cluster in clusters:
            await fill_history(cluster, SEARCHED_TASKS)
        rounds = []
        for _ in range(arguments.rounds):
            rounds.append([await search_cost(http, cluster) for cluster in clusters])
            costs = (f"{cost.elapsed_s:.2f} s, CPU {cost.cpu_s:.2f} s" for cost in rounds[-1])
            console.print("search:", "; baseline ".join(costs))
    if not arguments.baseline:
        return []
    ratio = median(cost.elapsed_s / before.elapsed_s for cost, before in rounds)
    title = f"search of {SEARCHED_TASKS:,} ended tasks: time / baseline"
    return [Goal(title, ratio, 0.03, "x", at_most=True, floor=0.15)]


async def run(arguments: argparse.Namespace) -> None:
    load_before, found = report.warn_if_busy(console), []
    if "throughput" in arguments.only:
        found += await throughput_goals(arguments)
    if "scale" in arguments.only:
        found += await scale_goals(arguments.tasks)
    if "search" in arguments.only:
        found += await search_goals(arguments)
    goals.show(console, [], found)
    settings = {
        "seconds": arguments.seconds,
        "rounds": arguments.rounds,
        "load_before": load_before,
    }
    goals.write(arguments.output, [], found, {}, settings)


def main() -> None:
    parser = cli.new_parser(
        "benchmarks.task_history", __doc__, seconds=4.0, rounds=9, output=RESULTS
    )
    cli.add_choices(parser, "--only", ("throughput", "scale", "search"), "parts to run")
    parser.add_argument(
        "--tasks", type=cli.positive(int), default=1_000_000, help="the tasks of the large queue"
    )
    parser.add_argument(
        "--baseline",
        type=cli.checkout,
        help="a checkout of another commit, to compare workers and searches with",
    )
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
