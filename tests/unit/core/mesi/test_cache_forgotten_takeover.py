"""The backing store loses the record of a takeover before the replaced home comes back."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from itertools import count

import pytest
from cache_simulation import settle
from cache_world import LEASE_MS, SimNode, World
from takeover_steps import node, said, sent, take_over

from dss.core.mesi import effects as fx
from dss.core.mesi import messages as ms
from dss.core.mesi.messages import DELETE, INCR, PUT

READ = partial(fx.Read, key="a")
WRITE = partial(fx.Write, key="a")


@pytest.fixture
def pair() -> tuple[SimNode, SimNode]:
    """Return the home of key `a` and its successor, in a world without faults."""
    worlds = (World(seed, takeover_enabled=True) for seed in count())
    world = next(one for one in worlds if len(one.names) == 2 and one.delay_max == 3)
    world.memory_faults = 0
    world.run_until(world.now + 1_000)
    heir, home = sorted(world.nodes.values(), key=lambda one: one.name == world.home_of("a"))
    return home, heir


def ask(at: SimNode, event: Callable[[int], fx.Event]) -> fx.CacheResult:
    answers: list[fx.CacheResult] = []
    at.ask(event, answers.append)
    while not answers:
        at.world.run_until(at.world.now + 10)
    return answers[0]


def replace_and_forget(home: SimNode, heir: SimNode) -> None:
    """Pause the home while its successor deletes the key, then flush the backing store.

    The home resumes, but its link to the successor stays down for one more second.
    """
    world = home.world
    home.paused_until = world.now + 3_000
    world.cut_link(home, heir, 4_500)
    world.run_until(world.now + 2_000)
    assert ask(heir, partial(WRITE, op=DELETE)).status in (204, 404)
    world.forgetful = True
    world.memory.restore({name: [] for name in world.memory.TABLES})
    world.run_until(home.paused_until + 500)


def test_link_is_back__the_heir_reads_the_keys_again(pair: tuple[SimNode, SimNode]) -> None:
    home, heir = pair
    replace_and_forget(home, heir)
    home.world.run_until(home.world.now + 2_000)
    assert ask(heir, READ).status == 404


def test_loaded_before_the_delete__not_stored(pair: tuple[SimNode, SimNode]) -> None:
    home, heir = pair
    claim = ask(home, lambda ref: fx.ReadOrLoad(ref, "a", 60_000, 0)).claim
    replace_and_forget(home, heir)
    assert ask(home, partial(WRITE, op=PUT, value=b"old", claim=claim)).code == "claim_ended"


def test_version_from_before_the_delete__matches_no_more(pair: tuple[SimNode, SimNode]) -> None:
    home, heir = pair
    version = ask(home, partial(WRITE, op=PUT, value=b"v")).version
    replace_and_forget(home, heir)
    assert ask(home, partial(WRITE, op=PUT, value=b"w", if_match=(version,))).status == 412


def test_addition_has_read_before_the_delete__not_written(pair: tuple[SimNode, SimNode]) -> None:
    home, heir = pair
    ask(home, partial(WRITE, op=PUT, value=b"41"))
    home.ask(partial(WRITE, op=INCR, delta=1), lambda answer: None)
    replace_and_forget(home, heir)
    assert ask(home, READ).status == 404


def test_value_comes_from_the_tenure_before__answered_but_not_kept() -> None:
    home = node("a", "b")
    home.step([said("b", ms.OwnershipAck(1, "a1", 2_000))], 2_001)
    home.step([said("b", ms.GetShared("k", 1, "a1", 1, 1, 5_000))], 2_002)
    home.step([fx.HeartbeatResult(4_000)], 4_001)
    (grant,) = sent(home.step([fx.MemoryRead("k", 1, ms.Record(b"v", 40))], 4_002), ms.Grant)
    assert (grant.value, grant.state) == (b"v", 0)


def test_last_look_is_lost_or_finds_a_late_claim__the_heir_waits_and_looks_again() -> None:
    heir = node("b", "a")
    take_over(heir, [50] * 9)
    heir.step([fx.SlotsTakenOver("a", "a1", {0: 60})], 6_000)
    for now_ms in (7_003, 7_336):
        assert fx.ProbeSlot("a", "a1", now_ms) in heir.step([fx.Tick()], now_ms)
    heir.step([fx.ProbeResult("a", "a1", 0, 0, 7_336, own_sequence=55)], 7_400)
    assert heir.handover.replaced_homes == []
    assert fx.ProbeSlot("a", "a1", 8_403) in heir.step([fx.Tick()], 8_403)
    heir.step([fx.ProbeResult("a", "a1", 0, 0, 8_403, own_sequence=55)], 8_404)
    assert heir.handover.replaced_homes == ["a"]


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


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("evicted", ["a", "b", "ab"])
@pytest.mark.parametrize("after_ms", [0, LEASE_MS // 2, LEASE_MS, 3 * LEASE_MS])
def test_slots_are_evicted_after_the_claim__no_old_copy_is_read(
    nodes: int, evicted: str, after_ms: int
) -> None:
    """The takeover is applied late, when the home has an ownership lease and copies again."""
    world = World(seed_with_two_slots(nodes), takeover_enabled=True)
    world.memory_faults = 0
    world.run_until(world.now + 1_000)
    home = world.nodes[world.home_of("a")]
    heir = world.nodes[min(world.names, key=lambda name: (name <= home.name, name))]
    claims: list[fx.TakeOverSlots] = []
    with pytest.MonkeyPatch.context() as slow:
        slow.setattr(heir, "claim_after", claims.append)
        world.cut_link(home, heir, 20 * LEASE_MS)
        home.severed_until = world.now + 2 * LEASE_MS
        world.run_until(home.severed_until + LEASE_MS)
    ask(home, partial(WRITE, key="b", op=PUT, value=b"old"))

    heir.claim_after(*claims)
    home.severed_until = world.now + 5 + after_ms
    world.run_until(home.severed_until - 1)
    world.at(home.severed_until, partial(evict, world, evicted))
    world.run_until(world.now + 3 * LEASE_MS)

    written = ask(heir, partial(WRITE, key="b", op=PUT, value=b"new")).status < 400
    assert home.core is not None
    assert not (written and home.core.agent.lookup("b", home.clock()))
    if evicted == "a" and after_ms > LEASE_MS:
        assert written, "an heir that serves needs the first slot no more"
    settle(world)
