"""A successor takes over the keys of a failed cache node, stepwise and simulated."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from cache_near import simulate_near_caches
from cache_simulation import judge
from cache_world import World
from takeover_steps import SUCCESSOR, node, received, sent, take_over, tick

from dss.base import limits
from dss.server.backing_store.ports import Owner, StoreUnavailable
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi import takeover
from dss.server.core.mesi.messages import PUT
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.ownership import NEVER_MS, OwnershipLease
from dss.server.core.ring.ring import Ring
from dss.server.services.cache import backing_store
from dss.server.services.cache.backing_store import BackingStoreDriver
from helpers.in_process.cache_cluster import cluster
from helpers.waiting import until

SEEDS = 20
BATCH = 20


def write(home: CacheNode, now_ms: int) -> bool:
    """Write the key at the home. Return True if the home can then read its own copy."""
    effects = home.step([fx.Write(now_ms, "k", PUT, b"v")], now_ms)
    (operation,) = [effect for effect in effects if isinstance(effect, fx.WriteStore)]
    home.step([fx.StoreWritten("k", operation.txn)], now_ms)
    return home.agent.lookup("k", now_ms) is not None


def test_home__trusts_its_copies_while_all_peers_confirm_its_ownership() -> None:
    home = node("a", "b", "c")
    assert not write(home, 2_001), "no peer has confirmed yet"
    home.step([received("b", ms.OwnershipAck(1, "a1", 2_000))], 2_010)
    assert not write(home, 2_011)
    home.step([received("c", ms.OwnershipAck(1, "a1", 2_000))], 2_012)
    assert write(home, 2_013)
    assert home.agent.lookup("k", 2_990) is not None
    assert home.agent.lookup("k", 3_000) is None, "one lease after the check was sent"
    assert not write(home, 3_001)


def test_ownership_lease_returns_during_a_read__the_copy_is_tracked() -> None:
    home = node("a", "b")
    home.step([received("b", ms.GetShared("k", 1, "a1", 1, 1, 5_000))], 4_000)
    home.step([received("b", ms.OwnershipAck(1, "a1", 3_990))], 4_001)
    (grant,) = sent(home.step([fx.StoreRead("k", 1, ms.Record(b"v", 40))], 4_002), ms.Grant)
    assert grant.state == 2
    assert home.directory.view("k", 4_900)[2] == ["b"]


def test_peer_does_not_confirm__a_heartbeat_renews_the_ownership_lease() -> None:
    home = node("a", "b", "c")
    home.step([received("b", ms.OwnershipAck(1, "a1", 2_000)), fx.LinkDown("c")], 2_010)
    (heartbeat,) = [e for e in home.step([fx.Tick()], 3_000) if isinstance(e, fx.Heartbeat)]
    assert (heartbeat.slot, heartbeat.version) == (0, 42)
    home.step([fx.HeartbeatResult(heartbeat.sent_ms)], 3_020)
    assert write(home, 3_021)
    home.step([fx.HeartbeatResult(3_100, lost=True)], 3_100)
    assert home.agent.lookup("k", 3_101) is None
    assert home.directory.withdrawal_reason


def test_ownership_lease_has_expired__only_a_heartbeat_restores_it() -> None:
    """The successor has restarted and forgotten its takeover, so it confirms the check."""
    home = node("a", "b")
    home.step([received("b", ms.OwnershipAck(1, "a1", 2_000))], 2_001)
    assert write(home, 2_002)
    (heartbeat,) = [e for e in home.step([fx.Tick()], 9_000) if isinstance(e, fx.Heartbeat)]
    home.step([fx.LinkUp("b", "b2")], 9_001)
    home.step([fx.Receive("b", "b2", ms.OwnershipAck(1, "a1", 9_001))], 9_002)
    effects = home.step([fx.Write(1, "k", PUT, b"w", if_match=(77,))], 9_003)
    (read,) = [e for e in effects if isinstance(e, fx.ReadStore)]
    home.step([fx.StoreRead("k", read.txn, None), fx.HeartbeatResult(heartbeat.sent_ms)], 9_004)
    assert write(home, 9_005)


def test_link_to_a_peer_is_lost__home_sends_a_heartbeat_before_a_takeover_can_start() -> None:
    home = node("a", "b", "c")
    home.step([received(peer, ms.OwnershipAck(1, "a1", 2_000)) for peer in ("b", "c")], 2_001)
    home.step([fx.LinkDown("b")], 2_002)
    now_ms = 2_002
    while not any(isinstance(e, fx.Heartbeat) for e in home.step([fx.Tick()], now_ms)):
        now_ms = home.next_deadline_ms()
    assert now_ms <= 2_002 + 1_000 // 3


@pytest.mark.parametrize(
    ("peers", "acked", "leases"),
    [(("a",), False, 1), (("a", "c"), False, 2), (("a", "c"), True, 1)],
)
def test_home_fails__successor_serves_after_the_safety_wait(
    peers: tuple[str, ...], acked: bool, leases: int
) -> None:
    successor = node("b", *peers)
    takeover_ms, takeover_effects = take_over(successor, [50] * 9)
    assert 5_600 < takeover_ms < 6_000
    checked = successor.step([received("a", ms.OwnershipCheck(1, "a1", 9))], takeover_ms)
    assert [ack.sent_ms for ack in sent(checked, ms.OwnershipAck)] == [NEVER_MS]
    assert sent(takeover_effects, ms.HomeFailed) == [], "the takeover may still fail"
    claimed = successor.step([fx.SlotsTakenOver("a", SUCCESSOR, {0: 60})], takeover_ms)
    assert len(sent(claimed, ms.HomeFailed)) == len(peers) - 1
    if acked:
        successor.step([received("c", ms.HomeFailedAck(1, "a", "a1"))], takeover_ms + 5)
    from_ms = takeover_ms + leases * 1_003
    successor.step([fx.Read(1, "k")], from_ms - 9)
    tick(successor, from_ms - 9)
    assert fx.ProbeSlot("a", from_ms) in tick(successor, from_ms)
    successor.step([fx.ProbeResult("a", SUCCESSOR, 0, from_ms - 1)], from_ms)
    assert successor.handover.replaced_homes == [], "an earlier probe proves nothing"
    effects = successor.step([fx.ProbeResult("a", SUCCESSOR, 0, from_ms)], from_ms)
    assert successor.handover.replaced_homes == ["a"]
    assert [e for e in effects if isinstance(e, fx.ReadStore)], "the parked read proceeds"


@pytest.mark.parametrize("has_failed", [True, False], ids=["takeover", "handover"])
def test_write_at_a_replaced_home__ends_only_if_that_home_has_failed(has_failed: bool) -> None:
    third = node("c", "a", "b")
    assert sent(third.step([fx.Write(7, "k", PUT, b"v")], 3_000), ms.GetExclusive)
    news = [ms.HomeFailed(1, "a", "a1")] * has_failed + [ms.FailoverStarted(1, "a", "a1")]
    effects = third.step([received("b", message) for message in news], 3_100)
    assert [e.status for e in effects if isinstance(e, fx.CacheResult)] == [504] * has_failed


def test_home_is_back_before_the_takeover_completes__no_failover_starts() -> None:
    """Other nodes may still read copies from the home's previous process."""
    successor = node("b", "a", "c")
    takeover_ms, _ = take_over(successor, [50] * 9)
    successor.step([fx.LinkUp("a", "a2")], takeover_ms + 1)
    successor.step([fx.SlotsTakenOver("a", SUCCESSOR, {0: 60})], takeover_ms + 2)
    successor.step([fx.Tick()], takeover_ms + 5_000)
    assert successor.handover.replaced_homes == []
    assert not successor.agent.routes.has_left("a")


def test_home_failed_is_announced__peers_drop_their_copies() -> None:
    reader = node("c", "a", "b")
    (read_request,) = sent(reader.step([fx.Read(1, "k")], 5_000), ms.GetShared)
    grant = ms.Grant("k", 1, "a1", 1, read_request.request, 1, 40, b"v", boot="c1")
    reader.step([received("a", grant)], 5_001)
    assert reader.agent.lookup("k", 5_002) is not None
    gone = ms.HomeFailed(1, "a", "a1")
    assert sent(reader.step([received("b", gone)], 5_003), ms.HomeFailedAck) == [
        ms.HomeFailedAck(1, "a", "a1")
    ]
    assert reader.agent.lookup("k", 5_004) is None


@pytest.mark.parametrize("owner", ["a/a1", "c/c2/1/a1/1000", "c/c2"])
def test_unreachable_owner_sends_heartbeats__it_keeps_the_keys_and_is_named(owner: str) -> None:
    other = node("b", "a", "c")
    other.step([fx.LinkDown("c")], 5_000)
    assert take_over(other, list(range(50, 60)), owner) == (0, [])
    (result,) = other.step([fx.Write(1, "k", PUT, b"v")], 8_100)
    assert (result.status, result.code, result.home) == (503, "home_unavailable", owner[0])


@pytest.mark.parametrize("owner", ["", "a/a2", "c/c0", "c/c0/1//0"])
def test_home_may_have_another_lease__the_longest_is_assumed_until_the_lock_nodes_respond(
    owner: str,
) -> None:
    successor = node("b", "a")
    now_ms, (request,) = take_over(successor, [50] * 20, owner)
    assert request.predecessor == owner
    successor.step([fx.SlotsTakenOver("a", request.owner, {0: 60})], now_ms)
    successor.step([fx.LeasesRecorded((("a", 1_000),), now_ms - 1)], now_ms)
    assert successor.takeovers.wait_ms("a", now_ms) // 1_000 == 60 + 1, "that may be outdated"
    assert successor.needs_leases
    successor.step([fx.LeasesRecorded((("a", 7_000),), now_ms + 1)], now_ms + 2)
    assert successor.takeovers.wait_ms("a", now_ms) // 1_000 == 7 + 1
    assert not successor.needs_leases


def test_lease_above_the_default__begins_once_it_is_recorded() -> None:
    home = node("a", "b", lease_ms=1_500)
    home.step([received("b", ms.OwnershipAck(1, "a1", 2_000)), fx.HeartbeatResult(2_000)], 2_001)
    assert not write(home, 2_002)
    home.step([fx.LeasesRecorded((), 2_003)], 2_004)
    assert write(home, 2_005)


def test_store_was_down__the_home_gets_time_to_send_a_heartbeat() -> None:
    successor = node("b", "a")
    successor.step([fx.LinkDown("a")], 5_000)
    for now_ms in (5_001, 9_000, 9_333):
        assert successor.step([fx.ProbeResult("a", "a/a1", 50, now_ms)], now_ms) == []
    effects = successor.step([fx.ProbeResult("a", "a/a1", 50, 9_667)], 9_667)
    assert effects == [fx.TakeOverSlots("a", SUCCESSOR, "a/a1")]


def test_link_to_the_home_flaps__a_read_fails_within_a_bounded_time() -> None:
    reader = node("c", "a", "b")
    effects = reader.step([fx.Read(1, "k")], 5_000)
    for now_ms in range(5_500, 15_000, 500):
        effects += reader.step([fx.LinkDown("a"), fx.Tick()], now_ms)
        effects += reader.step([fx.LinkUp("a", "a1")], now_ms + 100)
    (result,) = [effect for effect in effects if isinstance(effect, fx.CacheResult)]
    assert (result.status, result.code) == (503, "home_unavailable")


def test_many_requests_are_parked__requests_to_other_homes_are_still_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "CACHE_PENDING_MAX", 10)
    reader = node("c", "a", "b")
    reader.agent._home_of = lambda key: "b" if key == "other" else "a"
    reader.step([fx.LinkDown("a")], 5_000)
    effects = reader.step([fx.Read(number, f"k{number}") for number in range(12)], 5_001)
    refused = [effect for effect in effects if isinstance(effect, fx.CacheResult)]
    assert {result.code for result in refused} == {"home_unavailable"}
    assert len(sent(reader.step([fx.Read(99, "other")], 5_002), ms.GetShared)) == 1


def silent_home() -> tuple[CacheNode, list[fx.Effect]]:
    """Return a node whose read has been pending for a lease, and its effects during the wait."""
    reader = node("c", "a", "b")
    reader.step([fx.LinkUp("a", "a1")], 5_000)
    reader.step([fx.Read(1, "k")], 5_000)
    effects: list[fx.Effect] = []
    for now_ms in range(5_100, 6_200, 100):
        effects += reader.step([fx.Tick()], now_ms)
    return reader, effects


def test_home_is_silent__a_write_waits_for_the_successor() -> None:
    """If the write were sent to the silent home, its outcome would be unknown."""
    reader, _ = silent_home()
    assert sent(reader.step([fx.Write(2, "l", PUT, b"v")], 6_200), ms.GetExclusive) == []
    tick(reader, 7_400)
    news = reader.step([received("b", ms.FailoverStarted(1, "a", "a1"))], 7_500)
    receivers = [
        e.peer for e in news if isinstance(e, fx.Send) and type(e.message) is ms.GetExclusive
    ]
    assert receivers == ["b"]


def test_two_candidates__the_next_by_name_takes_over_first() -> None:
    first, _ = take_over(node("b", "a", "c"), [50] * 20)
    second, _ = take_over(node("c", "a", "b"), [50] * 20)
    assert first < 6_000 < second


def simulate_failovers(seed: int, **kinds: Any) -> World:
    """Run a random simulation whose faults last long enough to cause takeovers."""
    stops = kinds.pop("stops", 0)
    world = World(seed, takeover_enabled=True, **kinds)
    world.run_until(world.now + 500)
    for _ in range(150):
        world.operate(world.random.choice(list(world.nodes.values())))
        if world.random.random() < 0.03:
            world.disturb()
        if stops and world.random.random() < stops:
            world.stop_one()
        world.run_until(world.now + world.random.choice([0, 1, 3, 10, 40, 200]))
    world.memory_faults = 0
    world.run_until(world.now + 20_000)
    return world


def home_keeps_one_reader(seed: int) -> World:
    """Run a simulation that partitions a home and one reader from the store and the others."""
    world = World(seed, takeover_enabled=True)
    world.memory_faults, world.delay_max, world.capacity_bytes = 0, 3, 10_000
    world.run_until(world.now + 1_000)
    home = world.nodes[world.home_of("a")]
    names = sorted((name for name in world.names if name != home.name), key=lambda n: n < home.name)
    for number in range(250):
        world.operate(world.random.choice(list(world.nodes.values())))
        if number == 50:
            reader = world.nodes[names[-1]]
            for alone in (home, reader):
                alone.severed_until = world.now + 3_000
                for name in names[:-1]:
                    world.cut_link(alone, world.nodes[name], 3_000)
        world.run_until(world.now + world.random.choice([1, 10, 20]))
    world.run_until(world.now + 12_000)
    judge(world)
    return world


@pytest.mark.slow
@pytest.mark.smoke
def test_home_is_cut_off_with_one_reader__coherent() -> None:
    assert sum(taken_over(home_keeps_one_reader(seed)) for seed in range(12)) > 0


def taken_over(world: World) -> int:
    cores = [node.core for node in world.nodes.values() if node.core is not None]
    return sum("failover home for" in line for core in cores for line in core.trace)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
def test_long_outages__coherent_at_every_step_and_linearizable(first: int) -> None:
    count = 0
    for seed in range(first, first + BATCH):
        kinds = ({}, {"stops": 0.03}, {"loads": True})[seed % 3]
        try:
            world = simulate_failovers(seed, **kinds)
            judge(world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        count += taken_over(world)
    assert count > 0


@pytest.mark.slow
def test_clients_have_copies_too__coherent() -> None:
    count = 0
    for seed in range(16):
        try:
            world = simulate_near_caches(seed, takeover_enabled=True)
            judge(world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        count += taken_over(world)
    assert count > 0


def ownership_lease_never_expires(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OwnershipLease, "expire_if_due", lambda self, now_ms: None)


def own_copies_ignore_the_ownership_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        "dss.server.core.mesi.agent.Agent.on_ownership_lease", lambda self, until_ms, now_ms: None
    )


def successor_does_not_wait(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(takeover, "with_margin_ms", lambda lease_ms: 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        ownership_lease_never_expires,
        own_copies_ignore_the_ownership_lease,
        successor_does_not_wait,
    ],
)
def test_planted_bug__found_by_the_simulation(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)

    def search() -> None:
        for seed in range(40):
            home_keeps_one_reader(seed)
        for seed in range(40):
            judge(simulate_failovers(seed))

    with pytest.raises(AssertionError):
        search()


def test_node_dies__successor_serves_its_keys_until_it_returns(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            two = made.nodes["cache-2"].service
            key = made.key_at("cache-1")
            version = (await two.write(key, PUT, b"v")).version
            await made.stop("cache-1")
            assert (await two.read(key)).value == b"v"
            result = await two.write(key, PUT, b"w")
            assert (result.status, result.version > version) == (200, True)
            assert two.diagnostics.stats().stands_in_for == ["cache-1"]
            one = (await made.start("cache-1")).service
            await until(lambda: two.diagnostics.stats().stands_in_for == [])
            assert (await one.read(key)).value == b"w"

    asyncio.run(main())


def test_node_rejoins__its_pending_takeover_is_not_retried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(backing_store, "RETRY_DELAY_S", 0.01)

    async def main() -> None:
        claim: asyncio.Future[dict[int, int]] = asyncio.get_running_loop().create_future()
        memory: Any = SimpleNamespace(acquire_slots=lambda *_: claim)
        events: list[fx.Event] = []
        work = BackingStoreDriver(memory, Ring(["a", "b"]), "b", "b1", 1, events.append, lambda: 0)
        work.execute(fx.TakeOverSlots("a", SUCCESSOR, "a/a1"), 0)
        claim.set_exception(StoreUnavailable("it is away"))
        await asyncio.sleep(0)
        work.retire()
        await asyncio.sleep(0.05)
        assert events == []

    asyncio.run(main())


@pytest.mark.parametrize(("sequence", "results"), [(7, 0), (1_800_000_000_000_000, 1)])
def test_owner_of_a_release_without_ownership_leases__is_never_reported_as_stalled(
    sequence: int, results: int
) -> None:
    async def main() -> None:
        memory = SimpleNamespace(slot_owner=AsyncMock(return_value=Owner("a/a1", sequence)))
        events = []
        work = BackingStoreDriver(memory, Ring(["a", "b"]), "b", "b1", 1, events.append, lambda: 0)
        work.execute(fx.ProbeSlot("a", 0), 0)
        await work._tasks.wait()
        assert len(events) == results

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.smoke
def test_paused_node_was_replaced__rejoins_and_gets_its_keys_back(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            one, two = (made.nodes[name].service for name in ("cache-1", "cache-2"))
            key = made.key_at("cache-1")
            await one.write(key, PUT, b"v")
            core, writes = one.core, one.diagnostics.stats().writes
            with pytest.MonkeyPatch.context() as paused:
                paused.setattr(one, "_schedule", lambda: None)
                assert (await two.write(key, PUT, b"w")).status in (200, 504)
                await until(lambda: two.diagnostics.stats().stands_in_for == ["cache-1"])
                assert (await two.write(key, PUT, b"x")).status == 200
                assert one.lookup(key) is None
            one._schedule()
            await until(lambda: one.core is not core and one.readiness() is None)
            await until(lambda: two.diagnostics.stats().stands_in_for == [])
            assert one.diagnostics.stats().writes == writes
            assert (await one.read(key)).value == b"x"
            assert (await two.write(key, PUT, b"y")).status == 200
            assert (await one.read(key)).value == b"y"

    asyncio.run(main())
