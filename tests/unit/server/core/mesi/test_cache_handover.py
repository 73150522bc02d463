"""Graceful shutdown of a cache node and the handover of its keys, stepwise and simulated."""

from typing import Any

import pytest
from cache_simulation import judge, simulate
from cache_world import INFINITY, World

from dss.server.backing_store.sqlite import tables
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.failover_home import FailoverHome
from dss.server.core.mesi.handover import Handover, Stage
from dss.server.core.mesi.node import CacheNode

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


def link_to(made: CacheNode, *others: str) -> None:
    made.step([fx.LinkUp(other, f"{other}1") for other in others], 2_000)


def sent(effects: list[fx.Effect]) -> list[tuple[str, Any]]:
    return [(effect.peer, effect.message) for effect in effects if isinstance(effect, fx.Send)]


def received(peer: str, message: Any) -> fx.Receive:
    return fx.Receive(peer, f"{peer}1", message)


def test_graceful_shutdown__requests_a_handover_once_no_copy_is_left() -> None:
    home = node("a")
    link_to(home, "b", "c")
    read = ms.GetShared("k", 1, "a1", 1, 1, 5_000)
    (read_request,) = home.step([received("c", read)], 5_000)
    assert isinstance(read_request, fx.ReadStore)
    grant = home.step([fx.StoreRead("k", read_request.txn, ms.Record(b"v", 40))], 5_001)
    ack = ms.GrantAck("k", 1, "a1", read_request.txn, kept=True)
    assert sent(grant)[0][1].state == 2
    home.step([received("c", ack)], 5_002)

    leaving = ms.Leaving(1, "a1")
    assert sent(home.step([fx.Leave()], 5_100)) == [("b", leaving), ("c", leaving)]
    assert home.step([received("b", ms.HandoverAck(1, "a1", moved=False))], 5_101) == []
    assert home.handover.stage is Stage.DRAINING, "c may read its copy yet"
    effects = home.step([received("c", ms.HandoverAck(1, "a1", moved=False))], 5_102)
    assert sent(effects) == [("b", ms.HandoverRequest(1, "a1"))]
    home.step([received("b", ms.FailoverStarted(1, "a", "a1"))], 5_103)
    assert home.handover.stage is Stage.REDIRECTING, "c may still send requests here"
    home.step([received("c", ms.HandoverAck(1, "a1", moved=True))], 5_104)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "b")


def test_ack_arrives_before_the_successors_announcement__is_not_awaited_again() -> None:
    home = node("a")
    link_to(home, "b", "c")
    home.step([fx.Leave(), fx.Tick()], 5_000)
    home.step([received("c", ms.HandoverAck(1, "a1", moved=True))], 5_001)
    assert home.handover.stage is Stage.REQUESTED
    home.step([received("b", ms.FailoverStarted(1, "a", "a1"))], 5_002)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "b")


def test_unresponsive_sharer__is_awaited_until_its_lease_expires() -> None:
    home = node("a")
    link_to(home, "b", "c")
    home.step([received("c", ms.Renew(1, "a1", 1))], 5_000)
    home.step([fx.Leave(), received("b", ms.HandoverAck(1, "a1", moved=False))], 5_100)
    home.step([received("c", ms.Renew(1, "a1", 2)), fx.LinkDown("c")], 5_500)
    assert home.step([fx.Tick()], 5_900) == []
    assert 5_900 < home.next_deadline_ms() < 6_100
    assert sent(home.step([fx.Tick()], 6_010)) == [("b", ms.HandoverRequest(1, "a1"))]


def test_no_peer__shuts_down_without_a_handover() -> None:
    home = node("a")
    assert home.step([fx.Leave()], 5_000) == []
    assert home.handover.stage is Stage.DONE
    assert not home.directory.uncached


def test_taking_over_the_slots_fails__is_retried_until_the_home_is_back() -> None:
    successor = node("b")
    link_to(successor, "a", "c")
    (first,) = successor.step([received("a", ms.HandoverRequest(1, "a1"))], 5_000)
    (second,) = successor.step([fx.SlotsTakenOver("a", first.owner, {}, has_failed=True)], 5_500)
    assert first == second
    successor.step([fx.LinkUp("a", "a2")], 6_100)
    assert successor.step([fx.SlotsTakenOver("a", second.owner, {}, has_failed=True)], 6_500) == []


def test_all_nodes_shut_down_at_once__none_waits() -> None:
    home = node("a")
    link_to(home, "b")
    home.step([received("b", ms.Renew(1, "a1", 1)), fx.Leave()], 5_000)
    home.step([received("b", ms.Leaving(1, "b1"))], 5_001)
    assert (home.handover.stage, home.handover.successor) == (Stage.DONE, "")


def test_handover_times_out__the_home_serves_until_it_exits() -> None:
    home = node("a")
    link_to(home, "b")
    home.step([fx.Leave(), fx.Tick()], 5_000)
    assert home.next_deadline_ms() == 7_000
    home.step([fx.Tick()], 7_000)
    assert home.handover.stage is Stage.DONE
    (read,) = home.step([fx.Read(1, "k")], 7_001)
    (result,) = home.step([fx.StoreRead("k", read.txn, ms.Record(b"v", 40))], 7_002)
    assert (result.status, result.value) == (200, b"v")
    assert home.agent.lookup("k", 7_003) is None


def test_starting_home_waits_for_a_long_lease__suggests_a_retry_only_if_it_may_serve_soon() -> None:
    home = next_process("b", "c", lease_ms=10_000)
    link_to(home, "b")
    outgoing = []
    for number, now_ms in enumerate((5_100, 9_000, 14_000), 1):
        read = ms.GetShared("k", 1, "a2", number, 1, 5_000)
        ((_, refusal),) = sent(home.step([received("b", read)], now_ms))
        outgoing.append(refusal.should_retry)
    assert outgoing == [True, False, True]


def test_graceful_shutdown__the_home_stops_trusting_its_entries() -> None:
    home = node("a")
    link_to(home, "b")
    (write,) = home.step([fx.Write(1, "k", ms.PUT, b"v")], 5_000)
    home.step([fx.StoreWritten("k", write.txn)], 5_001)
    assert home.agent.lookup("k", 5_002) is not None
    home.step([fx.Leave()], 5_003)
    assert home.agent.lookup("k", 5_004) is None
    (effect,) = home.step([fx.Write(2, "k", ms.PUT, b"w", if_match=(7,))], 5_005)
    assert isinstance(effect, fx.ReadStore), "its successor may have written 7"


def test_home_has_handed_over__requests_are_redirected_without_a_client_error() -> None:
    requester = node("c")
    link_to(requester, "a", "b")
    ((_, read), (_, write)) = sent(
        requester.step([fx.Read(1, "k"), fx.Write(2, "l", ms.PUT)], 5_000)
    )
    refusals = [
        ms.Refuse(m.key, 1, "a1", 0, m.request, 503, "home_unavailable", "", 0, 200, "c1", True)
        for m in (read, write)
    ]
    assert requester.step([received("a", refusals[0])], 5_001) == [], "the request is parked"
    outgoing = sent(requester.step([received("b", ms.FailoverStarted(1, "a", "a1"))], 5_002))
    assert {(peer, type(message)) for peer, message in outgoing} == {
        ("a", ms.HandoverAck),
        ("b", ms.GetShared),
    }
    ((peer, message),) = sent(requester.step([received("a", refusals[1])], 5_003))
    assert (peer, type(message), message.home_boot) == ("b", ms.GetExclusive, "b1")
    requester.check_invariants()


def test_successor_lacks_one_slot__other_keys_are_still_routed_to_it() -> None:
    requester = node("c")
    link_to(requester, "a", "b")
    requester.step(
        [received("a", ms.Leaving(1, "a1")), received("b", ms.FailoverStarted(1, "a", "a1"))], 5_000
    )
    ((peer, read),) = sent(requester.step([fx.Read(1, "k")], 5_001))
    assert peer == "b"
    refusal = ms.Refuse(
        "k", 1, "b1", 0, read.request, 503, "home_unavailable", "", 0, 200, "c1", True
    )
    assert requester.step([received("b", refusal)], 5_002) == []
    ((peer, _),) = sent(requester.step([fx.Read(2, "l")], 5_003))
    assert peer == "b"


def test_successor_is_never_announced__503_after_a_bounded_time() -> None:
    requester = node("c")
    link_to(requester, "a")
    ((_, read),) = sent(requester.step([fx.Read(1, "k")], 5_000))
    text = (503, "home_unavailable", "it has left", 0, 200, "c1", True)
    requester.step([received("a", ms.Refuse("k", 1, "a1", 0, read.request, *text))], 5_001)
    requester.step([fx.LinkDown("a"), fx.Tick()], 5_002)
    assert requester.next_deadline_ms() == 7_001
    (result,) = requester.step([fx.Tick()], 7_001)
    assert (result.status, result.code) == (503, "home_unavailable")


def test_home_is_back__its_failover_home_finishes_open_requests_and_ends() -> None:
    successor = node("b")
    link_to(successor, "a", "c")
    assert successor.step([received("a", ms.HandoverRequest(1, "a1"))], 5_000) == [
        fx.TakeOverSlots("a", "b/b1/1/a1/0", "a/a1")
    ]
    outgoing = successor.step([fx.SlotsTakenOver("a", "b/b1/1/a1/0", {0: 50})], 5_001)
    assert ("c", ms.FailoverStarted(1, "a", "a1")) in sent(outgoing)
    assert successor.handover.replaced_homes == ["a"]
    read_request = ms.GetShared("k", 1, "b1", 1, 1, 5_000)
    (read,) = successor.step([received("c", read_request)], 5_002)
    back = [fx.LinkUp("a", "a2"), fx.Receive("a", "a2", ms.Serving(1, "a2"))]
    successor.step(back, 5_003)
    assert successor.handover.replaced_homes == []
    ((peer, refusal),) = sent(
        successor.step([fx.StoreFailed("k", read.txn, False, "another owner", True)], 5_004)
    )
    assert (peer, refusal.status, refusal.should_retry) == ("c", 503, True)
    assert not successor.directory.withdrawal_reason
    assert successor.handover.failover_homes == {}


def test_slots_are_taken_over_after_the_home_is_back__no_failover_starts() -> None:
    late = node("b")
    link_to(late, "a", "c")
    late.step([received("a", ms.HandoverRequest(1, "a1"))], 5_000)
    back = [fx.LinkUp("a", "a2"), fx.Receive("a", "a2", ms.Serving(1, "a2"))]
    late.step(back, 5_001)
    assert late.step([fx.SlotsTakenOver("a", "b/b1/1/a1/0", {0: 50})], 5_002) == []
    assert late.handover.replaced_homes == []


def test_every_peer_has_sent_hello__the_restarted_home_serves_at_once() -> None:
    home = next_process("b", "c")
    link_to(home, "b", "c")
    assert home.step([received("b", ms.Hello(1, "a1", LEASE_MS))], 5_010) == [], "meant for a1"
    assert home.step([received("b", ms.Hello(1, "a2", LEASE_MS))], 5_011) == []
    assert home.step([received("c", ms.Hello(1, "a2", LEASE_MS))], 5_012) == [fx.AcquireSlots()]
    served = home.step([fx.SlotsAcquired({0: 60})], 5_020)
    assert sent(served) == [("b", ms.Serving(1, "a2")), ("c", ms.Serving(1, "a2"))]


def test_home_shuts_down_before_it_serves__acquires_no_slots() -> None:
    home = next_process("b")
    link_to(home, "b")
    home.step([fx.Leave()], 5_010)
    assert home.step([received("b", ms.Hello(1, "a2", LEASE_MS)), fx.Tick()], 7_000) == []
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


def home_does_not_wait_for_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Directory, "copies_until_ms", lambda self: 0)


def successor_ignores_the_predecessor_check(patch: pytest.MonkeyPatch) -> None:
    acquire_slots = tables.acquire_slots
    patch.setattr(tables, "acquire_slots", lambda *args: acquire_slots(*args[:5]))


def failover_home_grants_copies(patch: pytest.MonkeyPatch) -> None:
    begin = FailoverHome.begin

    def buggy(self: FailoverHome, *args: Any) -> None:
        begin(self, *args)
        self.uncached = False

    patch.setattr(FailoverHome, "begin", buggy)
    patch.setattr(Handover, "check_invariants", lambda self: None)


def peer_lease_length_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Agent, "on_lease_length", lambda self, home, lease_ms: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        copies_stay,
        home_does_not_wait_for_copies,
        successor_ignores_the_predecessor_check,
        failover_home_grants_copies,
        peer_lease_length_is_ignored,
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


@pytest.mark.slow
@pytest.mark.smoke
def test_home_is_killed_and_back_before_its_readers_know__coherent() -> None:
    for seed in range(24):
        restart_while_readers_are_cut_off(seed)


def test_next_process_that_does_not_wait__found_by_the_simulation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begin = Handover._start_serving

    def buggy(self: Handover, now_ms: int) -> None:
        self._own.serving_from_ms = 0
        begin(self, now_ms)

    monkeypatch.setattr(Handover, "_start_serving", buggy)

    def search() -> None:
        for seed in range(200):
            restart_while_readers_are_cut_off(seed)

    with pytest.raises(AssertionError):
        search()
