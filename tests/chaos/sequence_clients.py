"""The clients of a fault sequence: probes of each service, and a light background workload."""

import asyncio
import contextlib
import itertools
import math
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

from chaos_history import MISSING
from sequence_cluster import PARTITIONS, SequenceCluster
from sequence_history import Histories, Hold
from sequence_rule import Required

from dss.client import Client, DssError, NoQuorum, Overloaded, Unavailable, connect
from dss.client.clock import clock_s
from dss.server.core.queues.receipts import parse_id
from dss.server.core.ring.ring import Ring
from simulation.linearize import Operation
from simulation.sequences.state import role_of

Step = Callable[[], Awaitable[object]]

LONG_LIVED, NEW, BACKLOG = "long-lived", "new", "backlog"
KEYS_PER_HOME = 2
INTERVAL_S = 0.3
RETRY_S = 0.2
LEASE_S = 3
DRAIN_S = 30
BURST_SIZES = [1_000_000] * 2 + [100] * 1_000
BURST_S = 2
"""After this long, the client of a burst abandons its open requests."""


@cache
def keys_by_home(*homes: str) -> dict[str, str]:
    """Return some keys of every home, each with its home."""
    ring, keys = Ring(homes), [f"key-{number}" for number in range(100)]
    own = {home: [key for key in keys if ring.home(key) == home] for home in homes}
    return {key: home for home in homes for key in own[home][:KEYS_PER_HOME]}


class Clients:
    """Records every operation in `histories`. Use all methods on one event loop."""

    def __init__(self, cluster: SequenceCluster) -> None:
        self.histories = Histories()
        self._cluster = cluster
        self._clients: dict[str, Client] = {}
        self._queues: dict[tuple[str, int], str] = {}
        """The name of a queue for each user and partition."""
        self._ids = (f"id-{number}" for number in itertools.count())
        self._workload: list[asyncio.Task[None]] = []
        self._closing: list[asyncio.Task[None]] = []
        self.threads = ThreadPoolExecutor()

    async def start(self) -> None:
        for user in (LONG_LIVED, BACKLOG):
            self._clients[user] = await connect(self._cluster.endpoints())
        failures = await _retry_all({"queues": self._create_queues}, time.monotonic() + DRAIN_S)
        assert not failures, failures
        steps = [partial(self._hold, user, "contended", INTERVAL_S) for user in self._clients]
        steps += [partial(self._use_cache_node, index) for index in range(3)]
        # Partition 0 gets no background traffic, so that faults also meet a quiescent group.
        steps += [partial(self._send, BACKLOG, number) for number in range(1, PARTITIONS)]
        self._workload = [asyncio.create_task(_repeat(step)) for step in steps]

    async def close(self) -> None:
        try:
            await self._stop_workload()
        finally:
            await asyncio.gather(*self._closing, *(one.aclose() for one in self._clients.values()))

    async def replace_new_client(self) -> None:
        if NEW in self._clients:
            self._closing.append(asyncio.create_task(self._clients[NEW].aclose()))
        self._clients[NEW] = await connect(self._cluster.endpoints())

    async def start_burst(self, node: str) -> None:
        self._closing.append(asyncio.create_task(self._burst(node)))

    async def _burst(self, node: str) -> None:
        """Send many requests of a node's service at once, from a client that starts at the node."""
        client = await connect(self._cluster.url(node))

        async def request(number: int, size: int) -> None:
            with contextlib.suppress(DssError):
                if role_of(node) == "queue":
                    await client.queue("burst").send(bytes(size))
                elif role_of(node) == "cache":
                    await client.cache.set(f"burst-{number}", random.randbytes(size))
                else:
                    async with client.lock(f"burst-{number}"):
                        pass

        with contextlib.suppress(TimeoutError):
            async with contextlib.aclosing(client), asyncio.timeout(BURST_S):
                await asyncio.gather(*itertools.starmap(request, enumerate(BURST_SIZES)))

    async def probe(self, required: Required, deadline_s: float) -> list[str]:
        """Describe each required operation that a client cannot complete by the deadline.

        Each attempt uses a new lock or message, so it never waits for an earlier attempt's lease.
        """
        steps: dict[str, Step] = {}
        for user in (LONG_LIVED, NEW):
            if required.locks:
                steps[f"locks, {user} client"] = partial(self._hold, user)
            for number in required.partitions:
                steps[f"partition {number}, {user} client"] = partial(self._deliver, user, number)
            for key, home in self._keys().items():
                if home in required.homes:
                    steps[f"{key} of {home}, {user} client"] = partial(self._use_key, user, key)
        return await _retry_all(steps, deadline_s)

    async def drain(self, required: Required) -> list[str]:
        """Stop the workload, and describe the queues that do not deliver a confirmed message."""

        async def receive_all(user: str, number: int) -> None:
            while self.histories.undelivered(self._queues[user, number]):
                await self._receive(user, number)

        await self._stop_workload()
        steps = {
            f"the confirmed messages of queue {name}": partial(receive_all, user, number)
            for (user, number), name in self._queues.items()
            if number in required.partitions
        }
        return await _retry_all(steps, time.monotonic() + DRAIN_S)

    async def _stop_workload(self) -> None:
        for task in self._workload:
            task.cancel()
        for task in self._workload:
            with contextlib.suppress(asyncio.CancelledError):
                await task

    async def _hold(self, user: str, lock: str = "", seconds: float = 0) -> None:
        lock, requested_s = lock or next(self._ids), clock_s()
        async with self._clients[user].lock(lock) as held:
            granted_s = clock_s()
            await asyncio.sleep(seconds)
            ended_s = min(clock_s(), held.safe_until)
            self.histories.holds.append(Hold(held.token, lock, requested_s, granted_s, ended_s))

    async def _create_queues(self) -> None:
        await self._clients[LONG_LIVED].queue("burst").create()
        for user, number in itertools.product((LONG_LIVED, NEW, BACKLOG), range(PARTITIONS)):
            while (user, number) not in self._queues:
                name, body = next(self._ids), next(self._ids)
                queue = self._clients[LONG_LIVED].queue(name)
                await queue.create(visibility=LEASE_S)
                partition, _ = parse_id(await queue.send(body))
                self.histories.sent[name].add(body)
                self._queues.setdefault((user, partition), name)

    async def _send(self, user: str, number: int) -> None:
        name, body = self._queues[user, number], next(self._ids)
        await self._clients[user].queue(name).send(body)
        self.histories.sent[name].add(body)

    async def _receive(self, user: str, number: int) -> bool:
        queue, began_s = self._clients[user].queue(self._queues[user, number]), time.monotonic()
        if messages := await queue.receive(100, wait=RETRY_S):
            self.histories.received_s |= {message.body: began_s for message in messages}
            await queue.ack(*messages)
            for message in messages:
                self.histories.acked_s.setdefault(message.body, time.monotonic())
        return bool(messages)

    async def _deliver(self, user: str, number: int) -> None:
        await self._send(user, number)
        if not await self._receive(user, number):
            raise Unavailable("the message was sent, but not delivered")

    def _keys(self) -> dict[str, str]:
        return keys_by_home(*self._cluster.names("cache"))

    async def _use_key(self, user: str, key: str) -> None:
        await self._read(user, key)  # The write would hide a lost value.
        await self._write(user, key)
        await self._read(user, key)

    async def _read(self, user: str, key: str) -> None:
        called_s = time.monotonic()
        what = ("GET", await self._clients[user].cache.get(key, MISSING))
        self.histories.cache.operations[key].append(Operation(called_s, time.monotonic(), what))

    async def _write(self, user: str, key: str) -> None:
        operations, value = self.histories.cache.operations[key], next(self._ids)
        pending = Operation(time.monotonic(), math.inf, ("PUT", value))
        operations.append(pending)
        try:
            await self._clients[user].cache.set(key, value)
        except NoQuorum, Overloaded, Unavailable:  # These promise that the write had no effect.
            operations.remove(pending)
            raise
        operations.remove(pending)
        operations.append(Operation(pending.called, time.monotonic(), pending.what))

    async def _use_cache_node(self, index: int) -> None:
        """Use HTTP, because the SDK would leave the faulty node, which may have stale copies."""
        urls = self._cluster.urls("cache")
        url, key = random.choice(urls[index::3] or urls), random.choice(list(self._keys()))
        method = random.choice(("GET", "GET", "PUT"))
        await asyncio.wrap_future(self.threads.submit(self.histories.cache.send, url, method, key))


async def _repeat(step: Step) -> None:
    # A failed release of a lock can replace the CancelledError.
    while not asyncio.current_task().cancelling():
        await asyncio.sleep(random.uniform(0, 2 * INTERVAL_S))
        with contextlib.suppress(DssError):
            await step()


async def _retry_all(steps: Mapping[str, Step], deadline_s: float) -> list[str]:
    """Retry the steps concurrently. Describe those that have not succeeded by the deadline."""
    errors = dict.fromkeys(steps, "timed out")

    async def retry(title: str) -> None:
        while title in errors and time.monotonic() < deadline_s:
            try:
                await asyncio.wait_for(steps[title](), deadline_s - time.monotonic())
                del errors[title]
            except TimeoutError:
                return
            except DssError as error:
                errors[title] = f"{type(error).__name__}: {error}"
                await asyncio.sleep(RETRY_S)

    await asyncio.gather(*map(retry, steps))
    return [f"{title}: {error}" for title, error in errors.items()]
