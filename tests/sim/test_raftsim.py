"""Tests the simulator: a sample of seeds, determinism, and detection of the planted bugs."""

import subprocess
import sys

import pytest

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.queues import commands as c
from dss.server.core.queues.machine import QueueMachine
from helpers.marks import slow_after, smoke_first
from simulation.queueing.model import PartitionModel
from simulation.raftsim import Simulation
from simulation.zoo import search as zoo
from simulation.zoo.search import SECONDS, ZOO, recorded_seeds, search, world_of

RECORDED = recorded_seeds()
CLEAN_RUNS = sorted({(world_of(bug), seed) for bug, seed in RECORDED.items()}, key=str)


@pytest.mark.parametrize("seed", slow_after(1, range(1001, 1013)))
def test_a_seed__keeps_every_invariant_and_converges(seed: int):
    simulation = Simulation(seed, seconds=SECONDS)
    simulation.run()
    assert simulation.checks > 100
    assert simulation.acknowledged > 0


def test_expired_message_released_and_receive_in_one_entry__its_key_is_unblocked():
    machine, account = QueueMachine(0), PartitionModel()
    machine.set_level(0, 0, FEATURE_LEVEL)
    short, long = (c.MessageWithOptions(c.Message(b"1", key="k"), ttl_ms=ms) for ms in (5, None))
    made = c.Configure("q", 1, 1, c.QueueSettings(ordered=True))
    for log_ms, entry in (
        (1, [made, c.SendWithOptions("q", 1, (short, long)), c.Receive("q")]),
        (9, [c.Release("q", ((1, 1),)), c.Receive("q")]),
    ):
        results = machine.apply(1, log_ms, entry)
        account.applied(1, log_ms, [(*step, ()) for step in zip(entry, results, strict=True)])
    assert [one.sequence for one in results[-1][1]] == [2]


@pytest.mark.slow
@pytest.mark.smoke
def test_the_same_seed_twice__gives_the_same_trace():
    hashes = []
    for seed in (7, 7, 8):
        simulation = Simulation(seed, seconds=SECONDS // 2)
        simulation.run()
        hashes.append(simulation.world.trace_hash)
    assert hashes[0] == hashes[1]
    assert hashes[0] != hashes[2]


@pytest.mark.parametrize("scenario", smoke_first(1, ["rolling", "old", "new"]))
def test_each_upgrade_scenario__ends_at_the_expected_level(scenario: str):
    simulation = Simulation(1013, seconds=SECONDS)
    simulation.upgrades.scenario = scenario
    simulation.run()
    if scenario != "new":  # in "new", replaced nodes may start on the old release
        upgraded = simulation.chaos.counts["upgraded"]
        assert upgraded >= len(simulation.nodes) if scenario == "rolling" else upgraded == 0
    old_level = simulation.upgrades.old_level
    assert old_level < FEATURE_LEVEL
    assert simulation.upgrades.level == (old_level if scenario == "old" else FEATURE_LEVEL)


@pytest.mark.parametrize("bug", smoke_first(2, sorted(RECORDED)))
def test_a_planted_bug__is_found(bug: str):
    assert search(bug)


@pytest.mark.slow
@pytest.mark.parametrize(("world", "seed"), CLEAN_RUNS)
def test_the_recorded_seeds__are_clean_without_the_bug(world, seed: int):
    world(seed, seconds=SECONDS).run()


def test_seed_that_fails_without_the_bug__is_no_detection(monkeypatch):
    def violate(_simulation):
        raise AssertionError("a real violation")

    monkeypatch.setattr(Simulation, "run", violate)
    monkeypatch.setattr(zoo, "recorded_seeds", dict)
    with pytest.raises(RuntimeError, match="seed 1 fails without a planted bug"):
        search("double_vote")


def test_recording__keeps_the_other_seeds_and_drops_deleted_bugs(monkeypatch, tmp_path):
    monkeypatch.setattr(zoo, "SEEDS_FILE", tmp_path / "seeds.json")
    zoo.SEEDS_FILE.write_text('{"double_vote": 1, "stale_read": 2, "deleted_bug": 3}')
    zoo.record_seed("double_vote", 9)
    assert recorded_seeds() == {"double_vote": 9, "stale_read": 2}


def test_every_planted_bug__has_a_recorded_seed():
    assert set(RECORDED) == set(ZOO), "run make zoo ARGS='--record BUG'"


@pytest.mark.slow
@pytest.mark.smoke
def test_make_zoo__finds_a_named_bug():
    search_it = [sys.executable, "-m", "simulation.zoo", "double_vote"]
    found = subprocess.run(search_it, capture_output=True, text=True)
    assert found.returncode == 0, found.stderr
    assert "1 passed, 0 failed" in found.stdout


@pytest.mark.slow
@pytest.mark.smoke
def test_make_zoo__lists_the_bugs_after_an_unknown_name():
    search_it = [sys.executable, "-m", "simulation.zoo", "double_vot"]
    refused = subprocess.run(search_it, capture_output=True, text=True)
    assert refused.returncode == 2
    assert "no planted bug is named 'double_vot'" in refused.stderr
    assert "double_vote" in refused.stderr
