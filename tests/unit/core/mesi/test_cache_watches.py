"""Watches in the simulated cache: no write is missed, whatever fails."""

from __future__ import annotations

from functools import partial

import pytest
from cache_seeds import seeds
from cache_world import World
from marks import slow_after

from dss.core.mesi import effects as fx
from dss.core.mesi.watches import WatchTable

NO_TIMEOUT_MS = 600_000
"""Longer than a run, so that a timeout cannot hide a lost notification."""
BATCH = 3


def simulate_watches(seed):
    """Run one seed, and return the number of watches that are rightly still waiting at its end."""
    world = World(seed, older=0.1 * (seed % 4 == 0), takeover_enabled=True)
    chance, choice = world.random.random, world.random.choice
    nodes, waiting = list(world.nodes.values()), {}

    def watch(node, key):
        if node.takes_requests():
            version, token = world.memory.version(key), object()
            waiting[token] = (node, node.boots, key, version)
            event = partial(fx.Watch, key=key, version=version, wait_ms=NO_TIMEOUT_MS)
            node.request(event, lambda _: waiting.pop(token))

    world.run_until(world.now + 500)
    for _ in range(80):
        world.operate(choice(nodes))
        watch(choice(nodes), choice(world.keys))
        if chance() < 0.04:
            world.disturb()
        if chance() < 0.01:
            world.stop_one()
        world.run_until(world.now + choice([0, 1, 10, 50, 200]))
    world.memory_faults = 0
    world.run_until(world.now + 12_000)
    left = [(key, old) for node, boots, key, old in waiting.values() if node.boots == boots]
    for key, version in left:
        assert version == world.memory.version(key), f"seed {seed}: a write to {key} was missed"
    return len(left)


@pytest.mark.parametrize("first", slow_after(1, range(0, seeds(90), BATCH)))
def test_faults__a_watch_ends_if_its_key_was_written(first):
    assert sum(map(simulate_watches, range(first, first + BATCH)))


def test_planted_bug__a_write_that_fires_no_watch_is_found(monkeypatch):
    monkeypatch.setattr(WatchTable, "on_write", lambda self, key: None)
    with pytest.raises(AssertionError, match="was missed"):
        sum(map(simulate_watches, range(50)))
