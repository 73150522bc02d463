"""Clients of the simulated world (cache_world.py) who keep the rows of a database in the cache.

The database is one row that only grows, here kept at one key. Whoever changes it deletes the key
afterwards. Whoever wants it reads through a claim, as `get_or_load` does: loads the row some time
after it got the claim, and stores it later still, if at all, through any node. Some take too long,
some give the claim back, some just go away. Values are stored with an end that is far away, so that
claims are also given for values that are there.

They also count, several at once at one node.

Rules: what is read is no older than the row was when its last acknowledged delete began. A claim
stores once at most. Each count hears a number of its
own, above all that were heard before it began; the last one is how often was counted. Once
main memory has forgotten, counting may begin anew.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dss.core.mesi import effects as fx
from dss.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT

if TYPE_CHECKING:
    from cache_world import SimNode, World

ROW = "row"
COUNTER = "counter"
FAR_MS = 600_000


class Loaders:
    """All clients of one row."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.row = 1
        self.oldest = 1
        """What anybody may still read: a delete after the last change has been acknowledged."""
        self.claims: list[int] = []
        """As clients got them."""
        self.stored: set[int] = set()
        self.loads = 0
        self.refused = 0
        self.counts = 0
        self.unknown = 0
        """Counts that may or may not have happened."""
        self.heard: set[int] = set()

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
        newest = max(self.heard, default=0)
        self.unknown += 1  # until it is answered, if it ever is
        self.counts += 1
        if_match = (ANY_VERSION,) if self.counts // 16 % 2 else None  # as `create: false` does

        def done(answer: fx.Answer) -> None:
            assert answer.status in (200, 201, 412, 429, 503, 504), answer
            assert answer.status != 412 or (if_match and (not newest or self.world.forgetful))
            self.unknown -= answer.status != 504
            if answer.status in (200, 201):
                number = int(answer.value)
                assert number <= self.counts, (number, self.counts)
                if not self.world.forgetful:
                    assert number not in self.heard, f"{number} counted twice"
                    assert newest < number, (newest, number)
                self.heard.add(number)

        node.ask(lambda ref: fx.Write(ref, COUNTER, INCR, delta=1, if_match=if_match), done)

    def judge(self) -> None:
        """When all is quiet."""
        if self.world.forgetful:
            return
        found = self.world.memory.value(COUNTER)
        least = len(self.heard)
        assert least <= int(found or b"0") <= least + self.unknown, (least, found, self.unknown)

    def change(self, node: SimNode) -> None:
        self.row += 1
        row = self.row

        def done(answer: fx.Answer) -> None:
            assert answer.status in (204, 404, 429, 503, 504), answer
            if answer.status in (204, 404):
                self.oldest = max(self.oldest, row)

        node.ask(lambda ref: fx.Write(ref, ROW, DELETE), done)

    def get_or_load(self, node: SimNode) -> None:
        random, oldest = self.world.random, self.oldest
        load_ms, wait_ms = random.choice([100, 400]), random.choice([0, 50, 2_000])
        stale_ms = random.choice([0, FAR_MS])

        def read(value: bytes) -> None:
            fits = int(value) >= oldest or (ROW, value) in self.world.brought_back
            assert fits, f"row {value!r} read after {oldest} was acknowledged"

        def done(answer: fx.Answer) -> None:
            assert answer.status in (200, 404, 429, 503), answer
            if answer.status == 200:
                read(answer.value)
            if answer.claim:
                assert answer.claim not in self.claims, "a claim was given twice"
                self.claims.append(answer.claim)
                self.load(answer.claim)

        assert node.core is not None
        line = node.core.agent.lookup(ROW, node.clock())
        if line is not None and not stale_ms:
            read(line.value)
            return
        node.ask(lambda ref: fx.ReadOrLoad(ref, ROW, load_ms, wait_ms, stale_ms), done)

    def load(self, claim: int) -> None:
        """Some time after the claim was given."""
        self.loads += 1
        world, random = self.world, self.world.random
        fate = random.random()
        if fate < 0.1:
            return  # the client is gone

        def give_back() -> None:
            self.anybody(lambda node: node.feed(fx.GiveBack(ROW, claim, failed=fate < 0.15)))

        def load() -> None:
            value = b"%d" % self.row
            world.after(
                random.choice([0, 20, 20, 500]),
                lambda: self.anybody(lambda node: self.store(node, claim, value)),
            )

        world.after(random.randint(0, 100), give_back if fate < 0.25 else load)

    def anybody(self, action: Any) -> None:
        """At any node that runs."""
        nodes = [node for node in self.world.nodes.values() if node.takes_requests()]
        if nodes:
            action(self.world.random.choice(nodes))

    def store(self, node: SimNode, claim: int, value: bytes) -> None:
        def done(answer: fx.Answer) -> None:
            assert answer.status in (200, 201, 412, 429, 503, 504), answer
            if answer.status in (200, 201):
                assert claim not in self.stored, f"{claim} stored twice"
                self.stored.add(claim)
            self.refused += answer.status == 412

        node.ask(lambda ref: fx.Write(ref, ROW, PUT, value, "", FAR_MS, claim=claim), done)
