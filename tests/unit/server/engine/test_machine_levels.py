"""Every machine snapshots its feature level."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from dss.base import levels
from dss.base.errors import CorruptData
from dss.server.core.locks.commands import SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.commands import PutQueue
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import Configure, QueueSettings
from dss.server.core.queues.machine import QueueMachine
from simulation.tally import Add, Tally

MAKERS: dict[str, Callable[[], Any]] = {
    "locks": LockMachine,
    "meta": MetaMachine,
    "queue": lambda: QueueMachine(3),
    "tally": Tally,
}
COMMANDS: dict[str, msgspec.Struct] = {
    "locks": SessionCreate(10_000, session="s" * 32),
    "meta": PutQueue("q"),
    "queue": Configure("q", 1, 1, QueueSettings()),
    "tally": Add(7),
}


@pytest.fixture(params=sorted(MAKERS))
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def used(kind: str) -> Any:
    machine = MAKERS[kind]()
    assert machine.apply(1, 5, [COMMANDS[kind]])[0][0] < 400
    return machine


def test_new_machine__is_at_the_base_level(kind: str) -> None:
    assert MAKERS[kind]().level == levels.BASE_LEVEL


def test_snapshot_after_a_raise__restores_the_level(kind: str) -> None:
    machine = used(kind)
    machine.set_level(2, 6, levels.SERVED_LEVEL_MIN)
    copy = MAKERS[kind]()
    copy.restore(machine.snapshot())
    assert copy.level == levels.SERVED_LEVEL_MIN
    assert copy.snapshot() == machine.snapshot()
    copy.check_invariants()


def test_lock_snapshot_of_a_newer_version__is_refused_and_says_so() -> None:
    machine = used("locks")
    machine.set_level(2, 6, levels.SERVED_LEVEL_MIN)
    rows = msgspec.msgpack.decode(machine.snapshot())
    rows[0] += 1
    before = machine.snapshot()
    with pytest.raises(CorruptData, match="run the newer release"):
        machine.restore(msgspec.msgpack.encode(rows))
    assert machine.snapshot() == before


def test_levels__each_is_documented() -> None:
    assert list(levels.LEVELS) == list(range(levels.SERVED_LEVEL_MIN + 1, levels.FEATURE_LEVEL + 1))
    assert all(levels.LEVELS.values())
    document = (Path(__file__).parents[4] / "docs/internals/releases.md").read_text()
    for level, brings in levels.LEVELS.items():
        assert f"| {level} | {brings} |" in document
