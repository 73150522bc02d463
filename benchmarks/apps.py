"""Benchmark blocking applications on DSS beside the same applications on one Redis.

The applications use the public APIs of the blocking SDK, Django's cache, Dramatiq and Celery, with
400-byte values. Redis runs with `appendfsync always`, and is also the backing store of DSS's cache.
DSS has three lock nodes, three queue nodes and two cache nodes. With --serve, it is one process
with its cache in SQLite. A missed performance goal does not change the exit code, because the
results depend on the machine's load.
"""

import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks import cli, goals, queue_redis, report, serve
from benchmarks.app_workloads import APPLICATIONS, AppWorkload, Servers
from benchmarks.goals import Goal
from benchmarks.measure import WARM_UP_S, Workload
from benchmarks.processes import cpu_s
from tools.cluster.nodes import NodeProcesses

RESULTS = Path(__file__).parent / "results" / "apps.json"
NODE_COUNTS = {"lock": 3, "queue": 3, "cache": 2}
RATIOS = (
    ("Django cache.get, 1 thread", "dss-get-1", "redis-get-1", 1.3, 0.9),
    ("Django cache.get, 8 threads", "dss-get-8", "redis-get-8", 1.5, 1.0),
    ("Django cache.get, near cache", "near-get-1", "redis-get-1", 15.0, 5.0),
    ("Django cache.get_many of 20", "dss-get-many-1", "redis-get-many-1", 1.2, 0.8),
    ("Django cache.set", "dss-set-1", "redis-set-1", 0.7, 0.4),
    ("lock, acquire and release", "dss-lock-1", "redis-lock-1", 0.7, 0.5),
    ("cache write", "dss-write-1", "redis-write-1", 0.9, 0.55),
    ("send, receive and ack", "dss-message-1", "redis-message-1", 0.9, 0.55),
    ("Dramatiq, send", "dss-send-1", "redis-send-1", 0.6, 0.4),
    ("Dramatiq, tasks processed", "dss-dramatiq-8", "redis-dramatiq-8", 1.5, 1.0),
    ("Celery prefork, tasks processed", "dss-celery-2", "redis-celery-2", 1.3, 0.9),
)
"""The throughput ratios of DSS to Redis, as (title, key of the numerator's workload, key of the
denominator's workload, ratio to reach, lowest acceptable ratio).
"""

console = Console()


def main() -> int:
    parser = cli.new_parser("benchmarks.apps", __doc__, seconds=0.75, rounds=11, output=RESULTS)
    cli.add_choices(parser, "--only", APPLICATIONS, "applications to run")
    parser.add_argument("--serve", action="store_true", help="use `dss serve`, not a cluster")
    arguments = parser.parse_args()
    run = Run(arguments.seconds, arguments.rounds, is_one_process=arguments.serve)
    try:
        with ExitStack() as stack:
            run.measure(arguments.only, stack)
    finally:  # report partial results after a failure
        run.report(arguments.output)
    return 0


class Run:
    """One run of the benchmark, and its results so far."""

    def __init__(self, seconds: float, rounds: int, *, is_one_process: bool = False) -> None:
        self._is_one_process = is_one_process
        self._seconds = seconds
        self._rounds = rounds
        self._load_before = report.warn_if_busy(console)
        self._server_pids: list[int] = []
        self._workloads: list[Workload] = []
        self._cpu_us: dict[str, list[tuple[float, float]]] = {}
        """By workload, the (application's, servers') CPU time per operation in each round."""

    def measure(self, applications: Sequence[str], stack: ExitStack) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-")))
        with console.status("starting the servers"):
            roles = {role for name in applications for role in APPLICATIONS[name].roles}
            servers = self._start_servers(folder, roles, stack)
        for name in applications:
            with ExitStack() as resources:
                try:
                    workloads = APPLICATIONS[name].workloads(servers, resources)
                except ImportError as error:
                    report.skipped(console, str(error), ".venv/bin/pip install -e '.[dev]'")
                    continue
                self._workloads += [each.results for each in workloads]
                for number in range(self._rounds):
                    for each in workloads if number % 2 else reversed(workloads):
                        with console.status(f"round {number + 1}: {each.results.title}"):
                            self._measure_round(each)

    def _start_servers(self, folder: Path, roles: set[str], stack: ExitStack) -> Servers:
        """Start Redis, and the DSS nodes that have one of `roles`."""
        binary = shutil.which("redis-server")
        if binary is None:
            sys.exit("redis-server is not installed: apt-get install redis-server")
        redis = queue_redis.Servers(binary, folder)
        stack.callback(redis.stop)
        asyncio.run(redis.ready())
        if self._is_one_process:
            server = stack.enter_context(serve.running(folder / "serve"))
            self._server_pids = [redis.nodes[0].pid, server.pid]
            return Servers([server.url], redis.address, folder)
        lock, queue, cache = (count * (role in roles) for role, count in NODE_COUNTS.items())
        nodes = NodeProcesses(folder, (lock, queue, cache), {"MEMORY_URL": redis.address})
        stack.callback(nodes.stop)
        nodes.start()
        self._server_pids = [*(server.pid for server in redis.nodes), *nodes.pids().values()]
        urls = [nodes.url(name) for name in nodes.all_names()]
        return Servers(urls, redis.address, folder)

    def _measure_round(self, workload: AppWorkload) -> None:
        workload.prepare(WARM_UP_S)
        workload.run(WARM_UP_S)
        workload.prepare(self._seconds)
        before = self._cpu_s(workload)
        operations, result = workload.run(self._seconds)
        own_s, servers_s = (a - b for a, b in zip(self._cpu_s(workload), before, strict=True))
        workload.results.rounds.append(result)
        cpu_us = 1e6 * own_s / operations, 1e6 * servers_s / operations
        self._cpu_us.setdefault(workload.results.key, []).append(cpu_us)

    def _cpu_s(self, workload: AppWorkload) -> tuple[float, float]:
        own_s = time.process_time() + sum(map(cpu_s, workload.pids()))
        return own_s, sum(map(cpu_s, self._server_pids))

    def report(self, output: Path) -> None:
        evaluated = [
            Goal(f"{title}, DSS / Redis", value, goal, "x", floor=floor)
            for title, numerator, denominator, goal, floor in RATIOS
            if (value := report.ratio(self._workloads, numerator, denominator)) is not None
        ]
        cpu_us = {
            key: [round(median(column), 1) for column in zip(*rounds, strict=True)]
            for key, rounds in self._cpu_us.items()
        }
        table = Table(title="CPU time per operation, in µs", title_justify="left")
        table.add_column("workload")
        for column in ("in flight", "application", "servers"):
            table.add_column(column, justify="right")
        for each in self._workloads:
            if each.key in cpu_us:
                figures = [f"{us:,.0f}" for us in cpu_us[each.key]]
                table.add_row(each.title, str(each.in_flight), *figures)
        console.print(table)
        goals.show(console, self._workloads, evaluated)
        settings = {
            "seconds": self._seconds, "rounds": self._rounds, "load_before": self._load_before,
        }  # fmt: skip
        goals.write(output, self._workloads, evaluated, {"cpu_us": cpu_us}, settings)
        console.print(f"Results written to {output}")


if __name__ == "__main__":
    sys.exit(main())
