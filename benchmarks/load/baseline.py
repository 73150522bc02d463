"""Compare the closed-loop benchmarks with an earlier revision, and cache writes with redis-py.

Each revision gets a process that runs today's benchmark code with that revision's SDK and nodes.
The two processes measure each workload in alternating rounds. Timings differ by about a fifth from
one started cluster to the next, so the comparison is repeated with several new clusters.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, aclosing
from functools import partial
from pathlib import Path

import uvloop

from benchmarks import caches, queues, report, revisions
from benchmarks.app_workloads import APPLICATIONS, AppWorkload, Servers
from benchmarks.cluster import Http, HttpLocks, SdkLocks
from benchmarks.counts import suites
from benchmarks.counts.results import figures_of
from benchmarks.load.targets import COMPARISONS
from benchmarks.load.testbed import Testbed
from benchmarks.measure import Workload, measure
from benchmarks.processes import precise_cpu_s
from benchmarks.revisions import ROOT
from dss.client import Client
from tools.cluster.nodes import NodeProcesses

WARM_UP_S = 0.1
QUEUE_LOADS = ("1", "64", "batches")
IDLE_SETTLE_S = 17.0
"""The time in which a new cluster balances its leaders, and its Raft groups become quiescent."""
IDLE_S = 5.0
"""The length of a round of the idle cluster: the period of its slowest frequent timers."""
COUNTED = {"calls-lock": ("locks", "lock"), "calls-send": ("queues", "send")}
"""The comparisons that `benchmarks.counts` measures, with its suite and workload."""

Measurement = Callable[[float], Awaitable[float]]
"""Runs a workload for a number of seconds, and returns its throughput or its CPU use."""


async def cache_writes(seconds: float, rounds: int) -> float | None:
    """Return the throughput of 64 concurrent cache writes ÷ that of pipelined redis-py."""
    keys = "dss-put-64", "pipeline-put-64"
    async with AsyncExitStack() as stack:
        pair = [w for w in await caches.redis_and_dss(_folder(stack), stack) if w.key in keys]
        for workload in pair * rounds:
            await measure(workload, seconds)
    return report.ratio(pair, *keys)


async def compare(
    revision: str,
    keys: list[str],
    seconds: float,
    rounds: int,
    clusters: int,
    log: Callable[[str], None],
) -> dict[str, list[float]]:
    """Return, for each of `keys`, each round's result ÷ that of the Git `revision`."""
    ratios: dict[str, list[float]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        folder = _folder(stack)
        revisions.extract(revision, folder)
        for _ in range(clusters):
            async with AsyncExitStack() as workers:
                new, old = [await _start_worker(each, keys, workers) for each in (ROOT, folder)]
                while key := (await asyncio.gather(old.request("next"), new.request("next")))[0]:
                    for _ in range(rounds):
                        order = -1 if len(ratios[key]) % 2 else 1
                        pair = [
                            await w.request("run", seconds=seconds) for w in (new, old)[::order]
                        ]
                        ratios[key].append((pair[0] / pair[1]) ** order)
                    log(f"{COMPARISONS[key].title}: {', '.join(f'{r:.2f}' for r in ratios[key])}")
    for key, (suite, workload) in COUNTED.items():
        if key in keys:
            calls = [
                figures_of(suites.measure([suite], each)[suite][workload])["nodes calls"]
                for each in (None, revision)
            ]
            ratios[key].append(calls[0] / calls[1])
    return dict(ratios)


def _folder(stack: AsyncExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-")))


async def _start_worker(
    checkout: Path, keys: list[str], stack: AsyncExitStack
) -> queues.ClientProcess:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, *keys, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        cwd=ROOT, env=os.environ | {"PYTHONPATH": str(checkout / "nodes")},
    )  # fmt: skip
    stack.push_async_callback(process.wait)
    stack.callback(process.stdin.close)
    return queues.ClientProcess(process)


# --- in each revision's process -------------------------------------------------------------------


async def _serve() -> None:
    responses, sys.stdout = sys.stdout, sys.stderr
    async with aclosing(_measurements(sys.argv[1:])) as measurements:
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            if request["action"] == "next":
                response, run = await anext(measurements, None) or (None, None)
            else:
                response = await run(request["seconds"])
            print(json.dumps(response), file=responses, flush=True)


async def _measurements(keys: list[str]) -> AsyncIterator[tuple[str, Measurement]]:
    """Yield the measurements of `keys`. Start only the clusters that they need."""
    for prefixes, source in (
        (("cache-",), _cache_measurements),
        (("messages-",), _queue_measurements),
        (("locks-", "set-get-", "app-"), partial(_full_cluster_measurements, keys)),
        (("idle-",), _idle_measurements),
    ):
        if any(key.startswith(prefixes) for key in keys):
            async with AsyncExitStack() as stack, aclosing(source(stack)) as measurements:
                async for key, measurement in measurements:
                    if key in keys:
                        yield key, measurement


async def _cache_measurements(stack: AsyncExitStack) -> AsyncIterator[tuple[str, Measurement]]:
    for workload in await caches.redis_and_dss(_folder(stack), stack):
        yield workload.key.replace("dss-", "cache-"), partial(_closed_loop, workload)


async def _queue_measurements(stack: AsyncExitStack) -> AsyncIterator[tuple[str, Measurement]]:
    system = await queues.start_system("dss", _folder(stack), stack, 0)
    for key in QUEUE_LOADS:
        await system.servers.create(queues.loads(0)[key][0])
        yield f"messages-{key}", partial(_queue_round, system, key)


async def _full_cluster_measurements(
    keys: list[str], stack: AsyncExitStack
) -> AsyncIterator[tuple[str, Measurement]]:
    bed = await stack.enter_async_context(Testbed(3, 3, 2))
    await bed.start()
    (client,) = await bed.clients(1)
    http = Http()
    bed.push_async_callback(http.close)
    for key, in_flight, cycle in (
        ("locks", 1, SdkLocks(client).cycle),
        ("locks", 64, SdkLocks(client).cycle),
        ("locks-http", 64, HttpLocks(http, bed.nodes.url(bed.nodes.lock_leader())).cycle),
        ("set-get", 1, partial(_set_and_get, client)),
        ("set-get", 64, partial(_set_and_get, client)),
    ):
        yield f"{key}-{in_flight}", partial(_closed_loop, Workload("", "", "", in_flight, cycle))
    servers = Servers(bed.nodes.endpoints().split(","), bed.redis_url, _folder(bed))
    for name, application in APPLICATIONS.items():
        if any(key.startswith(f"app-{name}") for key in keys):
            with ExitStack() as resources:
                for each in await asyncio.to_thread(application.workloads, servers, resources):
                    system, _, key = each.results.key.partition("-")
                    if system == "dss":
                        key = key if key.startswith(name) else f"{name}-{key}"
                        yield f"app-{key}", partial(asyncio.to_thread, _application_round, each)


async def _idle_measurements(stack: AsyncExitStack) -> AsyncIterator[tuple[str, Measurement]]:
    async def cores(seconds: float) -> float:
        pids = [nodes.pid(name) for name in nodes.all_names()]
        before_s = sum(map(precise_cpu_s, pids))
        await asyncio.sleep(IDLE_S)
        return (sum(map(precise_cpu_s, pids)) - before_s) / IDLE_S

    nodes = NodeProcesses(_folder(stack), (3, 3, 2))
    stack.callback(nodes.stop, signal.SIGKILL)
    nodes.start()
    await asyncio.sleep(IDLE_SETTLE_S)
    yield "idle-cpu", cores


async def _set_and_get(client: Client, worker: int, n: int) -> int:
    key = f"rewritten-{worker}-{n % 4}"
    await client.cache.set(key, n, ttl=3_600)
    if await client.cache.get(key) != n:
        raise RuntimeError("read a value other than the last one written")
    return 1


async def _closed_loop(workload: Workload, seconds: float) -> float:
    await measure(workload, seconds, WARM_UP_S)
    return workload.rounds[-1].per_s


async def _queue_round(system: queues.System, key: str, seconds: float) -> float:
    await system.measure(key, *queues.loads(0)[key], seconds)
    return system.workloads[key].rounds[-1].per_s


def _application_round(workload: AppWorkload, seconds: float) -> float:
    workload.prepare(seconds / 2)  # Sending a worker's tasks takes longer than running them.
    return workload.run(seconds)[1].per_s


if __name__ == "__main__":
    uvloop.run(_serve())
