"""Simulated clients (for cache_world.py) that cache a database row and increment a counter.

The row is a number that only grows, cached under one key. A writer changes the row and then deletes
the key. A reader works like `get_or_load`: it gets a load lease (the right to fill the key), reads
the row after a delay, and caches it after another delay, through any node. Some readers are too
slow, some release the lease, and some crash. Values have a long TTL, so that leases are also
granted to refresh existing values.

The checks are:

* Once a delete is acknowledged, no new read returns a row that was outdated when the delete began.
* Each load lease stores at most one value.
* Each increment returns a unique number, above all those returned before it began. The final value
  equals the number of increments. After a data loss, the counter may start again.
"""

from typing import TYPE_CHECKING, Any

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT

if TYPE_CHECKING:
    from cache_world import SimNode, World

ROW = "row"
COUNTER = "counter"
FAR_MS = 600_000


class Loaders:
    """Simulated clients that test read-through caching of a database row, and atomic increments."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.row = 1
        self.oldest = 1
        """The oldest row value that a read may still return, given the acknowledged deletes."""
        self.lease_tokens: list[int] = []
        """The load lease tokens that clients have received, in order."""
        self.stored: set[int] = set()
        self.loads = 0
        self.refused = 0
        self.counts = 0
        self.unknown = 0
        """The number of increments whose outcome is unknown."""
        self.sums_seen: set[int] = set()

    def operate(self, node: SimNode) -> None:
        chance = self.world.random.random()
        if chance < 0.2:
            self.change(node)
        elif chance < 0.4:
            for _ in range(self.world.random.randint(1, 8)):
                self.count(node)
        else:
            self.get_or_load(node)

    def count(self, node: SimNode) -> None:
        newest = max(self.sums_seen, default=0)
        self.unknown += 1  # unknown until its result arrives
        self.counts += 1
        # like `create: false` in the API
        if_match = (ANY_VERSION,) if self.counts // 16 % 2 else None

        def done(result: fx.CacheResult) -> None:
            assert result.status in (200, 201, 412, 429, 503, 504), result
            assert result.status != 412 or (if_match and (not newest or self.world.forgetful))
            self.unknown -= result.status != 504
            if result.status in (200, 201):
                number = int(result.value)
                assert number <= self.counts, (number, self.counts)
                if not self.world.forgetful:
                    assert number not in self.sums_seen, f"{number} counted twice"
                    assert newest < number, (newest, number)
                self.sums_seen.add(number)

        node.request(lambda ref: fx.Write(ref, COUNTER, INCR, delta=1, if_match=if_match), done)

    def judge(self) -> None:
        """After the run, assert that the cached counter matches the clients' increments."""
        if self.world.forgetful:
            return
        found = self.world.memory.value(COUNTER)
        least = len(self.sums_seen)
        assert least <= int(found or b"0") <= least + self.unknown, (least, found, self.unknown)

    def change(self, node: SimNode) -> None:
        self.row += 1
        row = self.row

        def done(result: fx.CacheResult) -> None:
            assert result.status in (204, 404, 429, 503, 504), result
            if result.status in (204, 404):
                self.oldest = max(self.oldest, row)

        node.request(lambda ref: fx.Write(ref, ROW, DELETE), done)

    def get_or_load(self, node: SimNode) -> None:
        random, oldest = self.world.random, self.oldest
        load_ms, wait_ms = random.choice([100, 400]), random.choice([0, 50, 2_000])
        stale_ms = random.choice([0, FAR_MS])

        def read(value: bytes) -> None:
            fits = int(value) >= oldest or (ROW, value) in self.world.brought_back
            assert fits, f"row {value!r} read after {oldest} was acknowledged"

        def done(result: fx.CacheResult) -> None:
            assert result.status in (200, 404, 429, 503), result
            if result.status == 200:
                read(result.value)
            if result.claim:
                assert result.claim not in self.lease_tokens, "a load lease token was granted twice"
                self.lease_tokens.append(result.claim)
                self.load(result.claim)

        assert node.core is not None
        line = node.core.agent.lookup(ROW, node.clock())
        if line is not None and not stale_ms:
            read(line.value)
            return
        node.request(lambda ref: fx.ReadOrLoad(ref, ROW, load_ms, wait_ms, stale_ms), done)

    def load(self, claim: int) -> None:
        """Simulate a client that missed the cache and was granted load lease `claim` to fill it.

        After a random delay, the client usually caches the database row. Sometimes it releases the
        lease instead, or crashes.
        """
        self.loads += 1
        world, random = self.world, self.world.random
        fate = random.random()
        if fate < 0.1:
            return  # the client has disappeared

        def release() -> None:
            self.at_random_node(
                lambda node: node.feed(fx.ReleaseLoadLease(ROW, claim, failed=fate < 0.15))
            )

        def load() -> None:
            value = b"%d" % self.row
            world.after(
                random.choice([0, 20, 20, 500]),
                lambda: self.at_random_node(lambda node: self.store(node, claim, value)),
            )

        world.after(random.randint(0, 100), release if fate < 0.25 else load)

    def at_random_node(self, action: Any) -> None:
        """Run `action` at a random node that accepts requests, if there is one."""
        nodes = [node for node in self.world.nodes.values() if node.takes_requests()]
        if nodes:
            action(self.world.random.choice(nodes))

    def store(self, node: SimNode, claim: int, value: bytes) -> None:
        def done(result: fx.CacheResult) -> None:
            assert result.status in (200, 201, 412, 429, 503, 504), result
            if result.status in (200, 201):
                assert claim not in self.stored, f"{claim} stored twice"
                self.stored.add(claim)
            self.refused += result.status == 412

        node.request(lambda ref: fx.Write(ref, ROW, PUT, value, "", FAR_MS, claim=claim), done)
