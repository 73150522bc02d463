"""Which nodes may connect after a recovery, and which may rejoin by themselves."""

from types import SimpleNamespace

import pytest

from dss.server.core.metadata.commands import VACANT, Member, RegisterNode
from dss.server.core.metadata.machine import MetaMachine
from dss.server.storage.lineage import SavedLineage, read_lineage, write_lineage
from dss.server.transport.ports import NO_LINEAGE, Lineage
from helpers.in_process.installations import make_installation
from helpers.waiting import run


def gate_of(path, role, recoveries="", **options):
    write_lineage(path, SavedLineage("shop", recoveries=tuple(recoveries)))
    config = SimpleNamespace(data_dir=path, role=role, node_id="me", role_of=lambda _: "lock")
    return make_installation(config, "disk", None, **options)


def lock_node(recoveries, start=1, installation="shop"):
    lineage = Lineage(installation, (start,), None, tuple(recoveries)) if start else NO_LINEAGE
    return SimpleNamespace(node_id="lock-1", role="lock", incarnation="disk", lineage=lineage)


@pytest.mark.parametrize(
    ("own", "peer", "stops"),
    [
        ("", lock_node("a"), True),
        ("a", lock_node("ab", start=2**60), True),
        ("ab", lock_node("a"), False),
        ("a", lock_node("", start=0), False),
        ("a", lock_node("b"), True),
        ("a", lock_node("b", start=2**60), False),
        ("", lock_node("a", installation="other"), False),
    ],
)
def test_other_recoveries__are_refused_and_only_one_side_stops(tmp_path, own, peer, stops):
    errors = []
    gate = gate_of(tmp_path, "queue", own, has_data=True, on_outdated=errors.append)
    assert gate.refusal(peer)
    assert bool(errors) == stops


def test_empty_node__connects_only_once_it_has_saved_the_recovery(tmp_path):
    gate = gate_of(tmp_path, "queue")
    assert gate.refusal(lock_node("a"))
    assert gate.refusal(lock_node(""))
    run(gate.stop())
    assert (gate.refusal(lock_node("a")), read_lineage(tmp_path).recoveries) == ("", ("a",))


def test_cache_node__leaves_the_old_lock_nodes_but_follows_a_new_installation(tmp_path):
    async def scenario():
        gate = gate_of(tmp_path, "cache")
        peers = [lock_node(""), lock_node("a"), lock_node(""), lock_node("", start=0)]
        peers += [lock_node("b", start=2), lock_node("", installation="restored")]
        return [not gate.refusal(peer) for peer in peers]

    assert run(scenario()) == [True, True, False, False, False, True]


@pytest.mark.parametrize(("level", "expected"), [(5, [409, 409]), (6, [200, 409])])
def test_vacancy__admits_one_disk(level, expected):
    machine = MetaMachine()
    machine.set_level(1, 0, level)
    machine.members["queue-1"] = Member("queue-1", "queue", VACANT)
    results = machine.apply(2, 0, [RegisterNode("queue-1", "queue", disk) for disk in "ab"])
    assert [status for status, _ in results] == expected
