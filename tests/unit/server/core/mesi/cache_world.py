"""A seeded simulation of cache nodes: real coherence logic and real SQL, with injected faults.

The backing store is `dss.server.backing_store.sqlite.tables` on an in-memory SQLite database. The
faults are:

* Messages are delayed, reordered and duplicated. Links break, losing what is in flight, and heal.
* Nodes pause, crash and restart. Their clocks run at different rates within the drift bound.
* Nodes shut down gracefully and return. Another node, the successor, serves their keys meanwhile,
  unless some node runs an old release without failover. The store may apply the successor's request
  to take over those keys after the request timed out.
* The store is slow, refuses operations, or leaves a write's outcome unknown and applies it late or
  never.
* The store loses everything, some hash slots' records or some values, or reverts to a snapshot.

Optional clients cache a database row (cache_loaders.py) or keep near caches (cache_near.py).

These invariants are checked after every step:

* A key has either one exclusive copy or only shared copies.
* A key that has failed over to a successor node has no cached copies.
* Every readable copy has the store's version. After a data loss, the copies need only agree.

After a data loss, a read may miss, and a rollback may restore an evicted value. Even so, a read
never returns an overwritten value, and no version is used twice. The exception is a rollback that
the key's home node (its owner) never notices, because that node exits first or is being replaced.
The restored value then counts as current.
"""

import heapq
import random
import sqlite3
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from cache_loaders import COUNTER, FAR_MS, ROW, Loaders
from cache_near import COUNT, NEAR_MS, NearReader
from msgspec.structs import astuple, replace

from dss.server.backing_store import batching
from dss.server.backing_store.ledger import Ledger, Stamp
from dss.server.backing_store.ports import Stored
from dss.server.backing_store.sqlite import tables
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.agent import CACHE_LINE_OVERHEAD_BYTES
from dss.server.core.mesi.handover import Stage
from dss.server.core.mesi.messages import (
    ANY_VERSION,
    DELETE,
    INCR,
    PUT,
    Record,
)
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.owners import SlotOwner
from dss.server.core.mesi.states import Phase, State

LEASE_MS = 400
INFINITY = 1 << 60


@dataclass
class Operation:
    """One client operation in the history that the linearizability checker examines."""

    key: str
    kind: str
    arg: bytes = b""
    expected: bytes | None = None
    start: int = 0
    end: int = INFINITY
    status: int = 0
    value: bytes = b""
    maybe: bool = False
    """True if the outcome is unknown: it took effect at some time after `start`, or never."""


Rows = dict[str, list[tuple[Any, ...]]]


class SimMemory:
    """The cache's simulated backing store: an in-memory SQLite database that can lose data.

    It runs the same SQL statements as the real backing store.
    """

    TABLES = ("slots", "floors", "lines")

    def __init__(self) -> None:
        self.database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.database.close)
        tables.prepare(self.database, "sim")
        self.newest: dict[str, int] = {}
        """The version of each key's last write or delete."""
        self.acknowledged: dict[str, int] = {}
        """Like `newest`, but without the writes that were applied after they had timed out."""

    def version(self, key: str) -> int:
        row = self.database.execute("SELECT version FROM lines WHERE key=?", (key,)).fetchone()
        return row[0] if row else 0

    def value(self, key: str) -> bytes | None:
        row = self.database.execute("SELECT value FROM lines WHERE key=?", (key,)).fetchone()
        return row[0] if row else None

    def apply(self, ledger: Ledger | None, stamp: Stamp, effect: Any) -> Any:
        """Execute a node's read or write in the backing store, and return the result event.

        `ledger` is the calling node's record of its acknowledged writes, and a successful write is
        added to it. Pass None if the request has already timed out at that node.
        """
        key, txn, database = effect.key, effect.txn, self.database
        if isinstance(effect, fx.ReadStore):
            status, _, found = tables.read(database, stamp, key)
            if status == batching.DATA_LOST:
                status, _, found = tables.fence(database, stamp, key, 0)
        elif isinstance(effect, fx.FenceStore):
            status, _, found = tables.fence(database, stamp, key, effect.version)
        elif isinstance(effect, fx.DeleteStore):
            status, _, found = tables.delete(database, stamp, key, effect.version)
        else:
            stored = Stored(effect.value, effect.version, effect.content_type, effect.expires_ms)
            status, _, found = tables.write(database, stamp, key, stored)
        if status != batching.OK:
            lost = status == batching.NOT_OWNER
            return fx.StoreFailed(key, txn, False, "another owner" if lost else "overtaken", lost)
        if ledger is not None and not isinstance(effect, fx.ReadStore):
            ledger.acknowledge(effect.slot, effect.version)
        if isinstance(effect, fx.ReadStore | fx.FenceStore):
            return fx.StoreRead(key, txn, Record(*astuple(found)) if found else None)
        self.newest[key] = effect.version
        if ledger is not None:
            self.acknowledged[key] = effect.version
        return fx.StoreWritten(key, txn, found)

    def take_over_slots(
        self, effect: fx.TakeOverSlots, sent_at: int, world: World
    ) -> dict[int, int]:
        slots, owner, after = world.slots_of(effect.home), effect.owner, effect.predecessor
        numbers = tables.acquire_slots(self.database, owner, 1, slots, sent_at * 1_000, after)
        assert numbers is not None
        for slot in numbers:
            world.accept_rollback(slot)
        world.taken.update(numbers)
        return numbers

    def row(self, slot: int) -> tuple[str, int] | None:
        """Return a hash slot's owner process and last write sequence number, or None if unknown."""
        query = "SELECT owner, sequence FROM slots WHERE slot=?"
        row: tuple[str, int] | None = self.database.execute(query, (slot,)).fetchone()
        return row

    def copy(self) -> Rows:
        return {
            name: self.database.execute(f"SELECT * FROM {name}").fetchall() for name in self.TABLES
        }

    def restore(self, rows: Rows) -> None:
        for name in self.TABLES:
            self.database.execute(f"DELETE FROM {name}")
            for row in rows[name]:
                marks = ", ".join("?" * len(row))
                self.database.execute(f"INSERT INTO {name} VALUES ({marks})", row)


class SimNode:
    """A simulated cache node. It runs the real, I/O-free `CacheNode`, a new one per restart."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.boots = 0
        self.rate = 1 + world.random.uniform(-0.0005, 0.0005)
        self.offset = world.random.randrange(10**6)
        self.paused_until = 0
        self.unfed: list[tuple[int, Any]] = []
        self.severed_until = 0
        self.memory_free_at = 0
        self.core: CacheNode | None = None
        self.pending_ops: dict[int, Operation] = {}
        self.callbacks: dict[int, Callable[[fx.CacheResult], None]] = {}
        """The result callbacks of the pending requests that are not in the history, by `ref`."""
        self.ledger = Ledger()
        self.timer = 0
        self.drains = False
        self.leaves = False
        self.ended = 0

    @property
    def boot(self) -> str:
        return f"{self.name}#{self.boots}"

    def clock(self) -> int:
        return self.offset + int(self.world.now * self.rate)

    def start(self) -> None:
        world = self.world
        if world.readers and world.now <= self.ended + NEAR_MS:
            # Like a real node, wait until the near copies from the previous process have expired.
            world.at(self.ended + NEAR_MS + 1, self.start)
            return
        self.boots += 1
        self.drains = self.leaves = False
        self.core = CacheNode(
            self.name,
            self.boot,
            home_of=world.home_of,
            slot_of=world.slot_of,
            lease_ms=world.random.choice([1, 3]) * LEASE_MS if world.mixed_leases else LEASE_MS,
            capacity_bytes=world.capacity_bytes,
            started_ms=self.clock(),
            peers=[name for name in world.names if name != self.name],
            takeover_enabled=world.takeover_enabled,
        )
        self.core.near.quiet_ms = 20
        if self.core.audit is not None:
            self.core.audit.every_ms = world.audit_ms
            self.core.audit.due_ms = 0
        self.memory_free_at = world.now
        self.ledger = Ledger()
        for other in world.nodes.values():
            if other is not self and other.core is not None:
                world.cut.discard(frozenset((self.name, other.name)))
                self.connect(other)

    def acquire_slots(self) -> None:
        slots = self.world.slots_of(self.name)
        for slot in slots:
            self.world.accept_rollback(slot)
        self.world.taken.difference_update(slots)
        now, owner = self.world.now, f"{self.name}/{self.boot}"
        numbers = tables.acquire_slots(self.world.memory.database, owner, 1, slots, now * 1_000)
        assert numbers is not None
        self.ledger.on_acquired(owner, 1, numbers)
        self.feed(fx.SlotsAcquired(numbers, now))

    def connect(self, other: SimNode) -> None:
        other.feed(fx.LinkUp(self.name, self.boot))
        self.feed(fx.LinkUp(other.name, other.boot))

    def leave(self, away: int) -> None:
        """Shut down gracefully, and restart `away` ms after exiting.

        Before it exits, the node hands its keys over to another node and finishes pending requests.
        """
        world, boots = self.world, self.boots
        assert self.core is not None
        self.leaves = True
        if not self.core.directory.unavailable_reason(self.clock()):
            self.renew_slots()
        self.ledger.renounce()
        self.feed(fx.Leave())
        deadline = world.now + 6_000

        def poll() -> None:
            if self.boots != boots or self.core is None:
                return
            self.drains = self.core.handover.stage is Stage.DONE
            if self.drains and (not self.pending_ops or world.now > deadline):
                self.crash(linger_ms=world.delay_max + 2)
                world.after(away, self.start)
            else:
                world.after(5, poll)

        poll()

    def renew_slots(self) -> None:
        for slot in self.world.slots_of(self.name):
            fence = fx.FenceStore("", 0, slot, 0)
            event = self.world.memory.apply(self.ledger, self.ledger.stamp(slot), fence)
            if isinstance(event, fx.StoreRead):
                self.world.unnoticed.pop(slot, None)

    def crash(self, linger_ms: int = 0) -> None:
        """End the process. Peers see its links go down after `linger_ms`."""
        self.core = None
        self.ended = self.world.now
        for operation in self.pending_ops.values():
            if operation.kind != "get":
                operation.maybe = True
        self.pending_ops.clear()
        self.callbacks.clear()
        boots = self.boots

        def links_down() -> None:
            for other in self.world.nodes.values():
                if other is not self and other.core is not None and self.boots == boots:
                    other.feed(fx.LinkDown(self.name))

        if linger_ms:
            self.world.after(linger_ms, links_down)
        else:
            links_down()

    def takes_requests(self) -> bool:
        return self.core is not None and not self.drains and self.world.now >= self.paused_until

    def request(self, event: Callable[[int], Any], done: Callable[[fx.CacheResult], None]) -> None:
        """Send a request that is not recorded for the linearizability check.

        `event` builds the request from a request id. `done` is called with the result.
        """
        self.world.request_count += 1
        number = -self.world.request_count
        self.callbacks[number] = done
        self.feed(event(number))

    def feed(self, event: Any) -> None:
        """Pass `event` to the node's `CacheNode` now or, if the node is paused, when it resumes."""
        if self.core is not None:
            self.unfed.append((self.boots, event))
            self.feed_waiting()

    def feed_waiting(self) -> None:
        """Once this node's pause ends, handle the events that arrived during it, in order."""
        if self.world.now < self.paused_until:
            self.world.at(self.paused_until, self.feed_waiting)
            return
        while self.unfed:
            boots, event = self.unfed.pop(0)
            if self.core is None or boots != self.boots:
                continue
            self.step([event])

    def step(self, events: list[Any]) -> None:
        world, boots = self.world, self.boots
        assert self.core is not None
        clock = self.clock()
        if self.core.needs_leases:
            lease_ms = 3 * LEASE_MS if world.mixed_leases else LEASE_MS
            events = [*events, fx.LeasesRecorded(tuple((n, lease_ms) for n in world.names), clock)]
        for event in events:
            self.count_direct_write(event)
        for effect in self.core.step(events, clock):
            self.execute(effect)
        if world.takeover_enabled and self.core.directory.withdrawal_reason:
            self.crash()
            self.start()
            return
        due = self.core.next_deadline_ms()
        if due < fx.FOREVER_MS:
            wake = world.now + max(1, int((due - clock) / self.rate) + 1)
            if self.timer <= world.now or wake < self.timer:
                self.timer = wake
                world.at(wake, lambda: self.feed(fx.Tick()) if self.boots == boots else None)
        self.core.check_invariants()
        assert not self.core.agent.counters.unknown, f"{self.name} has an unknown copy"
        world.check()

    def count_direct_write(self, event: Any) -> None:
        """Record the circumstances in which a direct write ends, for the tests' coverage checks."""
        if self.core is None or not isinstance(event, fx.StoreWritten | fx.StoreFailed):
            return
        entry = self.core.directory._entries.get(event.key)
        if entry is None or entry.phase is not Phase.WRITING_DIRECTLY:
            return
        counts = self.world.direct_writes
        counts["stored"] += isinstance(event, fx.StoreWritten)
        counts["unknown"] += isinstance(event, fx.StoreFailed) and event.unknown
        counts["with queued requests"] += bool(entry.queue)
        directory = self.core.directory
        counts["during a handover"] += directory.left
        counts["without the ownership lease"] += directory.uncached and not directory.left

    def execute(self, effect: Any) -> None:
        world = self.world
        if isinstance(effect, fx.Send):
            world.send(self, effect)
        elif isinstance(effect, fx.CacheResult):
            operation = self.pending_ops.pop(effect.ref, None)
            if effect.ref in self.callbacks:
                self.callbacks.pop(effect.ref)(effect)
            elif operation is not None:
                world.record_result(operation, effect)
        elif isinstance(effect, fx.InvalidateNearCopy):
            world.near_refs[effect.client].on_invalidation(effect)
        elif isinstance(effect, fx.AcquireSlots):
            boots = self.boots
            wait = world.random.randint(0, 10)
            world.after(
                wait, lambda: self.acquire_slots() if self.boots == boots and self.core else None
            )
        elif isinstance(effect, fx.TakeOverSlots):
            self.take_over_slots(effect)
        elif isinstance(effect, fx.Heartbeat | fx.ProbeSlot):
            self.probe_or_heartbeat(effect)
        else:
            self.memory_effect(effect)

    def probe_or_heartbeat(self, effect: fx.Heartbeat | fx.ProbeSlot) -> None:
        """Write this node's heartbeat to the backing store, or read a peer's heartbeat from it.

        As an injected fault, the store's reply is sometimes dropped.
        """
        world, boots, ledger = self.world, self.boots, self.ledger
        self.memory_free_at = max(self.memory_free_at, world.now) + world.random.randint(0, 5)

        def sent() -> None:
            if self.is_severed():
                return
            event: fx.Event
            if isinstance(effect, fx.Heartbeat):
                stamp = ledger.stamp(effect.slot, effect.version)
                status, *_ = tables.fence(world.memory.database, stamp, "", effect.version)
                if status == batching.OK and self.boots == boots:
                    world.unnoticed.pop(effect.slot, None)
                    ledger.acknowledge(effect.slot, effect.version)
                event = fx.HeartbeatResult(effect.sent_ms, status != batching.OK)
            else:
                if not (slots := world.slots_of(effect.home)):
                    return
                name = tables.slot_owner(world.memory.database, slots[0]).name
                node, boot = SlotOwner.parse(name)[:2]
                own = world.memory.row(min(world.slots_of(node), default=-1))
                heartbeat = own[1] if own and own[0] == f"{node}/{boot}" else 0
                event = fx.ProbeResult(effect.home, name, heartbeat, effect.sent_ms, world.now)
            if world.random.random() >= world.memory_faults:
                wait = world.random.randint(0, 5)
                world.after(wait, lambda: self.feed(event) if self.boots == boots else None)

        world.at(self.memory_free_at, sent)

    def is_severed(self) -> bool:
        """Return True if this node is cut off from the backing store."""
        return self.world.now < self.severed_until

    def take_over_slots(self, effect: fx.TakeOverSlots) -> None:
        world, boots, ledger = self.world, self.boots, self.ledger
        self.memory_free_at = max(self.memory_free_at, world.now) + world.random.randint(0, 5)
        late = world.memory_faults > 0 and world.random.random() < 0.3
        sent_at, owner = self.memory_free_at, effect.owner

        def sent() -> None:
            if self.is_severed():
                if not late:
                    timed_out()
                return
            numbers = world.memory.take_over_slots(effect, sent_at, world)
            if not late and self.boots == boots and self.core is not None:
                ledger.on_acquired(owner, 1, numbers, is_failover=True)
                self.feed(fx.SlotsTakenOver(effect.home, owner, numbers, world.now))

        def timed_out() -> None:
            if self.boots == boots:
                self.feed(fx.SlotsTakenOver(effect.home, owner, {}, has_failed=True))

        if late:
            world.at(sent_at + world.random.randint(0, 2_000), sent)
            world.at(sent_at + world.random.randint(1, 1_000), timed_out)
        else:
            world.at(sent_at, sent)

    def memory_effect(self, effect: Any) -> None:
        world, chance, boots = self.world, self.world.random.random, self.boots
        memory, ledger = world.memory, self.ledger
        self.memory_free_at = max(self.memory_free_at, world.now) + world.random.randint(0, 5)

        def deliver(event: Any) -> None:
            if isinstance(event, fx.StoreRead) and event.record and event.record.expires_ms:
                # Convert the expiry to a distant time on this node's own clock.
                record = replace(event.record, expires_ms=self.clock() + FAR_MS)
                event = replace(event, record=record)
            delay = world.random.randint(0, 5)
            world.after(delay, lambda: self.feed(event) if self.boots == boots else None)

        def sent() -> None:
            stamp = ledger.stamp(effect.slot, getattr(effect, "version", 0))
            if isinstance(effect, fx.WriteStore | fx.DeleteStore):
                ledger.record_write(effect.slot, effect.key, effect.version)
            stamp = ledger.stamp_retry(stamp)  # so that a rollback is repaired key by key
            if self.is_severed():
                deliver(fx.StoreFailed(effect.key, effect.txn, False, "cut off"))
                return
            if chance() < world.memory_faults:
                unknown = isinstance(effect, fx.WriteStore | fx.DeleteStore) and chance() < 0.7
                deliver(fx.StoreFailed(effect.key, effect.txn, unknown, "simulated"))
                if unknown and chance() < 0.6:
                    late = world.random.randint(0, 300)
                    world.after(late, lambda: memory.apply(None, stamp, effect) and None)
                return
            event = memory.apply(ledger, stamp, effect)
            lost = isinstance(event, fx.StoreFailed) and event.lost
            if self.boots == boots and self.core is not None and not lost:
                world.unnoticed.pop(effect.slot, None)
            deliver(event)

        world.at(self.memory_free_at, sent)


class World:
    """A simulated cluster with its clock, network, backing store and clients, driven by `seed`.

    Args:
        mixed_leases: if True, the nodes differ in how long a cached copy stays valid unrenewed.
        loads: if True, some clients use the cache in front of a simulated database.
        near: if True, some clients also keep values in an in-process (near) cache.
        takeover_enabled: if True, nodes take over the keys of failed peers, and faults last longer.
        audit_ms: how often a node compares its cached copies with the nodes that own the keys.
    """

    def __init__(
        self,
        seed: int,
        mixed_leases: bool = False,
        loads: bool = False,
        near: bool = False,
        takeover_enabled: bool = False,
        audit_ms: int = 50,
    ) -> None:
        self.random = random.Random(seed)
        self.audit_ms = audit_ms
        self.takeover_enabled = takeover_enabled
        self.now = 1_000
        self._heap: list[tuple[int, int, Callable[[], None]]] = []
        self._count = 0
        self.names = names = [f"cache-{n}" for n in range(1, self.random.randint(2, 4) + 1)]
        self.keys = ["a", "b", "n", ROW, COUNTER] if loads else ["a", "b", "n"]
        self.loaders = Loaders(self) if loads else None
        self.request_count = 0
        self._homes = {key: self.random.choice(names) for key in self.keys}
        one_copy = CACHE_LINE_OVERHEAD_BYTES + 50
        self.capacity_bytes = self.random.choice([20 * one_copy, (2 if near else 1) * one_copy])
        self.memory_faults = self.random.choice([0, 0, 0.05, 0.2])
        self.reorder = self.random.random() < 0.5
        self.duplicates = self.random.choice([0, 0.1, 0.3])
        # This needs in-order delivery, because Hello must be the first message on a link.
        self.mixed_leases = mixed_leases and not self.reorder
        self.delay_max = self.random.choice([3, 30, 300])
        self.history: list[Operation] = []
        self.steps = 0
        self.cut: set[frozenset[str]] = set()
        self._last: dict[tuple[str, str], int] = {}
        self.seen: dict[str, dict[bytes, int]] = {key: {} for key in self.keys}
        self.states: dict[State, int] = {}
        self.direct_writes: Counter[str] = Counter()
        self.memory = SimMemory()
        self.copies = [self.memory.copy()]
        self.forgetful = False
        self.unnoticed: dict[int, list[Operation]] = {}
        """The values restored by a rollback that the home has not detected yet, by slot."""
        self.taken: set[int] = set()
        """The slots that a successor has taken over, and their home has not acquired again."""
        self.brought_back: set[tuple[str, bytes]] = set()
        """The rolled-back (key, value) pairs that count as current, as no node could notice."""
        self.versions: dict[tuple[str, int], bytes] = {}
        self.readers: list[NearReader] = []
        self.near_streams = 0
        self.near_refs: dict[int, NearReader] = {}
        self.nodes: dict[str, SimNode] = {}
        for name in names:
            self.nodes[name] = SimNode(self, name)
        for node in self.nodes.values():
            node.start()
        if near:
            self.readers = [NearReader(self) for _ in range(COUNT)]

    def home_of(self, key: str) -> str:
        return self._homes[key]

    def slot_of(self, key: str) -> int:
        """Return the key's hash slot.

        Each test key has its own slot, except that the keys "a" and "n" share one if they are
        assigned to the same node.
        """
        shared = key == "n" and self._homes["a"] == self._homes["n"]
        return self.keys.index("a" if shared else key)

    def slots_of(self, home: str) -> tuple[int, ...]:
        return tuple({self.slot_of(key) for key in self.keys if self._homes[key] == home})

    # --- time -------------------------------------------------------------------------------

    def at(self, when: int, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._heap, (max(when, self.now), self._count, action))

    def after(self, delay: int, action: Callable[[], None]) -> None:
        self.at(self.now + delay, action)

    def run_until(self, when: int) -> None:
        while self._heap and self._heap[0][0] <= when:
            self.now, _, action = heapq.heappop(self._heap)
            self.steps += 1
            action()
        self.now = when

    # --- network ----------------------------------------------------------------------------

    def send(self, source: SimNode, effect: fx.Send) -> None:
        target = self.nodes[effect.peer]
        pair = frozenset((source.name, target.name))
        if target.core is None or pair in self.cut:
            return
        boot, target_boots = source.boot, target.boots
        message = effect.message
        for copy in range(2 if self.random.random() < self.duplicates else 1):
            when = self.now + self.random.randint(0, self.delay_max) + copy
            if not self.reorder and copy == 0:
                link = (source.name, target.name)
                when = self._last[link] = max(when, self._last.get(link, 0))

            def deliver() -> None:
                if target.boots == target_boots and pair not in self.cut:
                    target.feed(fx.Receive(source.name, boot, message))

            self.at(when, deliver)

    def cut_link(self, one: SimNode, other: SimNode, length: int) -> None:
        pair = frozenset((one.name, other.name))
        if one.core is None or other.core is None or pair in self.cut:
            return
        self.cut.add(pair)
        one.feed(fx.LinkDown(other.name))
        other.feed(fx.LinkDown(one.name))

        def heal() -> None:
            if pair in self.cut and one.core is not None and other.core is not None:
                self.cut.discard(pair)
                one.connect(other)

        self.after(length, heal)

    # --- clients ----------------------------------------------------------------------------

    def operate(self, node: SimNode) -> None:
        """Start one random client operation at `node`."""
        if not node.takes_requests():
            return
        assert node.core is not None
        if self.loaders is not None and self.random.random() < 0.5:
            self.loaders.operate(node)
            return
        pick, number = self.random.random(), len(self.history) + 1
        key = self.random.choice(["a", "b", "n"])
        if (
            sum(op.key == key for other in self.nodes.values() for op in other.pending_ops.values())
            > 5
        ):
            return  # the checker's cost is exponential in the number of concurrent operations
        value = b"v%d" % number
        event: Any
        if pick < 0.5:
            line = node.core.agent.lookup(key, node.clock())
            operation = Operation(key, "get", start=self.now)
            self.history.append(operation)
            if line is not None:
                operation.end, operation.status, operation.value = self.now, 200, line.value
                return
            event = fx.Read(number, key)
        elif key == "n":
            operation = Operation(key, "incr", start=self.now)
            event = fx.Write(number, key, INCR, delta=1)
        elif pick < 0.7:
            operation = Operation(key, "put", value, start=self.now)
            event = fx.Write(number, key, PUT, value)
        elif pick < 0.8:
            operation = Operation(key, "delete", start=self.now)
            event = fx.Write(number, key, DELETE)
        elif pick < 0.9 or not self.seen[key]:
            operation = Operation(key, "create", value, start=self.now)
            event = fx.Write(number, key, PUT, value, if_none_match=(ANY_VERSION,))
        else:
            expected, version = self.random.choice(list(self.seen[key].items())[-3:])
            operation = Operation(key, "cas", value, expected, start=self.now)
            event = fx.Write(number, key, PUT, value, if_match=(version,))
        if operation.kind != "get":
            self.history.append(operation)
        node.pending_ops[number] = operation
        node.feed(event)

    def record_result(self, operation: Operation, result: fx.CacheResult) -> None:
        fitting = {"get": (200,), "delete": (204,), "create": (201,)}.get(
            operation.kind, (200, 201)
        )
        if self.forgetful:  # a rollback can restore a value between the check and the write
            fitting = (*fitting, 200)
        assert result.status >= 400 or result.status in fitting, (operation, result)
        operation.end = self.now
        operation.status = result.status
        operation.value = result.value
        if result.status == 504:
            assert operation.kind != "get"
            operation.maybe, operation.end = True, INFINITY
        if result.status in (200, 201):
            value = result.value or operation.arg
            once = self.versions.setdefault((operation.key, result.version), value)
            assert once == value, f"version {result.version} of {operation.key} used twice"
        if result.status == 200 and operation.kind == "get" and operation.key != "n":
            known = self.seen[operation.key]
            assert known.setdefault(result.value, result.version) == result.version

    def disturb(self) -> None:
        """Crash or pause a random node, or cut it off from a peer or from the backing store."""
        node = self.random.choice(list(self.nodes.values()))
        pick = self.random.random()
        longer = 5 if self.takeover_enabled else 1
        if pick < 0.3 and node.core is not None:
            node.crash()
            self.after(longer * self.random.randint(1, 800), node.start)
        elif pick < 0.6:
            other = self.random.choice(list(self.nodes.values()))
            if other is not node:
                self.cut_link(node, other, longer * self.random.randint(1, 1_000))
        elif pick < 0.8 and self.takeover_enabled:
            node.severed_until = self.now + self.random.randint(1, 4_000)
        else:
            node.paused_until = self.now + longer * self.random.randint(1, 700)

    def stop_one(self) -> None:
        """Gracefully shut down a random node, if it is running."""
        node = self.random.choice(list(self.nodes.values()))
        if node.core is not None and node.core.handover.stage is Stage.SERVING:
            node.leave(self.random.choice([1, 100, 1_000, 3_000]))

    # --- data loss in the backing store -----------------------------------------------------

    def forget(self) -> None:
        """Make the backing store lose random data, and allow reads of the affected keys to miss."""
        self.forgetful = True
        node = self.random.choice(list(self.nodes.values()))
        # the node and the store shared a machine
        if self.random.random() < 0.3 and node.core is not None:
            node.crash()
            self.after(self.random.randint(1, 800), node.start)
        execute, slots = self.memory.database.execute, {self.slot_of(key) for key in self.keys}
        pick = self.random.random()
        if pick < 0.2:
            self.memory.restore({name: [] for name in self.memory.TABLES})
            hit = self.keys
        elif pick < 0.4:
            gone = {slot for slot in slots if self.random.random() < 0.6}
            for slot in gone:
                execute("DELETE FROM slots WHERE slot=?", (slot,))
                execute("DELETE FROM floors WHERE slot=?", (slot,))
            hit = [key for key in self.keys if self.slot_of(key) in gone]
        elif pick < 0.6:
            hit = [key for key in self.keys if self.random.random() < 0.6]
            for key in hit:
                execute("DELETE FROM lines WHERE key=?", (key,))
        else:
            copy = self.random.choice(self.copies[-4:])
            self.memory.restore(copy)
            hit = self.keys
            lines = {row[0]: row for row in copy["lines"]}
            for key in self.keys:
                _, version, value, *_ = lines.get(key, (key, 0, b""))
                restored = Operation(
                    key, "put" if version else "delete", value, start=self.now, maybe=True
                )
                if version and version == self.memory.newest[key]:
                    self.history.append(restored)
                self.unnoticed.setdefault(self.slot_of(key), []).append(restored)
            for slot in sorted(self.taken):  # the home does not know what the successor wrote
                self.accept_rollback(slot)
            for other in self.nodes.values():
                if other.leaves:  # neither a leaving home nor its successor may renew a slot
                    for slot in self.slots_of(other.name):
                        self.accept_rollback(slot)
        self.history += [Operation(key, "delete", start=self.now, maybe=True) for key in hit]

    def accept_rollback(self, slot: int) -> None:
        """Allow reads of the old values that came back when the backing store lost recent writes.

        This applies to the keys in hash slot `slot`. Call it once the cache nodes can no longer
        detect the loss.
        """
        for restored in self.unnoticed.pop(slot, []):
            self.history.append(restored)
            self.brought_back.add((restored.key, restored.arg))

    def may_be_read(self, key: str, version: int, value: bytes) -> bool:
        """Return True if a client may read this cached version of `key`.

        Normally, `version` must equal the backing store's version. If the store has lost data, any
        version from the last acknowledged write onwards is allowed. So is an old value that came
        back when the store reverted to an older state without the cache nodes noticing.
        """
        if not self.forgetful:
            return version == self.memory.version(key)
        return version >= self.memory.acknowledged.get(key, 0) or (key, value) in self.brought_back

    # --- checks -----------------------------------------------------------------------------

    def check(self) -> None:
        """Assert that the nodes' cached copies of each key are coherent.

        An Exclusive or Modified copy must be the only copy. Every readable copy must have the same
        version as the backing store. If the store has lost data, the copies need only match each
        other.
        """
        for reader in self.readers:
            reader.check_copies()
        for key in self.keys:
            readable: list[tuple[str, State, int]] = []
            for node in self.nodes.values():
                if node.core is None:
                    continue
                state, version, _ = node.core.agent.state_of(key, node.clock())
                if 0 < state <= State.M:
                    readable.append((node.name, state, version))
                    self.states[state] = self.states.get(state, 0) + 1
            if any(state in (State.E, State.M) for _, state, _ in readable):
                assert len(readable) == 1, (self.now, key, readable)
            if readable:
                there = readable[0][2] if self.forgetful else self.memory.version(key)
                assert all(version == there for *_, version in readable), (self.now, key, readable)
                if not self.forgetful:
                    assert not self.has_failover_home(key), (self.now, key, readable, "replaced")

    def has_failover_home(self, key: str) -> bool:
        """Return True if `key` has failed over from the node that normally owns it to another."""
        row, cores = self.memory.row(self.slot_of(key)), (n.core for n in self.nodes.values())
        return any(row and c and c.handover.serves_as(self.home_of(key), row[0]) for c in cores)


def linearizable(operations: list[Operation]) -> bool:
    """Return True if one sequential order explains all results (Wing & Gong, with memoization)."""
    ops = [op for op in operations if op.maybe or (op.status not in (0, 429, 503))]
    ops = [op for op in ops if op.maybe or op.end < INFINITY]
    ops.sort(key=lambda op: op.start)
    everything = sum(1 << i for i, op in enumerate(ops) if not op.maybe)
    tried: set[tuple[int, bytes | None]] = set()
    stack: list[tuple[int, bytes | None]] = [(0, None)]
    while stack:
        done, state = stack.pop()
        if done & everything == everything:
            return True
        if (done, state) in tried:
            continue
        tried.add((done, state))
        first_end = min(op.end for i, op in enumerate(ops) if not done >> i & 1)
        open_ops = [
            (i, op) for i, op in enumerate(ops) if op.start <= first_end and not done >> i & 1
        ]
        # Operations that leave the state unchanged can go first without ruling out any order.
        still = sum(
            1 << i for i, op in open_ops if not op.maybe and _outcomes(op, state) == [state]
        )
        if still:
            stack.append((done | still, state))
            continue
        for i, op in sorted(open_ops, key=lambda item: (not item[1].maybe, -item[1].end)):
            stack += [(done | 1 << i, after) for after in _outcomes(op, state)]
    return False


def _outcomes(op: Operation, state: bytes | None) -> list[bytes | None]:
    """Return the values that a key may have after `op`, if its value was `state` before.

    The list is empty if the recorded result of `op` is impossible.
    """
    fits: bool
    after: bytes | None = op.arg
    failed = op.status in (404, 412)
    if op.kind == "get":
        return [state] if state == (None if op.status == 404 else op.value) else []
    if op.kind == "put":
        fits = True
    elif op.kind == "delete":
        fits, after = state is not None, None
    elif op.kind == "create":
        fits = state is None
    elif op.kind == "cas":
        fits = state is not None and state == op.expected
    else:
        assert op.kind == "incr", op
        after = b"%d" % (int(state or b"0") + 1)
        fits = op.maybe or after == op.value
    if op.maybe:
        return [after] if fits else []
    if failed:
        return [] if fits else [state]
    return [after] if fits else []
