"""Seeded runs of the coherence protocol with the faults that cache_world.py injects."""

import pytest
from cache_simulation import judge, simulate
from cache_world import INFINITY, Operation, linearizable

from dss.server.core.mesi.states import State
from helpers.marks import slow_after, smoke_first

SEEDS = 54
BATCH = 18


@pytest.mark.parametrize("first", slow_after(1, range(0, SEEDS, BATCH)))
@pytest.mark.parametrize(("forgets", "stops"), [(0, 0), (0.03, 0), (0, 0.03), (0.03, 0.03)])
def test_random_faults__coherent_at_every_step_and_linearizable(
    first: int, forgets: float, stops: float
) -> None:
    seen: dict[State, int] = {}
    for seed in range(first, first + BATCH):
        try:
            world = simulate(seed, forgets, stops)
            judge(world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        for state, count in world.states.items():
            seen[state] = seen.get(state, 0) + count
    assert all(seen.get(state, 0) > 0 for state in (State.S, State.E, State.M)), seen


@pytest.mark.parametrize("first", smoke_first(1, range(0, SEEDS, BATCH)))
@pytest.mark.parametrize("stops", [0, 0.03])
def test_cached_rows__no_stale_row_is_read_after_its_delete(first: int, stops: float) -> None:
    """The checks are in cache_loaders.py."""
    loads = stored = refused = 0
    for seed in range(first, first + BATCH, 2):
        try:
            world = simulate(seed, 0, stops, loads=True)
            judge(world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        loaders = world.loaders
        assert loaders is not None
        loads += loaders.loads
        stored += len(loaders.stored)
        refused += loaders.refused
    assert loads > stored > 0 < refused, (loads, stored, refused)


@pytest.mark.parametrize("seed", [306, 376])
def test_seed_that_finds_an_old_bug__linearizable(seed: int) -> None:
    """Replay the seeds that found two bugs.

    With seed 306, a copy outlived its lease after a refused write. With seed 376, a restarted node
    accepted a response meant for the request with the same id in its previous process.
    """
    world = simulate(seed)
    assert all(linearizable([op for op in world.history if op.key == k]) for k in world.keys)


def test_same_seed__same_history() -> None:
    one, two = simulate(7), simulate(7)
    assert one.steps == two.steps
    assert one.history == two.history


def test_checker__refuses_a_stale_read_and_a_lost_write() -> None:
    put = Operation("k", "put", b"x", start=0, end=1, status=200)
    stale = Operation("k", "get", start=2, end=3, status=404)
    assert not linearizable([put, stale])
    fresh = Operation("k", "get", start=2, end=3, status=200, value=b"x")
    assert linearizable([put, fresh])
    maybe = Operation("k", "put", b"y", start=0, end=INFINITY, maybe=True)
    assert linearizable([put, maybe, fresh])
    late = Operation("k", "get", start=9, end=10, status=200, value=b"y")
    again = Operation("k", "get", start=11, end=12, status=200, value=b"x")
    assert linearizable([put, maybe, fresh, late])
    assert not linearizable([put, maybe, fresh, late, again])
