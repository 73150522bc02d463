"""Random commands give the same results on the machine and on a naive model, across snapshots."""

import math
import random
from hashlib import blake2b
from typing import Any

import lock_model
import msgspec
import pytest
from lock_model import Model

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.locks import deduplication as once_module
from dss.server.core.locks import idempotency_keys as keys_module
from dss.server.core.locks import machine as machine_module
from dss.server.core.locks import wait_queues as lines_module
from dss.server.core.locks.commands import (
    KEYED_CODEC,
    LOG_CODEC,
    Acquire,
    AcquireMany,
    Break,
    Cancel,
    Confirm,
    Downgrade,
    ExpireGrants,
    ExpireSessions,
    ExpireWaits,
    Keyed,
    Release,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
    Upgrade,
)
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import PENDING, join_items
from dss.server.core.metadata.commands import Origin
from dss.server.core.restoring import initial_state, machine_from
from helpers.in_process.lock_machine import sid
from helpers.marks import slow_after

ENTRIES = 400
NAMES = ["a", "b", "c"]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(keys_module, "IDEMPOTENCY_KEEP_MS", lock_model.KEY_MS)
    monkeypatch.setattr(once_module, "SEQUENCE_WINDOW", lock_model.WINDOW)
    monkeypatch.setattr(once_module, "WAITER_REQUESTS_MAX", lock_model.DUPLICATES_MAX)
    monkeypatch.setattr(lines_module, "SAVED_POSITION_TTL_MS", lock_model.RESERVATION_MS)
    monkeypatch.setattr(machine_module, "SAVED_POSITION_TTL_MS", lock_model.RESERVATION_MS)


class Run:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.machine = LockMachine()
        self.follower = LockMachine()
        for machine in (self.machine, self.follower):
            machine.set_level(0, 0, SERVED_LEVEL_MIN)
        self.model = Model()
        self.index = 0
        self.now_ms = 0
        self.completed: dict[tuple[int, int], Any] = {}
        self.tokens: list[tuple[str, str, str, int]] = []
        self.newest: dict[str, int] = {}
        self.fresh: list[tuple[str, int]] = []
        self.last_seq: dict[str, int] = {}
        self.sent: dict[tuple[str, int], Any] = {}
        self.retryable: list[Any] = []
        # Each run favours some lock modes, so that every mode sees contention.
        self.modes = self.random.choice(
            [["exclusive"], ["exclusive", "shared"], ["exclusive", "shared", "semaphore"]]
        )
        self.owners = self.random.choice([[""], ["", "", "x", "y"]])

    def command(self) -> Any:
        rand = self.random
        if self.retryable and rand.random() < 0.06:
            again = rand.choice(self.retryable[-8:])
            if isinstance(again, Keyed) or self.sent[again.session, again.seq] is again:
                return again
        command = self.plain_command()
        roll = rand.random()
        client = self.model.sessions.get(getattr(command, "session", ""))
        if roll < 0.12 and hasattr(command, "seq") and client is not None:
            seq = (
                max(client.acked_seq, self.last_seq.get(command.session, 0), *client.results, 0) + 1
            )
            ack = max(0, seq - rand.randrange(1, 9))
            command = msgspec.structs.replace(command, seq=seq, ack=ack)
            self.last_seq[command.session] = seq
            self.sent[command.session, seq] = command
            self.retryable.append(command)
        elif roll < 0.2 and type(command) in KEYED_CODEC._names:
            _, op, args = LOG_CODEC.split(join_items(1, [LOG_CODEC.encode_item(1, command)]))[0]
            key = f"k{rand.randrange(30)}"
            command = Keyed(key, blake2b(op.encode() + bytes(args)).digest()[:16], op, args)
            self.retryable.append(command)
        return command

    def plain_command(self) -> Any:
        rand = self.random
        session = sid(rand.randrange(1, 6))
        name = rand.choice(NAMES)
        owner = rand.choice(self.owners)
        wait_ms = rand.choice([0, 50, 400, 3_000])
        priority = rand.choice([0, 0, 0, 0, 1, 9])
        roll = rand.random()
        if roll < 0.12:
            return SessionCreate(rand.choice([300, 1_000, 5_000]), "", session)
        if roll < 0.25:
            return SessionKeepalive(session)
        if roll < 0.28:
            return SessionEnd(session)
        if roll < 0.29:
            return Break(name)
        if roll < 0.31:
            return Cancel(session, name, owner, rand.choice([0, self.now_ms, self.now_ms + 1]))
        if roll < 0.55 or not self.tokens:
            mode: Any = rand.choice(self.modes)
            confirm_ms = rand.choice([0, 0, 0, 0, 0, 100])
            if mode == "semaphore":
                permits, limit = rand.choice([(1, 3), (1, 3), (2, 3), (3, 3), (1, 2)])
                return Acquire(
                    session, name, mode, wait_ms, owner, permits, limit, priority, confirm_ms
                )
            return Acquire(session, name, mode, wait_ms, owner, 1, 0, priority, confirm_ms)
        if roll < 0.62:
            names = rand.sample(NAMES, rand.randrange(1, 4))
            return AcquireMany(session, names, wait_ms, owner, priority)
        if roll < 0.65:
            return Release(session, name, rand.randrange(1, 20), owner)
        session, owner, name, token = rand.choice(self.tokens[-12:])
        if roll < 0.72:
            return Upgrade(session, name, token, wait_ms, owner)
        if roll < 0.75:
            return Downgrade(session, name, token, owner)
        if roll < 0.79:
            return Confirm(session, name, token, owner)
        return Release(session, name, token, owner)

    def step(self) -> None:
        self.index += 1
        self.now_ms += self.random.choice([0, 1, 20, 100])
        self.last_seq.clear()
        commands = [self.command() for _ in range(self.random.randrange(1, 5))]
        results = self.apply(commands)
        for position, (command, result) in enumerate(zip(commands, results, strict=True)):
            request = (self.index, position)
            expected = self.model.apply(request, self.now_ms, command)
            assert (expected is None) == (result == PENDING), (command, expected, result)
            if expected is None:
                self.completed[request] = command
            else:
                self.compare(command, expected, *result)
        self.compare_wakes()

    def apply(self, commands: list[Any]) -> list[Any]:
        payload = join_items(len(commands), [LOG_CODEC.encode_item(1, c) for c in commands])
        results = self.machine.apply(self.index, self.now_ms, LOG_CODEC.decode(payload))
        assert self.follower.apply(self.index, self.now_ms, LOG_CODEC.decode(payload)) == results
        self.machine.check_invariants()
        return results

    def compare(self, command: Any, expected: Any, status: int, body: Any) -> None:
        if isinstance(command, Keyed):
            command = KEYED_CODEC.decode_args(command.op, command.args)
        assert status == expected[0], (command, expected, body)
        if status >= 400:
            assert body["code"] == expected[1], (command, expected, body)
        elif isinstance(command, Cancel):
            assert body["cancelled"] == expected[1]
        elif isinstance(command, Acquire | Upgrade | Downgrade | Confirm):
            assert body["token"] == expected[1], (command, expected, body)
            if isinstance(command, Acquire):
                assert body["mode"] == command.mode
            self.granted(command, command.name, body["token"])
        elif isinstance(command, AcquireMany):
            assert [each["token"] for each in body["locks"]] == expected[1]
            for each in body["locks"]:
                self.granted(command, each["name"], each["token"])

    def granted(self, command: Any, name: str, token: int) -> None:
        holder = (command.session, command.owner, name, token)
        if holder not in self.tokens:  # otherwise re-entrant, or a retry
            assert (name, token) not in self.fresh, "one token, two holders"
            self.fresh.append((name, token))
        self.tokens.append(holder)

    def compare_wakes(self) -> None:
        wakes = self.machine.take_wakes()
        assert self.follower.take_wakes() == wakes
        late, self.model.late = self.model.late, {}
        assert {(wake.index, wake.position) for wake in wakes} == set(late)
        assert len(wakes) == len(late), "completed twice"
        for wake in wakes:
            request = (wake.index, wake.position)
            self.compare(self.completed.pop(request), late[request], wake.status, wake.body)
            if request in self.model.cycles:
                stuck = self.model.cycles.pop(request)
                for step in wake.body["cycle"]:
                    assert (step["session"], step["owner"], tuple(step["names"])) in stuck
        # Deferred grants may precede immediate ones, so compare tokens only between entries.
        for name, token in self.fresh:
            assert token > self.newest.get(name, 0), "a token went back"
        for name, token in self.fresh:
            self.newest[name] = max(token, self.newest.get(name, 0))
        self.fresh.clear()

    def expire(self) -> None:
        """Apply the expiries that are due. The model takes their order and checks their timing."""
        bound_ms = self.machine.due_bound_ms()
        commands = self.machine.due(self.now_ms)
        if not commands:
            assert (self.machine.due_bound_ms() or math.inf) > self.now_ms, "the leader would spin"
            return
        assert bound_ms <= self.now_ms, "the leader would sleep through an expiry"
        self.index += 1
        assert self.apply(commands) == [(200, {})] * len(commands)
        for command in commands:
            if isinstance(command, ExpireSessions):
                self.model.expire_sessions(self.now_ms, [s for s, _ in command.sessions])
            elif isinstance(command, ExpireWaits):
                self.model.expire_waits(self.now_ms, command.tickets)
            else:
                assert isinstance(command, ExpireGrants)
                self.model.expire_grants(self.now_ms, command.tokens)
        self.compare_wakes()

    def maybe_disturb(self) -> None:
        roll = self.random.random()
        if roll < 0.05:
            data = self.machine.snapshot()
            self.follower = LockMachine()
            self.follower.restore(data)
            assert self.follower.snapshot() == data
        elif roll < 0.08:
            self.machine, self.follower = self.follower, self.machine
            self.machine.leader_changed(self.index, self.now_ms)
            self.follower.leader_changed(self.index, self.now_ms)
            self.model.leader_changed(self.now_ms)


@pytest.mark.parametrize("seed", slow_after(15, range(60)))
def test_random_commands_with_restores_and_leader_changes__results_match_the_model(seed):
    run = Run(seed)
    for _ in range(ENTRIES):
        run.step()
        if run.random.random() < 0.7:
            run.expire()
        run.maybe_disturb()
    assert run.machine.snapshot() == run.follower.snapshot()
    # Finally, every session, wait and hold must expire by itself.
    for _ in range(50):
        run.now_ms += 1_000
        run.expire()
    assert not run.model.overdue(run.now_ms)
    assert (run.machine.sessions, run.machine.locks, run.machine.waiting) == (0, 0, 0)
    assert not run.completed
    assert run.machine.next_due_ms() is None


@pytest.mark.parametrize("seed", range(5))
def test_any_state_reset_for_a_restored_cluster__only_the_history_remains(seed):
    run = Run(seed)
    for _ in range(100):
        run.step()
        old = machine_from(1, run.machine.snapshot())
        pieces, _ = initial_state(old, run.now_ms, Origin("backup", 10**15))
        new = machine_from(1, b"".join(pieces))
        assert (new.sessions, new.locks, new.waiting, len(new.keys)) == (0, 0, 0, 0)
