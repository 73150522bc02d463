"""The lock state never outgrows its capacity, and a full leader still serves existing locks."""

import asyncio
import random

import pytest

from dss.base.ids import LOCK_GROUP
from dss.base.limits import IDEMPOTENCY_KEEP_MS, KIB, MIB
from dss.server.core.locks import commands as c
from dss.server.observe.resources import Resources
from dss.server.services.locks.memory import LockMemory
from dss.server.services.locks.service import _keyed
from helpers.fakes.lock_dependencies import FakeConsensus
from helpers.marks import slow_after
from helpers.waiting import run

SHARE = 128 * KIB
SESSION = "a" * 32


class Leader(FakeConsensus):
    def __init__(self, share=SHARE):
        super().__init__()
        self.resources = Resources(512 * MIB)
        self.memory = LockMemory(self, self.resources, share)
        self.call(LOCK_GROUP, c.SessionCreate(3_600_000, session=SESSION))

    def log_end(self, group):
        return self.index + len(self.held or ()), 1

    def status_of(self, command):
        """Propose a command. Return its status, or None if it has no result yet."""
        if refusal := self.memory.check(LOCK_GROUP, command):
            assert "the memory for locks is full" in refusal[1]["message"]
            return refusal[0]
        result = self.call(LOCK_GROUP, command)
        return result.result()[0] if result.done() else None

    def fill(self, make):
        assert any(self.status_of(make(f"n{number}")) == 429 for number in range(1_000))


def acquire(name, **options):
    return c.Acquire(session=SESSION, name=name, **options)


@pytest.mark.parametrize("seed", slow_after(2, range(20)))
def test_any_mix_of_commands_and_commit_delays__stays_within_the_capacity(seed):
    async def scenario():
        rng, leader, statuses = random.Random(seed), Leader(), set()
        leader.held, commit_chance = [], rng.choice([0.01, 0.3, 0.9])
        for number in range(600):
            name = str(number).ljust(rng.choice([1, 100]), "x")
            command = rng.choice([
                c.SessionCreate(60_000, name, f"{number:032}"),
                acquire(name),
                acquire("busy", owner=name, wait_ms=1_000),
                c.AcquireMany(session=SESSION, locks=[f"{name}/{each}" for each in range(9)]),
            ])  # fmt: skip
            statuses.add(leader.status_of(rng.choice([command, _keyed(command, name)])))
            while leader.held and (rng.random() < commit_chance or number == 599):
                leader.held.pop(0)()
        assert 429 in statuses
        assert SHARE / 3 < leader.memory.usage().used <= 1.05 * SHARE

    run(scenario())


def test_full_leader__serves_retries_holders_and_waiters_and_recovers():
    async def scenario():
        leader = Leader()
        earlier = [
            acquire("held"),
            acquire("held", owner="late", wait_ms=0, seq=1),
            _keyed(acquire("held", owner="later", wait_ms=0), "key"),
            acquire("held", owner="waiter", wait_ms=1_000),
            _keyed(c.SessionKeepalive(SESSION), "alive"),
        ]
        statuses = list(map(leader.status_of, earlier))
        leader.fill(acquire)
        assert list(map(leader.status_of, earlier)) == statuses == [200, 409, 409, None, 200]
        assert leader.status_of(c.SessionCreate(1_000, session="b" * 32)) == 429
        assert leader.status_of(_keyed(c.Release(session=SESSION, name="n0", token=2), "r")) == 200
        assert leader.status_of(c.SessionEnd(SESSION)) == 200
        assert leader.status_of(c.SessionCreate(1_000, session="b" * 32)) == 201

    run(scenario())


def test_full_of_idempotency_keys__recovers_once_they_expire():
    async def scenario():
        leader = Leader()
        leader.fill(lambda name: _keyed(acquire("busy", owner=name, wait_ms=0), name))
        leader.now_ms += IDEMPOTENCY_KEEP_MS
        await asyncio.sleep(0)
        assert leader.status_of(acquire("new")) == 200

    run(scenario())


def test_high_resident_size__lowers_the_capacity_but_never_to_nothing():
    async def scenario():
        leader = Leader(share=0)
        assert leader.memory.usage().capacity == 164 * MIB
        leader.resources.resident = 500 * MIB
        assert leader.memory.usage().capacity == 164 * MIB // 8

    run(scenario())
