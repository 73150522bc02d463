"""From feature level 7, no message id is issued twice, even after a return to a snapshot."""

import random

import pytest

from dss.base.levels import UNIQUE_IDS_LEVEL
from dss.server.core.queues.commands import Configure, Purge, QueueSettings, SendBodies
from dss.server.core.queues.machine import QueueMachine

START_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000


class Partition:
    """A partition with a leader, which treats it as the engine does."""

    def __init__(self, level):
        self.machine, self.log_ms, self.unix_ms = QueueMachine(0), 0, START_MS
        self.machine.set_level(0, 0, level)
        self.apply(Configure("jobs", 1, 1, QueueSettings()))
        self.ids = set()

    def apply(self, command):
        [(status, body)] = self.machine.apply(1, self.log_ms, [command])
        assert status < 300, body
        return body

    def elect(self, downtime_ms, *, is_agreed=True, skew_ms=0):
        self.unix_ms += downtime_ms
        self.machine.leader_changed(1, self.log_ms)
        own_ms = self.unix_ms + skew_ms
        self.apply(self.machine.clock_update(self.log_ms, own_ms if is_agreed else None, own_ms))

    def send(self, count):
        self.log_ms += 1
        self.unix_ms += 1
        first = self.apply(SendBodies("jobs", 1, (b"",) * count)).first
        new = set(range(first, first + count))
        assert not new & self.ids, f"{min(new & self.ids)} was issued before"
        self.ids |= new
        self.apply(Purge("jobs"))

    def snapshot(self):
        return self.machine.snapshot(), self.log_ms

    def return_to(self, snapshot):
        data, self.log_ms = snapshot
        self.machine = QueueMachine(0)
        self.machine.restore(data)


def new(partition):
    partition.elect(0)


def upgraded(partition):
    partition.machine.level = UNIQUE_IDS_LEVEL - 1
    partition.elect(0)
    partition.send(3)
    partition.machine.set_level(1, partition.log_ms, UNIQUE_IDS_LEVEL)
    partition.elect(0)


def restored(partition):
    partition.elect(0)
    partition.unix_ms += 1_000
    partition.machine.reset_for_restore(partition.log_ms, 1_000 * partition.unix_ms)
    partition.elect(1_000)


def clock_was_ahead(partition):
    partition.elect(0, skew_ms=10 * YEAR_MS)
    partition.elect(0)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("origin", [new, upgraded, restored, clock_was_ahead])
@pytest.mark.parametrize("seed", range(10))
def test_generated_returns_to_snapshots__repeat_no_id(origin, seed):
    rng, partition = random.Random(seed), Partition(UNIQUE_IDS_LEVEL)
    origin(partition)
    snapshots = [partition.snapshot()]
    for _ in range(60):
        step = rng.random()
        if step < 0.2:
            snapshots.append(partition.snapshot())
        elif step < 0.6:
            if step < 0.4:
                partition.return_to(rng.choice(snapshots))
            partition.elect(rng.choice([1, 50, 60_000]), is_agreed=rng.random() < 0.7)
        partition.send(rng.choice([1, 2, 400]))
    assert max(partition.ids) < 2**53


def test_ids_are_ahead_of_the_clock__a_restore_continues_above_them():
    partition = Partition(UNIQUE_IDS_LEVEL)
    clock_was_ahead(partition)
    partition.send(1)
    backup = partition.snapshot()
    partition.send(400)
    partition.return_to(backup)
    partition.machine.reset_for_restore(partition.log_ms, 1_000 * partition.unix_ms)
    partition.elect(1)
    partition.send(400)
    assert partition.machine.last_token < 1_000 * partition.unix_ms
