"""The model: three real nodes, one key, and every transition that the global state can take.

Node 0 is the key's home. Any item in flight (a message, a store operation, a link) can arrive next.
A scenario's fault budget limits how often a message is lost or duplicated, time advances, a node
restarts, the home fails, and the backing store fails or loses data.

A node's step depends only on the node's state, the event and the time. Each distinct step therefore
runs once in the real core and is then memoized (frozen.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from dss.core.mesi import effects as fx
from dss.core.mesi.node import CacheNode
from dss.core.mesi.states import State as LineState
from simulation.cache.frozen import Freezer, Process
from simulation.cache.gone import AT_ONCE, DEAD, BeginsAnew, beat, look
from simulation.cache.memory import EMPTY, MainMemory, Operation, Rows
from simulation.cache.near import Copy, Drop, Dropped, Take
from simulation.cache.near import check as check_near
from simulation.cache.near import step as near_step
from simulation.cache.rules import (
    KEY,
    PROCESS_APART,
    Deed,
    Moment,
    Past,
    check_claims,
    check_copies,
    check_writes,
    event,
    judge,
)
from simulation.cache.things import (
    AcquireReply,
    AcquireRequest,
    Letter,
    Link,
    Reach,
    Start,
    Thing,
    Work,
)

NAMES: Final = ("a", "b", "c")
HOME: Final = 0
HEIR: Final = 1
"""The node that is first in line to take over from the home."""
SLOT: Final = HOME
"""The key's slot. Each node owns one slot, with the same number as the node."""
LEASE_MS: Final = 1_000
PASSES_MS: Final = 600
"""The default time step. Two steps expire a lease, and one step can separate the holder's start of
a lease from the home's.
"""


class Chances(NamedTuple):
    """How many more times each kind of fault or optional event may occur."""

    lost: int = 0
    doubled: int = 0
    passes: int = 0
    """The number of times that the clock advances."""
    stops: int = 0
    """Graceful shutdowns of the home's first process, with a handover to a successor."""
    kills: int = 0
    """Crashes of the home, which can restart at any time. Time advances only after the crash."""
    cuts: int = 0
    """Partitions of the home from the store and its successor. Time advances only afterwards."""
    restarts: int = 0
    failures: int = 0
    """Store operations that are refused, or whose outcome is unknown."""
    forgets: int = 0
    nears: int = 0
    """The number of times that a client takes a near copy."""


class Client(NamedTuple):
    """A client's progress through its operations."""

    done: int = 0
    since: int = -1
    """The history's last index when the pending operation began, or -1 if none is pending."""
    claim: int = 0


class World(NamedTuple):
    """The global state of the model. It alone determines which steps are possible next."""

    nodes: tuple[int, ...]
    boots: tuple[int, ...]
    under_way: tuple[int, ...]
    """The ids of the items in flight, sorted so that an irrelevant order adds no states."""
    rows: Rows
    clients: tuple[Client, ...]
    past: Past
    now_ms: int
    chances: Chances
    near: Copy = Copy()


class Scenario(NamedTuple):
    """One case to explore: concurrent clients, each with a list of operations, and the faults."""

    name: str
    clients: tuple[tuple[Deed, ...], ...]
    chances: Chances = Chances()
    before: tuple[Deed, ...] = ()
    """The operations that run to completion before the search begins."""
    restarting: int = HOME
    late: bool = False
    """If True, a node's timers can fire late, as separate steps in any order."""
    ordered: bool = False
    """If True, messages between two nodes arrive in order, as on a TCP connection."""
    capacity_bytes: int = 10_000
    near_at: int = HOME
    """The node whose client takes a near copy."""
    pace: tuple[int, ...] = (PASSES_MS, PASSES_MS)
    """The lengths of the time steps. The last entry is used for the last step in the budget."""
    returns: tuple[type, ...] = (Start, Reach, Link)
    """The kinds of recovery that can happen at any time. Others wait for the liveness check."""

    @property
    def takeover_enabled(self) -> bool:
        return self.chances.kills + self.chances.cuts > 0


class View(NamedTuple):
    """A summary of one node: the state and version of its copy, and its next deadline."""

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
_RETURNS: Final = (Start, Reach, Link)
_WRITES: Final = (fx.WriteMemory, fx.DeleteMemory)
Heard = tuple[int, fx.Event, int]
"""An event to deliver without delay: (node, event, version acknowledged by the store)."""
Step = tuple[str, int]
"""One step of a trace: its description, and the number of its subject."""


def home_of(key: str) -> str:
    return NAMES[HOME]


def slot_of(key: str) -> int:
    return SLOT


class Orders:
    """Generates the initial world of one scenario and the successors of any world."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.steps_taken: list[Step] = []
        """The steps taken since the caller last cleared this list, for the trace of a failure."""
        self.memory = MainMemory()
        self.freezer = Freezer()
        self._things: list[Thing] = []
        self._ranks: list[int] = []
        """The rank of each item, by id. Items with the same rank arrive in FIFO order."""
        self._numbers: dict[Thing, int] = {}
        self._steps: dict[Any, tuple[int, tuple[Any, ...]]] = {}
        self._views: dict[tuple[int, int], View] = {}
        self._same: dict[Any, Any] = {}
        self._has_faults = any(scenario.chances._replace(doubled=0, stops=0))

    # --- the initial world ------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """The number of distinct node steps that the real core has executed."""
        return len(self._steps)

    def first(self) -> World:
        """Return the initial world: all nodes serve, setup is done, and nothing is in flight."""
        last = tuple((Deed(node, "get"),) for node in range(len(NAMES)))
        self.deeds = (*self.scenario.clients, *last)
        world = World(
            tuple(self._new_process(node, 1, 0) for node in range(len(NAMES))),
            (1,) * len(NAMES),
            (),
            EMPTY,
            (),
            (Moment(0, None),),
            0,
            Chances(),
        )
        for newer, other in ((0, 1), (0, 2), (1, 2)):
            world = self._send(world, Link(newer, other))
        world = self.flow(world)
        world = self.flow(world._replace(now_ms=10 * LEASE_MS))
        for deed in self.scenario.before:
            self.deeds = ((deed,),)
            world = self.flow(self.begin(world._replace(clients=(Client(),)), 0))
            assert world.clients[0].since < 0, f"{deed} has not ended"
        self.deeds = (*self.scenario.clients, *last)
        return world._replace(
            clients=(Client(),) * len(self.deeds),
            past=world.past[-1:],
            chances=self.scenario.chances,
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

    # --- successor worlds -------------------------------------------------------------------

    def following(self, world: World) -> Iterator[World]:
        """Yield every world that is one step from `world`. The caller should `check` each one."""
        chances = world.chances
        last = None
        for number in world.under_way:
            if self._ranks[number] == last:
                continue
            last = self._ranks[number]
            thing = self._things[number]
            if not self._may_arrive(world, thing):
                continue
            self.steps_taken.append(("arrives", number))
            yield self.arrive(world, number)
            if type(thing) is Letter:
                if chances.lost:
                    self.steps_taken.append(("is lost", number))
                    yield _without(world, number)._replace(
                        chances=chances._replace(lost=chances.lost - 1)
                    )
                if chances.doubled:
                    self.steps_taken.append(("arrives and will come again", number))
                    doubled = chances._replace(doubled=chances.doubled - 1)
                    again = self.arrive(world._replace(chances=doubled), number)
                    yield self._add(again, number)
            elif type(thing) is Work and chances.failures and thing.node >= 0:
                failed = world._replace(chances=chances._replace(failures=chances.failures - 1))
                yield from self._fail(failed, number, thing)
        if self.scenario.late:
            for node in self._due(world):
                self.steps_taken.append(("looks at its clock", -1 - node))
                yield self._feed(world, node, fx.Tick())
        for client in range(len(self.scenario.clients)):
            if self.may_begin(world, client):
                self.steps_taken.append(("begins", client))
                yield self.begin(world, client)
        if chances.kills:
            self.steps_taken.append(("is killed", -1 - HOME))
            yield self._kill(world._replace(chances=chances._replace(kills=chances.kills - 1)))
        if chances.cuts:
            self.steps_taken.append(("is cut off", -1 - HOME))
            yield self._cut(world._replace(chances=chances._replace(cuts=chances.cuts - 1)))
        if chances.passes and not chances.kills + chances.cuts:
            self.steps_taken.append(("time passes", 0))
            later = world._replace(
                now_ms=world.now_ms + self.scenario.pace[-chances.passes],
                chances=chances._replace(passes=chances.passes - 1),
            )
            yield later if self.scenario.late else self._tick(later)
        if chances.stops and world.boots[HOME] == 1:
            self.steps_taken.append(("is about to stop", -1 - HOME))
            stopping = world._replace(chances=chances._replace(stops=chances.stops - 1))
            yield self._feed(stopping, HOME, fx.Leave())
        if chances.restarts:
            self.steps_taken.append(("restarts", -1 - self.scenario.restarting))
            yield self._restart(
                world._replace(chances=chances._replace(restarts=chances.restarts - 1)),
                self.scenario.restarting,
            )
        if chances.nears and world.near.until_ms <= world.now_ms:
            at = self.scenario.near_at
            self.steps_taken.append(("'s client takes a copy", -1 - at))
            taking = world._replace(chances=chances._replace(nears=chances.nears - 1), near=Copy())
            yield self._feed(taking, at, Take())
        if chances.forgets:
            yield from self._forget(
                world._replace(chances=chances._replace(forgets=chances.forgets - 1))
            )

    def is_end(self, world: World) -> bool:
        """Return True if nothing can arrive in `world`, apart from the deferred recoveries."""
        return not any(self._may_arrive(world, self._things[n]) for n in world.under_way)

    def come_back(self, world: World) -> World:
        """Restore all links, the connection to the backing store and the home's process."""
        while back := [n for n in world.under_way if type(self._things[n]) in _RETURNS]:
            self.steps_taken.append(("arrives", back[0]))
            world = self.arrive(world, back[0])
        return world

    def check(self, world: World) -> None:
        """Assert that all readable copies are coherent. `_step` checks each node's own state."""
        copies = [self.view(world, node).copy for node in range(len(NAMES))]
        check_copies(copies, world.past[-1])
        check_near(world.near, world.past[-1], world.now_ms)

    def flow(self, world: World) -> World:
        """Fire the due timers once, then deliver items until nothing is in flight."""
        world = self._tick(world)
        while world.under_way:
            self.steps_taken.append(("arrives", world.under_way[0]))
            world = self.arrive(world, world.under_way[0])
        return world

    def _due(self, world: World) -> list[int]:
        """Return the nodes that have a timer due."""
        nodes = range(len(NAMES))
        return [node for node in nodes if self.view(world, node).due_ms <= world.now_ms]

    def _tick(self, world: World) -> World:
        for node in self._due(world):
            self.steps_taken.append(("looks at its clock", -1 - node))
            world = self._feed(world, node, fx.Tick())
        return world

    def may_begin(self, world: World, client: int) -> bool:
        at, deeds = world.clients[client], self.deeds[client]
        return at.since < 0 and at.done < len(deeds) and world.nodes[deeds[at.done].node] != DEAD

    def begin(self, world: World, client: int) -> World:
        """Start the client's next operation."""
        at = world.clients[client]
        deed = self.deeds[client][at.done]
        needs_claim = deed.kind in ("fill", "give back")
        if needs_claim and not at.claim:
            return self._client(world, client, at._replace(done=at.done + 1))
        asked = event(deed, 10 * client + at.done, world.past[0], at.claim)
        if type(asked) is fx.ReleaseLoadLease:
            world = self._client(world, client, Client(at.done + 1))
        else:
            world = self._client(world, client, at._replace(since=len(world.past) - 1))
        return self._feed(world, deed.node, asked)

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
        thing = self._things[number]
        world = _without(world, number)
        if type(thing) is Letter:
            received = fx.Receive(NAMES[thing.source], thing.boot, thing.message)
            return self._feed(world, thing.target, received)
        if type(thing) is Work:
            done = self.memory.apply(world.rows, thing.stamp, thing.operation)
            world = world._replace(rows=done.rows)
            if done.written:
                value = getattr(thing.operation, "value", None)
                moment = Moment(done.acknowledged, value)
                world = world._replace(past=self._once((*world.past, moment)))
                check_writes(world.past, chain.from_iterable(self.deeds))
            if thing.node < 0:
                return world
            return self._feed(world, thing.node, done.answer, done.acknowledged)
        if type(thing) is AcquireRequest:
            slot = HOME if thing.predecessor else thing.node
            used = max([world.past[-1].version, *(row[3] for row in world.rows[0])])
            at_least = (used // PROCESS_APART + 1) * PROCESS_APART
            boot = _boot(thing.node, world.boots[thing.node])
            rows, sequence = self.memory.acquire_slots(
                world.rows, boot, slot, at_least, thing.predecessor
            )
            claimed = AcquireReply(slot, sequence, thing.predecessor)
            return self._feed(world._replace(rows=rows), thing.node, claimed)
        if type(thing) is Drop:
            return self._send(world._replace(near=Copy()), Dropped(thing.node, thing.number))
        if type(thing) is Dropped:
            return self._feed(world, thing.node, thing)
        if type(thing) is Start:
            return self._restart(world, thing.node)
        if type(thing) is Reach:
            return world
        assert type(thing) is Link
        newer, other = thing.newer, thing.other
        if world.boots[newer] > 1:
            world = self._feed(world, other, fx.LinkDown(NAMES[newer]))
        at_once: list[Heard] = []
        for node, peer in ((other, newer), (newer, other)):
            up = fx.LinkUp(NAMES[peer], _boot(peer, world.boots[peer]), True)
            world, heard = self._feed_one(world, node, up)
            at_once += heard
        return self._hear(world, at_once)

    def _fail(self, world: World, number: int, work: Work) -> Iterator[World]:
        """Yield the worlds in which a store operation fails.

        Any operation can be refused. A write can also time out and remain in flight.
        """
        key, txn = work.operation.key, work.operation.txn
        self.steps_taken.append(("is refused", number))
        without = _without(world, number)
        yield self._feed(without, work.node, fx.MemoryFailed(key, txn, False, "refused"))
        if type(work.operation) in _WRITES:
            self.steps_taken.append(("gets no answer", number))
            unheard = self._send(without, Work(-1, work.stamp, work.operation))
            yield self._feed(unheard, work.node, fx.MemoryFailed(key, txn, True, "no answer"))

    def _end(self, world: World, node: int) -> World:
        """End a node's process. Messages to it are lost, but those it has sent stay in flight."""
        under_way = []
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Work and thing.node == node:
                under_way.append(self._number(Work(-1, thing.stamp, thing.operation)))
            elif not (
                (type(thing) is Letter and thing.target == node)
                or (type(thing) is AcquireRequest and thing.node == node)
                or (type(thing) is Link and node in (thing.newer, thing.other))
            ):
                under_way.append(number)
        clients = tuple(
            Client(at.done + 1)
            if at.since >= 0 and self.deeds[client][at.done].node == node
            else at
            for client, at in enumerate(world.clients)
        )
        return self._add(world._replace(under_way=(), clients=clients), *under_way)

    def _restart(self, world: World, node: int) -> World:
        """Replace the node's process with a new one, whose links have yet to come up."""
        world = self._end(world, node)
        boots = tuple(n + (at == node) for at, n in enumerate(world.boots))
        process = self._new_process(node, boots[node], world.now_ms)
        world = self._put(world, node, process)._replace(boots=boots)
        for other in range(len(NAMES)):
            if other != node:
                world = self._send(world, Link(node, other))
        return world

    def _kill(self, world: World) -> World:
        """Crash the home and drop its messages. Other orders cover their earlier arrival."""
        world = self._without_letters(self._end(world, HOME), HOME, *range(len(NAMES)))
        world = self._send(self._put(world, HOME, DEAD), Start(HOME))
        for other in range(len(NAMES)):
            if other != HOME:
                world = self._feed(world, other, fx.LinkDown(NAMES[HOME]))
        return world

    def _cut(self, world: World) -> World:
        """Partition the home from the store and its successor. Writes in flight may still land."""
        world = self._without_letters(world, HOME, HEIR)
        for number in world.under_way:
            work = self._things[number]
            if type(work) is Work and work.node == HOME and type(work.operation) in _WRITES:
                world = self._send(_without(world, number), Work(-1, work.stamp, work.operation))
                key, txn = work.operation.key, work.operation.txn
                world = self._feed(world, HOME, fx.MemoryFailed(key, txn, True, "no answer"))
        world = self._send(self._send(world, Link(HOME, HEIR)), Reach(HOME))
        world = self._feed(world, HOME, fx.LinkDown(NAMES[HEIR]))
        return self._feed(world, HEIR, fx.LinkDown(NAMES[HOME]))

    def _without_letters(self, world: World, node: int, *others: int) -> World:
        """Drop the messages in flight between `node` and any of `others`, in both directions."""
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Letter and (
                (thing.source == node and thing.target in others)
                or (thing.target == node and thing.source in others)
            ):
                world = _without(world, number)
        return world

    def _forget(self, world: World) -> Iterator[World]:
        """Yield the worlds in which the backing store has evicted the value or been flushed."""
        now = world.past[-1]
        if now.value is not None and not now.forgotten:
            world = world._replace(past=(*world.past, now._replace(forgotten=True)))
        slots, floors, _ = world.rows
        self.steps_taken.append(("main memory has evicted the value", 0))
        yield world._replace(rows=(slots, floors, ()))
        self.steps_taken.append(("main memory has been emptied", 0))
        yield world._replace(rows=EMPTY)

    def _feed(
        self,
        world: World,
        node: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int = 0,
    ) -> World:
        """Step a node with `event`, and apply its effects and immediate replies to the world."""
        return self._hear(*self._feed_one(world, node, event, acknowledged))

    def _hear(self, world: World, at_once: list[Heard]) -> World:
        boots = world.boots
        for node, heard, acknowledged in at_once:
            if world.boots[node] == boots[node]:  # skip the event if the node has restarted since
                world = self._feed(world, node, heard, acknowledged)
        return world

    def _feed_one(
        self,
        world: World,
        node: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int = 0,
    ) -> tuple[World, list[Heard]]:
        """Step a node with `event`. Return the new world and the events to deliver immediately."""
        asked = world.nodes[node], event, acknowledged, world.now_ms
        known = self._steps.get(asked)
        if known is None:
            known = self._steps[asked] = self._step(*asked)
        after, effects = known
        world = self._put(world, node, after)
        sent = []
        at_once: list[Heard] = []
        for effect in effects:
            if type(effect) is fx.CacheResult:
                world = self._answered(world, effect)
            elif type(effect) is fx.Send:
                target = NAMES.index(effect.peer)
                if self._is_cut(world, node, target):
                    continue
                boot = _boot(node, world.boots[node])
                if self.scenario.takeover_enabled and type(effect.message) in AT_ONCE:
                    at_once.append((target, fx.Receive(NAMES[node], boot, effect.message), 0))
                else:
                    sent.append(self._number(Letter(node, boot, target, effect.message)))
            elif type(effect) is Copy:
                world = world._replace(near=effect)
            elif type(effect) is fx.InvalidateNearCopy:
                sent.append(self._number(Drop(node, effect.number)))
            elif type(effect) is fx.AcquireSlots:
                sent.append(self._number(AcquireRequest(node)))
            elif type(effect) is fx.TakeOverSlots:
                sent.append(self._number(AcquireRequest(node, effect.home_boot)))
            elif type(effect) is BeginsAnew:
                return self._restart(self._add(world, *sent), node), []
            elif type(effect) is fx.ProbeSlot:
                if not self._is_severed(world, node):
                    boot = _boot(node, world.boots[node])
                    seen = look(world.rows, effect, NAMES.index(effect.home), boot)
                    at_once.append((node, seen, 0))
            elif type(effect[1]) is fx.Heartbeat:
                if not self._is_severed(world, node):
                    rows, beaten, version = beat(self.memory, world.rows, *effect)
                    world = world._replace(rows=rows)
                    at_once.append((node, beaten, version))
            else:
                sent.append(self._number(Work(node, *effect)))
        return self._add(world, *sent) if sent else world, at_once

    def _step(
        self,
        number: int,
        event: fx.Event | AcquireReply | Take | Dropped,
        acknowledged: int,
        now_ms: int,
    ) -> tuple[int, tuple[Any, ...]]:
        """Run one step in the real core. Return its new snapshot id and its stamped effects."""
        process = self.freezer.thaw(number)
        core, ledger = process.core, process.ledger
        if acknowledged:
            slot = NAMES.index(core.me) if type(event) is fx.HeartbeatResult else SLOT
            ledger.acknowledge(slot, acknowledged)
        if isinstance(event, AcquireReply):
            numbers = {event.slot: event.sequence} if event.sequence else {}
            ledger.on_acquired(core.boot, 1, numbers, is_failover=bool(event.predecessor))
            if event.predecessor:
                event = fx.SlotsTakenOver(NAMES[HOME], event.predecessor, numbers)
            else:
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
        if self.scenario.takeover_enabled and core.directory.withdrawn:
            effects.append(BeginsAnew())
        return self.freezer.freeze(process), tuple(effects)

    def _answered(self, world: World, answer: fx.CacheResult) -> World:
        client, place = divmod(answer.ref, 10)
        at = world.clients[client]
        assert (at.done, at.since >= 0) == (place, True), f"answered twice: {answer}"
        deed = self.deeds[client][place]
        may_fail = client < len(self.scenario.clients) and self._has_faults
        past = judge(deed, answer, world.past, at.since, at.claim, may_fail=may_fail)
        world = world._replace(past=self._once(past))
        world = self._client(world, client, Client(place + 1, -1, answer.claim))
        if answer.claim:
            check_claims((at.claim for at in world.clients if at.claim), world.past)
        return world

    def _put(self, world: World, node: int, process: int) -> World:
        nodes = list(world.nodes)
        nodes[node] = process
        return world._replace(nodes=self._once(tuple(nodes)))

    def _client(self, world: World, client: int, at: Client) -> World:
        clients = list(world.clients)
        clients[client] = at
        return world._replace(clients=self._once(tuple(clients)))

    # --- items in flight --------------------------------------------------------------------

    def _is_cut(self, world: World, one: int, other: int) -> bool:
        """Return True if there is currently no link between the two nodes."""
        if DEAD in (world.nodes[one], world.nodes[other]):
            return True
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Link and {thing.newer, thing.other} == {one, other}:
                return True
        return False

    def _may_arrive(self, world: World, thing: Thing) -> bool:
        if isinstance(thing, Work | AcquireRequest):
            return not self._is_severed(world, thing.node)
        return type(thing) not in _RETURNS or type(thing) in self.scenario.returns

    def _is_severed(self, world: World, node: int) -> bool:
        """Return True if the node is cut off from the backing store."""
        number = self._numbers.get(Reach(node))
        return number is not None and number in world.under_way

    def _send(self, world: World, thing: Thing) -> World:
        return self._add(world, self._number(thing))

    def _add(self, world: World, *numbers: int) -> World:
        under_way = sorted((*world.under_way, *numbers), key=self._ranks.__getitem__)
        return world._replace(under_way=self._once(tuple(under_way)))

    def _number(self, thing: Thing) -> int:
        number = self._numbers.setdefault(thing, len(self._things))
        if number == len(self._things):
            self._things.append(thing)
            if self.scenario.ordered and type(thing) is Letter:
                self._ranks.append(-1 - thing.source * len(NAMES) - thing.target)
            else:
                self._ranks.append(number)
        return number

    def _once(self, part: Any) -> Any:
        """Return the shared instance that equals `part`, so that worlds take less memory."""
        return self._same.setdefault(part, part)

    def tell(self, step: Step) -> str:
        """Format a step as one line of a failure trace."""
        what, number = step
        if what == "begins":
            return f"client {number} goes on"
        if number < 0:
            return f"{NAMES[-1 - number]} {what}"
        if what.startswith(("time", "main", "start")):
            return what
        thing = self._things[number]
        if type(thing) is Letter:
            return f"{NAMES[thing.source]} -> {NAMES[thing.target]} {what}: {thing.message}"
        return f"{what}: {thing}"


def _boot(node: int, boots: int) -> str:
    return f"{NAMES[node]}{boots}"


def _without(world: World, number: int) -> World:
    at = world.under_way.index(number)
    return world._replace(under_way=world.under_way[:at] + world.under_way[at + 1 :])
