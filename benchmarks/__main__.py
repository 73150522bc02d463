"""Measure locks, queues and the cache, beside etcd and a minimal aiohttp server.

Locks are measured through the SDK, the raw WebSocket protocol and HTTP; queues and the cache over
HTTP only. All servers run on 127.0.0.1. The results are printed and written as JSON.
"""

import asyncio
import contextlib
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console

from benchmarks import cli, report
from benchmarks.cluster import (
    Cluster,
    Http,
    HttpCache,
    HttpLocks,
    HttpQueues,
    SdkLocks,
    StreamLocks,
)
from benchmarks.measure import Workload, measure
from benchmarks.processes import ChildProcess, cpu_s, rss_mib, wait_ready
from dss.client import connect
from tools.cluster.ports import free_port

PARTS = ("hello", "etcd", "locks", "queues", "cache", "idle")
IN_FLIGHT = (1, 64)
QUEUE_WORKERS = 16
SETTLE_S = 3.0
IDLE_S = 10.0
RESULTS = Path(__file__).parent / "results" / "latest.json"

console = Console()


def main() -> int:
    parser = cli.new_parser("benchmarks", __doc__, seconds=3.0, rounds=3, output=RESULTS)
    cli.add_choices(parser, "--only", PARTS, "benchmarks to run")
    arguments = parser.parse_args()
    uvloop.run(run(arguments.only, arguments.seconds, arguments.rounds, arguments.output))
    return 0


async def run(only: list[str], seconds: float, rounds: int, output: Path) -> None:
    load = report.warn_if_busy(console)
    async with contextlib.AsyncExitStack() as stack:
        folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        http = Http()
        stack.push_async_callback(http.close)
        workloads: list[Workload] = []
        idle_pids: dict[str, dict[str, int]] = {}
        if "hello" in only:
            workloads += await _hello(stack, folder, http)
        if "etcd" in only:
            workloads += await _etcd(stack, folder, idle_pids)
        if {"locks", "queues", "cache", "idle"} & set(only):
            workloads += await _dss(stack, folder, http, only, idle_pids)
        for number in range(rounds):
            for workload in workloads:
                with console.status(f"round {number + 1} of {rounds}: {workload.title}"):
                    await measure(workload, seconds)
        idle = await _idle(idle_pids) if "idle" in only and idle_pids else {}
    settings = {"seconds": seconds, "rounds": rounds, "only": only, "load_before": load}
    report.show(console, workloads, idle)
    report.write(output, workloads, idle, settings)
    console.print(f"Results written to {output}")


async def _hello(stack: contextlib.AsyncExitStack, folder: Path, http: Http) -> list[Workload]:
    port = free_port()
    server = ChildProcess(
        [sys.executable, "-m", "benchmarks.http_baseline", str(port)],
        folder / "hello.log",
        cwd=Path(__file__).parent.parent,
    )
    stack.callback(server.stop)
    url = f"http://127.0.0.1:{port}/"
    await wait_ready([url], server)

    async def get(worker: int, n: int) -> int:
        await http.get(url)
        return 1

    async def post(worker: int, n: int) -> int:
        await http.post(url, {"name": "hello"})
        return 1

    return [
        Workload(f"{kind}-{n}", f"minimal aiohttp server, {title}", "requests", n, cycle)
        for kind, title, cycle in (("get", "GET", get), ("post", "JSON POST", post))
        for n in IN_FLIGHT
    ]


async def _etcd(
    stack: contextlib.AsyncExitStack, folder: Path, idle_pids: dict[str, dict[str, int]]
) -> list[Workload]:
    binary = shutil.which("etcd")
    if binary is None:
        report.skipped(console, "etcd is not installed", "apt-get install etcd-server")
        return []
    try:
        from benchmarks.etcd import Etcd, EtcdLocks
    except ImportError:
        report.skipped(console, "grpcio is not installed", ".venv/bin/pip install grpcio")
        return []
    etcd = Etcd(binary, folder)
    stack.callback(etcd.stop)
    with console.status("starting etcd"):
        await etcd.ready()
        locks = EtcdLocks(await etcd.leader())
    stack.push_async_callback(locks.close)
    idle_pids["etcd"] = {f"etcd-{i}": node.pid for i, node in enumerate(etcd.nodes)}
    return [Workload(f"etcd-{n}", "etcd v3lock", "cycles", n, locks.cycle) for n in IN_FLIGHT]


async def _dss(
    stack: contextlib.AsyncExitStack,
    folder: Path,
    http: Http,
    only: list[str],
    idle_pids: dict[str, dict[str, int]],
) -> list[Workload]:
    cluster = Cluster(folder)
    stack.callback(cluster.stop)
    with console.status("starting dss up"):
        await cluster.ready()
    idle_pids["dss"] = cluster.pids()
    workloads: list[Workload] = []
    if "locks" in only:
        leader = cluster.url(cluster.lock_leader())
        stream, http_locks = StreamLocks([leader]), HttpLocks(http, leader)
        stack.push_async_callback(stream.close)
        sdk = SdkLocks(await stack.enter_async_context(connect(cluster.lock)))
        for n in IN_FLIGHT:
            workloads.append(Workload(f"sdk-{n}", "DSS locks, SDK", "cycles", n, sdk.cycle))
        for n in IN_FLIGHT:
            workloads.append(
                Workload(f"stream-{n}", "DSS locks, raw stream", "cycles", n, stream.cycle)
            )
        for n in IN_FLIGHT:
            workloads.append(
                Workload(f"http-{n}", "DSS locks, HTTP", "cycles", n, http_locks.cycle)
            )
    if "queues" in only:
        for batch in (10, 1):
            queues = HttpQueues(http, cluster.queue, batch)
            await queues.create()
            title = f"DSS queue, HTTP, batch {batch}"
            workloads.append(
                Workload(f"queue-{batch}", title, "messages", QUEUE_WORKERS, queues.cycle)
            )
    if "cache" in only:
        cache = HttpCache(http, cluster.cache[0])
        await cache.fill()
        for n in IN_FLIGHT:
            workloads.append(
                Workload(f"cache-{n}", "DSS cache hits, HTTP", "reads", n, cache.cycle)
            )
    return workloads


async def _idle(parts: dict[str, dict[str, int]]) -> dict[str, Any]:
    """Return each process's idle CPU use (% of one core, over IDLE_S) and resident memory."""
    with console.status(f"measuring idle use for {IDLE_S:.0f} s"):
        await asyncio.sleep(SETTLE_S)
        before = {pid: cpu_s(pid) for pids in parts.values() for pid in pids.values()}
        await asyncio.sleep(IDLE_S)
    idle: dict[str, Any] = {}
    for system, pids in parts.items():
        cpu = {name: 100 * (cpu_s(pid) - before[pid]) / IDLE_S for name, pid in pids.items()}
        cpu["all"] = sum(cpu.values())
        idle[system] = {
            "cpu_percent": cpu,
            "rss_mib": {name: rss_mib(pid) for name, pid in pids.items()},
        }
    return idle


if __name__ == "__main__":
    sys.exit(main())
