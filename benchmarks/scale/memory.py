"""The nodes' memory in a long mixed run, in which every name and every client is new.

All values and records expire within a minute, so the nodes' live data stays constant.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from time import monotonic, process_time
from typing import NamedTuple

from benchmarks.processes import precise_cpu_s, rss_mib
from benchmarks.scale.meter import expect
from dss.client import Client, Run, Worker, connect
from tools.cluster.nodes import NodeProcesses

JOBS = 16
"""How many jobs run at once in a round."""
JOB_STEPS = 4
TTL_S = 30
SAMPLES = 30


class Sample(NamedTuple):
    elapsed_s: float
    jobs: int
    nodes_cpu_s: float
    rss_mib: dict[str, float]
    """The largest node of each role."""
    log_entries: dict[str, int]
    """The most Raft entries since the last snapshots on a node of each role."""


async def double(number: int) -> int:
    return 2 * number


async def run_round(client: Client, number: int) -> None:
    """Use every service through a new client, a new worker and a new queue."""
    worker = Worker(client, queue="tasks", queue_settings={"tasks": {"history": 60}})
    task = worker.task("double", result_ttl=TTL_S)(double)
    queue = client.queue(f"replies-{number}")

    @worker.workflow("order", result_ttl=TTL_S)
    async def workflow(run: Run, value: int) -> int:
        value = await run.step("double", double, value)
        return sum(await run.gather("children", [task.prepare(value), task.prepare(value)]))

    async def job(name: str) -> None:
        async with client.lock(name):
            await client.cache.set(name, number, ttl=TTL_S)
            expect("a cached value", await client.cache.get(name), number)
        await queue.send(name, key=name)
        await queue.ack(*await queue.receive(wait=10))
        expect("a result", await task.result(await task.send(number)), 2 * number)
        expect("a run", await workflow.result(await workflow.send(number)), 8 * number)

    await queue.create()
    running = asyncio.create_task(worker.run(signals=False))
    for step in range(JOB_STEPS):
        await asyncio.gather(*(job(f"job/{number}/{step}/{at}") for at in range(JOBS)))
    worker.stop()
    await running
    expect("the deletion of a queue", await queue.delete(), True)


async def mixed_run(
    cluster: NodeProcesses, seconds: float, cores: float, record: Callable[[Sample], None]
) -> None:
    """Run rounds for `seconds`, and pause so that the nodes and this process use `cores`."""

    def nodes_cpu_s() -> float:
        return sum(map(precise_cpu_s, cluster.pids().values()))

    def log_entries(name: str) -> int:
        groups = cluster.raft_groups(name)
        return sum(group["commit_index"] - group["snapshot_index"] for group in groups)

    started_s = monotonic()
    cpu_before_s = nodes_cpu_s() + process_time()
    sample_at_s = 0.0
    for number in count(1):
        async with connect(cluster.endpoints(), name=f"client-{number}") as client:
            await run_round(client, number)
        used_s = nodes_cpu_s() + process_time() - cpu_before_s
        await asyncio.sleep(started_s + used_s / cores - monotonic())
        elapsed_s = monotonic() - started_s
        if elapsed_s >= min(sample_at_s, seconds):
            sample_at_s += seconds / SAMPLES
            names = {role: cluster.names(role) for role in cluster.counts}
            rss = {role: max(rss_mib(cluster.pid(n)) for n in names[role]) for role in names}
            logs = {role: max(map(log_entries, names[role])) for role in ("lock", "queue")}
            record(Sample(elapsed_s, number * JOBS * JOB_STEPS, nodes_cpu_s(), rss, logs))
        if elapsed_s >= seconds:
            return
