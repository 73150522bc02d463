"""Simulated runs that combine every kind of fault and client in cache_world.py."""

from collections import Counter

import pytest
from cache_seeds import seeds
from cache_simulation import judge, settle
from cache_world import World

from dss.server.core.mesi.ownership import OwnershipLease

SEEDS = seeds(200)
BATCH = 20


def simulate_all_faults(seed: int) -> Counter[str]:
    """Run and check one seed. Return counts of the notable events that it covered."""
    world = World(seed, loads=True, near=True, takeover_enabled=True, audit_ms=400)
    chance, choice = world.random.random, world.random.choice
    nodes = list(world.nodes.values())
    forgets, stops = choice([0.005, 0.02]), choice([0, 0, 0.01])
    seen: Counter[str] = Counter()
    world.run_until(world.now + 500)
    for _ in range(130):
        world.operate(choice(nodes))
        reader = choice(world.readers)
        for _ in range(3):
            reader.operate()
            world.run_until(world.now + choice([0, 1, 3, 10, 50]))
        if chance() < 0.035:
            world.disturb()
        if chance() < 0.02:
            choice([reader.break_stream, reader.pause])()
        if chance() < stops:
            world.stop_one()
        if chance() < 0.1:
            world.copies.append(world.memory.copy())
        replaced = bool(world.taken)
        if chance() < forgets + 0.02 * replaced:
            world.forget()
            seen["data losses during a failover"] += replaced
    settle(world)
    judge(world)
    assert world.loaders is not None
    seen["near reads"] = sum(reader.hits for reader in world.readers)
    seen["loads stored"] = len(world.loaders.stored)
    seen["loads refused"] = world.loaders.refused
    seen["direct writes"] = world.direct_writes["stored"]
    return seen


@pytest.mark.parametrize("first", range(0, SEEDS, BATCH))
@pytest.mark.slow
@pytest.mark.smoke(first_only=True)
def test_all_faults_together__no_stale_read_and_all_keys_recover(first: int) -> None:
    seen: Counter[str] = Counter()
    for seed in range(first, first + BATCH):
        try:
            seen.update(simulate_all_faults(seed))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    assert all(seen.values()), seen


@pytest.mark.parametrize("seed", [1346, 1744])
def test_link_breaks_and_heals_during_two_pauses__it_is_up_afterwards(seed: int) -> None:
    assert simulate_all_faults(seed)["near reads"]


@pytest.mark.slow
@pytest.mark.smoke
def test_planted_bug__a_replaced_home_that_keeps_serving_is_found(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(OwnershipLease, "on_replaced", OwnershipLease._send_heartbeat)

    def search() -> None:
        # seed 95 finds it today; the rest allow for changes to the code
        for seed in range(95, 300):
            simulate_all_faults(seed)

    with pytest.raises(AssertionError, match="keys stay unreadable"):
        search()
