"""Three real nodes, one key, and every next step that the world can take.

Node 0 is the key's home. Whatever is under way (a message, an operation of main memory, a link) may
arrive next, before or after anything else. A scenario says how often a message gets lost or comes
twice, time passes, a node restarts, the home is gone, and main memory fails or forgets.

A node's step depends on the node, the event and the time alone. So it is carried out once, by the
real core, and remembered (frozen.py). What must not live here: which states to look at (search.py).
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
    Claimed,
    Claiming,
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
"""The first one to take over from a home that is gone."""
SLOT: Final = HOME
"""Each node has one, numbered like it."""
LEASE_MS: Final = 1_000
PASSES_MS: Final = 600
"""Two of these end a lease. One lies between what a node counts from and what its home does."""


class Chances(NamedTuple):
    """How often something may still happen."""

    lost: int = 0
    doubled: int = 0
    passes: int = 0
    """Of time."""
    stops: int = 0
    """Of the home's first process, as planned: another node stands in for it."""
    kills: int = 0
    """Of the home, which comes back at any time. Until it is gone, no time passes."""
    cuts: int = 0
    """Likewise: the home lives, but has neither main memory nor a link to its heir."""
    restarts: int = 0
    failures: int = 0
    """Of an operation of main memory: it is refused, or its outcome is unknown."""
    forgets: int = 0
    nears: int = 0
    """That a client takes a copy of its own."""


class Client(NamedTuple):
    """How far a client is with its deeds."""

    done: int = 0
    since: int = -1
    """The place in the past of the moment when it asked; -1: it waits for nothing."""
    claim: int = 0


class World(NamedTuple):
    """Equal worlds have equal futures."""

    nodes: tuple[int, ...]
    boots: tuple[int, ...]
    under_way: tuple[int, ...]
    """Sorted: where their order decides nothing, it is not a difference."""
    rows: Rows
    clients: tuple[Client, ...]
    past: Past
    now_ms: int
    chances: Chances
    near: Copy = Copy()


class Scenario(NamedTuple):
    """What is explored: clients beside each other, each with deeds one after the other."""

    name: str
    clients: tuple[tuple[Deed, ...], ...]
    chances: Chances = Chances()
    before: tuple[Deed, ...] = ()
    """What has been done when the search begins."""
    restarting: int = HOME
    late: bool = False
    """Nodes may be slow to look at their clocks."""
    ordered: bool = False
    """What one node sends to another arrives in order, as on a TCP connection."""
    capacity_bytes: int = 10_000
    near_at: int = HOME
    """The node whose client takes a copy."""
    pace: tuple[int, ...] = (PASSES_MS, PASSES_MS)
    """How much time passes; the last one of it at the last chance."""
    returns: tuple[type, ...] = (Start, Reach, Link)
    """What may come back at any time. The rest does when nothing else is left to happen."""

    @property
    def takes_over(self) -> bool:
        return self.chances.kills + self.chances.cuts > 0


class View(NamedTuple):
    """A node as others may see it."""

    copy: tuple[LineState, int]
    due_ms: int


_WITHOUT_STAMP: Final = (
    fx.Answer,
    fx.Send,
    fx.Claim,
    fx.ClaimAfter,
    fx.Look,
    fx.AskBack,
    Copy,
)
_RETURNS: Final = (Start, Reach, Link)
_WRITES: Final = (fx.WriteMemory, fx.DeleteMemory)
Heard = tuple[int, fx.Event, int]
"""A node, what it hears, and what main memory has acknowledged with it."""
Step = tuple[str, int]
"""What happens, and to what."""


def home_of(key: str) -> str:
    return NAMES[HOME]


def slot_of(key: str) -> int:
    return SLOT


class Orders:
    """The steps of one scenario's world."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.steps_taken: list[Step] = []
        """For the story of a failure; whoever wants it empties it first."""
        self.memory = MainMemory()
        self.freezer = Freezer()
        self._things: list[Thing] = []
        self._ranks: list[int] = []
        """Of things with the same rank, only the first one can arrive next."""
        self._numbers: dict[Thing, int] = {}
        self._steps: dict[Any, tuple[int, tuple[Any, ...]]] = {}
        self._views: dict[tuple[int, int], View] = {}
        self._same: dict[Any, Any] = {}
        self._has_faults = any(scenario.chances._replace(doubled=0, stops=0))

    # --- the first world --------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """Different ones of a node, each by the real core."""
        return len(self._steps)

    def first(self) -> World:
        """All nodes serve, what comes before has been done, and nothing is under way."""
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
            takes_over=self.scenario.takes_over,
        )
        core.near.quiet_ms = 0
        return self.freezer.freeze(Process(core))

    # --- what can happen next ---------------------------------------------------------------

    def following(self, world: World) -> Iterator[World]:
        """Every world that one step leads to. Check each: `check`."""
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
        """Whether nothing is under way, but for what comes back in the end."""
        return not any(self._may_arrive(world, self._things[n]) for n in world.under_way)

    def come_back(self, world: World) -> World:
        """Links, main memory and the home's process are there again."""
        while back := [n for n in world.under_way if type(self._things[n]) in _RETURNS]:
            self.steps_taken.append(("arrives", back[0]))
            world = self.arrive(world, back[0])
        return world

    def check(self, world: World) -> None:
        """What must hold in every world. (The nodes' own invariants: at each of their steps.)"""
        copies = [self.view(world, node).copy for node in range(len(NAMES))]
        check_copies(copies, world.past[-1])
        check_near(world.near, world.past[-1], world.now_ms)

    def flow(self, world: World) -> World:
        """Let all that is under way arrive, and all clocks be looked at, once."""
        world = self._tick(world)
        while world.under_way:
            self.steps_taken.append(("arrives", world.under_way[0]))
            world = self.arrive(world, world.under_way[0])
        return world

    def _due(self, world: World) -> list[int]:
        """Nodes that would look at their clocks."""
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
        """The client's next deed."""
        at = world.clients[client]
        deed = self.deeds[client][at.done]
        needs_claim = deed.kind in ("fill", "give back")
        if needs_claim and not at.claim:
            return self._client(world, client, at._replace(done=at.done + 1))
        asked = event(deed, 10 * client + at.done, world.past[0], at.claim)
        if type(asked) is fx.GiveBack:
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
        if type(thing) is Claiming:
            slot = HOME if thing.after else thing.node
            used = max([world.past[-1].version, *(row[3] for row in world.rows[0])])
            at_least = (used // PROCESS_APART + 1) * PROCESS_APART
            boot = _boot(thing.node, world.boots[thing.node])
            rows, sequence = self.memory.claim(world.rows, boot, slot, at_least, thing.after)
            claimed = Claimed(slot, sequence, thing.after)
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
        """Refused; and for a write: done later or never, and nobody hears of it."""
        key, txn = work.operation.key, work.operation.txn
        self.steps_taken.append(("is refused", number))
        without = _without(world, number)
        yield self._feed(without, work.node, fx.MemoryFailed(key, txn, False, "refused"))
        if type(work.operation) in _WRITES:
            self.steps_taken.append(("gets no answer", number))
            unheard = self._send(without, Work(-1, work.stamp, work.operation))
            yield self._feed(unheard, work.node, fx.MemoryFailed(key, txn, True, "no answer"))

    def _end(self, world: World, node: int) -> World:
        """Its process ends: what that was asked is gone, what it has said is under way."""
        under_way = []
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Work and thing.node == node:
                under_way.append(self._number(Work(-1, thing.stamp, thing.operation)))
            elif not (
                (type(thing) is Letter and thing.target == node)
                or (type(thing) is Claiming and thing.node == node)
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
        """A new process."""
        world = self._end(world, node)
        boots = tuple(n + (at == node) for at, n in enumerate(world.boots))
        process = self._new_process(node, boots[node], world.now_ms)
        world = self._put(world, node, process)._replace(boots=boots)
        for other in range(len(NAMES)):
            if other != node:
                world = self._send(world, Link(node, other))
        return world

    def _kill(self, world: World) -> World:
        """The home ends. What it has said is lost: had it arrived, it would have come before."""
        world = self._without_letters(self._end(world, HOME), HOME, *range(len(NAMES)))
        world = self._send(self._put(world, HOME, DEAD), Start(HOME))
        for other in range(len(NAMES)):
            if other != HOME:
                world = self._feed(world, other, fx.LinkDown(NAMES[HOME]))
        return world

    def _cut(self, world: World) -> World:
        """The home loses main memory, which may still do what it was asked, and its heir."""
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
        """What is under way between them is lost."""
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Letter and (
                (thing.source == node and thing.target in others)
                or (thing.target == node and thing.source in others)
            ):
                world = _without(world, number)
        return world

    def _forget(self, world: World) -> Iterator[World]:
        """The value is evicted, or everything is gone."""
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
        event: fx.Event | Claimed | Take | Dropped,
        acknowledged: int = 0,
    ) -> World:
        """The node's step, and what comes out of it."""
        return self._hear(*self._feed_one(world, node, event, acknowledged))

    def _hear(self, world: World, at_once: list[Heard]) -> World:
        boots = world.boots
        for node, heard, acknowledged in at_once:
            if world.boots[node] == boots[node]:  # else nobody is left to hear it
                world = self._feed(world, node, heard, acknowledged)
        return world

    def _feed_one(
        self,
        world: World,
        node: int,
        event: fx.Event | Claimed | Take | Dropped,
        acknowledged: int = 0,
    ) -> tuple[World, list[Heard]]:
        """The same, and what is still to be heard at once."""
        asked = world.nodes[node], event, acknowledged, world.now_ms
        known = self._steps.get(asked)
        if known is None:
            known = self._steps[asked] = self._step(*asked)
        after, effects = known
        world = self._put(world, node, after)
        sent = []
        at_once: list[Heard] = []
        for effect in effects:
            if type(effect) is fx.Answer:
                world = self._answered(world, effect)
            elif type(effect) is fx.Send:
                target = NAMES.index(effect.peer)
                if self._is_cut(world, node, target):
                    continue
                boot = _boot(node, world.boots[node])
                if self.scenario.takes_over and type(effect.message) in AT_ONCE:
                    at_once.append((target, fx.Receive(NAMES[node], boot, effect.message), 0))
                else:
                    sent.append(self._number(Letter(node, boot, target, effect.message)))
            elif type(effect) is Copy:
                world = world._replace(near=effect)
            elif type(effect) is fx.AskBack:
                sent.append(self._number(Drop(node, effect.number)))
            elif type(effect) is fx.Claim:
                sent.append(self._number(Claiming(node)))
            elif type(effect) is fx.ClaimAfter:
                sent.append(self._number(Claiming(node, effect.home_boot)))
            elif type(effect) is BeginsAnew:
                return self._restart(self._add(world, *sent), node), []
            elif type(effect) is fx.Look:
                if not self._is_severed(world, node):
                    boot = _boot(node, world.boots[node])
                    seen = look(world.rows, effect, NAMES.index(effect.home), boot)
                    at_once.append((node, seen, 0))
            elif type(effect[1]) is fx.Beat:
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
        event: fx.Event | Claimed | Take | Dropped,
        acknowledged: int,
        now_ms: int,
    ) -> tuple[int, tuple[Any, ...]]:
        """By the real core. Operations of main memory come out with their stamps."""
        process = self.freezer.thaw(number)
        core, ledger = process.core, process.ledger
        if acknowledged:
            slot = NAMES.index(core.me) if type(event) is fx.Beaten else SLOT
            ledger.acknowledge(slot, acknowledged)
        if isinstance(event, Claimed):
            numbers = {event.slot: event.sequence} if event.sequence else {}
            ledger.claimed(core.boot, 1, numbers, stands_in=bool(event.after))
            if event.after:
                event = fx.ClaimedAfter(NAMES[HOME], event.after, numbers)
            else:
                event = fx.Claimed(numbers)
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
            elif type(effect) is fx.Beat:
                effects.append((ledger.stamp(effect.slot, effect.version), effect))
            else:
                assert isinstance(effect, Operation), effect
                effects.append((ledger.stamp(SLOT, getattr(effect, "version", 0)), effect))
        core.check_invariants()
        if self.scenario.takes_over and core.directory.withdrawn:
            effects.append(BeginsAnew())
        return self.freezer.freeze(process), tuple(effects)

    def _answered(self, world: World, answer: fx.Answer) -> World:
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

    # --- what is under way ------------------------------------------------------------------

    def _is_cut(self, world: World, one: int, other: int) -> bool:
        """Whether the link between them is still to be made."""
        if DEAD in (world.nodes[one], world.nodes[other]):
            return True
        for number in world.under_way:
            thing = self._things[number]
            if type(thing) is Link and {thing.newer, thing.other} == {one, other}:
                return True
        return False

    def _may_arrive(self, world: World, thing: Thing) -> bool:
        if isinstance(thing, Work | Claiming):
            return not self._is_severed(world, thing.node)
        return type(thing) not in _RETURNS or type(thing) in self.scenario.returns

    def _is_severed(self, world: World, node: int) -> bool:
        """Whether it has no way to main memory."""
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
        """Equal parts of many worlds are kept once."""
        return self._same.setdefault(part, part)

    def tell(self, step: Step) -> str:
        """For a person."""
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
