"""Measure workflows beside DBOS on one PostgreSQL, and how many waiting runs a queue node holds.

Each system has one worker process (`benchmarks.workflow_app`), which also starts the runs. A step
or a child doubles a number, and every run's result is checked. Both systems wait for fsync, and DSS
also for a second replica.
"""

import argparse
import asyncio
import json
import sys
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import uvloop
from rich.console import Console

from benchmarks import cli, goals, report
from benchmarks.cluster import Cluster
from benchmarks.goals import Goal
from benchmarks.outbox import response_of
from benchmarks.postgres import program, query, running_postgres
from benchmarks.processes import peak_rss_mib
from dss.base.errors import DssError
from dss.client import Run, Worker, connect
from tools.cluster.nodes import NodeProcesses

RESULTS = Path(__file__).parent / "results" / "workflows.json"
NODE_MIB = 512
FILL_RUNS = 5_000
"""How many runs are sent at once."""

console = Console()


class Workload(NamedTuple):
    title: str
    kind: str
    runs: int
    count: int
    """The steps or the children of each run."""
    goal: float
    floor: float


WORKLOADS = (
    Workload("steps/s of one run", "steps", 1, 1_000, 2, 1.2),
    Workload("steps/s of 64 runs", "steps", 64, 50, 15, 4),
    Workload("children/s in a fan-out of 1,000", "children", 1, 1_000, 40, 10),
)


async def per_second(worker: asyncio.subprocess.Process, load: Workload) -> dict[str, float]:
    """Return the steps or children per second, in each of a worker's styles."""
    worker.stdin.write(f"{json.dumps([load.kind, load.runs, load.count])}\n".encode())
    seconds = await response_of(worker)
    return {style: load.runs * load.count / taken for style, taken in seconds.items()}


async def speed_goals(arguments: argparse.Namespace, results: dict[str, Any]) -> list[Goal]:
    workers: dict[str, asyncio.subprocess.Process] = {}
    with running_postgres() as postgres, TemporaryDirectory(prefix="dss-bench-") as folder:
        cluster = Cluster(Path(folder))
        url = postgres.url(postgres.new_database())
        addresses = {"dss": cluster.endpoints(), "dbos": url}
        if find_spec("dbos") is None:
            report.skipped(console, "DBOS is missing", "pip install dbos")
            del addresses["dbos"]
        rates = {load.title: {system: [] for system in addresses} for load in WORKLOADS}
        try:
            await cluster.ready()
            for system, address in addresses.items():
                worker = workers[system] = await asyncio.create_subprocess_exec(
                    sys.executable, "-m", "benchmarks.workflow_app", system, address,
                    stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
                    cwd=Path(__file__).parent.parent,
                )  # fmt: skip
                await response_of(worker)
                for load in WORKLOADS:  # This opens the connections, and prepares statements.
                    await per_second(worker, load._replace(count=load.count // 10))
            for number in range(arguments.rounds):
                for load in WORKLOADS:
                    query(url, "VACUUM ANALYZE")  # Autovacuum would do this at random moments.
                    for system in [*workers][:: -1 if number % 2 else 1]:
                        by_style = await per_second(workers[system], load)
                        rates[load.title][system].append(max(by_style.values()))
                        line = ", ".join(f"{name} {rate:,.0f}" for name, rate in by_style.items())
                        console.print(f"round {number + 1}, {load.title}, {system}: {line}")
        finally:
            for worker in workers.values():
                worker.stdin.close()
            await asyncio.gather(*(worker.wait() for worker in workers.values()))
            cluster.stop()
    results["per_s"] = rates
    found = []
    for load in WORKLOADS if "dbos" in addresses else ():
        pairs = zip(rates[load.title]["dss"], rates[load.title]["dbos"], strict=True)
        ratio = median(ours / theirs for ours, theirs in pairs)
        found.append(Goal(f"{load.title} / DBOS", ratio, load.goal, "x", floor=load.floor))
    return found


async def waiting_goal(runs_max: int, results: dict[str, Any]) -> Goal:
    """Start runs that record a step and wait for a signal, until one node refuses more."""
    with TemporaryDirectory(prefix="dss-bench-") as folder:
        nodes = NodeProcesses(Path(folder), (1, 1, 0), {"QUEUE_MEMORY_MIB": str(NODE_MIB)})
        try:
            nodes.start()
            async with connect(f"{nodes.url('lock-1')},{nodes.url('queue-1')}") as client:
                worker = Worker(client, queue="waiting", concurrency=256)
                results["waiting"] = found = await fill(worker, runs_max, nodes.pid("queue-1"))
        finally:
            nodes.stop()
    return Goal(f"waiting runs in {NODE_MIB} MiB", found["runs"], 1e6, "runs", floor=250_000)


async def fill(worker: Worker, runs_max: int, pid: int) -> dict[str, float]:
    async def prepare(number: int) -> int:
        return number

    @worker.workflow("approve", result_ttl=60)
    async def approve(run: Run, number: int) -> int:
        prepared = await run.step("prepare", prepare, number)
        return prepared + await run.signal("approval", type=int, timeout=86_400)

    running = asyncio.create_task(worker.run(signals=False))
    queue = worker.client.queue(worker.queue)
    first = await approve.send(1)
    waiting, peak_mib = 1, 0.0
    while waiting < runs_max:
        try:
            await worker.send_many(map(approve.prepare, range(FILL_RUNS)))
        except DssError as error:
            if error.code != "queue_full":
                raise
            console.print(f"the node refuses more runs: {error}")
            break
        while (await queue.stats())["delayed"] < waiting + FILL_RUNS:  # noqa: ASYNC110 (no event)
            await asyncio.sleep(0.1)
        waiting += FILL_RUNS
        peak_mib = peak_rss_mib(pid)
        if waiting % (10 * FILL_RUNS) == 1:
            console.print(f"{waiting:,} waiting runs, {peak_mib:.0f} MiB resident")
    await approve.signal(first, "approval", 2)  # A full node must still let its runs end.
    if await approve.result(first) != 3 or peak_mib > NODE_MIB:
        raise RuntimeError(f"a wrong result, or the node has used {peak_mib:.0f} MiB")
    worker.stop()
    await running
    return {"runs": waiting, "peak_mib": peak_mib}


async def run(arguments: argparse.Namespace) -> None:
    load_before = report.warn_if_busy(console)
    found: list[Goal] = []
    results: dict[str, Any] = {}
    if "speed" in arguments.only:
        found += await speed_goals(arguments, results)
    if "waiting" in arguments.only:
        found.append(await waiting_goal(arguments.runs, results))
    goals.show(console, [], found)
    settings = {name: value for name, value in vars(arguments).items() if name != "output"}
    goals.write(arguments.output, [], found, results, settings | {"load_before": load_before})


def main() -> None:
    parser = cli.new_parser("benchmarks.workflows", __doc__, seconds=None, rounds=5, output=RESULTS)
    cli.add_choices(parser, "--only", ("speed", "waiting"), "parts to run")
    parser.add_argument(
        "--runs", type=cli.positive(int), default=1_000_000, help="the most waiting runs"
    )
    arguments = parser.parse_args()
    if "speed" in arguments.only and program("postgres") is None:
        parser.error("PostgreSQL is not installed: apt-get install postgresql")
    uvloop.run(run(arguments))


if __name__ == "__main__":
    main()
