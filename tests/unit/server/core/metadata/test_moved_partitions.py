"""The metadata machine: changes to the partition table, and nodes with replaced disks."""

from typing import Any

import msgspec
import pytest

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.machine import join_items
from dss.server.core.metadata.commands import (
    MoveTable,
    Partition,
    RegisterNode,
    ReplaceDisk,
    Replica,
    SetTable,
)
from dss.server.core.metadata.machine import MetaMachine

NODES = ("queue-1", "queue-2", "queue-3")


def apply(machine: MetaMachine, *commands: Any) -> list[tuple[int, Any]]:
    """Apply the commands through the codec, and assert that a restored replica stays equal."""
    copy = MetaMachine()
    copy.restore(machine.snapshot())
    payload = join_items(len(commands), [machine.codec.encode_item(1, c) for c in commands])
    results = machine.apply(1, 1, machine.codec.decode(payload))
    machine.check_invariants()
    assert copy.apply(1, 1, copy.codec.decode(payload)) == results
    assert copy.snapshot() == machine.snapshot()
    return results


def row(*nodes: str, disk: str = "old") -> Partition:
    return Partition(tuple(Replica(node, disk) for node in nodes))


def placed() -> MetaMachine:
    """Return a machine with three registered nodes, two of which hold the two partitions."""
    machine = MetaMachine()
    machine.set_level(0, 0, SERVED_LEVEL_MIN)
    apply(machine, *(RegisterNode(node, "queue", "old") for node in NODES))
    apply(machine, SetTable(0, (row("queue-1", "queue-2"), row("queue-2", "queue-1"))))
    assert not machine.bootstrapped
    return machine


def test_move_table__replaces_the_expected_table_and_ends_bootstrap() -> None:
    machine = placed()
    wanted = (row("queue-1", "queue-3"), row("queue-2", "queue-3"))
    move = MoveTable(machine.table_version, wanted)
    assert apply(machine, move) == [(200, {"version": 5, "table_version": 5})]
    assert (machine.table, machine.bootstrapped) == (wanted, True)
    [(status, body)] = apply(machine, move)
    assert (status, body["code"]) == (409, "table_changed")
    assert (machine.version, machine.table) == (5, wanted)


@pytest.mark.parametrize(
    ("partitions", "status", "code"),
    [
        ((row("queue-1"),), 422, "invalid"),
        ((row("queue-1"), row("queue-2"), row("queue-3")), 422, "invalid"),
        ((row("queue-1", "queue-1"), row("queue-2")), 422, "invalid"),
        ((row("queue-1"), row("queue-4")), 409, "not_registered"),
        ((row("queue-1"), row("queue-2", disk="new")), 409, "not_registered"),
    ],
)
def test_invalid_table__refused_and_nothing_changes(
    partitions: tuple[Partition, ...], status: int, code: str
) -> None:
    machine = placed()
    before = machine.snapshot()
    [(got_status, body)] = apply(machine, MoveTable(machine.table_version, partitions))
    assert (got_status, body["code"]) == (status, code)
    assert machine.snapshot() == before


def test_replaced_disk__updates_every_row_and_may_register() -> None:
    machine = placed()
    assert apply(machine, RegisterNode("queue-2", "queue", "new"))[0][0] == 409
    replace = ReplaceDisk("queue-2", "old", "new")
    assert apply(machine, replace)[0][0] == 200
    one, two = Replica("queue-1", "old"), Replica("queue-2", "new")
    assert machine.table == (Partition((one, two)), Partition((two, one)))
    assert machine.table_version == machine.version == 6
    assert machine.bootstrapped
    assert machine.members["queue-2"].lost_disks == ()
    assert apply(machine, replace) == [(200, {"version": 6})], "repeated, it changes nothing"
    assert apply(machine, RegisterNode("queue-2", "queue", "new")) == [(200, {"version": 6})]
    [(status, body)] = apply(machine, RegisterNode("queue-2", "queue", "old"))
    assert (status, body["code"]) == (409, "lost_disk"), "the old disk came back too late"


def test_disk_of_another_node_or_incarnation__refused_and_nothing_changes() -> None:
    machine = placed()
    before = machine.snapshot()
    for command in (ReplaceDisk("queue-4", "old", "new"), ReplaceDisk("queue-2", "other", "new")):
        [(status, body)] = apply(machine, command)
        assert (status, body["code"]) == (409, "other_incarnation")
    assert machine.snapshot() == before


def test_spare_node_with_a_new_disk__the_table_is_unchanged() -> None:
    machine = placed()
    before = machine.table_version
    assert apply(machine, ReplaceDisk("queue-3", "old", "new"))[0][0] == 200
    assert (machine.table_version, machine.bootstrapped) == (before, False)
    assert machine.members["queue-3"].incarnation == "new"


def test_first_move__is_recorded_in_the_snapshot() -> None:
    machine = placed()
    assert "founded" not in msgspec.msgpack.decode(machine.snapshot())
    apply(machine, MoveTable(4, machine.table))
    assert msgspec.msgpack.decode(machine.snapshot())["founded"] is True
