"""Measure throughput against the number of nodes, with the same CPU limit on every node.

The clusters of all sizes run at once and are measured in turn, so that a change in the machine's
speed affects them alike.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from benchmarks.load.testbed import Testbed
from benchmarks.measure import Cycle, Workload, measure
from dss.client import Client

CLIENTS = 8
"""The clients per node."""
KEYS = [f"item/{number}" for number in range(512)]
VALUE = b"x" * 400
PARTITIONS = 12
BATCH = 10


async def _reads(clients: list[Client]) -> Cycle:
    caches = [client.cache for client in clients]
    await caches[0].set_many(dict.fromkeys(KEYS, VALUE))
    for cache in caches:
        await cache.get_many(KEYS)

    async def read(worker: int, n: int) -> int:
        if await caches[worker % len(caches)].get(KEYS[(worker * 7 + n) % len(KEYS)]) != VALUE:
            raise RuntimeError("read a value that was not written")
        return 1

    return read


async def _messages(clients: list[Client], count: int) -> Cycle:
    queues = [client.queue(f"jobs-{count}-{n % count}") for n, client in enumerate(clients)]
    for queue in queues[:count]:
        await queue.create(partitions=PARTITIONS // count)

    async def exchange(worker: int, n: int) -> int:
        queue = queues[worker % len(queues)]
        await queue.send_many([VALUE] * BATCH)
        messages = await queue.receive(BATCH)
        await queue.ack(*messages)
        return len(messages)

    return exchange


class Load(NamedTuple):
    title: str
    in_flight: int
    """The concurrent requests per node, so that every size gets the same load per node."""
    prepare: Callable[[list[Client]], Awaitable[Cycle]]
    warm_up_s: float = 0.3


LOADS = {
    "cache": (
        Load("cache reads", 4 * CLIENTS, _reads),
        Load("cache reads of one client", 64, lambda clients: _reads(clients[:1]), 1.2),
    ),
    "queue": (
        Load(f"messages in {PARTITIONS} queues", 4 * CLIENTS, partial(_messages, count=PARTITIONS)),
        Load("messages in one partitioned queue", 4 * CLIENTS, partial(_messages, count=1)),
    ),
}


async def measure_sizes(
    role: str,
    sizes: Sequence[int],
    cores: float,
    seconds: float,
    rounds: int,
    log: Callable[[str], None],
) -> dict[str, dict[int, list[float]]]:
    """Return each round's throughput, by the load's title and the number of nodes."""
    rates: dict[str, dict[int, list[float]]] = {}
    async with AsyncExitStack() as stack:
        beds = {}
        for size in sizes:
            bed = Testbed(**{role: size}, PARTITIONS=str(PARTITIONS))
            beds[size] = await stack.enter_async_context(bed)
            await bed.start()
        clients = {size: await bed.clients(CLIENTS * size) for size, bed in beds.items()}
        for title, in_flight, prepare, warm_up_s in LOADS[role]:
            workloads = {
                size: Workload(role, title, "", in_flight * size, await prepare(clients[size]))
                for size in sizes
            }
            rates[title] = {size: [] for size in sizes}
            # The clients connect, and follow the leader hints.
            await asyncio.gather(*(measure(workload, 2) for workload in workloads.values()))
            for _ in range(rounds):
                for size, workload in workloads.items():
                    with beds[size].limited(role, cores):
                        await measure(workload, seconds, warm_up_s)
                    rates[title][size].append(workload.rounds[-1].per_s)
                    log(f"{title}, {size} nodes: {workload.rounds[-1].per_s:,.0f}/s")
    return rates
