"""Random lock commands, mostly without an `owner`, against the simulator's lock rules.

The simulated clients rarely send two such requests at once, so these runs make them collide. The
feature level rises during each run, and the replica is restored from its snapshot now and then.
"""

from collections import Counter
from random import Random
from unittest import mock

import pytest

from dss.base.levels import UNNAMED_HOLDS_LEVEL
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Break,
    Cancel,
    Downgrade,
    Release,
    SessionCreate,
    Upgrade,
)
from dss.server.core.locks.machine import LockMachine
from helpers.in_process.lock_machine import sid
from simulation.locks.acquires import Watcher
from simulation.locks.load import keyed
from simulation.locks.rules import LockRules

SESSIONS = (sid(1), sid(2), sid(3))
NAMES = ("a", "b")
STEPS = 400


class Run:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.machine = LockMachine()
        self.rules = LockRules(mock.Mock(spec=Watcher))
        self.index = 0
        self.now_ms = 0

    def set_level(self, level: int) -> None:
        self.index += 1
        self.machine.set_level(self.index, self.now_ms, level)
        self.rules.level_raised(self.index, self.now_ms, level)

    def apply(self, command) -> None:
        self.index += 1
        [result] = self.machine.apply(self.index, self.now_ms, [command])
        self.rules.applied(self.index, self.now_ms, [(command, result, self.machine.take_wakes())])
        self.machine.check_invariants()

    def random_command(self):
        rng = self.rng
        session, name = rng.choice(SESSIONS), rng.choice(NAMES)
        owner, wait_ms = rng.choice(["", "", "", "main"]), rng.choice([0, 500])
        holds = list(self.machine.sessions_by_id[session].holds.values())
        roll = rng.random()
        if holds and roll < 0.5:
            hold = rng.choice(sorted(holds, key=lambda each: each.token))
            if roll < 0.08:
                return Upgrade(session, hold.name, hold.token, wait_ms, owner)
            kind = Downgrade if roll < 0.12 else Release
            return kind(session, hold.name, hold.token, owner)
        if roll > 0.97:
            return rng.choice([Break(name), Cancel(session, name, owner)])
        if roll > 0.9:
            return AcquireMany(session, list(NAMES), wait_ms, owner)
        mode = rng.choice(["exclusive", "shared", "shared", "semaphore", "semaphore"])
        if mode == "semaphore":
            return Acquire(session, name, mode, wait_ms, owner, rng.randint(1, 2), limit=4)
        return Acquire(session, name, mode, wait_ms, owner)

    def run(self) -> Counter[str]:
        self.set_level(UNNAMED_HOLDS_LEVEL - 1)
        for session in SESSIONS:
            self.apply(SessionCreate(300_000, "", session))
        raise_at = self.rng.randrange(STEPS // 2)
        for step in range(STEPS):
            if step == raise_at:
                self.set_level(UNNAMED_HOLDS_LEVEL)
            command = self.random_command()
            if self.rng.random() < 0.2:
                command = keyed(command, f"k{step}")
                self.apply(command)
            self.apply(command)
            self.now_ms += self.rng.randrange(100)
            for expiry in self.machine.due(self.now_ms):
                self.apply(expiry)
            if step % 50 == 0:
                snapshot = self.machine.snapshot()
                self.machine = LockMachine()
                self.machine.restore(snapshot)
        return self.rules.counts


def test_requests_without_an_owner__never_share_a_hold_or_wait_for_their_session() -> None:
    counts = sum((Run(seed).run() for seed in range(40)), Counter())
    assert counts["grants_additional"] > 100
    assert counts["already_held"] > 100
    assert counts["grants_upgrade"] > 10


@pytest.mark.parametrize(
    "bug",
    [
        mock.patch.object(LockMachine, "_has_unnamed_hold", return_value=False),
        mock.patch("dss.server.core.locks.unnamed.additional_owner", return_value="none"),
    ],
    ids=["re-entry", "only the first hold counts"],
)
def test_planted_bug__breaks_the_rules(bug) -> None:
    with bug, pytest.raises(AssertionError, match=r"index \d+"):
        sum((Run(seed).run() for seed in range(40)), Counter())
