"""A partition deletes a queue's messages if, and only if, a user has deleted that queue."""

import random

import pytest

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.metadata import commands
from dss.server.core.metadata.commands import DeleteQueue, PutQueue, RegisterNode
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import SendBodies
from dss.server.core.queues.machine import QueueMachine
from dss.server.services.queues.replicas.reconcile import is_unknown, reconcile_commands


class History:
    """Random changes to the metadata, which a partition follows late and from stale copies."""

    def __init__(self, seed):
        self.rng, self.meta, self.partition = random.Random(seed), MetaMachine(), QueueMachine(0)
        for machine in (self.meta, self.partition):
            machine.set_level(0, 0, SERVED_LEVEL_MIN)
        self.snapshots, self.deleted = [self.meta.snapshot()], set()

    def change(self, kinds=(PutQueue, DeleteQueue)):
        command = self.rng.choice(kinds)(self.rng.choice("abcd"))
        [(status, body)] = self.meta.apply(0, 0, [command])
        if isinstance(command, DeleteQueue) and status == 200:
            self.deleted.add((command.name, body["queue"].incarnation))
        self.snapshots.append(self.meta.snapshot())

    def held(self):
        return {(name, numbers[0]) for name, numbers in self.partition.queues().items()}

    def reconcile(self, snapshot):
        copy, before = MetaMachine(), self.held()
        copy.restore(snapshot)
        steps = list(reconcile_commands(copy.state(), copy.queues, self.partition))
        self.partition.apply(0, 0, steps)
        assert before - self.held() <= self.deleted
        for name, incarnation in self.held():
            self.partition.apply(0, 0, [SendBodies(name, incarnation, (b"1",))])
            assert self.partition.length(name)

    def unknown(self):
        return {one for one in self.held() if is_unknown(self.meta.state(), self.meta.queues, *one)}

    def listed(self):
        return {(name, entry.incarnation) for name, entry in self.meta.queues.items()}


@pytest.fixture
def histories(monkeypatch):
    monkeypatch.setattr(commands, "DELETIONS_MAX", 2)
    found = [History(seed) for seed in range(60)]
    for history in found:
        for _ in range(30):
            history.change()
            if history.rng.random() < 0.3:
                history.reconcile(history.rng.choice(history.snapshots[-6:]))
            assert not history.unknown()
        history.reconcile(history.snapshots[-1])
    return found


def test_partition_misses_changes__it_converges_and_suspects_nothing(histories):
    for history in histories:
        assert history.held() == history.listed()
        assert len(history.meta.deletions.recent) <= 2


def test_metadata_is_reverted_and_moves_on__newer_queues_are_kept_and_reported(histories):
    reported = 0
    for history in histories:
        history.meta.restore(history.rng.choice(history.snapshots))
        newer = history.held() - history.listed()
        history.meta.apply(0, 0, [RegisterNode(f"n{n}", "queue", "disk") for n in range(25)])
        for _ in range(3):
            history.change([PutQueue])
            history.reconcile(history.snapshots[-1])
        assert history.unknown() == newer
        reported += len(newer)
    assert reported
