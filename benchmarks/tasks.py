"""Benchmark tasks: results beside taskiq, models, lookups by Celery ids, and a baseline.

Each system has one worker process. taskiq uses Redis Streams with `appendfsync always`, and in each
round the polling interval with which it is fastest.
"""

import argparse
import asyncio
import json
import os
import random
import shutil
import sys
import tempfile
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import uvloop
from celery import Celery

import dss.celery  # noqa: F401 - registers the transport
from benchmarks import cli, goals, report, revisions
from benchmarks.cluster import Cluster
from benchmarks.goals import Goal
from benchmarks.measure import Cycle, Workload, measure
from benchmarks.processes import ChildProcess
from benchmarks.queue_redis import Servers
from benchmarks.task_clients import IN_FLIGHT, ORDER, adding_task
from benchmarks.task_history import BATCH, LOOKUPS, TASKS_PER_S, cluster_of, console
from benchmarks.task_models import Order, echoing_tasks
from dss.client import Client, NewMessage, Queue, Task, Worker, connect

RESULTS = Path(__file__).parent / "results" / "tasks.json"
BASELINE = "0d4205d5"
"""Release 0.4.0."""
POLL_INTERVALS_S = {IN_FLIGHT: (0.002, 0.01, 0.03), 1: (0.0001, 0.001, 0.002)}
"""The intervals that taskiq's callers try, by the number of tasks in flight."""
RESULT_GOALS = {IN_FLIGHT: (4, 2), 1: (1.5, 0.8)}
"""The goal and the floor of DSS's rate, relative to taskiq's."""
WAIT_S = 60


# --- results ----------------------------------------------------------------------------------


@asynccontextmanager
async def served_worker(folder: Path) -> AsyncIterator[Worker]:
    """Yield a `Worker` for sending, while another process runs the tasks of its queue."""
    async with cluster_of(None) as cluster, connect(cluster.endpoints()) as client:
        command = [sys.executable, "-m", "benchmarks.task_clients", "work", cluster.endpoints()]
        process = ChildProcess(command, folder / "worker.log", revisions.ROOT)
        try:
            yield Worker(client, queue="results")
        finally:
            process.stop()


@asynccontextmanager
async def dss_cycle(folder: Path) -> AsyncIterator[Cycle]:
    async with served_worker(folder) as worker:
        add = adding_task(worker)

        async def cycle(first: int, second: int) -> int:
            if await add.result(await add.send(first, second), wait=WAIT_S) != first + second:
                raise RuntimeError("DSS has returned a wrong result")
            return 1

        await cycle(0, 0)
        yield cycle


@asynccontextmanager
async def taskiq_cycles(folder: Path, redis_server: str) -> AsyncIterator[dict[float, Cycle]]:
    """Yield a cycle for each polling interval."""
    from benchmarks import taskiq_app

    async with AsyncExitStack() as stack:
        redis = Servers(redis_server, folder)
        stack.callback(redis.nodes[0].stop)
        await redis.ready()
        add = taskiq_app.adding_task(redis.address)
        await add.broker.startup()
        stack.push_async_callback(add.broker.shutdown)
        command = [
            sys.executable, "-m", "taskiq", "worker", "benchmarks.taskiq_app:worker_broker",
            "--workers", "1", "--max-async-tasks", str(IN_FLIGHT), "--log-level", "WARNING",
        ]  # fmt: skip
        env = os.environ | {taskiq_app.URL_VARIABLE: redis.address}
        stack.callback(ChildProcess(command, folder / "taskiq.log", revisions.ROOT, env).stop)

        async def cycle(interval_s: float, first: int, second: int) -> int:
            sent = await add.kiq(first, second)
            result = await sent.wait_result(check_interval=interval_s, timeout=WAIT_S)
            if result.return_value != first + second:
                raise RuntimeError("taskiq has returned a wrong result")
            return 1

        await cycle(0.1, 0, 0)
        intervals_s = {value for values in POLL_INTERVALS_S.values() for value in values}
        yield {interval_s: partial(cycle, interval_s) for interval_s in intervals_s}


async def rate_of(cycle: Cycle, in_flight: int, seconds: float) -> float:
    workload = Workload("", "", "tasks", in_flight, cycle)
    await measure(workload, seconds)
    return workload.rounds[0].per_s


async def result_goals(arguments: argparse.Namespace) -> list[Goal]:
    if (redis_server := shutil.which("redis-server")) is None:
        report.skipped(console, "redis-server is not installed", "apt-get install redis-server")
        return []
    if find_spec("taskiq_redis") is None:
        report.skipped(console, "taskiq is not installed", "pip install taskiq taskiq-redis")
        return []
    found = []
    with tempfile.TemporaryDirectory(prefix="dss-bench-") as name:
        folder = Path(name)
        async with dss_cycle(folder) as own, taskiq_cycles(folder, redis_server) as peers:
            for in_flight, (goal, floor) in RESULT_GOALS.items():
                ratios = []
                for number in range(arguments.rounds):
                    rate = await rate_of(own, in_flight, arguments.seconds)
                    peer_rate, interval_s = max([
                        (await rate_of(peers[interval_s], in_flight, arguments.seconds), interval_s)
                        for interval_s in POLL_INTERVALS_S[in_flight]
                    ])  # fmt: skip
                    ratios.append(rate / peer_rate)
                    console.print(
                        f"{in_flight} in flight, round {number + 1}: DSS {rate:,.0f} results/s, "
                        f"taskiq {peer_rate:,.0f} when it polls every {1_000 * interval_s:g} ms"
                    )
                title = f"send and result, {in_flight} in flight: DSS / taskiq"
                found.append(Goal(title, median(ratios), goal, "x", floor=floor))
    return found


async def model_goals(arguments: argparse.Namespace) -> list[Goal]:
    async def echo(task: Task[[Any], Any], order: object, _worker: int, _number: int) -> int:
        if await task.result(await task.send(order), wait=WAIT_S) != order:
            raise RuntimeError("DSS has returned a wrong result")
        return 1

    ratios = []
    with tempfile.TemporaryDirectory(prefix="dss-bench-") as name:
        async with served_worker(Path(name)) as worker:
            echo_json, echo_model = echoing_tasks(worker)
            model = Order.model_validate(ORDER)
            plain = partial(echo, echo_json, model.model_dump())
            typed = partial(echo, echo_model, model)
            await typed(0, 0)
            for number in range(arguments.rounds):
                order = (plain, typed) if number % 2 else (typed, plain)
                rates = {
                    cycle: await rate_of(cycle, IN_FLIGHT, arguments.seconds) for cycle in order
                }
                ratios.append(rates[typed] / rates[plain])
                console.print(
                    f"round {number + 1}: models {rates[typed]:,.0f} results/s, "
                    f"JSON {rates[plain]:,.0f}"
                )
    title = f"send and result, {IN_FLIGHT} in flight: pydantic models / JSON"
    return [Goal(title, median(ratios), 0.9, "x", floor=0.8)]


# --- lookups ----------------------------------------------------------------------------------


async def celery_tasks(
    cluster: Cluster, client: Client, name: str, count: int
) -> tuple[Queue, list[str]]:
    """Fill a Celery queue with copies of a real task. Return it, and some of their task ids."""
    with Celery(broker=cluster.queue[0].replace("http://", "dss://")) as app:
        first = await asyncio.to_thread(app.send_task, "invoice", (42,), queue=name)
    queue = client.queue(f"celery/{name}")
    await queue.create(max_length=count)
    [model] = await queue.peek()
    ids, starts = [first.id], iter(range(1, count, BATCH))

    def copy(task_id: str) -> NewMessage:
        headers = {key: text.replace(first.id, task_id) for key, text in model.headers.items()}
        return NewMessage(model.data.replace(first.id.encode(), task_id.encode()), headers=headers)

    async def send() -> None:
        for start in starts:
            batch = [str(uuid.uuid4()) for _ in range(min(BATCH, count - start))]
            await queue.send_many(map(copy, batch))
            ids.append(batch[0])

    await asyncio.gather(*(send() for _ in range(8)))
    return queue, ids


async def lookup_goals(count: int) -> list[Goal]:
    async with cluster_of(None) as cluster, connect(cluster.endpoints()) as client:
        with console.status(f"sending {count:,} tasks"):
            large = await celery_tasks(cluster, client, "large", count)
            small = await celery_tasks(cluster, client, "small", 10)
        durations_s: dict[str, list[float]] = defaultdict(list)
        for _ in range(LOOKUPS):
            for queue, ids in (large, small):
                task_id, started = random.choice(ids), perf_counter()
                status = await queue.status(task_id)
                durations_s[queue.name].append(perf_counter() - started)
                if status.task_id != task_id:
                    raise RuntimeError(f"the lookup of {task_id} has failed: {status}")
    large_s, small_s = map(median, durations_s.values())
    title = f"status by a Celery id: {count:,} / 10 tasks"
    return [Goal(title, large_s / small_s, 1, "x", at_most=True, floor=2)]


# --- the baseline -----------------------------------------------------------------------------


async def rates_of(checkout: Path | None, count: int) -> dict[str, float]:
    """Measure on a new cluster, because two clusters of one version can differ by a fifth."""
    async with cluster_of(checkout) as cluster:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "benchmarks.task_clients", "rates", cluster.endpoints(),
            str(count), stdout=asyncio.subprocess.PIPE, cwd=revisions.ROOT,
        )  # fmt: skip
        output, _ = await process.communicate()
    return dict(json.loads(output))


async def baseline_goals(arguments: argparse.Namespace) -> list[Goal]:
    count = round(TASKS_PER_S * arguments.seconds)
    ratios: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="dss-bench-") as name:
        baseline = Path(name)
        revisions.extract(arguments.baseline, baseline)
        for number in range(arguments.rounds):
            order = (None, baseline) if number % 2 else (baseline, None)
            rates = {checkout: await rates_of(checkout, count) for checkout in order}
            for title, rate in rates[None].items():
                before = rates[baseline][title]
                ratios[title].append(rate / before)
                console.print(f"round {number + 1}: {title} {rate:,.0f}/s, baseline {before:,.0f}")
    return [
        Goal(f"{title}: now / {arguments.baseline}", median(found), 1.2, "x", floor=0.95)
        for title, found in ratios.items()
    ]


async def run(arguments: argparse.Namespace) -> None:
    load_before, found = report.warn_if_busy(console), []
    if "results" in arguments.only:
        found += await result_goals(arguments)
    if "models" in arguments.only:
        found += await model_goals(arguments)
    if "lookups" in arguments.only:
        found += await lookup_goals(arguments.tasks)
    if "baseline" in arguments.only:
        found += await baseline_goals(arguments)
    goals.show(console, [], found)
    settings = {"seconds": arguments.seconds, "rounds": arguments.rounds}
    goals.write(arguments.output, [], found, {}, settings | {"load_before": load_before})


def main() -> None:
    parser = cli.new_parser("benchmarks.tasks", __doc__, seconds=3.0, rounds=5, output=RESULTS)
    cli.add_choices(parser, "--only", ("results", "models", "lookups", "baseline"), "parts to run")
    parser.add_argument(
        "--tasks", type=cli.positive(int), default=1_000_000, help="the tasks of the large queue"
    )
    parser.add_argument("--baseline", default=BASELINE, help="the Git revision to compare with")
    uvloop.run(run(parser.parse_args()))


if __name__ == "__main__":
    main()
