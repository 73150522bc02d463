"""The backing store loses the record of a takeover before the replaced home comes back."""

from collections.abc import Callable
from functools import cache, partial
from itertools import count

import pytest
from cache_simulation import settle
from cache_world import LEASE_MS, SimNode, World
from takeover_steps import SUCCESSOR, node, received, sent, take_over

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.messages import DELETE, INCR, PUT

READ = partial(fx.Read, key="a")
WRITE = partial(fx.Write, key="a")


@pytest.fixture
def pair() -> tuple[SimNode, SimNode]:
    """Return the home of key `a` and its successor, in a world without faults."""
    worlds = (World(seed, takeover_enabled=True) for seed in count())
    world = next(one for one in worlds if len(one.names) == 2 and one.delay_max == 3)
    world.memory_faults = 0
    world.run_until(world.now + 1_000)
    successor, home = sorted(world.nodes.values(), key=lambda one: one.name == world.home_of("a"))
    return home, successor


def request(at: SimNode, event: Callable[[int], fx.Event]) -> fx.CacheResult:
    results: list[fx.CacheResult] = []
    at.request(event, results.append)
    while not results:
        at.world.run_until(at.world.now + 10)
    return results[0]


def replace_and_forget(home: SimNode, successor: SimNode) -> None:
    """Pause the home while its successor deletes the key, then flush the backing store.

    The home resumes, but its link to the successor stays down for one more second.
    """
    world = home.world
    home.paused_until = world.now + 3_000
    world.cut_link(home, successor, 4_500)
    world.run_until(world.now + 2_000)
    assert request(successor, partial(WRITE, op=DELETE)).status in (204, 404)
    world.forgetful = True
    world.memory.restore({name: [] for name in world.memory.TABLES})
    world.run_until(home.paused_until + 500)


def test_link_is_back__the_successor_can_read_the_keys_again(pair: tuple[SimNode, SimNode]) -> None:
    home, successor = pair
    replace_and_forget(home, successor)
    home.world.run_until(home.world.now + 2_000)
    assert request(successor, READ).status == 404


def test_loaded_before_the_delete__not_stored(pair: tuple[SimNode, SimNode]) -> None:
    home, successor = pair
    claim = request(home, lambda ref: fx.ReadOrLoad(ref, "a", 60_000, 0)).claim
    replace_and_forget(home, successor)
    assert request(home, partial(WRITE, op=PUT, value=b"old", claim=claim)).code == "claim_ended"


def test_version_from_before_the_delete__no_longer_matches(pair: tuple[SimNode, SimNode]) -> None:
    home, successor = pair
    version = request(home, partial(WRITE, op=PUT, value=b"v")).version
    replace_and_forget(home, successor)
    assert request(home, partial(WRITE, op=PUT, value=b"w", if_match=(version,))).status == 412


def test_increment_read_before_the_delete__is_not_written(pair: tuple[SimNode, SimNode]) -> None:
    home, successor = pair
    request(home, partial(WRITE, op=PUT, value=b"41"))
    home.request(partial(WRITE, op=INCR, delta=1), lambda result: None)
    replace_and_forget(home, successor)
    assert request(home, READ).status == 404


def test_value_read_under_an_expired_ownership_lease__is_returned_but_not_cached() -> None:
    home = node("a", "b")
    home.step([received("b", ms.OwnershipAck(1, "a1", 2_000))], 2_001)
    home.step([received("b", ms.GetShared("k", 1, "a1", 1, 1, 5_000))], 2_002)
    home.step([fx.HeartbeatResult(4_000)], 4_001)
    (grant,) = sent(home.step([fx.StoreRead("k", 1, ms.Record(b"v", 40))], 4_002), ms.Grant)
    assert (grant.value, grant.state) == (b"v", 0)


@pytest.mark.parametrize("found", [SUCCESSOR, "b/b1/7/a1/1000", "a/a1", ""])
def test_final_probe__is_repeated_and_must_find_the_name_of_this_takeover(found: str) -> None:
    successor = node("b", "a")
    take_over(successor, [50] * 9)
    successor.step([fx.SlotsTakenOver("a", SUCCESSOR, {0: 60})], 6_000)
    for now_ms in (7_003, 7_336):
        assert fx.ProbeSlot("a", now_ms) in successor.step([fx.Tick()], now_ms)
    successor.step([fx.ProbeResult("a", found, 0, 7_336)], 7_400)
    assert successor.handover.replaced_homes == ["a"] * (found == SUCCESSOR)


def evict(world: World, keys: str) -> None:
    """Delete the records of the slots of `keys` from the backing store."""
    world.forgetful = True
    for key in keys:
        world.memory.database.execute("DELETE FROM slots WHERE slot=?", (world.slot_of(key),))
        world.memory.database.execute("DELETE FROM floors WHERE slot=?", (world.slot_of(key),))


@cache
def seed_with_two_slots(nodes: int) -> int:
    """Return a seed that puts key `a` in a home's first slot and key `b` in its second."""

    def fits(world: World) -> bool:
        together = world.home_of("a") == world.home_of("b")
        return together and len(world.names) == nodes and world.delay_max == 3

    return next(seed for seed in count() if fits(World(seed, takeover_enabled=True)))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("evicted", ["a", "b", "ab"])
@pytest.mark.parametrize("after_ms", [0, LEASE_MS // 2, LEASE_MS, 3 * LEASE_MS])
def test_slots_are_evicted_after_the_takeover__no_stale_copy_is_read(
    nodes: int, evicted: str, after_ms: int
) -> None:
    """The takeover is applied late, when the home has an ownership lease and copies again."""
    world = World(seed_with_two_slots(nodes), takeover_enabled=True)
    world.memory_faults = 0
    world.run_until(world.now + 1_000)
    home = world.nodes[world.home_of("a")]
    successor = world.nodes[min(world.names, key=lambda name: (name <= home.name, name))]
    takeover_effects: list[fx.TakeOverSlots] = []
    with pytest.MonkeyPatch.context() as slow:
        slow.setattr(successor, "take_over_slots", takeover_effects.append)
        world.cut_link(home, successor, 20 * LEASE_MS)
        home.severed_until = world.now + 2 * LEASE_MS
        world.run_until(home.severed_until + LEASE_MS)
    request(home, partial(WRITE, key="b", op=PUT, value=b"old"))

    successor.take_over_slots(*takeover_effects)
    home.severed_until = world.now + 5 + after_ms
    world.run_until(home.severed_until - 1)
    world.at(home.severed_until, partial(evict, world, evicted))
    world.run_until(world.now + 3 * LEASE_MS)

    written = request(successor, partial(WRITE, key="b", op=PUT, value=b"new")).status < 400
    assert home.core is not None
    assert not (written and home.core.agent.lookup("b", home.clock()))
    settle(world)
