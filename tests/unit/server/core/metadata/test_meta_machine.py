"""The metadata machine: registry of nodes and queues, the table, snapshots."""

import random
from typing import Any

import msgspec

from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import QUEUES_MAX
from dss.server.core.machine import join_items
from dss.server.core.metadata.commands import (
    MEMBERS_MAX,
    Address,
    AnnounceAddress,
    ChangeQueue,
    DeleteQueue,
    ExpireQueue,
    ForgetNode,
    Member,
    Partition,
    PutQueue,
    QueueSettings,
    RegisterNode,
    Replica,
    SetTable,
    StoreRoles,
    SwapStoreRoles,
    Sync,
)
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import Managed


def new_machine() -> MetaMachine:
    machine = MetaMachine()
    machine.set_level(0, 0, FEATURE_LEVEL)
    return machine


def apply(machine: MetaMachine, *commands: Any) -> list[tuple[int, Any]]:
    """Apply the commands after a round trip through the codec, like a log entry."""
    payload = join_items(len(commands), [machine.codec.encode_item(1, c) for c in commands])
    results = machine.apply(1, 1, machine.codec.decode(payload))
    machine.check_invariants()
    return results


def row(*nodes: str) -> Partition:
    return Partition(tuple(Replica(node, f"{node}-disk") for node in nodes))


def test_two_swaps_of_one_term__the_first_wins_and_is_in_the_snapshot() -> None:
    machine, restored = new_machine(), new_machine()
    assert b"store_roles" not in machine.snapshot()
    swaps = [StoreRoles(1, "a", "", "one"), StoreRoles(1, "b", "", "two"), StoreRoles(3, "b")]
    results = apply(machine, *map(SwapStoreRoles, swaps))
    assert [body["roles"] for _, body in results] == [swaps[0]] * 3
    restored.restore(machine.snapshot())
    assert restored.store_roles == swaps[0]


def test_registered_twice__one_change() -> None:
    machine = new_machine()
    one = RegisterNode("queue-1", "queue", "aa")
    assert apply(machine, one) == [(200, {"version": 1})]
    assert apply(machine, one) == [(200, {"version": 1})]
    assert machine.members["queue-1"].incarnation == "aa"


def test_other_incarnation__recorded_as_lost_disk_once_and_refused() -> None:
    machine = new_machine()
    apply(machine, RegisterNode("queue-1", "queue", "aa"))
    for _ in range(2):
        [(status, body)] = apply(machine, RegisterNode("queue-1", "queue", "bb"))
        assert (status, body["code"], machine.version) == (409, "lost_disk", 2)
    assert machine.members["queue-1"].incarnation == "aa"
    assert machine.members["queue-1"].lost_disks == ("bb",)
    assert apply(machine, RegisterNode("queue-1", "queue", "aa")) == [(200, {"version": 2})]


def test_lock_node__becomes_a_member_by_announcing_its_address() -> None:
    machine = new_machine()
    here, there = Address("here", 1, 2), Address("there", 1, 2)
    assert apply(machine, AnnounceAddress("queue-1", here))[0][0] == 404
    for version, address in ((1, here), (1, here), (2, there)):
        assert apply(machine, AnnounceAddress("lock-4", address, "lock")) == [
            (200, {"version": version})
        ]
        assert machine.members == {"lock-4": Member("lock-4", "lock", "", address=address)}
    for number in range(MEMBERS_MAX - 1):
        apply(machine, RegisterNode(f"queue-{number}", "queue", "aa"))
    assert apply(machine, AnnounceAddress("lock-5", here, "lock"))[0][0] == 429


def test_forget_node__frees_its_member_slot_unless_it_is_assigned_partitions() -> None:
    machine = new_machine()
    for number in range(MEMBERS_MAX):
        apply(machine, RegisterNode(f"queue-{number}", "queue", "aa"))
    apply(machine, SetTable(0, (row("queue-0"),)))
    late = RegisterNode("late", "queue", "aa")
    for refused in (ForgetNode("queue-0", "aa"), ForgetNode("queue-1", "bb"), ForgetNode("x", "")):
        assert apply(machine, refused)[0][0] == 409
    assert apply(machine, late)[0][0] == 429
    assert apply(machine, ForgetNode("queue-1", "aa"))[0][0] == 200
    assert apply(machine, late)[0][0] == 200


def test_set_table__only_at_the_expected_version() -> None:
    machine = new_machine()
    first, other = (row("a", "b"), row("b", "a")), (row("b", "a"), row("b", "a"))
    assert apply(machine, SetTable(0, first))[0][0] == 200
    [(status, body)] = apply(machine, SetTable(0, other))
    assert (status, body["code"], machine.table) == (409, "table_changed", first)
    assert apply(machine, SetTable(1, other))[0] == (200, {"version": 2, "table_version": 2})
    assert machine.table == other


def test_set_table_with_invalid_rows__refused_and_unchanged() -> None:
    machine = new_machine()
    assert apply(machine, SetTable(0, (row("a", "a"),)))[0][0] == 422
    assert machine.version == 0
    apply(machine, SetTable(0, (row("a"), row("b"))))
    assert apply(machine, SetTable(1, (row("a"),)))[0][0] == 422
    assert len(machine.table) == 2


def test_put_again__same_incarnation_and_new_version_only_on_change() -> None:
    machine = new_machine()
    [(status, body)] = apply(machine, PutQueue("jobs"))
    assert (status, body["created"]) == (201, True)
    made = machine.queues["jobs"]
    [(status, body)] = apply(machine, PutQueue("jobs"))
    assert (status, body["created"], machine.version) == (200, False, 1)
    apply(machine, PutQueue("jobs", QueueSettings(visibility_ms=5)))
    changed = machine.queues["jobs"]
    assert (changed.incarnation, changed.version) == (made.incarnation, 2)
    assert changed.settings.visibility_ms == 5


def test_change_queue__updates_only_named_settings_and_creates_a_missing_queue() -> None:
    machine = new_machine()
    wanted = QueueSettings(visibility_ms=7, max_length=8)
    [(status, body)] = apply(machine, ChangeQueue("jobs", wanted, ("max_length",)))
    assert (status, body["created"]) == (201, True)
    assert machine.queues["jobs"].settings == QueueSettings(max_length=8)
    one = ChangeQueue("jobs", QueueSettings(visibility_ms=5), ("visibility_ms",))
    other = ChangeQueue("jobs", QueueSettings(max_deliveries=3), ("max_deliveries",))
    apply(machine, one, other)
    entry = machine.queues["jobs"]
    assert entry.settings == QueueSettings(5, 3, 8)
    [(status, body)] = apply(machine, ChangeQueue("jobs", wanted), one)[:1]
    assert (status, body["created"], body["queue"]) == (200, False, entry), "nothing to change"


def test_random_changes_with_restores__only_the_manager_changes_a_managed_setting() -> None:
    rng, machine, names = random.Random(3), new_machine(), ("visibility_ms", "max_length")
    apply(machine, PutQueue("jobs"))
    for value in range(1, 300):
        managed = rng.choice([None, Managed("resource", names[:1]), Managed("resource", names)])
        named = tuple(rng.sample([*names, "managed"], rng.randint(0, 3)))
        wanted = QueueSettings(visibility_ms=value, max_length=value, managed=managed)
        before = machine.queues["jobs"].settings.managed
        kept = before.settings if before and "managed" not in named else ()
        assert apply(machine, ChangeQueue("jobs", wanted, named))[0][0] == 200
        machine.restore(machine.snapshot())
        after = machine.queues["jobs"].settings
        assert {n for n in names if getattr(after, n) == value} == {*named} - {*kept, "managed"}
        assert after.managed == (managed if "managed" in named else before)


def test_deleted_and_recreated__higher_incarnation() -> None:
    machine = new_machine()
    apply(machine, PutQueue("jobs"))
    first = machine.queues["jobs"].incarnation
    assert apply(machine, DeleteQueue("jobs"))[0][0] == 200
    [(status, body)] = apply(machine, DeleteQueue("jobs"))
    assert (status, body["code"]) == (404, "unknown_queue")
    apply(machine, PutQueue("jobs"))
    assert machine.queues["jobs"].incarnation > first


def test_too_many_queues__refused() -> None:
    machine = new_machine()
    apply(machine, *(PutQueue(f"q{number}") for number in range(QUEUES_MAX)))
    [(status, body)] = apply(machine, PutQueue("one-more"))
    assert (status, body["code"], len(machine.queues)) == (429, "too_many_queues", QUEUES_MAX)
    assert apply(machine, PutQueue("q1", QueueSettings(max_deliveries=2)))[0][0] == 200


def test_random_commands_with_restores__replicas_stay_equal() -> None:
    rng = random.Random(7)
    leader, follower = new_machine(), new_machine()
    seen = 0
    for _ in range(500):
        command = rng.choice(
            [
                RegisterNode(f"queue-{rng.randrange(4)}", "queue", f"disk-{rng.randrange(3)}"),
                SetTable(
                    leader.table_version - rng.randrange(2) * (leader.version > 0), (row("a"),)
                )
                if leader.table_version
                else SetTable(0, (row("a", "b"),)),
                PutQueue(f"q{rng.randrange(5)}", QueueSettings(max_deliveries=rng.randrange(1, 4))),
                ChangeQueue(f"q{rng.randrange(5)}", QueueSettings(9), ("visibility_ms",)),
                DeleteQueue(f"q{rng.randrange(5)}"),
                Sync(),
            ]
        )
        before = leader.snapshot()
        results = apply(leader, command)
        assert apply(follower, command) == results
        assert (leader.snapshot() != before) == (leader.version > seen)
        seen = leader.version
        if rng.random() < 0.05:
            fresh = new_machine()
            fresh.restore(follower.snapshot())
            follower = fresh
        assert follower.snapshot() == leader.snapshot()
    assert msgspec.msgpack.decode(leader.snapshot())["version"] == leader.version > 50


def test_ordered_setting__is_fixed_at_creation() -> None:
    machine = new_machine()
    apply(machine, PutQueue("a", QueueSettings(ordered=True)), PutQueue("b"))
    for name, ordered in (("a", False), ("b", True)):
        [(status, body)] = apply(machine, PutQueue(name, QueueSettings(ordered=ordered)))
        assert (status, body["code"]) == (409, "ordered_fixed")
    [(status, _)] = apply(machine, ChangeQueue("a", QueueSettings(max_length=5), ("max_length",)))
    assert (status, machine.queues["a"].settings.ordered) == (200, True)


def test_unused_queue__not_deleted_once_it_was_changed() -> None:
    machine = new_machine()
    [(_, made)] = apply(machine, PutQueue("a"))
    apply(machine, PutQueue("a", QueueSettings(max_length=5)))
    [(status, body)] = apply(machine, ExpireQueue("a", made["version"]))
    assert (status, body["code"]) == (409, "queue_changed")
    [(status, _)] = apply(machine, ExpireQueue("a", machine.queues["a"].version))
    assert (status, machine.queues) == (200, {})
