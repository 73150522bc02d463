"""Graceful shutdown of a cache node and the handover of its keys, stepwise and simulated."""

from __future__ import annotations

from typing import Any

import pytest
from cache_simulation import judge, simulate
from cache_world import INFINITY, World

from dss.core.mesi import effects as fx
from dss.core.mesi import messages as ms
from dss.core.mesi.agent import Agent
from dss.core.mesi.directory import Directory
from dss.core.mesi.failover_home import FailoverHome
from dss.core.mesi.handover import Handover, Stage
from dss.core.mesi.node import CacheNode
from dss.memory import tables

LEASE_MS = 1_000


def node(name: str, home: str = "a") -> CacheNode:
    """Return a started node called `name`. `home` is the home of every key."""
    made = CacheNode(
        name,
        f"{name}1",
        home_of=lambda key: home,
        slot_of=lambda key: 0,
        lease_ms=LEASE_MS,
        capacity_bytes=10_000,
        started_ms=0,
    )
    made.step([fx.SlotsAcquired({0: 41} if name == home else {})], 2_000)
    return made


def next_process(*peers: str, lease_ms: int = LEASE_MS) -> CacheNode:
    """Return the second process of home `a`, started at 5,000 ms."""
    return CacheNode(
        "a",
        "a2",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=lease_ms,
        capacity_bytes=10_000,
        started_ms=5_000,
        peers=peers,
    )


def meet(made: CacheNode, *others: str, supports_failover: bool = True) -> None:
    made.step([fx.LinkUp(other, f"{other}1", supports_failover) for other in others], 2_000)


def sent(effects: list[fx.Effect]) -> list[tuple[str, Any]]:
    return [(effect.peer, effect.message) for effect in effects if isinstance(effect, fx.Send)]


def said(peer: str, message: Any) -> fx.Receive:
    return fx.Receive(peer, f"{peer}1", message)


def test_home_leaves__asks_for_a_stand_in_once_no_copy_is_left() -> None:
    home = node("a")
    meet(home, "b", "c")
    read = ms.GetShared("k", 1, "a1", 1, 1, 5_000)
    (ask,) = home.step([said("c", read)], 5_000)
    assert isinstance(ask, fx.ReadMemory)
    grant = home.step([fx.MemoryRead("k", ask.txn, ms.Record(b"v", 40))], 5_001)
    ack = ms.GrantAck("k", 1, "a1", ask.txn, kept=True)
    assert sent(grant)[0][1].state == 2
    home.step([said("c", ack)], 5_002)

    leaving = ms.Leaving(1, "a1")
    assert sent(home.step([fx.Leave()], 5_100)) == [("b", leaving), ("c", leaving)]
    assert home.step([said("b", ms.HandoverAck(1, "a1", moved=False))], 5_101) == []
    assert home.handover.stage is Stage.DRAINING, "c may read its copy yet"
    asked = home.step([said("c", ms.HandoverAck(1, "a1", moved=False))], 5_102)
    assert sent(asked) == [("b", ms.HandoverRequest(1, "a1"))]
    home.step([said("b", ms.FailoverStarted(1, "a", "a1"))], 5_103)
    assert home.handover.stage is Stage.REDIRECTING, "c may still ask here"
    home.step([said("c", ms.HandoverAck(1, "a1", moved=True))], 5_104)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "b")


def test_node_has_moved_before_the_heir_says_that_it_serves__not_waited_for() -> None:
    home = node("a")
    meet(home, "b", "c")
    home.step([fx.Leave(), fx.Tick()], 5_000)
    home.step([said("c", ms.HandoverAck(1, "a1", moved=True))], 5_001)
    assert home.handover.stage is Stage.REQUESTED
    home.step([said("b", ms.FailoverStarted(1, "a", "a1"))], 5_002)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "b")


def test_sharer_that_does_not_answer__waited_for_until_its_lease_has_ended() -> None:
    home = node("a")
    meet(home, "b", "c")
    home.step([said("c", ms.Renew(1, "a1", 1))], 5_000)
    home.step([fx.Leave(), said("b", ms.HandoverAck(1, "a1", moved=False))], 5_100)
    home.step([said("c", ms.Renew(1, "a1", 2)), fx.LinkDown("c")], 5_500)
    assert home.step([fx.Tick()], 5_900) == []
    assert 5_900 < home.next_deadline_ms() < 6_100
    assert sent(home.step([fx.Tick()], 6_010)) == [("b", ms.HandoverRequest(1, "a1"))]


@pytest.mark.parametrize("others", [[], ["b"], ["b", "c"]])
def test_no_node_or_one_of_an_older_release_is_there__stops_as_ever(others: list[str]) -> None:
    home = node("a")
    meet(home, *others[:1], supports_failover=False)
    meet(home, *others[1:])
    assert home.step([fx.Leave()], 5_000) == []
    assert home.handover.stage is Stage.DONE
    assert not home.directory.uncached


def test_claim_for_a_stand_in_fails__repeated_until_the_home_is_back() -> None:
    heir = node("b")
    meet(heir, "a", "c")
    again = [fx.TakeOverSlots("a", "a1")]
    assert heir.step([said("a", ms.HandoverRequest(1, "a1"))], 5_000) == again
    failed = fx.SlotTakeoverFailed("a", "a1")
    assert heir.step([failed], 5_500) == again
    heir.step([fx.LinkDown("a")], 5_600)
    assert heir.step([failed], 6_000) == again
    heir.step([fx.LinkUp("a", "a2", True)], 6_100)
    assert heir.step([failed], 6_500) == []


def test_all_stop_at_once__nobody_waits() -> None:
    home = node("a")
    meet(home, "b")
    home.step([said("b", ms.Renew(1, "a1", 1)), fx.Leave()], 5_000)
    home.step([said("b", ms.Leaving(1, "b1"))], 5_001)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "")


def test_nobody_stands_in_in_time__the_home_serves_until_it_ends() -> None:
    home = node("a")
    meet(home, "b")
    home.step([fx.Leave(), fx.Tick()], 5_000)
    assert home.next_deadline_ms() == 7_000
    home.step([fx.Tick()], 7_000)
    assert home.handover.stage is Stage.DONE
    (read,) = home.step([fx.Read(1, "k")], 7_001)
    (answer,) = home.step([fx.MemoryRead("k", read.txn, ms.Record(b"v", 40))], 7_002)
    assert (answer.status, answer.value) == (200, b"v")
    assert home.agent.lookup("k", 7_003) is None


def test_home_waits_for_a_long_lease__asked_again_only_if_it_may_serve_soon() -> None:
    home = next_process("b", "c", lease_ms=10_000)
    meet(home, "b")
    told = []
    for number, now_ms in enumerate((5_100, 9_000, 14_000), 1):
        read = ms.GetShared("k", 1, "a2", number, 1, 5_000)
        ((_, refusal),) = sent(home.step([said("b", read)], now_ms))
        told.append(refusal.should_retry)
    assert told == [True, False, True]


def test_home_leaves__trusts_nothing_that_it_has_learnt() -> None:
    home = node("a")
    meet(home, "b")
    (write,) = home.step([fx.Write(1, "k", ms.PUT, b"v")], 5_000)
    home.step([fx.MemoryWritten("k", write.txn)], 5_001)
    assert home.agent.lookup("k", 5_002) is not None
    home.step([fx.Leave()], 5_003)
    assert home.agent.lookup("k", 5_004) is None
    (effect,) = home.step([fx.Write(2, "k", ms.PUT, b"w", if_match=(7,))], 5_005)
    assert isinstance(effect, fx.ReadMemory), "its stand-in may have written 7"


def test_home_has_handed_over__who_asked_it_asks_the_stand_in_and_no_client_sees_it() -> None:
    asker = node("c")
    meet(asker, "a", "b")
    ((_, read), (_, write)) = sent(asker.step([fx.Read(1, "k"), fx.Write(2, "l", ms.PUT)], 5_000))
    refusals = [
        ms.Refuse(m.key, 1, "a1", 0, m.request, 503, "home_unavailable", "", 0, 200, "c1", True)
        for m in (read, write)
    ]
    assert asker.step([said("a", refusals[0])], 5_001) == [], "it waits for news"
    told = sent(asker.step([said("b", ms.FailoverStarted(1, "a", "a1"))], 5_002))
    assert {(peer, type(message)) for peer, message in told} == {
        ("a", ms.HandoverAck),
        ("b", ms.GetShared),
    }
    ((peer, message),) = sent(asker.step([said("a", refusals[1])], 5_003))
    assert (peer, type(message), message.home_boot) == ("b", ms.GetExclusive, "b1")
    asker.check_invariants()


def test_stand_in_lacks_one_slot__the_others_are_still_asked_for_there() -> None:
    asker = node("c")
    meet(asker, "a", "b")
    asker.step([said("a", ms.Leaving(1, "a1")), said("b", ms.FailoverStarted(1, "a", "a1"))], 5_000)
    ((peer, read),) = sent(asker.step([fx.Read(1, "k")], 5_001))
    assert peer == "b"
    refusal = ms.Refuse(
        "k", 1, "b1", 0, read.request, 503, "home_unavailable", "", 0, 200, "c1", True
    )
    assert asker.step([said("b", refusal)], 5_002) == []
    ((peer, _),) = sent(asker.step([fx.Read(2, "l")], 5_003))
    assert peer == "b"


def test_news_never_comes__503_after_a_bounded_time() -> None:
    asker = node("c")
    meet(asker, "a")
    ((_, read),) = sent(asker.step([fx.Read(1, "k")], 5_000))
    text = (503, "home_unavailable", "it has left", 0, 200, "c1", True)
    asker.step([said("a", ms.Refuse("k", 1, "a1", 0, read.request, *text))], 5_001)
    asker.step([fx.LinkDown("a"), fx.Tick()], 5_002)
    assert asker.next_deadline_ms() == 7_001
    (answer,) = asker.step([fx.Tick()], 7_001)
    assert (answer.status, answer.code) == (503, "home_unavailable")


def test_home_is_back__its_stand_in_answers_what_it_has_begun_and_ends() -> None:
    stand_in = node("b")
    meet(stand_in, "a", "c")
    assert stand_in.step([said("a", ms.HandoverRequest(1, "a1"))], 5_000) == [
        fx.TakeOverSlots("a", "a1")
    ]
    told = stand_in.step([fx.SlotsTakenOver("a", "a1", {0: 50})], 5_001)
    assert ("c", ms.FailoverStarted(1, "a", "a1")) in sent(told)
    assert stand_in.handover.replaced_homes == ["a"]
    ask = ms.GetShared("k", 1, "b1", 1, 1, 5_000)
    (read,) = stand_in.step([said("c", ask)], 5_002)
    back = [fx.LinkUp("a", "a2", True), fx.Receive("a", "a2", ms.Serving(1, "a2"))]
    stand_in.step(back, 5_003)
    assert stand_in.handover.replaced_homes == []
    ((peer, refusal),) = sent(
        stand_in.step([fx.MemoryFailed("k", read.txn, False, "another owner", True)], 5_004)
    )
    assert (peer, refusal.status, refusal.should_retry) == ("c", 503, True)
    assert not stand_in.directory.withdrawn
    assert stand_in.handover.failover_homes == {}


def test_claim_is_answered_after_the_home_is_back__nobody_stands_in() -> None:
    late = node("b")
    meet(late, "a", "c")
    late.step([said("a", ms.HandoverRequest(1, "a1"))], 5_000)
    back = [fx.LinkUp("a", "a2", True), fx.Receive("a", "a2", ms.Serving(1, "a2"))]
    late.step(back, 5_001)
    assert late.step([fx.SlotsTakenOver("a", "a1", {0: 50})], 5_002) == []
    assert late.handover.replaced_homes == []


def test_every_node_has_forgotten_the_process_before__the_home_begins_at_once() -> None:
    home = next_process("b", "c")
    meet(home, "b", "c")
    assert home.step([said("b", ms.Hello(1, "a1", LEASE_MS))], 5_010) == [], "of the one before"
    assert home.step([said("b", ms.Hello(1, "a2", LEASE_MS))], 5_011) == []
    assert home.step([said("c", ms.Hello(1, "a2", LEASE_MS))], 5_012) == [fx.AcquireSlots()]
    served = home.step([fx.SlotsAcquired({0: 60})], 5_020)
    assert sent(served) == [("b", ms.Serving(1, "a2")), ("c", ms.Serving(1, "a2"))]


def test_home_stops_again_before_it_serves__claims_nothing() -> None:
    home = next_process("b")
    meet(home, "b")
    home.step([fx.Leave()], 5_010)
    assert home.step([said("b", ms.Hello(1, "a2", LEASE_MS)), fx.Tick()], 7_000) == []
    assert home.next_deadline_ms() == fx.FOREVER_MS


@pytest.mark.parametrize("seed", range(8))
def test_simulated_stop_without_faults__no_operation_fails(seed: int) -> None:
    world = World(seed)
    world.memory_faults, world.duplicates, world.reorder, world.delay_max = 0, 0, False, 3
    world.run_until(world.now + 1_000)
    nodes = list(world.nodes.values())
    for number in range(300):
        world.operate(world.random.choice(nodes))
        if number == 50:
            world.random.choice(nodes).leave(2_000)
        world.run_until(world.now + world.random.choice([0, 1, 3, 10, 40]))
    world.run_until(world.now + 8_000)
    judge(world)
    assert [op for op in world.history if op.status in (0, 429, 503) or op.end == INFINITY] == []
    assert max(op.end - op.start for op in world.history) < 300


def copies_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Agent, "on_leaving", lambda self, home: self.routes.on_leaving(home))


def nobody_waits_for_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Directory, "copies_until_ms", lambda self: 0)


def claims_whatever_it_finds(patch: pytest.MonkeyPatch) -> None:
    claim = tables.acquire_slots
    patch.setattr(tables, "acquire_slots", lambda *args: claim(*args[:5]))


def stand_in_grants_copies(patch: pytest.MonkeyPatch) -> None:
    begin = FailoverHome.begin

    def careless(self: FailoverHome, *args: Any) -> None:
        begin(self, *args)
        self.uncached = False

    patch.setattr(FailoverHome, "begin", careless)
    patch.setattr(Handover, "check_invariants", lambda self: None)


def leases_of_unequal_length_are_taken_for_equal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Agent, "on_lease_length", lambda self, home, lease_ms: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        copies_stay,
        nobody_waits_for_copies,
        claims_whatever_it_finds,
        stand_in_grants_copies,
        leases_of_unequal_length_are_taken_for_equal,
    ],
)
def test_planted_bug__found_by_the_simulation(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)

    def search() -> None:
        for seed in range(400):
            judge(simulate(seed, 0, 0.03))

    with pytest.raises(AssertionError):
        search()


def restart_while_readers_are_cut_off(seed: int) -> None:
    """Crash and restart a home, while paused nodes still hold copies from its old process."""
    world = World(seed)
    world.memory_faults = 0
    world.run_until(world.now + 500)
    nodes = list(world.nodes.values())
    for number in range(120):
        world.operate(world.random.choice(nodes))
        if number == 60:
            home = world.nodes[world.home_of("a")]
            for other in nodes:
                if other is not home:
                    other.paused_until = world.now + world.random.randint(1, 700)
            home.crash()
            world.after(1, home.start)
        world.run_until(world.now + world.random.choice([0, 1, 3, 10]))
    world.run_until(world.now + 12_000)
    judge(world)


def test_home_is_killed_and_back_before_its_readers_know__coherent() -> None:
    for seed in range(24):
        restart_while_readers_are_cut_off(seed)


def test_next_process_that_does_not_wait__found_by_the_simulation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begin = Handover._start_serving

    def hasty(self: Handover, now_ms: int) -> None:
        self._own.serving_from_ms = 0
        begin(self, now_ms)

    monkeypatch.setattr(Handover, "_start_serving", hasty)

    def search() -> None:
        for seed in range(200):
            restart_while_readers_are_cut_off(seed)

    with pytest.raises(AssertionError):
        search()
