"""Many watchers of locks, cache keys and tasks, and many waiters for locks."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial
from typing import NamedTuple

from benchmarks.scale.meter import Meter, expect, until
from dss.client import Client
from tools.cluster.http import metric

PER_CLIENT = 100
"""How many watchers or waiters share a client."""
CHANGES = 7
"""How many changes are timed one at a time."""
QUEUE = "watched"


class Subject(NamedTuple):
    """Something that clients can watch."""

    title: str
    create: Callable[[Client, str], Awaitable[str]]
    """Takes a new name, and returns the id by which `watch` and `change` know the object."""
    watch: Callable[[Client, str], AsyncGenerator[bool]]
    """Yields False for the first state, and True for the state after `change`."""
    change: Callable[[Client, str], Awaitable[object]]


async def create_lock(client: Client, name: str) -> str:
    return name


async def watch_lock(client: Client, name: str) -> AsyncGenerator[bool]:
    async with aclosing(client.election(name).observe()) as leaders:
        async for leader in leaders:
            yield leader is not None


async def create_key(client: Client, key: str) -> str:
    await client.cache.set(key, False)
    return key


async def watch_key(client: Client, key: str) -> AsyncGenerator[bool]:
    entry = await client.cache.entry(key)
    yield entry.value
    yield (await client.cache.wait_for(key, after=entry.version)).value


async def watch_task(client: Client, task_id: str) -> AsyncGenerator[bool]:
    async with aclosing(client.queue(QUEUE).watch(task_id)) as statuses:
        async for status in statuses:
            yield status.state == "cancelled"


SUBJECTS = (
    Subject("lock", create_lock, watch_lock, lambda client, name: client.lock(name).acquire()),
    Subject("key", create_key, watch_key, lambda client, key: client.cache.set(key, True)),
    Subject(
        "task",
        lambda client, name: client.queue(QUEUE).send({"task": "invoice", "args": [name]}),
        watch_task,
        lambda client, task_id: client.queue(QUEUE).cancel(task_id),
    ),
)


@asynccontextmanager
async def clients_for(meter: Meter, count: int) -> AsyncIterator[list[Client]]:
    """Yield a client for each of `count` users. PER_CLIENT consecutive users get the same one."""
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(meter.client()) for _ in range(0, count, PER_CLIENT)
        ]
        yield [clients[at // PER_CLIENT] for at in range(count)]


async def start_watchers(
    subject: Subject, clients: list[Client], ids: list[str]
) -> list[asyncio.Task[None]]:
    """Return a task for each id, once all have seen the first state. Each ends with the change."""

    async def start(client: Client, id: str) -> asyncio.Task[None]:
        states = subject.watch(client, id)
        expect(f"the first state of {id}", await anext(states), False)
        return asyncio.create_task(finish(states, id))

    async def finish(states: AsyncGenerator[bool], id: str) -> None:
        async with aclosing(states):
            expect(f"the second state of {id}", await anext(states), True)

    return await asyncio.gather(*map(start, clients, ids, strict=True))


async def watch(meter: Meter, subject: Subject, writer: Client, clients: list[Client]) -> None:
    title = f"{subject.title} watchers"
    changes = min(CHANGES, len(clients) // 2)
    names = [f"watched/{at:05}" for at in range(len(clients) + changes + 1)]
    shared, *ids = await asyncio.gather(*map(partial(subject.create, writer), names))
    unwatched, ids = ids[:changes], ids[changes:]
    with meter.step(f"{title}: set up"):
        watchers = await start_watchers(subject, clients, ids)
    await meter.idle(title)
    await meter.repeat(
        f"{title}: an unwatched change", lambda at: subject.change(writer, unwatched[at]), changes
    )
    await meter.repeat(
        f"{title}: one change",
        lambda at: asyncio.gather(watchers[at], subject.change(writer, ids[at])),
        changes,
    )
    with meter.step(f"{title}: all change"):
        await asyncio.gather(*watchers, *map(partial(subject.change, writer), ids[changes:]))
    watchers = await start_watchers(subject, clients, [shared] * len(clients))
    await meter.settle()
    with meter.step(f"{title}: fan-out of one change"):
        await asyncio.gather(*watchers, subject.change(writer, shared))


async def watchers(meter: Meter, count: int) -> None:
    for subject in SUBJECTS:
        async with clients_for(meter, count) as clients, meter.client() as writer:
            await writer.queue(QUEUE).create()
            await watch(meter, subject, writer, clients)


async def wait_for_locks(meter: Meter, title: str, holder: Client, names: list[str]) -> None:
    tokens = set()

    async def hold(client: Client, name: str) -> None:
        async with client.lock(name, wait=None) as held:
            tokens.add((name, held.token))

    def are_all_waiting() -> bool:
        return metric(meter.cluster.url("lock-1"), "dss_lock_waiting") == len(names)

    handles = [holder.lock(name) for name in set(names)]
    await asyncio.gather(*(handle.acquire() for handle in handles))
    async with clients_for(meter, len(names)) as clients:
        with meter.step(f"{title}: set up"):
            waiting = asyncio.gather(*map(hold, clients, names, strict=True))
            await until("all wait", are_all_waiting)
        await meter.idle(title)
        with meter.step(f"{title}: dss status"):
            await meter.dss("status")
        with meter.step(f"{title}: grant all"):
            await asyncio.gather(waiting, *(handle.release() for handle in handles))
    expect("the grants", len(tokens), len(names))


async def waiters(meter: Meter, count: int) -> None:
    async with meter.client() as holder:
        await wait_for_locks(meter, "waiters for one lock", holder, ["one"] * count)
        names = [f"many/{at}" for at in range(count)]
        await wait_for_locks(meter, "waiters for a lock each", holder, names)
