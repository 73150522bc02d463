"""Compare the closed-loop benchmarks with an earlier revision, and cache writes with redis-py.

Each revision gets a process that runs today's benchmark code with that revision's SDK and nodes.
The two processes measure each workload in alternating rounds.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, aclosing
from functools import partial
from pathlib import Path

import uvloop

from benchmarks import caches, queues, report, revisions
from benchmarks.app_workloads import APPLICATIONS, AppWorkload, Servers
from benchmarks.cluster import Http, HttpLocks, SdkLocks
from benchmarks.load.testbed import Testbed
from benchmarks.measure import Workload, measure

ROOT = Path(__file__).parents[2]
WARM_UP_S = 0.1
QUEUE_LOADS = {"1": "1 in flight", "64": "64 in flight", "batches": "batches"}

Measurement = Callable[[float], Awaitable[float]]
"""Runs a workload for a number of seconds, and returns its throughput."""


async def cache_writes(seconds: float, rounds: int) -> float | None:
    """Return the throughput of 64 concurrent cache writes ÷ that of pipelined redis-py."""
    keys = "dss-put-64", "pipeline-put-64"
    async with AsyncExitStack() as stack:
        pair = [w for w in await caches.redis_and_dss(_folder(stack), stack) if w.key in keys]
        for workload in pair * rounds:
            await measure(workload, seconds)
    return report.ratio(pair, *keys)


async def compare(
    revision: str, seconds: float, rounds: int, log: Callable[[str], None]
) -> dict[str, list[float]]:
    """Return, by workload, each round's throughput ÷ that of the Git `revision`."""
    ratios: dict[str, list[float]] = {}
    async with AsyncExitStack() as stack:
        folder = _folder(stack)
        revisions.extract(revision, folder)
        old, new = [await _start_worker(checkout, stack) for checkout in (folder, ROOT)]
        while title := (await asyncio.gather(old.request("next"), new.request("next")))[0]:
            ratios[title] = []
            for number in range(rounds):
                order = -1 if number % 2 else 1
                rates = [await one.request("run", seconds=seconds) for one in (new, old)[::order]]
                ratios[title].append((rates[0] / rates[1]) ** order)
            log(f"{title}: {', '.join(f'{ratio:.2f}' for ratio in ratios[title])}")
    return ratios


def _folder(stack: AsyncExitStack) -> Path:
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-")))


async def _start_worker(checkout: Path, stack: AsyncExitStack) -> queues.ClientProcess:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        cwd=ROOT, env=os.environ | {"PYTHONPATH": str(checkout / "nodes")},
    )  # fmt: skip
    stack.push_async_callback(process.wait)
    stack.callback(process.stdin.close)
    return queues.ClientProcess(process)


# --- in each revision's process -------------------------------------------------------------------


async def _serve() -> None:
    responses, sys.stdout = sys.stdout, sys.stderr
    async with aclosing(_measurements()) as measurements:
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            if request["action"] == "next":
                response, run = await anext(measurements, None) or (None, None)
            else:
                response = await run(request["seconds"])
            print(json.dumps(response), file=responses, flush=True)


async def _measurements() -> AsyncIterator[tuple[str, Measurement]]:
    async with AsyncExitStack() as stack:
        for workload in await caches.redis_and_dss(_folder(stack), stack):
            if workload.key.startswith("dss-"):
                title = f"cache {workload.title.split()[-1]}, {workload.in_flight} in flight"
                yield title, partial(_closed_loop, workload)
    async with AsyncExitStack() as stack:
        system = await queues.start_system("dss", _folder(stack), stack, 0)
        for key, title in QUEUE_LOADS.items():
            await system.servers.create(queues.loads(0)[key][0])
            yield f"messages, {title}", partial(_queue_round, system, key)
    async with Testbed(3, 3, 2) as bed:
        await bed.start()
        sdk, http = SdkLocks(*await bed.clients(1)), Http()
        bed.push_async_callback(http.close)
        over_http = HttpLocks(http, bed.nodes.url(bed.nodes.lock_leader()))
        for title, n, locks in (("", 1, sdk), ("", 64, sdk), (" over HTTP", 64, over_http)):
            workload = Workload("", "", "", n, locks.cycle)
            yield f"lock cycles{title}, {n} in flight", partial(_closed_loop, workload)
        servers = Servers(bed.nodes.endpoints().split(","), bed.redis_url, _folder(bed))
        for application in APPLICATIONS.values():
            with ExitStack() as resources:
                for each in await asyncio.to_thread(application.workloads, servers, resources):
                    if each.results.key.startswith("dss-"):
                        title = f"{each.results.title}, {each.results.in_flight} in flight"
                        run = partial(asyncio.to_thread, _application_round, each)
                        yield title.removeprefix("DSS: "), run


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
