"""Measure the outbox beside procrastinate on PostgreSQL: throughput, latency and idle queries.

Both run the application of `benchmarks.outbox_app`, with the same server, driver and number of
processes. Each task is sent in a transaction that also inserts an order, and must run exactly once.
A further part compares slow commits that send a task with those that insert a plain row instead.
"""

import argparse
import asyncio
import json
import random
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, NamedTuple

import sqlalchemy as sa
import uvloop
from rich.console import Console

from benchmarks import cli, goals, outbox_app, report
from benchmarks.cluster import Cluster
from benchmarks.goals import Goal
from benchmarks.postgres import Postgres, program, query, running_postgres

RESULTS = Path(__file__).parent / "results" / "outbox.json"
TASKS_PER_S = {1: 750, 100: 1_250}
"""By the tasks per transaction: how many are sent for each second that a measurement may take."""
WARM_UP_TASKS = 400
GAP_S = (1.0, 5.0)
"""The range of the idle time before each task whose latency is measured."""
IDLE_WORKERS = 20
SETTLE_S = 65.0
"""The count begins after this time. A standby relay first connects after a minute, and SQLAlchemy
makes eight queries of its own on the first connection of a process.
"""
COMMITTERS = 16
COMMIT_DELAY_MS = 50
"""Stands for a synchronous standby or a network disk. With less, a small machine's processors would
limit that many processes, and hide whether their commits wait for each other.
"""
STALLED_S = 60.0
"""The run fails if tasks are missing, and none has started for this time."""

console = Console()


class Starts:
    """The start times of tasks, which are numbered from 0."""

    def __init__(self) -> None:
        self.times: dict[int, float] = {}
        self._repeated: list[int] = []

    def add(self, number: int, time: float) -> None:
        if number in self.times:
            self._repeated.append(number)
        self.times[number] = time

    def check(self, count: int) -> None:
        """Raise unless each of `count` tasks has run exactly once."""
        if wrong := [*self._repeated, *self.times.keys() ^ set(range(count))]:
            raise RuntimeError(f"{len(wrong):,} tasks have not run exactly once: {wrong[:10]}")


class Deployment:
    """The senders and workers of one system, with their own database and queue."""

    def __init__(self, system: str, url: str, endpoints: str, name: str) -> None:
        self.name = name
        self.url = url
        self._arguments = (system, url, endpoints, name)
        self._starts = Starts()
        self._sent = 0
        self._processes: list[asyncio.subprocess.Process] = []
        self._senders: list[asyncio.subprocess.Process] = []
        self._readers: list[asyncio.Task[None]] = []

    async def _start(self, role: str) -> None:
        process = await start_app(role, *self._arguments)
        self._processes.append(process)
        await response_of(process)
        if role == "sender":
            self._senders.append(process)
        else:
            self._readers.append(asyncio.create_task(self._read_starts(process)))

    async def _read_starts(self, worker: asyncio.subprocess.Process) -> None:
        async for line in worker.stdout:
            if isinstance(starts := json.loads(line), str):
                raise RuntimeError(starts)
            for number, time in starts:
                self._starts.add(number, time)

    @asynccontextmanager
    async def running(self, senders: int, workers: int) -> AsyncIterator[Deployment]:
        """Run the processes during the block. Then check that each task has run exactly once."""
        try:
            await asyncio.gather(*map(self._start, ["sender"] * senders + ["worker"] * workers))
            yield self
            if any(reader.done() for reader in self._readers):
                raise RuntimeError("a worker has ended during the measurement")
            for process in self._processes:
                process.stdin.close()
            async with asyncio.timeout(STALLED_S):
                await asyncio.gather(*self._readers, *(child.wait() for child in self._processes))
            self._starts.check(self._sent)
        finally:
            for process in self._processes:
                if process.returncode is None:
                    process.kill()
                    await process.wait()

    async def _run_tasks(self, count: int, batch: int) -> tuple[list[dict[str, float]], float]:
        """Send tasks, and wait for them. Return the senders' times, and the last task's start."""
        numbers = range(self._sent, self._sent + count)
        self._sent += count
        senders = self._senders[:count]
        for first, sender in zip(numbers, senders, strict=False):
            sender.stdin.write(f"{[first, numbers.stop, len(senders), batch]}\n".encode())
        times = [await response_of(sender) for sender in senders]
        starts = self._starts.times
        progress, progress_at = len(starts), monotonic()
        while len(starts) < self._sent:
            await asyncio.sleep(outbox_app.REPORT_S)
            if len(starts) > progress:
                progress, progress_at = len(starts), monotonic()
            elif monotonic() > progress_at + STALLED_S:
                self._starts.check(self._sent)
        return times, max(starts[number] for number in numbers)

    async def tasks_per_s(self, count: int, batch: int) -> float:
        """Return the throughput from the first send until the last task has run."""
        times, last_start = await self._run_tasks(count, batch)
        return count / (last_start - min(sender["first_send"] for sender in times))

    async def latency_ms(self) -> float:
        """Return the time from the beginning of a commit until its task starts."""
        [sender], start = await self._run_tasks(1, 1)
        return 1_000 * (start - sender["last_commit"])


async def start_app(*arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.outbox_app", *arguments,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, limit=2**26,
        cwd=Path(__file__).parent.parent,
    )  # fmt: skip


async def response_of(process: asyncio.subprocess.Process) -> Any:
    if not (line := await process.stdout.readline()):
        raise RuntimeError(f"a sender or worker has exited with code {await process.wait()}")
    return json.loads(line)


class Servers(NamedTuple):
    postgres: Postgres
    endpoints: str
    systems: list[str]

    @asynccontextmanager
    async def deployed(self, senders: int, workers: int) -> AsyncIterator[dict[str, Deployment]]:
        """Run each system in a new database."""
        async with AsyncExitStack() as stack:
            deployments = {}
            for system in self.systems:
                name = self.postgres.new_database()
                url = self.postgres.url(name)
                create_tables(system, url)
                running = Deployment(system, url, self.endpoints, name).running(senders, workers)
                deployments[system] = await stack.enter_async_context(running)
            yield deployments


def create_tables(system: str, url: str) -> None:
    driver_url = url.replace("postgresql:", "postgresql+psycopg:")
    outbox_app.metadata.create_all(sa.create_engine(driver_url, poolclass=sa.NullPool))
    if system == "procrastinate":
        from procrastinate.schema import SchemaManager

        query(url, SchemaManager.get_schema())


async def throughput_goals(
    servers: Servers, arguments: argparse.Namespace, results: dict[str, Any]
) -> list[Goal]:
    rates = {batch: {system: [] for system in servers.systems} for batch in TASKS_PER_S}
    async with servers.deployed(arguments.senders, arguments.workers) as deployments:
        for deployment in deployments.values():
            await deployment.tasks_per_s(WARM_UP_TASKS, 1)
        for number in range(arguments.rounds):
            for batch, by_system in rates.items():
                count = max(1, round(TASKS_PER_S[batch] * arguments.seconds))
                for system in servers.systems[:: -1 if number % 2 else 1]:
                    # Autovacuum would do this at random moments, also during the other's turn.
                    query(deployments[system].url, "VACUUM ANALYZE")
                    by_system[system].append(await deployments[system].tasks_per_s(count, batch))
                line = ", ".join(f"{name} {found[-1]:,.0f}" for name, found in by_system.items())
                console.print(f"round {number + 1}, {batch} per transaction, tasks/s: {line}")
    results["tasks_per_s"] = rates
    found = []
    for batch, by_system in rates.items() if "procrastinate" in servers.systems else ():
        pairs = zip(by_system["dss"], by_system["procrastinate"], strict=True)
        title = f"tasks/s, {batch} per transaction / procrastinate"
        found.append(Goal(title, median(ours / theirs for ours, theirs in pairs), 3, "x", floor=1))
    return found


async def latency_goal(servers: Servers, samples: int, results: dict[str, Any]) -> Goal:
    latencies_ms = {system: [] for system in servers.systems}
    async with servers.deployed(senders=1, workers=1) as deployments:
        for deployment in deployments.values():
            await deployment.latency_ms()  # This opens the connections.
        for _ in range(samples):
            await asyncio.sleep(random.uniform(*GAP_S))
            for system in random.sample(servers.systems, len(servers.systems)):
                latencies_ms[system].append(await deployments[system].latency_ms())
    results["latency_ms"] = latencies_ms
    for system, found in latencies_ms.items():
        console.print(f"commit to start, {system}: median {median(found):.1f} ms, "
                      f"maximum {max(found):.1f} ms")  # fmt: skip
    measured = median(latencies_ms["dss"])
    return Goal("commit to start, median", measured, 5, "ms", at_most=True, floor=20)


async def commit_goal(
    servers: Servers, arguments: argparse.Namespace, results: dict[str, Any]
) -> Goal:
    """Compare the commits of many processes with and without a send. No worker runs."""
    name = servers.postgres.new_database()
    url = servers.postgres.url(name)
    create_tables("dss", url)
    for setting in (f"commit_delay = {1_000 * COMMIT_DELAY_MS}", "commit_siblings = 0"):
        query(url, f"ALTER DATABASE {name} SET {setting}")
    rates: dict[str, list[float]] = {"send": [], "insert": []}

    async def commits_per_s(kind: str, seconds: float) -> float:
        for process in processes:
            process.stdin.write(f"{json.dumps([seconds, kind == 'send'])}\n".encode())
        return sum([await response_of(process) for process in processes])

    processes = [
        await start_app("committer", "dss", url, servers.endpoints, name) for _ in range(COMMITTERS)
    ]
    try:
        await asyncio.gather(*map(response_of, processes))
        for kind in rates:
            await commits_per_s(kind, 0.5)  # This opens the connections, and prepares statements.
        for number in range(arguments.rounds):
            for kind in [*rates][:: -1 if number % 2 else 1]:
                rates[kind].append(await commits_per_s(kind, arguments.seconds))
            line = ", ".join(f"{kind} {found[-1]:,.0f}" for kind, found in rates.items())
            console.print(f"round {number + 1}, slow commits/s: {line}")
    finally:
        for process in processes:
            process.stdin.close()
        await asyncio.gather(*(process.wait() for process in processes))
    results["commits_per_s"] = rates
    ratios = [send / insert for send, insert in zip(rates["send"], rates["insert"], strict=True)]
    title = f"slow commits/s of {COMMITTERS} processes, send / insert"
    return Goal(title, median(ratios), 0.95, "x", floor=0.8)


async def idle_goal(servers: Servers, seconds: float, results: dict[str, Any]) -> Goal:
    """Count all statements at the server, including BEGIN and COMMIT."""
    async with servers.deployed(senders=1, workers=IDLE_WORKERS) as deployments:
        for deployment in deployments.values():
            await deployment.latency_ms()
        await asyncio.sleep(SETTLE_S)
        servers.postgres.reset_statements()
        await asyncio.sleep(seconds)
        counts = {
            system: servers.postgres.statements(deployment.name)
            for system, deployment in deployments.items()
        }
        for deployment in deployments.values():
            await deployment.latency_ms()  # Workers that had stopped relaying would be quiet too.
    results["idle_statements"] = counts
    per_s = {system: sum(calls.values()) / seconds for system, calls in counts.items()}
    for system, rate in per_s.items():
        console.print(f"{IDLE_WORKERS} idle workers, {system}: {rate:.2f} statements/s")
    title = f"queries of {IDLE_WORKERS} idle workers"
    return Goal(title, per_s["dss"], 1, "/s", at_most=True, floor=5)


async def run(arguments: argparse.Namespace) -> None:
    load_before = report.warn_if_busy(console)
    systems = ["dss", "procrastinate"]
    if find_spec("procrastinate") is None:
        report.skipped(console, "procrastinate is missing", "pip install procrastinate")
        systems.remove("procrastinate")
    found: list[Goal] = []
    results: dict[str, Any] = {}
    with running_postgres() as postgres, TemporaryDirectory(prefix="dss-bench-") as folder:
        cluster = Cluster(Path(folder))
        try:
            await cluster.ready()
            servers = Servers(postgres, cluster.endpoints(), systems)
            if "latency" in arguments.only:
                found.append(await latency_goal(servers, arguments.samples, results))
            if "throughput" in arguments.only:
                found += await throughput_goals(servers, arguments, results)
            if "commits" in arguments.only:
                found.append(await commit_goal(servers, arguments, results))
            if "idle" in arguments.only:
                found.append(await idle_goal(servers, arguments.idle_seconds, results))
        finally:
            cluster.stop()
    goals.show(console, [], found)
    settings = {name: value for name, value in vars(arguments).items() if name != "output"}
    goals.write(arguments.output, [], found, results, settings | {"load_before": load_before})


def main() -> None:
    parser = cli.new_parser("benchmarks.outbox", __doc__, seconds=3.0, rounds=5, output=RESULTS)
    cli.add_choices(parser, "--only", ("latency", "throughput", "commits", "idle"), "parts to run")
    add = parser.add_argument
    add("--senders", type=cli.positive(int), default=2, help="sender processes, for throughput")
    add("--workers", type=cli.positive(int), default=2, help="worker processes, for throughput")
    add("--samples", type=cli.positive(int), default=21, help="tasks whose latency is measured")
    add(
        "--idle-seconds",
        type=cli.positive(float),
        default=130.0,
        help="how long queries are counted; a standby relay makes one about each minute",
    )
    arguments = parser.parse_args()
    if program("postgres") is None:
        parser.error("PostgreSQL is not installed: apt-get install postgresql")
    uvloop.run(run(arguments))


if __name__ == "__main__":
    main()
