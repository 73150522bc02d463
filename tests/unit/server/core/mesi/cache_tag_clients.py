"""Tests the cache's tag-based invalidation on the simulated cluster of cache_world.py.

Invalidating a tag invalidates every value that was stored with that tag. The production code
(services/cache/) is written for asyncio, so it runs on an event loop that the simulated world
drives. A seed therefore determines the whole run.

The property under test: once a tag's invalidation has returned, no new read returns a value that
was tagged before the invalidation started. A value counts as tagged from the earliest of these
events: its write returns, a client reads it, or a client is granted the lease to load it.

There is one exception. If the backing store is restored from an older copy and the cache nodes
cannot detect that, the invalidations made since that copy are undone.
"""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from cache_simulation import judge, settle
from cache_world import SimNode, World

from dss.base.errors import DssError
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, TAG_KEY_PREFIX, TAGS
from dss.server.services.cache import load_leases, operations, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService

TAG_NAMES = ("red", "green")
TAGGED_KEYS = ("x", "y", "z")
RECOVERY_ATTEMPTS = 3
ID_STEP = 1_000
"""Each stored value is its unique id times this, so an incremented value still reveals its id."""


class SimLoop(asyncio.AbstractEventLoop):
    """A minimal asyncio event loop that runs tasks and futures in the simulation's time."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.tasks: list[asyncio.Task[Any]] = []

    def call_soon(
        self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> None:
        self._world.after(0, partial(callback, *args))

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        self.tasks.append(asyncio.Task(coro, loop=self))
        return self.tasks[-1]

    def time(self) -> float:
        return self._world.now / 1000

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Ignore unretrieved exceptions: `simulate_tags` inspects every task itself."""


class SimService(CacheService):
    """The production `CacheService`, connected to a simulated cache node instead of a real one.

    Once that node crashes, this instance's requests never complete, even after a restart.
    """

    def __init__(self, node: SimNode, loop: SimLoop) -> None:
        assert node.core is not None
        self._sim_node, self.core = node, node.core
        self._agent, self._clock_ms, self._loop = node.core.agent, node.clock, loop

    def _new_request(self) -> tuple[int, asyncio.Future[CacheResult]]:
        node, future = self._sim_node, self._loop.create_future()
        node.world.request_count += 1
        ref = -node.world.request_count
        if node.core is self.core:
            node.callbacks[ref] = lambda outcome: future.done() or future.set_result(outcome)
        return ref, future

    def _enqueue(self, event: Any) -> None:
        node = self._sim_node
        self._loop.call_soon(lambda: node.core is self.core and node.feed(event))


class TagWorld(World):
    """A simulated cache cluster with extra keys for tag tests, each assigned to a random node."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, takeover_enabled=seed % 2 == 0)
        for key in (*TAGGED_KEYS, *(TAG_KEY_PREFIX + tag for tag in TAG_NAMES)):
            self.keys.append(key)
            self._homes[key] = self.random.choice(self.names)


@dataclass
class TaggedItem:
    """A key, value and tags to write to the cache. Implements `operations.Item`."""

    key: str
    value: bytes
    tags: list[str]
    content_type: str = "text/plain"
    ttl_ms: int | None = None


class TagClients:
    """Clients that store, load, read and invalidate tagged values, and check every read.

    Events are ordered by a logical clock, because many of them share a simulated millisecond.
    """

    def __init__(self, world: World, loop: SimLoop) -> None:
        self._world = world
        self._loop = loop
        self._random = world.random
        self._logical_time = 0
        self._tags_of: dict[int, list[str]] = {0: []}
        """The tags of each value, by id. Id 0 is a counter that an increment created."""
        self._tagged_at: dict[int, int] = {}
        """By value id: the earliest time at which the value is known to have had its tags."""
        self._invalidated_at = dict.fromkeys(TAG_NAMES, 0)
        """By tag: the start time of the latest invalidation that has returned."""
        self.counts: Counter[str] = Counter()

    def start_random_operation(self, node: SimNode) -> None:
        if node.takes_requests():
            writes = [self.put, self.put, self.put_many, self.increment, self.touch]
            reads = [self.get, self.get, self.get, self.get_many, self.load, self.load]
            operation = self._random.choice([*writes, *reads, self.invalidate])
            self._loop.create_task(operation(SimService(node, self._loop)))

    async def put(self, service: SimService) -> None:
        item = self._new_item()
        exists = (ANY_VERSION,)
        conditions = self._random.choice(
            [(None, None), (None, None), (exists, None), (None, exists)]
        )
        if (await operations.put(service, item, *conditions)).status < 400:
            self._record_tagged(item.value)

    async def put_many(self, service: SimService) -> None:
        items = [self._new_item(), self._new_item()]
        for item, outcome in zip(items, await operations.put_many(service, items), strict=True):
            if outcome.status < 400:
                self._record_tagged(item.value)

    async def load(self, service: SimService) -> None:
        """Read a key, and request a load lease (the right to fill the key) on a miss.

        If the lease is granted, store a value after a delay, through a random node.
        """
        item, cutoffs = self._new_item(), dict(self._invalidated_at)
        outcome, token = await load_leases.get_or_acquire(
            service, item.key, load_ms=1_000, wait_ms=200, tag_names=item.tags
        )
        self._check_read(outcome, cutoffs)
        if not token:
            return
        self._record_tagged(item.value)
        await self._sleep(self._random.randint(0, 300))
        node = self._random.choice(list(self._world.nodes.values()))
        if node.takes_requests():
            untagged = TaggedItem(item.key, item.value, [])  # the token supplies the tags
            stored = await operations.put(SimService(node, self._loop), untagged, lease_token=token)
            self.counts["loads stored"] += stored.status < 400

    async def invalidate(self, service: SimService) -> None:
        tag, started_at = self._random.choice(TAG_NAMES), self._tick()
        await tags.invalidate(service, [tag])
        self._invalidated_at[tag] = max(self._invalidated_at[tag], started_at)
        self.counts["invalidations"] += 1

    async def get(self, service: SimService) -> None:
        """Read a key, and check that none of the value's tags had been invalidated.

        Like a real WebSocket read, this tries the node's local cache before asking other nodes.
        """
        cutoffs = dict(self._invalidated_at)
        read = operations.start_read(service, self._random.choice(TAGGED_KEYS))
        local = tags.verify_locally(service, read) if isinstance(read, CacheResult) else None
        self.counts["local reads"] += local is not None
        self._check_read(local or await operations.finish_read(service, read), cutoffs)

    async def get_many(self, service: SimService) -> None:
        cutoffs = dict(self._invalidated_at)
        reads = [operations.start_read(service, key) for key in TAGGED_KEYS]
        for outcome in await operations.finish_reads(service, reads):
            self._check_read(outcome, cutoffs)

    async def increment(self, service: SimService) -> None:
        """Increment a random key. Sometimes, also increment it through every node concurrently."""
        key = self._random.choice(TAGGED_KEYS)
        if self._random.random() < 0.3:
            for node in self._world.nodes.values():
                if node.takes_requests():
                    self._loop.create_task(self._increment(SimService(node, self._loop), key))
        await self._increment(service, key)

    async def _increment(self, service: SimService, key: str) -> None:
        """Increment `key`, and check that the result does not build on an invalidated value."""
        cutoffs = dict(self._invalidated_at)
        outcome = await operations.increment(service, key, 1)
        if outcome.status < 400:
            self._check_value(outcome.value, cutoffs)

    async def touch(self, service: SimService) -> None:
        """Reset a random key's TTL. This must not revive a value whose tag was invalidated."""
        await operations.touch(service, self._random.choice(TAGGED_KEYS), None)

    async def check_recovery(self, service: SimService) -> None:
        """Check that storing, reading and invalidating all work once the faults have ended.

        The check is retried, because a node may still consider a recovered peer unresponsive until
        it next probes that peer.
        """
        for _ in range(RECOVERY_ATTEMPTS - 1):
            with suppress(DssError):
                return await self._store_read_invalidate(service)
            await self._sleep(1_000)
        return await self._store_read_invalidate(service)

    async def _store_read_invalidate(self, service: SimService) -> None:
        item = TaggedItem(TAGGED_KEYS[0], b"0", list(TAG_NAMES))
        require_success(await operations.put(service, item))
        before = await operations.finish_read(service, service.read(item.key))
        assert require_success(before).value == item.value
        await tags.invalidate(service, TAG_NAMES[:1])
        assert await operations.finish_read(service, service.read(item.key)) is tags.INVALIDATED

    async def _sleep(self, duration_ms: int) -> None:
        timer = self._loop.create_future()
        self._world.after(duration_ms, lambda: timer.done() or timer.set_result(None))
        await timer

    def _new_item(self) -> TaggedItem:
        value_id = len(self._tags_of)
        names = self._tags_of[value_id] = self._random.sample(TAG_NAMES, self._random.randint(1, 2))
        return TaggedItem(self._random.choice(TAGGED_KEYS), b"%d" % (value_id * ID_STEP), names)

    def _tick(self) -> int:
        self._logical_time += 1
        return self._logical_time

    def _record_tagged(self, value: bytes) -> int:
        return self._tagged_at.setdefault(int(value) // ID_STEP, self._tick())

    def _check_read(self, outcome: CacheResult, cutoffs: dict[str, int]) -> None:
        self.counts["invalidated values hidden"] += outcome is tags.INVALIDATED
        if outcome.status < 400:
            assert TAGS not in outcome.content_type, "a client saw the stored generations"
            self._check_value(outcome.value, cutoffs)

    def _check_value(self, value: bytes, cutoffs: dict[str, int]) -> None:
        """Assert that a read did not return a value that one of its tags had invalidated.

        `cutoffs` maps each tag to the start time of its latest invalidation. Only invalidations
        that finished before the read began are included.
        """
        tagged_at = self._record_tagged(value)
        for tag in self._tags_of[int(value) // ID_STEP]:
            rolled_back = (TAG_KEY_PREFIX + tag, b"") in self._world.brought_back
            assert tagged_at > cutoffs[tag] or rolled_back, (
                f"read {value!r} after its tag {tag!r} was invalidated"
            )
            self.counts["reads checked"] += not rolled_back and cutoffs[tag] > 0


def simulate_tags(seed: int) -> Counter[str]:
    """Simulate cache clients that use tags under faults, then check that the cluster recovers.

    Return how often each kind of event, such as a failed operation, occurred.
    """
    world = TagWorld(seed)
    loop = SimLoop(world)
    clients = TagClients(world, loop)
    asyncio._set_running_loop(loop)
    try:
        _run_with_faults(world, clients, lossy=seed % 3 == 0)
        world.delay_max = 3  # a round trip longer than a lease makes a live home seem silent
        settle(world)
        recovery = loop.create_task(
            clients.check_recovery(SimService(world.nodes["cache-1"], loop))
        )
        deadline = world.now + 10_000
        while not recovery.done() and world.now < deadline:
            world.run_until(world.now + 100)
        for task in loop.tasks:
            error = task.exception() if task.done() else None
            if error is not None and not isinstance(error, DssError):
                raise error
            clients.counts["failed operations"] += error is not None
        recovery.result()
        judge(world)
    finally:
        for task in loop.tasks:  # operations on crashed nodes never finish
            task.cancel()
        world.run_until(world.now)
        asyncio._set_running_loop(None)
    return clients.counts


def _run_with_faults(world: World, clients: TagClients, *, lossy: bool) -> None:
    """Run random operations and faults. If `lossy`, the backing store also loses data."""
    chance, choice = world.random.random, world.random.choice
    nodes = list(world.nodes.values())
    world.run_until(world.now + 500)
    for _ in range(150):
        clients.start_random_operation(choice(nodes))
        if chance() < 0.03:
            world.disturb()
        if chance() < 0.005:
            world.stop_one()
        if lossy and chance() < 0.1:
            world.copies.append(world.memory.copy())
        if lossy and chance() < 0.02:
            world.forget()
        world.run_until(world.now + choice([0, 1, 3, 10, 40, 150]))
