"""The programs of the soak test. The first argument selects one, and any error ends it.

Names come from a fixed set and stored data expires, so no resource has a reason to grow.
"""

import asyncio
import gc
import itertools
import logging
import random
import sys
import time

from dss.client import Client, connect, sync

PAUSE_S = 0.2
ROUNDS_PER_CLIENT = 5
"""A program opens a short-lived client after this many rounds of its long-lived one."""
WAIT_S = 60
"""Long enough for the locks and message leases of a killed process to expire."""
QUEUE = "soak"

worker = sync.Worker(queue=QUEUE, lease=3)


@worker.task("echo", result_ttl=10)
def echo(text: str) -> str:
    return text


def choose() -> tuple[str, float]:
    """Return a name and a lock TTL. Some TTLs are unique, as if derived from a deadline."""
    return f"soak/{random.randrange(100)}", random.choice([5, 5, 10, random.uniform(5, 10)])


def blocking_round(client: sync.Client) -> None:
    name, ttl = choose()
    with client.lock(name, ttl=ttl, wait=WAIT_S):
        client.cache.set(name, name * 20, ttl=10)
        client.cache.get(name)
        client.queue(QUEUE).send(echo.body((name,), {}))


async def async_round(client: Client) -> None:
    name, ttl = choose()
    async with client.lock(name, ttl=ttl, wait=WAIT_S):
        await client.cache.set(name, name * 20, ttl=10)
        await client.cache.get(name)
        await client.queue(QUEUE).send(echo.body((name,), {}))


def blocking(*, leak: bool = False) -> None:
    kept = []
    with sync.connect() as worker.client:
        for should_close in itertools.cycle([True, False]):
            for _ in range(ROUNDS_PER_CLIENT):
                blocking_round(worker.client)
                time.sleep(PAUSE_S)
            assert echo.result(echo.send("alive"), wait=WAIT_S) == "alive"
            client = sync.connect()
            blocking_round(client)
            if leak:
                kept.append(client)
            elif should_close:
                client.close()
            del client


async def asynchronous() -> None:
    async def drop_with_its_loop() -> None:
        await async_round(await connect())

    async with connect(near_cache="1 MB") as long_lived:
        for should_close in itertools.cycle([True, False]):
            for _ in range(ROUNDS_PER_CLIENT):
                await async_round(long_lived)
                await asyncio.sleep(PAUSE_S)
            if should_close:
                async with connect() as client:
                    await async_round(client)
            else:
                await asyncio.to_thread(asyncio.run, drop_with_its_loop())
                gc.collect()  # Python may otherwise take minutes to free that client


def work(**options: int) -> None:
    worker.configure(**options)
    with sync.connect() as worker.client:
        worker.run()


PROGRAMS = {
    "blocking": blocking,
    "asyncio": lambda: asyncio.run(asynchronous()),
    "worker": work,
    "prefork": lambda: work(processes=1, max_tasks=20),
    "leaking": lambda: blocking(leak=True),
}

if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    with sync.connect() as creator:  # A producer may start before the first worker.
        creator.queue(QUEUE).create()
    gc.freeze()  # collections then skip the imported modules
    PROGRAMS[sys.argv[1]]()
