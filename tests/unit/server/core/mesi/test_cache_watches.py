"""Watches in the simulated cache: no write is missed, whatever fails."""

from functools import partial
from types import SimpleNamespace

import pytest
from cache_seeds import seeds
from cache_world import World

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.watches import WatchTable
from helpers.marks import slow_after

NO_TIMEOUT_MS = 600_000
"""Longer than a run, so that a timeout cannot hide a lost notification."""
BATCH = 3


def simulate_watches(seed):
    """Run one seed, and return the keys of the watches that are still waiting at its end."""
    world = World(seed, takeover_enabled=True)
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
    return SimpleNamespace(
        missed=[key for key, version in left if version != world.memory.version(key)],
        unchanged=[key for key, version in left if version == world.memory.version(key)],
    )


@pytest.mark.parametrize("first", slow_after(1, range(0, seeds(90), BATCH)))
def test_faults__a_watch_ends_if_its_key_was_written(first):
    for seed in range(first, first + BATCH):
        assert not simulate_watches(seed).missed, f"seed {seed}"


def test_faults__some_watches_keep_waiting():
    """A fault may end every watch of a run, so this holds only for some seeds."""
    assert any(simulate_watches(seed).unchanged for seed in range(BATCH))


def test_planted_bug__a_write_that_fires_no_watch_is_found(monkeypatch):
    monkeypatch.setattr(WatchTable, "on_write", lambda self, key: None)
    assert any(simulate_watches(seed).missed for seed in range(50))


@pytest.mark.slow
def test_planted_bug__a_direct_write_that_fires_no_watch_is_found(monkeypatch):
    on_direct_write = Directory.on_direct_write

    def buggy(self, message, now_ms):
        with monkeypatch.context() as patch:
            patch.setattr(WatchTable, "on_write", lambda self, key: None)
            on_direct_write(self, message, now_ms)

    monkeypatch.setattr(Directory, "on_direct_write", buggy)
    assert any(simulate_watches(seed).missed for seed in range(50))
