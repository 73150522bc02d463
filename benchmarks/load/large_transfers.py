"""Measure the nodes' peak memory while many clients transfer large values at once."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from benchmarks.load.testbed import Testbed
from benchmarks.processes import peak_rss_mib
from dss.client import Client, DssError

CLIENTS = 16
CALLS = 512
VALUE_BYTES = 500_000
BUDGET_MIB = {"cache": 352, "queue": 512}
"""The memory that the manual gives to a node with the default settings."""


async def peak_memory() -> dict[str, float]:
    """Return each role's peak memory ÷ its budget, and the share of the calls that succeeded."""
    value = os.urandom(VALUE_BYTES)

    async def succeeds(call: Awaitable[object]) -> bool:
        with suppress(DssError):
            return bool(await call)
        return False

    bursts: list[Callable[[Client, int], Awaitable[object]]] = [
        lambda client, n: clients[0].cache.get("page"),
        lambda client, n: client.cache.get("page"),
        lambda client, n: client.cache.set(f"page/{n}", value),
        lambda client, n: client.cache.get(f"page/{n}"),
        lambda client, n: client.queue("large").send(value),
        lambda client, n: client.queue("large").receive(),
    ]
    async with Testbed(1, 1, 1, PARTITIONS="2", QUEUE_MEMORY_MIB=str(BUDGET_MIB["queue"])) as bed:
        await bed.start()
        clients = await bed.clients(CLIENTS)
        await clients[0].cache.set("page", value)
        await clients[0].queue("large").create()
        outcomes: list[bool] = []
        for call in bursts:
            calls = (succeeds(call(clients[n % CLIENTS], n)) for n in range(CALLS))
            outcomes += await asyncio.gather(*calls)
        peaks = {
            role: peak_rss_mib(bed.nodes.pid(f"{role}-1")) / mib for role, mib in BUDGET_MIB.items()
        }
    return peaks | {"succeeded": sum(outcomes) / len(outcomes)}
