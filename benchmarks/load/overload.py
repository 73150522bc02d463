"""Offer each service multiples of its capacity, while the same clients hold locks and leases."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.load.open_loop import Step, offer
from benchmarks.load.testbed import Testbed
from benchmarks.measure import Workload, measure
from dss.client import Client, DssError, Queue

CLIENTS = 16
IN_FLIGHT = 512
"""A service's capacity is its throughput in a closed loop with this many requests in flight."""
DEADLINE_S = 1.0
LEASE_S = 3.0
"""The TTL of the held locks and leases. It is short, so that they can expire within one step."""
VALUE = b"x" * 400


@dataclass(slots=True)
class Curve:
    """A service's capacity, its steps by multiple of the capacity, and the lost locks or leases."""

    capacity_per_s: float
    steps: dict[float, Step]
    lost: int


async def _lock(client: Client, number: int) -> None:
    async with client.lock(f"job/{number}", wait=DEADLINE_S):
        pass


async def _send(client: Client, number: int) -> None:
    await client.queue("jobs").send(VALUE)


async def _write(client: Client, number: int) -> None:
    await client.cache.set(f"page/{number % 10_000}", VALUE)


@asynccontextmanager
async def _held_locks(clients: list[Client], lost: set[object]) -> AsyncIterator[None]:
    """Hold one lock per client, and record those that expire or that the SDK reports as lost."""
    held = [await one.lock(f"held/{n}", ttl=LEASE_S).acquire() for n, one in enumerate(clients)]
    async with asyncio.TaskGroup() as group:
        watchers = [group.create_task(lock.until_lost()) for lock in held]
        yield
        lost.update(task for task in watchers if not task.cancel())


@asynccontextmanager
async def _held_leases(clients: list[Client], lost: set[object]) -> AsyncIterator[None]:
    """Consume the load, hold one more message per client, and record all redelivered messages."""
    holding = asyncio.Barrier(len(clients) + 1)

    async def hold(queue: Queue) -> None:
        await queue.send(VALUE)
        async for _ in queue.consume(1):
            await holding.wait()
            await asyncio.Event().wait()

    async def drain(queue: Queue) -> None:
        async for message in queue.consume(128):
            if message.deliveries > 1:
                lost.add((queue.name, message.id))

    for name in ("held", "jobs"):
        await clients[0].queue(name).create(visibility=LEASE_S)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(hold(client.queue("held"))) for client in clients]
        await holding.wait()
        drained = [clients[0].queue("held"), *(client.queue("jobs") for client in clients[:4])]
        tasks += [group.create_task(drain(queue)) for queue in drained]
        yield
        await asyncio.sleep(DEADLINE_S)  # The last redeliveries arrive.
        for task in reversed(tasks):
            task.cancel()


class Service(NamedTuple):
    title: str
    counts: tuple[int, int, int]
    request: Callable[[Client, int], Awaitable[None]]
    holders: Callable[[list[Client], set[object]], AbstractAsyncContextManager[None]]


SERVICES = {
    "lock": Service("lock cycles", (3, 0, 0), _lock, _held_locks),
    "queue": Service("queue messages", (1, 3, 0), _send, _held_leases),
    "cache": Service("cache writes", (1, 0, 2), _write, _held_locks),
}


async def measure_curve(
    role: str, loads: Sequence[float], cores: float, seconds: float, log: Callable[[str], None]
) -> Curve:
    """Measure a service's capacity with `cores` per node, then offer each multiple in `loads`."""
    service, numbers = SERVICES[role], itertools.count()
    steps: dict[float, Step] = {}
    lost: set[object] = set()

    def request() -> Awaitable[None]:
        number = next(numbers)
        return service.request(clients[number % CLIENTS], number)

    async def cycle(worker: int, n: int) -> int:
        with suppress(DssError):
            await request()
            return 1
        await asyncio.sleep(0.01)  # An open circuit breaker fails without yielding.
        return 0

    async with Testbed(*service.counts, PARTITIONS="3") as bed:
        await bed.start()
        clients = await bed.clients(CLIENTS, cache_wait=DEADLINE_S)
        async with service.holders(clients, lost):
            closed_loop = Workload(role, service.title, "", IN_FLIGHT, cycle)
            await measure(closed_loop, 0.1)  # The clients connect.
            with bed.limited(role, cores):
                await measure(closed_loop, seconds)
            capacity = closed_loop.rounds[-1].per_s
            log(f"{service.title}: capacity {capacity:,.0f}/s")
            for load in loads:
                with bed.limited(role, cores):
                    step = steps[load] = await offer(request, load * capacity, seconds, DEADLINE_S)
                log(
                    f"  offered {load:g}x: goodput {step.goodput_per_s / capacity:.2f}x, p99 "
                    f"{step.p99_ms or 0:.0f} ms, generator lag {step.lag_ms:.0f} ms, "
                    f"failures {step.failures}"
                )
    log(f"  lost locks or leases: {len(lost)}")
    return Curve(capacity, steps, len(lost))
