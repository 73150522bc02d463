"""What the application does. To cover a new feature, add a step and its row in WORKLOADS.

A step is written once for both clients: it passes the result of each SDK call to `resolve`.
"""

import asyncio
import contextlib
import inspect
import itertools
import sqlite3
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any

import chaos_flow
from chaos_events import Lease, record

from dss.client import LockLost
from dss.guards import SqlGuard

ROUTES = ("direct", "nginx")
CLIENTS = ("asyncio", "blocking")
KEYS = 8
"""Enough cache keys or visitors that every cache node is almost certainly the home of one."""
DELAY_S = 2
LEASE_S = 15
"""The lease of a message, which is the default of `Worker` and Celery."""
WAIT_S = 30
"""The longest wait for a lock, a message or a result. It exceeds every pause that is allowed."""
GUARD = SqlGuard(paramstyle=sqlite3.paramstyle)

_work_ids = map(str, itertools.count())


@dataclass
class Site:
    """What the workloads of one client share."""

    route: str
    kind: str
    client: Any
    task: Any
    results: deque[tuple[str, str]] = field(default_factory=deque)
    """The (work id, task id) of each task whose result has not been read."""
    celery_results: deque[str] = field(default_factory=deque)

    def name(self, workload: str) -> str:
        return f"{workload}/{self.kind}/{self.route}"


@dataclass
class Actor:
    """A running workload."""

    name: str
    site: Site
    client: Any
    completed: int = 0
    state: dict[Any, Any] = field(default_factory=dict)

    def expect(self, found: Any, *allowed: Any) -> None:
        if found not in allowed:
            record(self.name, "wrong", detail=f"expected one of {allowed}, found {found!r}")


def queue_names() -> list[str]:
    own = itertools.product(("messages", "tasks"), CLIENTS, ROUTES)
    return [*map("/".join, own), *(f"{route}/celery" for route in ROUTES), chaos_flow.QUEUE]


async def resolve(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def _write_fenced(actor: Actor, held: Any) -> None:
    """Write to the lock's own database. Blocking the event loop here could cost other locks."""

    def write() -> None:
        path = held.name.replace("/", "-") + ".db"
        with contextlib.closing(sqlite3.connect(path)) as database, database:
            database.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
            GUARD.create(database.cursor())
            GUARD.check(database.cursor(), held.name, held.token)

    await resolve(write() if actor.site.kind == "blocking" else asyncio.to_thread(write))


async def contend_for_lock(actor: Actor) -> None:
    lock = actor.client.lock(f"contended/{actor.site.route}", wait=WAIT_S)
    held = await resolve(lock.acquire())
    try:
        await _write_fenced(actor, held)
        held.check()
    finally:
        await resolve(lock.release())


async def hold_lock(actor: Actor) -> None:
    state = actor.state
    if not state:
        lock = actor.client.lock(actor.name, wait=WAIT_S)
        state.update(held=await resolve(lock.acquire()), lock=lock)
    try:
        state["held"].check()
    except LockLost:
        actor.state = {}
        with contextlib.suppress(Exception):  # report the loss, whatever the release raises
            await resolve(state["lock"].release())
        raise
    await _write_fenced(actor, state["held"])


async def send_message(actor: Actor) -> None:
    work, due_s = next(_work_ids), time.monotonic()
    await resolve(actor.client.queue(actor.name).send(work))
    record(actor.name, "accepted", work, due_s=due_s)


async def receive_messages(actor: Actor) -> None:
    producer = actor.site.name("messages")
    queue = actor.client.queue(producer)
    if messages := await resolve(queue.receive(100, wait=WAIT_S, visibility=LEASE_S)):
        for message in messages:
            record(producer, "ran", message.body, message.id)
        await resolve(queue.ack(*messages))


async def lease_limited_messages(actor: Actor) -> None:
    queue, requested_s = actor.client.queue(chaos_flow.QUEUE), time.monotonic()
    if messages := await resolve(queue.receive(4, wait=1)):
        received_s = time.monotonic()
        work_s = chaos_flow.work_s(received_s)
        for message in messages:
            lease = Lease(message.key, requested_s, received_s, received_s + work_s)
            record(actor.name, "leased", lease=lease)
        await resolve((time.sleep if actor.site.kind == "blocking" else asyncio.sleep)(work_s))
        await resolve(queue.release(*messages, check=False))  # a fault may outlast the lease


async def _send_task(actor: Actor, **options: Any) -> tuple[str, str]:
    work, due_s = next(_work_ids), time.monotonic() + options.get("delay", 0)
    task = actor.site.task.with_options(dedup_id=work, **options)
    task_id = await resolve(task.send(actor.name, work))
    record(actor.name, "accepted", work, due_s=due_s)
    return work, task_id


async def send_task(actor: Actor) -> None:
    work, task_id = await _send_task(actor)
    record(actor.site.name("results"), "accepted", work, due_s=time.monotonic())
    actor.site.results.append((work, task_id))


async def send_delayed_task(actor: Actor) -> None:
    await _send_task(actor, delay=DELAY_S)


async def read_results(actor: Actor) -> None:
    pending = actor.site.results
    for work, task_id in pending.copy():
        actor.expect(await resolve(actor.site.task.result(task_id, wait=WAIT_S)), work)
        record(actor.name, "ran", work)
        pending.popleft()


async def start_chain_or_chord(actor: Actor) -> None:
    from celery import chord
    from chaos_celery import total

    def task(*numbers: int) -> Any:
        return total.s(*numbers, actor=actor.name, work=next(_work_ids))

    last, due_s = task(), time.monotonic()
    workflow = chord([task(1), task(2)], last) if actor.completed % 2 else task(3) | last
    result_id = workflow.delay().id
    record(actor.name, "accepted", last.kwargs["work"], due_s=due_s)
    record(actor.site.name("celery-results"), "accepted", result_id, due_s=time.monotonic())
    actor.site.celery_results.append(result_id)


async def read_celery_results(actor: Actor) -> None:
    from chaos_celery import app

    pending = actor.site.celery_results
    for result_id in pending.copy():
        actor.expect(app.AsyncResult(result_id).get(timeout=WAIT_S, propagate=False), 3)
        record(actor.name, "ran", result_id)
        pending.popleft()


async def write_and_read_cache(actor: Actor) -> None:
    key, value = f"{actor.name}/{actor.completed % KEYS}", next(_work_ids)
    unconfirmed = actor.state.setdefault(key, set())  # these writes may still take effect
    unconfirmed.add(value)
    await resolve(actor.client.cache.set(key, value))
    unconfirmed.remove(value)
    actor.expect(await resolve(actor.client.cache.get(key)), value, *unconfirmed)


async def visit_django_site(actor: Actor) -> None:
    from dss.django import SessionStore

    visitor = actor.completed % KEYS
    session = SessionStore(actor.state.get(visitor))
    if visitor in actor.state:
        actor.expect(session.get("user"), visitor)
    session.update({"user": visitor, "visit": actor.completed})
    session.save()
    actor.state[visitor] = session.session_key


@dataclass(frozen=True)
class Workload:
    step: Callable[[Actor], Awaitable[None]] | None
    """None if the worker starts the steps itself."""
    interval_s: float
    """The wait between two steps, which does not count as a pause."""
    services: tuple[str, ...]
    clients: tuple[str, ...] = CLIENTS
    own_clients: int = 0
    """If set, this many actors run the workload, each with a client of its own."""
    idempotent: bool = True
    """False if a lost response may raise `Indeterminate`."""
    waits_for_work: bool = False
    """True if a step waits for other work. A long wait then counts as late work, not as a pause."""
    in_throughput: bool = False
    """True if steps are frequent enough for a rate."""


LOCK, QUEUE, CACHE = ("lock",), ("queue",), ("cache",)
BLOCKING = ("blocking",)
WORKLOADS = {
    "locks": Workload(contend_for_lock, 0.2, LOCK, in_throughput=True),
    "holders": Workload(hold_lock, 1, LOCK, own_clients=5),
    "messages": Workload(send_message, 0.2, QUEUE, idempotent=False, in_throughput=True),
    "consumer": Workload(receive_messages, 0.3, QUEUE, waits_for_work=True),
    "limited": Workload(lease_limited_messages, 0.2, QUEUE, waits_for_work=True),
    "tasks": Workload(send_task, 1, QUEUE),
    "results": Workload(read_results, 0.3, QUEUE, waits_for_work=True),
    "delays": Workload(send_delayed_task, 1, QUEUE),
    "schedule": Workload(None, 1, QUEUE + CACHE, ("asyncio",)),
    "celery": Workload(start_chain_or_chord, 1, QUEUE + CACHE, BLOCKING),
    "celery-results": Workload(
        read_celery_results, 0.3, QUEUE + CACHE, BLOCKING, waits_for_work=True
    ),
    "cache": Workload(write_and_read_cache, 0.2, CACHE, idempotent=False, in_throughput=True),
    "sessions": Workload(visit_django_site, 0.3, CACHE, BLOCKING),
}


def actor_names(workload: str, client: str, route: str) -> list[str]:
    row, name = WORKLOADS[workload], f"{workload}/{client}/{route}"
    if client not in row.clients:
        return []
    return [f"{name}/{number}" for number in range(row.own_clients)] or [name]


ACTORS = {
    name: WORKLOADS[workload]
    for workload, client, route in itertools.product(WORKLOADS, CLIENTS, ROUTES)
    for name in actor_names(workload, client, route)
}
