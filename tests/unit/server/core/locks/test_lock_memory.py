"""The lock state's memory estimate covers the state and its snapshot, whatever the state holds."""

import tracemalloc

import pytest

from dss.base.levels import FEATURE_LEVEL
from dss.server.core.locks.commands import Acquire, AcquireMany, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import join_items
from dss.server.services.locks.service import _keyed

COUNT = 3_000
TEXTS = {"short": "", "long": "x" * 120, "wide": "x" * 115 + "🔒"}


def session(number):
    return f"{number % 10:032}"


def several(n, text, *more, **options):
    names = [f"{n}-{each}{text}" for each in range(5)]
    return AcquireMany(session=session(n), locks=[*names, *more], owner=f"o{n}", **options)


def one(n, name, **options):
    return Acquire(session=session(n), name=name, **options)


KINDS = {
    "sessions": lambda n, text: SessionCreate(60_000, text, f"a{n:031}", "some-host:1234"),
    "locks": lambda n, text: one(n, f"{n}{text}{text}"),
    "owners": lambda n, text: one(n, f"{n}{text}", owner=f"{n}{text}"),
    "readers": lambda n, text: one(n, f"a{text}", mode="shared", owner=f"{n}{text}"),
    "waiters": lambda n, text: one(n, f"{n % 50}{text}", owner=f"{n}{text}", wait_ms=9_000),
    "waits for several": lambda n, text: several(n, text, f"busy{n % 500}", wait_ms=9_000),
    "grants": lambda n, text: one(n, f"{n % 10}", seq=1 + n // 10),
    "grants of several": lambda n, text: several(n % 10, text, seq=1 + n // 10),
    "refusals": lambda n, text: one(n, f"a{text}", wait_ms=0, seq=1 + n // 10),
    "keys": lambda n, text: _keyed(one(n, f"{n % 10}"), f"{n}{text}"),
}


@pytest.mark.slow
@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("kind", KINDS)
def test_estimate__covers_a_restart_from_a_snapshot(kind, text):
    machine, restarted = LockMachine(), LockMachine()
    machine.set_level(0, 0, FEATURE_LEVEL)
    commands = [SessionCreate(60_000, TEXTS[text], session(n)) for n in range(10)]
    commands += [KINDS[kind](n, TEXTS[text]) for n in range(COUNT)]
    items = [machine.codec.encode_item(1, command) for command in commands]
    machine.apply(1, 10**9, machine.codec.decode(join_items(len(items), items)))
    snapshot = machine.snapshot()
    tracemalloc.start()
    try:
        restarted.restore(snapshot)
        needed = tracemalloc.get_traced_memory()[0] + len(snapshot)
    finally:
        tracemalloc.stop()
    assert restarted.memory_bytes == machine.memory_bytes
    assert 0.9 <= machine.memory_bytes / needed <= 4
