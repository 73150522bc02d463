"""Tests that the simulation reaches every rule of history and cancellation, and that they hold."""

import logging
import os
import pickle
import subprocess
import sys
from collections import Counter
from itertools import islice

import msgspec
import pytest

from dss.server.core.machine import join_items
from dss.server.core.queues.commands import Configure, Message, Purge, QueueSettings, Send
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import _interned
from dss.server.engine.group import NULL_SINK
from helpers.marks import slow_after
from simulation.plan import Plan, seeds_with
from simulation.queueing import flow_users, history_users, restore_users, users
from simulation.queueing.direct import DirectRun
from simulation.queueing.replica import logical_state
from simulation.raftsim import Simulation
from simulation.runner import Work, run_seed
from simulation.upgrades import NEW
from simulation.zoo.search import SECONDS

STATES = ("succeeded", "failed", "retried", "acknowledged", "cancelled", "expired", "deleted")
EVENTS = {
    *(f"kept_{state}" for state in STATES), "kept_dead_letters", "ended_with_history_off",
    "cancelled_waiting", "cancelled_blocked", "cancelled_unique", "cancelled_without_attempt",
    "cancelled_when_nacked", "cancelled_when_expired", "acked_after_cancel",
    "rejected_after_cancel", "trimmed_by_age", "trimmed_by_size", "partial_trims",
    "restored_entries",
}  # fmt: skip


def everyone(run):
    plain = [
        users.administrator, users.producer, users.producer, users.consumer, users.consumer,
        users.batcher, users.dead_letter_janitor, users.redriver, restore_users.recreator,
        restore_users.restorer,
    ]  # fmt: skip
    return [*(user(run) for user in plain), *flow_users.everyone(run), *history_users.everyone(run)]


def run_with_history(seed: int, entries: int) -> Counter[str]:
    run = DirectRun(seed)
    run.plan.history = True
    run.start(everyone(run))
    run.run(entries)
    return run.model.counts


@pytest.mark.parametrize("seed", slow_after(1, range(8)))
def test_generated_life_cycles__agree_with_the_model_and_with_a_restored_copy(seed):
    counts = run_with_history(seed, 3_000 if seed else 600)
    assert counts["Cancel"]
    assert counts["kept_succeeded"]


@pytest.mark.slow
def test_seeds_with_faults__reach_every_rule_of_history_and_cancellation(caplog):
    caplog.set_level(logging.CRITICAL, "dss")
    missing = set(EVENTS)
    for seed in islice(seeds_with("history", 1), 40):
        outcome = run_seed(Work(seed, SECONDS))
        assert not outcome.failure, f"seed {seed}: {outcome.failure}"
        missing -= set(+Counter(outcome.totals))
        if not missing:
            break
    assert not missing


def test_idle_partition_with_a_history__learns_the_time_after_an_outage_and_is_then_quiet():
    """The leader trims by that time, so the entries would otherwise outlive `history_ms`."""
    plan = Plan.of(next(seeds_with("queues", 1)))
    plan.nodes, plan.joins_ms, plan.sync_ms = 1, 0.0, 0.0
    simulation = Simulation(1, plan=plan)
    simulation.chaos.active = False
    simulation.upgrades.scenario = NEW
    simulation.upgrades.start()
    node, world = simulation.nodes["n1"], simulation.world
    node.start()
    for command in (
        Configure("jobs", 1, 1, QueueSettings(history_ms=60_000)),
        Send("jobs", 1, (Message(b""),)),
        Purge("jobs"),
    ):
        world.run_until(world.now + 3_000)
        node.propose(1, 0, command, NULL_SINK)
    world.run_until(world.now + 3_000)
    node.crash()
    world.run_until(world.now + 60_000)
    node.start()
    world.run_until(world.now + 10_000)

    machine, raft = node.machine(1), node.raft(1)
    assert machine.queue("jobs").history
    assert abs(machine.unix_clock.unix_ms(raft.log_ms(node.now_ms())) - node.unix_ms()) < 1_000
    last_index = raft.last_index
    world.run_until(world.now + 10_000)
    assert raft.last_index == last_index


REPLAY = """
import msgspec, pickle, sys
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.queues.machine import QueueMachine

machine, snapshots = QueueMachine(0), []
machine.set_level(0, 0, FEATURE_LEVEL)
for index, (log_ms, entry) in enumerate(pickle.load(sys.stdin.buffer), 1):
    results = machine.apply(index, log_ms, machine.codec.decode(entry))
    encoded = msgspec.msgpack.encode(results)
    snapshots.append((encoded, machine.snapshot() if index % 100 == 0 else None))
pickle.dump((FEATURE_LEVEL, snapshots), sys.stdout.buffer)
"""


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("released", ["0d4205d5"], indirect=True)
def test_log_of_level_7__gives_the_results_and_snapshots_of_release_0_4_0(released):
    run = DirectRun(1, level=7)
    run.start(everyone(run))
    run.run(1_000)
    codec = run.machine.codec
    log = [(log_ms, join_items(1, [codec.encode_item(1, step)])) for log_ms, step in run.log]
    replay = subprocess.run(
        [sys.executable, "-c", REPLAY],
        input=pickle.dumps(log),
        env=os.environ | {"PYTHONPATH": str(released)},
        stdout=subprocess.PIPE,
        check=True,
    )
    level, steps = pickle.loads(replay.stdout)
    assert level == 7

    # Queues share equal settings within a process. An earlier test's copy can encode differently,
    # because msgspec omits a value only if it is the default object itself.
    _interned.cache_clear()
    machine, upgraded = QueueMachine(0), QueueMachine(0)
    for each in (machine, upgraded):
        each.set_level(0, 0, level)
    for index, ((log_ms, entry), (results, snapshot)) in enumerate(zip(log, steps, strict=True), 1):
        for each in (machine, upgraded):
            assert msgspec.msgpack.encode(each.apply(index, log_ms, codec.decode(entry))) == results
        if snapshot is not None:
            assert machine.snapshot() == snapshot
            assert logical_state(upgraded, log_ms) == logical_state(machine, log_ms)
            upgraded.restore(snapshot)
            upgraded.check_invariants()
