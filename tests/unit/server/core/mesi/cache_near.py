"""Simulated clients with near caches, for cache_world.py.

The clients run the SDK's real near cache (an in-process cache) against the real server logic in
core/mesi/near.py. Each client has its own drifting clock and one connection to a random node.
Messages are delayed but stay in order. Connections break, and a client may notice that late.
Clients also pause. On resuming, they read their near cache before they handle pending messages.

After every step, no near cache may be able to return a stale value.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from dss.client.cache.near_copies import NearCopies
from dss.server.core.mesi import effects as fx

if TYPE_CHECKING:
    from cache_world import SimNode, World

NEAR_MS = 133
"""The length of a client's lease, which is a third of the nodes' lease."""
COUNT = 3


class NearReader:
    """One simulated client with a near cache."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rate = 1 + world.random.uniform(-0.0005, 0.0005)
        self.offset = world.random.randrange(10**6)
        self.paused_until = 0
        self.copies = NearCopies(world.random.choice([1_300, 100_000]), self.clock)
        self.delay_max = world.random.choice([1, 5, 40])
        self.streams = 0
        self.hits = 0
        self.renewing = False
        self.connect()

    def clock(self) -> float:
        return self.offset + self.world.now * self.rate / 1_000

    # --- the stream -------------------------------------------------------------------------

    def connect(self) -> None:
        world = self.world
        self.streams += 1
        world.near_streams += 1
        self.ref = world.near_streams
        self.node: SimNode = world.random.choice(list(world.nodes.values()))
        self.boots = self.node.boots if self.node.core is not None else -1
        self.last = [0, 0]
        self.woken = 0
        self.connected = True
        world.near_refs[self.ref] = self

    def transmit(self, direction: int, arrive: Callable[[], None]) -> None:
        """Simulate one message between client and node, and call `arrive` when it is delivered.

        `direction` is 0 towards the node and 1 towards the client. Messages are delayed but stay in
        order, and are lost if the connection breaks.
        """
        world, stream = self.world, self.streams
        when = self.last[direction] = max(
            self.last[direction], world.now + world.random.randint(0, self.delay_max)
        )

        def deliver() -> None:
            if self.streams != stream or self.node.boots != self.boots or self.node.core is None:
                return
            if not self.connected:
                return
            paused_until = (self.node, self)[direction].paused_until
            if world.now < paused_until:
                world.at(paused_until, deliver)
            else:
                arrive()

        world.at(when, deliver)

    def resume_later(self, on_response: Callable[[], None]) -> None:
        """Run `on_response` after a short delay, like an asyncio task that is woken by a response.

        An invalidation that arrives after the response may therefore be handled before
        `on_response` runs.
        """
        stream = self.streams
        self.woken = max(self.woken, self.world.now + self.world.random.choice([0, 0, 1]))
        self.world.at(self.woken, lambda: on_response() if self.streams == stream else None)

    def break_stream(self) -> None:
        """Break the client's connection to its node. The client reconnects after a delay."""
        self.connected = False
        stream = self.streams

        def on_client() -> None:
            if self.streams != stream:
                return
            if self.world.now < self.paused_until:
                self.world.at(self.paused_until, on_client)
                return
            self.copies.clear()
            self.renewing = False
            self.connect()

        self.world.after(self.world.random.choice([0, 20, 1_000]), on_client)

    # --- the client's actions ---------------------------------------------------------------

    def pause(self) -> None:
        self.paused_until = self.world.now + self.world.random.randint(1, 700)
        self.world.at(self.paused_until, self.check_copies)

    def check_copies(self) -> None:
        """Assert that this client's near cache would not return a stale value for any key."""
        world = self.world
        if world.now < self.paused_until:
            return
        for key in world.keys if len(self.copies) else ():
            copy = self.copies.find(key)
            if copy is None:
                continue
            assert world.may_be_read(key, copy.version, copy.data), (
                f"{world.now}: a client reads version {copy.version} of {key!r}, and the last "
                f"write was {world.memory.newest[key]}"
            )
            if not world.forgetful:
                served = not world.has_failover_home(key)
                assert served, f"{world.now}: a client reads {key!r} while a successor serves it"

    def operate(self) -> None:
        """Read a random key from the near cache, or request it from the node on a miss."""
        from cache_world import Operation

        world = self.world
        if world.now < self.paused_until:
            return
        if self.node.core is None or self.node.boots != self.boots:
            if self.connected:
                self.break_stream()
            return
        if not self.copies.lease_is_valid:
            self.renew()
        key = world.random.choice(["a", "b", "n"])
        copy = self.copies.find(key)
        if copy is not None:
            self.hits += 1
            world.history.append(
                Operation(key, "get", start=world.now, end=world.now, status=200, value=copy.data)
            )
            return
        if not self.copies.is_reading(key):
            number, sent_s = self.copies.start_read(key), self.clock()
            self.transmit(0, lambda: self.on_read(key, number, sent_s))

    def renew(self) -> None:
        if self.renewing:
            return
        self.renewing = True
        renewal, ref = self.copies.renewal(), self.ref

        def arrived() -> None:
            core = self.node.core
            assert core is not None
            args = renewal.args
            length_ms = core.near.renew(
                ref, self.node.clock(), fresh="fresh" in args, gone=args.get("gone", ())
            )
            self.transmit(1, lambda: self.resume_later(lambda: on_response(length_ms)))
            self.node.step([])

        def on_response(length_ms: int) -> None:
            self.renewing = False
            if self.copies.renewed(renewal, length_ms):
                self.world.after(length_ms // 3 or 20, self.renew_again)

        self.transmit(0, arrived)

    def renew_again(self) -> None:
        if self.world.now < self.paused_until:
            self.world.at(self.paused_until, self.renew_again)
        elif self.node.boots == self.boots and self.copies.lease_is_valid:
            self.renew()

    # --- the node's side --------------------------------------------------------------------

    def on_read(self, key: str, number: int, sent_s: float) -> None:
        core = self.node.core
        assert core is not None
        line = core.agent.lookup(key, self.node.clock())
        body: dict[str, Any] = {}
        if line is None:
            self.world.request_count += 1
            ref = -self.world.request_count
            self.node.callbacks[ref] = lambda result: None
            self.node.feed(fx.Read(ref, key))
        elif core.near.grant(self.ref, line, self.node.clock()):
            body = {"value": line.value, "version": line.version, "content_type": "", "near": True}
        came = partial(self.copies.finish_read, key, number, sent_s, body)
        self.transmit(1, lambda: self.resume_later(came))

    def on_invalidation(self, effect: fx.InvalidateNearCopy) -> None:
        def arrived() -> None:
            core = self.node.core
            assert core is not None
            core.near.dropped(self.ref, effect.number)
            self.node.step([])

        def on_client() -> None:
            self.copies.drop(effect.key)
            self.transmit(0, arrived)

        self.transmit(1, on_client)


def simulate_near_caches(
    seed: int, faults: float = 0.006, stops: float = 0.0, *, takeover_enabled: bool = False
) -> World:
    """Run a read-heavy simulation with near caches, let it settle, and return the world.

    Args:
        faults: the probability of a fault at each step.
        stops: the probability of a graceful shutdown at each step.
        takeover_enabled: if True, nodes take over from failed peers.
    """
    from cache_world import World

    world = World(seed, near=True, takeover_enabled=takeover_enabled)
    chance = world.random.random
    world.run_until(world.now + 500)
    for _ in range(1_000):
        reader = world.random.choice(world.readers)
        if chance() < 0.07:
            world.operate(world.random.choice(list(world.nodes.values())))
        elif chance() < faults:
            world.random.choice([world.disturb, reader.break_stream, reader.pause])()
        elif chance() < stops:
            world.stop_one()
        else:
            reader.operate()
        world.run_until(world.now + world.random.choice([0, 1, 3, 10]))
    world.memory_faults = 0
    world.run_until(world.now + 12_000)
    return world
