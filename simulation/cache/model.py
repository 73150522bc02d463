"""The cache model checker's states and transitions, for three cache nodes that share one key.

Node 0 is the key's home node, which coordinates all access to the key. Any item in flight (a
message, a store operation, a link that is coming up) can arrive next. A scenario's fault budget
limits how often each of these happens: a message is lost or duplicated, time advances, a node
restarts, the home node fails, or the backing store fails or loses data.

A node's step depends only on the node's state, the event and the time. The production `CacheNode`
code therefore runs once for each distinct step, and the result is memoized (frozen.py).
"""

from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.states import State as LineState
from simulation.cache.failover import DEAD, IMMEDIATE, Rejoin, apply_heartbeat, probe
from simulation.cache.frozen import Freezer, Process
from simulation.cache.in_flight import (
    AcquireReply,
    AcquireRequest,
    Item,
    Link,
    Packet,
    Restart,
    StoreReconnect,
    StoreRequest,
)
from simulation.cache.invariants import (
    KEY,
    VERSION_GAP,
    ClientOp,
    History,
    KeyState,
    check_copies,
    check_load_leases,
    check_result,
    check_writes,
    event,
)
from simulation.cache.memory import EMPTY, BackingStore, Operation, Rows
from simulation.cache.near import Copy, Drop, Dropped, Take
from simulation.cache.near import check as check_near
from simulation.cache.near import step as near_step

NAMES: Final = ("a", "b", "c")
HOME: Final = 0
SUCCESSOR: Final = 1
"""The node that takes over the key first if the key's home node stops or fails."""
SLOT: Final = HOME
"""The key's hash slot. Each node owns one slot, with the same number as the node."""
LEASE_MS: Final = 1_000
TIME_STEP_MS: Final = 600
"""How far the clock advances in one step, by default.

Two steps are enough to expire the lease on a cached copy. The lease's holder starts counting when
it sends its request, and the key's home node when the request arrives. One step can pass between
those two moments.
"""


class Budget(NamedTuple):
    """How many more times each kind of fault or optional event may occur."""

    lost: int = 0
    duplicated: int = 0
    time_steps: int = 0
    """The number of times that the clock advances."""
    stops: int = 0
    """Graceful shutdowns of the key's home node, which hands the key to another node.

    Only a home node that has never restarted is shut down.
    """
    kills: int = 0
    """Crashes of the key's home node, which may then restart at any time.

    The clock does not advance until these crashes have happened.
    """
    cuts: int = 0
    """Network partitions that cut the key's home node off from the store and its failover node.

    The clock does not advance until these partitions have happened.
    """
    restarts: int = 0
    failures: int = 0
    """Store operations that are refused, or whose outcome is unknown."""
    data_losses: int = 0
    near_copies: int = 0
    """The number of times that a client stores the key in its client-side (near) cache."""


class Client(NamedTuple):
    """A client's progress through its operations."""

    done: int = 0
    since: int = -1
    """The index of the newest entry in the key's history of values at the time when the client's
    pending operation began, or -1 if the client is idle.
    """
    claim: int = 0


class World(NamedTuple):
    """The global state of the model. It alone determines which steps are possible next."""

    nodes: tuple[int, ...]
    boots: tuple[int, ...]
    in_flight: tuple[int, ...]
    """The ids of the items in flight, sorted so that an irrelevant order adds no states."""
    rows: Rows
    clients: tuple[Client, ...]
    history: History
    now_ms: int
    budget: Budget
    near: Copy = Copy()


class Scenario(NamedTuple):
    """One case to explore: concurrent clients, each with a list of operations, and the faults."""

    name: str
    clients: tuple[tuple[ClientOp, ...], ...]
    budget: Budget = Budget()
    before: tuple[ClientOp, ...] = ()
    """The operations that run to completion before the search begins."""
    restarting: int = HOME
    late: bool = False
    """If True, a node's timers can fire late, as separate steps in any order."""
    ordered: bool = False
    """If True, messages between two nodes arrive in order, as on a TCP connection."""
    capacity_bytes: int = 10_000
    near_at: int = HOME
    """The node whose client stores the key in its client-side (near) cache."""
    time_steps_ms: tuple[int, ...] = (TIME_STEP_MS, TIME_STEP_MS)
    """How far each time step advances the clock. A budget of n steps uses the last n entries."""
    recoveries: tuple[type, ...] = (Restart, StoreReconnect, Link)
    """The recovery events that may happen at any point in the search.

    Other recovery events are deferred until the final liveness check.
    """

    @property
    def takeover_enabled(self) -> bool:
        return self.budget.kills + self.budget.cuts > 0


class View(NamedTuple):
    """One cache node's copy of the modelled key (MESI state, version) and next timer deadline."""

    copy: tuple[LineState, int]
    due_ms: int


_WITHOUT_STAMP: Final = (
    fx.CacheResult,
    fx.Send,
    fx.AcquireSlots,
    fx.TakeOverSlots,
    fx.ProbeSlot,
    fx.InvalidateNearCopy,
    Copy,
)
_RECOVERIES: Final = (Restart, StoreReconnect, Link)
_WRITES: Final = (fx.WriteStore, fx.DeleteStore)
Delivery = tuple[int, fx.Event, int]
"""An event to deliver without delay: (node, event, version acknowledged by the store)."""
Step = tuple[str, int | None]
"""One step of a trace: its description and its subject.

The subject is an item's id (0 or more), a node (-1 for node 0, -2 for node 1, ...) or None.
"""


def home_of(key: str) -> str:
    return NAMES[HOME]


def slot_of(key: str) -> int:
    return SLOT


class Model:
    """Generates a scenario's initial global state (a `World`) and the successors of any state."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.steps_taken: list[Step] = []
        """The steps taken since the caller last cleared this list, for the trace of a failure."""
        self.memory = BackingStore()
        self.freezer = Freezer()
        self._items: list[Item] = []
        self._ranks: list[int] = []
        """Each in-flight item's sort key, by id. Items with equal keys arrive in FIFO order."""
        self._numbers: dict[Item, int] = {}
        self._steps: dict[Any, tuple[int, tuple[Any, ...]]] = {}
        self._views: dict[tuple[int, int], View] = {}
        self._interned: dict[Any, Any] = {}
        self._has_faults = any(scenario.budget._replace(duplicated=0, stops=0))

    # --- the initial world ------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """How many steps the real `CacheNode` code has run, excluding memoized repeats."""
        return len(self._steps)

    def first(self) -> World:
        """Return the initial global state of the search.

        All nodes are serving, the scenario's `before` operations have completed, and nothing is in
        flight.
        """
        last = tuple((ClientOp(node, "get"),) for node in range(len(NAMES)))
        self.ops = (*self.scenario.clients, *last)
        world = World(
            tuple(self._new_process(node, 1, 0) for node in range(len(NAMES))),
            (1,) * len(NAMES),
            (),
            EMPTY,
            (),
            (KeyState(0, None),),
            0,
            Budget(),
        )
        for newer, other in ((0, 1), (0, 2), (1, 2)):
            world = self._send(world, Link(newer, other))
        world = self.drain(world)
        world = self.drain(world._replace(now_ms=10 * LEASE_MS))
        for op in self.scenario.before:
            self.ops = ((op,),)
            world = self.drain(self.begin(world._replace(clients=(Client(),)), 0))
            assert world.clients[0].since < 0, f"{op} did not finish"
        self.ops = (*self.scenario.clients, *last)
        return world._replace(
            clients=(Client(),) * len(self.ops),
            history=world.history[-1:],
            budget=self.scenario.budget,
        )

    def _new_process(self, node: int, boots: int, now_ms: int) -> int:
        core = CacheNode(
            NAMES[node],
            _boot(node, boots),
            home_of=home_of,
            slot_of=slot_of,
            lease_ms=LEASE_MS,
            capacity_bytes=self.scenario.capacity_bytes,
            started_ms=now_ms,
            peers=[name for name in NAMES if name != NAMES[node]],
            takeover_enabled=self.scenario.takeover_enabled,
        )
        core.near.quiet_ms = 0
        return self.freezer.freeze(Process(core))

    # --- next worlds ------------------------------------------------------------------------

    def next_worlds(self, world: World) -> Iterator[World]:
        """Yield every state that is one step from `world`. The caller should `check` each one."""
        budget = world.budget
        last = None
        for number in world.in_flight:
            if self._ranks[number] == last:
                continue
            last = self._ranks[number]
            item = self._items[number]
            if not self._may_arrive(world, item):
                continue
            self.steps_taken.append(("arrives", number))
            yield self.arrive(world, number)
            if type(item) is Packet:
                if budget.lost:
                    self.steps_taken.append(("is lost", number))
                    yield _without(world, number)._replace(
                        budget=budget._replace(lost=budget.lost - 1)
                    )
                if budget.duplicated:
                    self.steps_taken.append(("arrives and is duplicated", number))
                    duplicated = budget._replace(duplicated=budget.duplicated - 1)
                    repeated = self.arrive(world._replace(budget=duplicated), number)
                    yield self._add(repeated, number)
            elif type(item) is StoreRequest and budget.failures and item.node >= 0:
                failed = world._replace(budget=budget._replace(failures=budget.failures - 1))
                yield from self._fail(failed, number, item)
        if self.scenario.late:
            for node in self._due(world):
                self.steps_taken.append(("fires its timers", -1 - node))
                yield self._feed(world, node, fx.Tick())
        for client in range(len(self.scenario.clients)):
            if self.may_begin(world, client):
                self.steps_taken.append((f"client {client} starts its next operation", None))
                yield self.begin(world, client)
        if budget.kills:
            self.steps_taken.append(("is killed", -1 - HOME))
            yield self._kill(world._replace(budget=budget._replace(kills=budget.kills - 1)))
        if budget.cuts:
            self.steps_taken.append(("is cut off", -1 - HOME))
            yield self._cut(world._replace(budget=budget._replace(cuts=budget.cuts - 1)))
        if budget.time_steps and not budget.kills + budget.cuts:
            self.steps_taken.append(("time passes", None))
            later = world._replace(
                now_ms=world.now_ms + self.scenario.time_steps_ms[-budget.time_steps],
                budget=budget._replace(time_steps=budget.time_steps - 1),
            )
            yield later if self.scenario.late else self._tick(later)
        if budget.stops and world.boots[HOME] == 1:
            self.steps_taken.append(("starts a graceful shutdown", -1 - HOME))
            stopping = world._replace(budget=budget._replace(stops=budget.stops - 1))
            yield self._feed(stopping, HOME, fx.Leave())
        if budget.restarts:
            self.steps_taken.append(("restarts", -1 - self.scenario.restarting))
            yield self._restart(
                world._replace(budget=budget._replace(restarts=budget.restarts - 1)),
                self.scenario.restarting,
            )
        if budget.near_copies and world.near.until_ms <= world.now_ms:
            at = self.scenario.near_at
            self.steps_taken.append(("'s client takes a copy", -1 - at))
            taking = world._replace(
                budget=budget._replace(near_copies=budget.near_copies - 1), near=Copy()
            )
            yield self._feed(taking, at, Take())
        if budget.data_losses:
            yield from self._lose_data(
                world._replace(budget=budget._replace(data_losses=budget.data_losses - 1))
            )

    def is_end(self, world: World) -> bool:
        """Return True if the global state `world` has no message or event left to deliver.

        A pending node restart or reconnection counts only if `scenario.recoveries` lists its type.
        Otherwise it happens later, during the liveness check.
        """
        return not any(self._may_arrive(world, self._items[n]) for n in world.in_flight)

    def recover(self, world: World) -> World:
        """Undo all faults: restart the killed node, and reconnect all links and the store."""
        while back := [n for n in world.in_flight if type(self._items[n]) in _RECOVERIES]:
            self.steps_taken.append(("arrives", back[0]))
            world = self.arrive(world, back[0])
        return world

    def check(self, world: World) -> None:
        """Assert that all cached copies of the model's only key are coherent.

        Each node's internal invariants are checked in `_step` instead.
        """
        copies = [self.view(world, node).copy for node in range(len(NAMES))]
        check_copies(copies, world.history[-1])
        check_near(world.near, world.history[-1], world.now_ms)

    def drain(self, world: World) -> World:
        """Fire the timers that are due, then deliver messages and events until none are left."""
        world = self._tick(world)
        while world.in_flight:
            self.steps_taken.append(("arrives", world.in_flight[0]))
            world = self.arrive(world, world.in_flight[0])
        return world

    def _due(self, world: World) -> list[int]:
        """Return the nodes that have a timer due."""
        nodes = range(len(NAMES))
        return [node for node in nodes if self.view(world, node).due_ms <= world.now_ms]

    def _tick(self, world: World) -> World:
        for node in self._due(world):
            self.steps_taken.append(("fires its timers", -1 - node))
            world = self._feed(world, node, fx.Tick())
        return world

    def may_begin(self, world: World, client: int) -> bool:
        at, ops = world.clients[client], self.ops[client]
        return at.since < 0 and at.done < len(ops) and world.nodes[ops[at.done].node] != DEAD

    def begin(self, world: World, client: int) -> World:
        """Start the client's next operation."""
        at = world.clients[client]
        op = self.ops[client][at.done]
        needs_claim = op.kind in ("fill", "release")
        if needs_claim and not at.claim:
            return self._client(world, client, at._replace(done=at.done + 1))
        request = event(op, 10 * client + at.done, world.history[0], at.claim)
        if type(request) is fx.ReleaseLoadLease:
            world = self._client(world, client, Client(at.done + 1))
        else:
            world = self._client(world, client, at._replace(since=len(world.history) - 1))
        return self._feed(world, op.node, request)

    def view(self, world: World, node: int) -> View:
        if world.nodes[node] == DEAD:
            return View((LineState.I, 0), fx.FOREVER_MS)
        seen = world.nodes[node], world.now_ms
        view = self._views.get(seen)
        if view is None:
            core = self.freezer.thaw(seen[0]).core
            state, version, _ = core.agent.state_of(KEY, world.now_ms)
            view = self._views[seen] = View((state, version), core.next_deadline_ms())
        return view

    # --- steps ------------------------------------------------------------------------------

    def arrive(self, world: World, number: int) -> World:
        item = self._items[number]
        world = _without(world, number)
        if type(item) is Packet:
            received = fx.Receive(NAMES[item.source], item.boot, item.message)
            return self._feed(world, item.target, received)
        if type(item) is StoreRequest:
            done = self.memory.apply(world.rows, item.stamp, item.operation)
            world = world._replace(rows=done.rows)
            if done.written:
                value = getattr(item.operation, "value", None)
                key_state = KeyState(done.acknowledged, value)
                world = world._replace(history=self._intern((*world.history, key_state)))
                check_writes(world.history, chain.from_iterable(self.ops))
            if item.node < 0:
                return world
            return self._feed(world, item.node, done.result, done.acknowledged)
        if type(item) is AcquireRequest:
            takeover = item.takeover
            slot = NAMES.index(takeover.home) if takeover else item.node
            used = max([world.history[-1].version, *(row[3] for row in world.rows[0])])
            at_least = (used // VERSION_GAP + 1) * VERSION_GAP
            own_name = f"{NAMES[item.node]}/{_boot(item.node, world.boots[item.node])}"
            owner, before = (takeover.owner, takeover.predecessor) if takeover else (own_name, None)
            rows, sequence = self.memory.acquire_slots(world.rows, owner, slot, at_least, before)
            acquired = AcquireReply(slot, sequence, takeover)
            return self._feed(world._replace(rows=rows), item.node, acquired)
        if type(item) is Drop:
            return self._send(world._replace(near=Copy()), Dropped(item.node, item.number))
        if type(item) is Dropped:
            return self._feed(world, item.node, item)
        if type(item) is Restart:
            return self._restart(world, item.node)
        if type(item) is StoreReconnect:
            return world
        assert type(item) is Link
        newer, other = item.newer, item.other
        if world.boots[newer] > 1:
            world = self._feed(world, other, fx.LinkDown(NAMES[newer]))
        immediate: list[Delivery] = []
        for node, peer in ((other, newer), (newer, other)):
            up = fx.LinkUp(NAMES[peer], _boot(peer, world.boots[peer]))
            world, delivered = self._feed_one(world, node, up)
            immediate += delivered
        return self._deliver_all(world, immediate)

    def _fail(self, world: World, number: int, request: StoreRequest) -> Iterator[World]:
        """Yield the successor states in which a backing store operation fails.

        Any operation can be refused. A write can also time out and remain in flight.
        """
        key, txn = request.operation.key, request.operation.txn
        self.steps_taken.append(("is refused", number))
        without = _without(world, number)
        yield self._feed(without, request.node, fx.StoreFailed(key, txn, False, "refused"))
        if type(request.operation) in _WRITES:
            self.steps_taken.append(("times out", number))
            timed_out = self._send(without, StoreRequest(-1, request.stamp, request.operation))
            yield self._feed(timed_out, request.node, fx.StoreFailed(key, txn, True, "timed out"))

    def _end(self, world: World, node: int) -> World:
        """End a node's process. Messages to it are lost, but those it has sent stay in flight."""
        in_flight = []
        for number in world.in_flight:
            item = self._items[number]
            if type(item) is StoreRequest and item.node == node:
                in_flight.append(self._number(StoreRequest(-1, item.stamp, item.operation)))
            elif not (
                (type(item) is Packet and item.target == node)
                or (type(item) is AcquireRequest and item.node == node)
                or (type(item) is Link and node in (item.newer, item.other))
            ):
                in_flight.append(number)
        clients = tuple(
            Client(at.done + 1) if at.since >= 0 and self.ops[client][at.done].node == node else at
            for client, at in enumerate(world.clients)
        )
        return self._add(world._replace(in_flight=(), clients=clients), *in_flight)

    def _restart(self, world: World, node: int) -> World:
        """Restart a cache node. It reconnects to the other nodes in later steps."""
        world = self._end(world, node)
        boots = tuple(n + (at == node) for at, n in enumerate(world.boots))
        process = self._new_process(node, boots[node], world.now_ms)
        world = self._put(world, node, process)._replace(boots=boots)
        for other in range(len(NAMES)):
            if other != node:
                world = self._send(world, Link(node, other))
        return world

    def _kill(self, world: World) -> World:
        """Crash the node that coordinates the cache key, and drop its messages in both directions.

        Dropping them hides no behaviour: the search also explores the orders in which they arrive
        before the crash.
        """
        world = self._drop_packets(self._end(world, HOME), HOME, *range(len(NAMES)))
        world = self._send(self._put(world, HOME, DEAD), Restart(HOME))
        for other in range(len(NAMES)):
            if other != HOME:
                world = self._feed(world, other, fx.LinkDown(NAMES[HOME]))
        return world

    def _cut(self, world: World) -> World:
        """Cut off the home node, which coordinates the model's only key.

        The home node loses its connections to the backing store and to the node that would take
        over the key. It gets a timeout for each pending write, but the write may still reach the
        store.
        """
        world = self._drop_packets(world, HOME, SUCCESSOR)
        for number in world.in_flight:
            request = self._items[number]
            if (
                type(request) is StoreRequest
                and request.node == HOME
                and type(request.operation) in _WRITES
            ):
                world = self._send(
                    _without(world, number), StoreRequest(-1, request.stamp, request.operation)
                )
                key, txn = request.operation.key, request.operation.txn
                world = self._feed(world, HOME, fx.StoreFailed(key, txn, True, "timed out"))
        world = self._send(self._send(world, Link(HOME, SUCCESSOR)), StoreReconnect(HOME))
        world = self._feed(world, HOME, fx.LinkDown(NAMES[SUCCESSOR]))
        return self._feed(world, SUCCESSOR, fx.LinkDown(NAMES[HOME]))

    def _drop_packets(self, world: World, node: int, *others: int) -> World:
        """Drop the messages in flight between `node` and any of `others`, in both directions."""
        for number in world.in_flight:
            item = self._items[number]
            if type(item) is Packet and (
                (item.source == node and item.target in others)
                or (item.target == node and item.source in others)
            ):
                world = _without(world, number)
        return world

    def _lose_data(self, world: World) -> Iterator[World]:
        """Yield two successor states: the backing store evicts the key's value, or is wiped."""
        now = world.history[-1]
        if now.value is not None and not now.maybe_lost:
            world = world._replace(history=(*world.history, now._replace(maybe_lost=True)))
        slots, floors, _ = world.rows
        self.steps_taken.append(("the backing store evicts the value", None))
        yield world._replace(rows=(slots, floors, ()))
        self.steps_taken.append(("the backing store is flushed", None))
        yield world._replace(rows=EMPTY)

    def _feed(
        self,
        world: World,
        node: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int = 0,
    ) -> World:
        """Deliver `event` to a node, and return the new global state.

        If the node sends messages whose delay is not modelled, such as lease renewals, they are
        delivered in the same step.
        """
        return self._deliver_all(*self._feed_one(world, node, event, acknowledged))

    def _deliver_all(self, world: World, immediate: list[Delivery]) -> World:
        boots = world.boots
        for node, delivered, acknowledged in immediate:
            if world.boots[node] == boots[node]:  # skip the event if the node has restarted since
                world = self._feed(world, node, delivered, acknowledged)
        return world

    def _feed_one(
        self,
        world: World,
        node: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int = 0,
    ) -> tuple[World, list[Delivery]]:
        """Deliver `event` to a node, and return the new global state.

        Also return the resulting messages that the model treats as instantaneous, such as lease
        renewals. The caller must deliver them.
        """
        memo_key = world.nodes[node], event, acknowledged, world.now_ms
        known = self._steps.get(memo_key)
        if known is None:
            known = self._steps[memo_key] = self._step(*memo_key)
        after, effects = known
        world = self._put(world, node, after)
        sent = []
        immediate: list[Delivery] = []
        for effect in effects:
            if type(effect) is fx.CacheResult:
                world = self._on_result(world, effect)
            elif type(effect) is fx.Send:
                target = NAMES.index(effect.peer)
                if self._is_cut(world, node, target):
                    continue
                boot = _boot(node, world.boots[node])
                if self.scenario.takeover_enabled and type(effect.message) in IMMEDIATE:
                    immediate.append((target, fx.Receive(NAMES[node], boot, effect.message), 0))
                else:
                    sent.append(self._number(Packet(node, boot, target, effect.message)))
            elif type(effect) is Copy:
                world = world._replace(near=effect)
            elif type(effect) is fx.InvalidateNearCopy:
                sent.append(self._number(Drop(node, effect.number)))
            elif type(effect) is fx.AcquireSlots:
                sent.append(self._number(AcquireRequest(node)))
            elif type(effect) is fx.TakeOverSlots:
                sent.append(self._number(AcquireRequest(node, effect)))
            elif type(effect) is Rejoin:
                return self._restart(self._add(world, *sent), node), []
            elif type(effect) is fx.ProbeSlot:
                if not self._is_cut_from_store(world, node):
                    seen = probe(world.rows, effect, NAMES.index(effect.home))
                    immediate.append((node, seen, 0))
            elif type(effect[1]) is fx.Heartbeat:
                if not self._is_cut_from_store(world, node):
                    rows, result_event, version = apply_heartbeat(self.memory, world.rows, *effect)
                    world = world._replace(rows=rows)
                    immediate.append((node, result_event, version))
            else:
                sent.append(self._number(StoreRequest(node, *effect)))
        return self._add(world, *sent) if sent else world, immediate

    def _step(
        self,
        number: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int,
        now_ms: int,
    ) -> tuple[int, tuple[Any, ...]]:
        """Run one event on a cache node. `number` is the id of a snapshot of the node's state.

        Return the id of the new snapshot, and the node's outputs (effects). Each backing store
        operation among the outputs is paired with a `Stamp`, which lets the store check that the
        node still owns the key's hash slot.
        """
        process = self.freezer.thaw(number)
        core, ledger = process.core, process.ledger
        if acknowledged:
            slot = NAMES.index(core.me) if type(event) is fx.HeartbeatResult else SLOT
            ledger.acknowledge(slot, acknowledged)
        if isinstance(event, AcquireReply):
            numbers = {event.slot: event.sequence} if event.sequence else {}
            if takeover := event.takeover:
                ledger.on_acquired(takeover.owner, 1, numbers, is_failover=True)
                event = fx.SlotsTakenOver(takeover.home, takeover.owner, numbers)
            else:
                ledger.on_acquired(f"{core.me}/{core.boot}", 1, numbers)
                event = fx.SlotsAcquired(numbers)
        elif type(event) is fx.Leave:
            ledger.renounce()
        out: list[Any]
        if isinstance(event, Take | Dropped):
            out = near_step(core, event, now_ms)
        else:
            out = list(core.step([event], now_ms))
        if not self.scenario.late and core.next_deadline_ms() <= now_ms:
            out += core.step([fx.Tick()], now_ms)
        effects: list[Any] = []
        for effect in out:
            if type(effect) in _WITHOUT_STAMP:
                effects.append(effect)
            elif type(effect) is fx.Heartbeat:
                effects.append((ledger.stamp(effect.slot, effect.version), effect))
            else:
                assert isinstance(effect, Operation), effect
                effects.append((ledger.stamp(SLOT, getattr(effect, "version", 0)), effect))
        core.check_invariants()
        if self.scenario.takeover_enabled and core.directory.withdrawal_reason:
            effects.append(Rejoin())
        return self.freezer.freeze(process), tuple(effects)

    def _on_result(self, world: World, result: fx.CacheResult) -> World:
        client, index = divmod(result.ref, 10)
        at = world.clients[client]
        assert (at.done, at.since >= 0) == (index, True), (
            f"a second result for one operation: {result}"
        )
        op = self.ops[client][index]
        may_fail = client < len(self.scenario.clients) and self._has_faults
        history = check_result(op, result, world.history, at.since, at.claim, may_fail=may_fail)
        world = world._replace(history=self._intern(history))
        world = self._client(world, client, Client(index + 1, -1, result.claim))
        if result.claim:
            check_load_leases((at.claim for at in world.clients if at.claim), world.history)
        return world

    def _put(self, world: World, node: int, process: int) -> World:
        nodes = list(world.nodes)
        nodes[node] = process
        return world._replace(nodes=self._intern(tuple(nodes)))

    def _client(self, world: World, client: int, at: Client) -> World:
        clients = list(world.clients)
        clients[client] = at
        return world._replace(clients=self._intern(tuple(clients)))

    # --- items in flight --------------------------------------------------------------------

    def _is_cut(self, world: World, one: int, other: int) -> bool:
        """Return True if there is currently no link between the two nodes."""
        if DEAD in (world.nodes[one], world.nodes[other]):
            return True
        for number in world.in_flight:
            item = self._items[number]
            if type(item) is Link and {item.newer, item.other} == {one, other}:
                return True
        return False

    def _may_arrive(self, world: World, item: Item) -> bool:
        if isinstance(item, StoreRequest | AcquireRequest):
            return not self._is_cut_from_store(world, item.node)
        return type(item) not in _RECOVERIES or type(item) in self.scenario.recoveries

    def _is_cut_from_store(self, world: World, node: int) -> bool:
        """Return True if the node is cut off from the backing store."""
        number = self._numbers.get(StoreReconnect(node))
        return number is not None and number in world.in_flight

    def _send(self, world: World, item: Item) -> World:
        return self._add(world, self._number(item))

    def _add(self, world: World, *numbers: int) -> World:
        in_flight = sorted((*world.in_flight, *numbers), key=self._ranks.__getitem__)
        return world._replace(in_flight=self._intern(tuple(in_flight)))

    def _number(self, item: Item) -> int:
        number = self._numbers.setdefault(item, len(self._items))
        if number == len(self._items):
            self._items.append(item)
            if self.scenario.ordered and type(item) is Packet:
                self._ranks.append(-1 - item.source * len(NAMES) - item.target)
            else:
                self._ranks.append(number)
        return number

    def _intern(self, part: Any) -> Any:
        """Return the shared instance that equals `part`, so that search states use less memory."""
        return self._interned.setdefault(part, part)

    def describe(self, step: Step) -> str:
        """Format a step as one line of a failure trace."""
        description, number = step
        if number is None:
            return description
        if number < 0:
            return f"{NAMES[-1 - number]} {description}"
        item = self._items[number]
        if type(item) is Packet:
            return f"{NAMES[item.source]} -> {NAMES[item.target]} {description}: {item.message}"
        return f"{description}: {item}"


def _boot(node: int, boots: int) -> str:
    return f"{NAMES[node]}{boots}"


def _without(world: World, number: int) -> World:
    at = world.in_flight.index(number)
    return world._replace(in_flight=world.in_flight[:at] + world.in_flight[at + 1 :])
