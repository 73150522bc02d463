"""The counted operations. They use the SDK and HTTP, so they also run on other revisions."""

import asyncio
import itertools
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import aiohttp

from dss.base.ids import LOCK_GROUP
from dss.client import Worker, connect, sync

VALUE = "x" * 400
BODY = b"x" * 100
KEYS = [f"key-{number}" for number in range(200)]
IN_FLIGHT = 64
BATCH = 100
MANY = 20
TTL_S = 3_600
READS = 2_000
"""A read is so cheap that fewer of them would not outweigh the variation of the timers."""
TASKS = 300
TASK_S = 0.001
SEARCHED = 3_000

Urls = dict[str, list[str]]
"""The addresses of the nodes, by role."""


class Workload(NamedTuple):
    """A closed loop of `steps` calls of `step`, each of which performs `per_step` operations."""

    name: str
    step: Callable[[], Awaitable[object]]
    steps: int = 200
    per_step: int = 1
    prepare: Callable[[], Awaitable[object]] | None = None
    """Uncounted work that must precede the steps."""


def _concurrent(name: str, step: Callable[[], Awaitable[object]], steps: int = 16) -> Workload:
    async def together() -> None:
        await asyncio.gather(*(step() for _ in range(IN_FLIGHT)))

    return Workload(f"{name}-{IN_FLIGHT}", together, steps, IN_FLIGHT)


def _blocking(function: Callable[[], object]) -> Callable[[], Awaitable[None]]:
    async def step() -> None:
        function()

    return step


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"expected {expected!r:.60}, but got {found!r:.60}")


async def locks(urls: Urls) -> AsyncIterator[Workload]:
    names = (f"lock-{number}" for number in itertools.count())

    async def cycle() -> None:
        async with client.lock(next(names), ttl=10):
            pass

    def blocking_cycle() -> None:
        with blocking.lock(next(names), ttl=10):
            pass

    async def post(path: str, **body: object) -> Any:
        async with http.post(f"{leader}/v1/{path}", json=body) as response:
            return await response.json()

    async def http_cycle() -> None:
        name = next(names)
        held = await post(f"locks/{name}/acquire", session=session)
        await post(f"locks/{name}/release", session=session, token=held["token"])

    async with connect(urls["lock"]) as client:
        yield Workload("lock", cycle)
        yield _concurrent("lock", cycle)
    with sync.connect(urls["lock"]) as blocking:
        yield Workload("lock-blocking", _blocking(blocking_cycle))
    async with aiohttp.ClientSession(raise_for_status=True) as http:
        leader = await _lock_leader(http, urls["lock"])
        session = (await post("sessions", ttl_ms=60_000))["session"]
        yield Workload("lock-http", http_cycle, steps=100)


async def _lock_leader(http: aiohttp.ClientSession, urls: list[str]) -> str:
    for url in urls:
        async with http.get(f"{url}/v1/raft/status") as response:
            groups = (await response.json())["groups"]
        if any(group["group_id"] == LOCK_GROUP and group["role"] == "leader" for group in groups):
            return url
    raise RuntimeError("the lock nodes have no leader")


async def queues(urls: Urls) -> AsyncIterator[Workload]:
    async def deliver(count: int) -> None:
        """Send messages one by one, and receive them. The consumer acknowledges each."""
        await asyncio.gather(*(queue.send(BODY) for _ in range(count)))
        for _ in range(count):
            _expect((await anext(messages)).data, BODY)

    async def deliver_batch() -> None:
        await queue.send_many([BODY] * BATCH)
        received = await queue.receive(BATCH, wait=1)
        _expect(len(received), BATCH)
        await queue.ack(*received)

    async with connect(urls["queue"]) as client:
        queue = client.queue("unread")
        await queue.create()
        yield Workload("send", partial(queue.send, BODY))
        yield _concurrent("send", partial(queue.send, BODY), steps=50)
        queue = client.queue("batches")
        await queue.create()
        yield Workload("message-batch", deliver_batch, 30, BATCH)
        queue = client.queue("consumed")
        await queue.create()
        async with queue.consume(IN_FLIGHT) as consumer:
            messages = aiter(consumer)
            yield Workload("message", partial(deliver, 1), steps=100)
            yield Workload(f"message-{IN_FLIGHT}", partial(deliver, IN_FLIGHT), 32, IN_FLIGHT)


async def blocking_queues(urls: Urls) -> AsyncIterator[Workload]:
    def cycle() -> None:
        queue.send(BODY)
        [message] = queue.receive(wait=1)
        queue.ack(message)

    with sync.connect(urls["queue"]) as client:
        queue = client.queue("blocking")
        queue.create()
        yield Workload("message-blocking", _blocking(cycle), steps=100)


async def cache(urls: Urls) -> AsyncIterator[Workload]:
    keys = itertools.cycle(KEYS)
    unread_keys = itertools.cycle([f"unread-{key}" for key in KEYS])

    async def get() -> None:
        _expect(await client.cache.get(next(keys)), VALUE)

    async def get_many() -> None:
        _expect(len(await client.cache.get_many(KEYS[:MANY])), MANY)

    async def set_one() -> None:
        await client.cache.set(next(unread_keys), VALUE, ttl=TTL_S)

    async def set_and_get() -> None:
        key = next(keys)
        await client.cache.set(key, VALUE, ttl=TTL_S)
        _expect(await client.cache.get(key), VALUE)

    async with connect(urls["cache"]) as client:
        await client.cache.set_many(dict.fromkeys(KEYS, VALUE), ttl=TTL_S)
        await client.cache.get_many(KEYS)
        yield Workload("get", get, steps=READS)
        yield _concurrent("get", get, steps=100)
        yield Workload("get-many", get_many, steps=READS // 4)
        yield Workload("set", set_one)
        yield _concurrent("set", set_one)
        yield Workload("set-get", set_and_get)


async def django(urls: Urls) -> AsyncIterator[Workload]:
    from django.conf import settings
    from django.core.cache import cache

    backend = {"BACKEND": "dss.django.DssCache", "LOCATION": urls["cache"]}
    settings.configure(SECRET_KEY="count" * 10, CACHES={"default": backend})
    keys = itertools.cycle(KEYS)

    def get() -> None:
        _expect(cache.get(next(keys)), VALUE)

    def get_many() -> None:
        _expect(len(cache.get_many(KEYS[:MANY])), MANY)

    def set_one() -> None:
        cache.set(f"unread-{next(keys)}", VALUE, TTL_S)

    def set_and_get() -> None:
        key = next(keys)
        cache.set(key, VALUE, TTL_S)
        _expect(cache.get(key), VALUE)

    cache.set_many(dict.fromkeys(KEYS, VALUE), TTL_S)
    cache.get_many(KEYS)
    yield Workload("django-get", _blocking(get), steps=READS)
    yield Workload("django-get-many", _blocking(get_many), steps=READS // 4)
    yield Workload("django-set", _blocking(set_one))
    yield Workload("django-set-get", _blocking(set_and_get))


class _Backlog:
    """Tasks that wait until all of them have been sent, so that the sends are not counted."""

    def __init__(self, send: Callable[[], object]) -> None:
        self._send = send
        self._is_open = threading.Event()
        self._finished = threading.Semaphore(0)

    def task(self, value: str) -> None:
        self._is_open.wait()
        time.sleep(TASK_S)
        self._finished.release()

    def workload(self, name: str) -> Workload:
        drain = partial(asyncio.to_thread, self._drain)
        return Workload(name, drain, 1, TASKS, prepare=partial(asyncio.to_thread, self._fill))

    def _fill(self) -> None:
        self._is_open.clear()
        for _ in range(TASKS):
            self._send()

    def _drain(self) -> None:
        self._is_open.set()
        for _ in range(TASKS):
            self._finished.acquire()


async def worker(urls: Urls) -> AsyncIterator[Workload]:
    async def echo(value: str) -> str:
        return value

    async def send_and_wait() -> None:
        _expect(await with_result.result(await with_result.send(VALUE), wait=10), VALUE)

    backlog = _Backlog(lambda: task.send_blocking(VALUE))
    async with connect(urls["queue"]) as client:
        await client.queue("tasks").create()
        worker = Worker(client, queue="tasks")
        task = worker.task("task")(backlog.task)
        with_result = worker.task("echo", result_ttl=TTL_S)(echo)
        running = asyncio.create_task(worker.run())
        yield backlog.workload("worker-task")
        yield Workload("worker-result", send_and_wait, steps=100)
        yield _concurrent("worker-result", send_and_wait, steps=8)
        worker.stop()
        await running


async def models(urls: Urls) -> AsyncIterator[Workload]:
    from pydantic import BaseModel

    class Order(BaseModel):
        id: int
        customer: str
        note: str | None = None

    async def echo(order: Order) -> Order:
        return order

    async def send_and_wait() -> None:
        _expect(await task.result(await task.send(order), wait=10), order)

    order = Order(id=42, customer=VALUE)
    async with connect(urls["queue"]) as client:
        await client.queue("models").create()
        worker = Worker(client, queue="models")
        task = worker.task("echo", result_ttl=TTL_S)(echo)
        running = asyncio.create_task(worker.run())
        yield _concurrent("worker-model", send_and_wait, steps=8)
        worker.stop()
        await running


async def search(urls: Urls) -> AsyncIterator[Workload]:
    async def search_history() -> None:
        _expect([task async for task in queue.history(search="absent")], [])

    def list_history() -> None:
        _expect(len(list(blocking.queue("searched").history())), SEARCHED)

    async with connect(urls["queue"]) as client:
        queue = client.queue("searched")
        await queue.create(history=TTL_S)
        await queue.send_many({"task": "mail", "args": [number]} for number in range(SEARCHED))
        await queue.purge()
        yield Workload("search-task", search_history, 3, SEARCHED)
    with sync.connect(urls["queue"]) as blocking:
        yield Workload("history-blocking", _blocking(list_history), 1, SEARCHED)


async def dramatiq(urls: Urls) -> AsyncIterator[Workload]:
    from dramatiq import Worker, actor

    from dss.dramatiq import DssBroker

    broker = DssBroker(sync.connect(urls["queue"]))
    backlog = _Backlog(lambda: task.send(VALUE))
    unread = actor(backlog.task, broker=broker, actor_name="unread", queue_name="unread")
    task = actor(backlog.task, broker=broker, actor_name="task", queue_name="actors")
    yield Workload("dramatiq-send", _blocking(partial(unread.send, VALUE)))
    worker = Worker(broker, queues={"actors"})
    worker.start()
    yield backlog.workload("dramatiq-task")
    worker.stop()


async def celery(urls: Urls) -> AsyncIterator[Workload]:
    from celery import Celery
    from vine import promise

    import dss.celery  # noqa: F401 (registers the dss:// scheme)

    # Celery keeps pending acknowledgements in a set, whose order would depend on their addresses.
    numbers = itertools.count()
    promise.__hash__ = lambda self: vars(self).setdefault("number", next(numbers))
    app = Celery(broker=urls["queue"][0].replace("http://", "dss://"))
    backlog = _Backlog(lambda: task.delay(VALUE))

    @app.task(name="task")
    def task(value: str) -> None:
        backlog.task(value)

    # The default pool would run the tasks in other processes, which the scheduler cannot control.
    worker = app.WorkController(hostname="count@localhost", pool_cls="solo", concurrency=2)
    threading.Thread(target=worker.start, daemon=True).start()
    yield backlog.workload("celery-task")


GROUPS = {
    "locks": (locks,),
    "queues": (queues, search, blocking_queues),
    "cache": (cache, django),
    "tasks": (worker, dramatiq, celery),
    "models": (models,),
}
"""By suite, the generators of its workloads. Each runs its setup before it yields a workload."""
