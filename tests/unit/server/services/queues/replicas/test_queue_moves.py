"""Adding, removing and replacing queue nodes: the table changes, and the moves that follow."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest

from dss.base.errors import Conflict, DssError, NotFound, RemoteError, Unavailable
from dss.base.ids import META_GROUP, partition_group
from dss.server.core.metadata.commands import (
    Address,
    AnnounceAddress,
    MoveTable,
    Partition,
    RegisterNode,
    Replica,
)
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.core.queues.receipts import receipt
from dss.server.core.raft.messages import Member
from dss.server.services.metadata import service, view
from dss.server.services.metadata.calls import LED, REGISTER, WATCH, Response
from dss.server.services.metadata.queue_nodes import QueueNodes
from dss.server.services.queues.admin import maintenance
from dss.server.services.queues.replicas import moves
from dss.server.services.queues.replicas.forwarding import COMMAND
from dss.server.services.queues.replicas.moves import IS_MEMBER, JOIN, JOINS_MAX
from dss.server.transport.ports import Peer
from helpers.in_process.queue_services import Node, World
from helpers.waiting import run, until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PARTITIONS = 8


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the one-second polling intervals of idle leaders and of nodes with a lost disk."""
    monkeypatch.setattr(view, "RETRY", view.RETRY._replace(max_s=0.1))
    monkeypatch.setattr(moves, "IDLE_INTERVAL_S", 0.02)
    monkeypatch.setattr(moves, "BUSY_INTERVAL_S", 0.0)


def run_with_filled_queue(
    scenario: Callable[[World], Awaitable[None]], *, queues: int = 4, **settings: Any
) -> None:
    """Run `scenario` on one lock node and three queue nodes with data, listing `queues` nodes."""

    async def whole() -> None:
        world = World(**settings)
        await world.start()
        try:
            await world.nodes["queue-1"].queues.put("jobs", QueueSettings())
            await send(world.nodes["queue-1"], range(32))
            world.list_nodes(1, queues)
            for name in list(world.nodes):
                await world.restart(name)
            for number in range(4, queues + 1):
                await world.node(f"queue-{number}").start()
            await until(lambda: all(n.readiness() is None for n in world.nodes.values()))
            await scenario(world)
        finally:
            await world.stop()

    run(whole())


async def send(node: Node, numbers: range) -> None:
    for number in numbers:
        [outcome] = await node.queues.send("jobs", [Message(b"%d" % number, key=str(number))])
        assert outcome.status < 400, outcome


async def received(node: Node) -> list[int]:
    got: list[int] = []
    while leased := await node.queues.receive("jobs", 100, 50, None):
        got += [int(one.delivered.body) for one in leased]
    return sorted(got)


def admin(world: World) -> QueueNodes:
    return world.nodes["lock-1"].queue_nodes


def rows(world: World) -> list[list[str]]:
    """Return the node ids in each row of the partition table."""
    return [row.nodes for row in world.groups[META_GROUP].machines["lock-1"].table]


def group(world: World, partition: int) -> Any:
    return world.groups[partition_group(partition)]


def settled(world: World) -> bool:
    """Return True if each partition's voters match the table, and no other node has its data."""
    return all(
        sorted(group(world, partition).machines) == sorted(row)
        and sorted(m.node_id for m in group(world, partition).configuration.voters) == sorted(row)
        and not any(machine.queues() for machine in group(world, partition).others.values())
        for partition, row in enumerate(rows(world))
    )


def replica_counts(world: World) -> Counter[str]:
    return Counter(node for row in rows(world) for node in row)


async def refused(work: Awaitable[Any], kind: type[DssError], code: str) -> str:
    with pytest.raises(kind) as found:
        await work
    assert found.value.code == code
    return found.value.message


# --- complete moves ------------------------------------------------------------------------------


def test_partitions_move__receipts_stay_valid() -> None:
    async def scenario(world: World) -> None:
        leased = []
        while len(leased) < 32:
            leased += await world.nodes["queue-1"].queues.receive("jobs", 100, 50, 600_000)
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: settled(world))
        for partition, row in enumerate(rows(world)):
            if "queue-4" in row:
                world.lead(partition_group(partition), "queue-4")
        taken = [(one.partition, one.delivered.sequence, one.delivered.secret) for one in leased]
        outcomes = await world.nodes["queue-4"].queues.settlements.ack(
            "jobs", [receipt(*one) for one in taken]
        )
        assert [one.status for one in outcomes] == [200] * 32

    run_with_filled_queue(scenario)


def test_node_added__gets_its_share_with_all_messages_and_the_others_delete_theirs() -> None:
    async def scenario(world: World) -> None:
        before = rows(world)
        bootstrapped = len(world.bootstrapped)
        planned = await admin(world).add("queue-4", dry_run=True)
        assert rows(world) == before
        plan = await admin(world).add("queue-4", dry_run=False)
        assert plan == planned
        assert (plan.partitions, plan.copies, len(plan.new_copies)) == (8, 24, 6)
        assert {copy.to for copy in plan.new_copies} == {"queue-4"}
        await until(lambda: settled(world))
        assert replica_counts(world) == dict.fromkeys(world_queues(world), 6)
        assert len(world.bootstrapped) == bootstrapped, "groups are joined, not bootstrapped"
        assert all(node.readiness() is None for node in world.nodes.values())
        assert (await admin(world).add("queue-4", dry_run=False)).new_copies == []
        assert await received(world.nodes["queue-4"]) == list(range(32))

    run_with_filled_queue(scenario)


def world_queues(world: World) -> list[str]:
    return [name for name in world.nodes if name.startswith("queue")]


def test_node_removed__its_partitions_move_and_it_can_be_added_again() -> None:
    async def scenario(world: World) -> None:
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: settled(world))
        for leader in ("queue-2", "queue-4"):  # Make it lead some of the partitions that it loses.
            for number in world.queue_groups():
                if leader in world.groups[number].machines:
                    world.lead(number, leader)
        plan = await admin(world).remove("queue-2", dry_run=False)
        assert len(plan.new_copies) == 6
        await until(lambda: settled(world))
        assert replica_counts(world) == dict.fromkeys(("queue-1", "queue-3", "queue-4"), 8)
        left = world.nodes["queue-2"]
        assert left.queues.partitions.machines == {}
        assert left.readiness() is None
        assert await received(left) == list(range(32)), "it still serves clients"
        views = {view.node_id: view.partitions for view in await admin(world).view()}
        assert views == {"queue-1": 8, "queue-2": 0, "queue-3": 8, "queue-4": 8}
        assert (await admin(world).remove("queue-2", dry_run=False)).new_copies == []
        await admin(world).add("queue-2", dry_run=False)
        await until(lambda: settled(world) and replica_counts(world)["queue-2"] == 6)

    run_with_filled_queue(scenario)


def test_removed_node_still_has_its_replica__forwards_commands_to_the_others() -> None:
    async def scenario(world: World) -> None:
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: settled(world))
        node = world.nodes["queue-2"]
        # Simulate a replica that cannot be deleted yet.
        node.consensus.leave_group = lambda *args: False
        await admin(world).remove("queue-2", dry_run=False)
        await until(lambda: not any("queue-2" in group(world, p).machines for p in range(8)))
        assert len(node.queues.partitions.machines) == 6
        node.transport.called.clear()
        await send(node, range(32, 64))
        assert [method for _, method in node.transport.called].count(COMMAND.name) == 32

    run_with_filled_queue(scenario)


def test_spare_node_is_unreachable__a_queue_that_it_served_does_not_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.01)
    monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 3_600.0)

    async def scenario(world: World) -> None:
        await world.nodes["queue-4"].queues.put("used", QueueSettings(expires_ms=60_000))
        assigned = [world.nodes[f"queue-{number}"] for number in (1, 2, 3)]
        await until(lambda: all("used" in node.view.queues for node in assigned))
        await asyncio.sleep(0.1)
        maintainers = [node.queues._maintenance for node in assigned]
        for maintenance_task in maintainers:  # Simulate that a minute has passed.
            maintenance_task._started_s -= 61.0
            maintenance_task._used = {
                name: (version, at - 61.0) for name, (version, at) in maintenance_task._used.items()
            }
        world.link("queue-4", up=False)
        monkeypatch.setattr(maintenance, "EXPIRY_INTERVAL_S", 0.01)
        await asyncio.sleep(0.3)
        assert all("used" in node.view.queues for node in assigned)
        for maintenance_task in maintainers:
            maintenance_task._seen_s["queue-4"] -= 61.0
        await until(lambda: not any("used" in node.view.queues for node in assigned))

    run_with_filled_queue(scenario)


def test_lock_nodes_are_silent_during_an_address_update__the_node_stays_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(view, "ADDRESS_CHECK_INTERVAL_S", 0.02)

    async def scenario(world: World) -> None:
        lock, node = world.nodes["lock-1"], world.nodes["queue-2"]
        register, requests = lock.transport.calls[REGISTER.name], []

        def silent(peer: Any, body: bytes, reply: Any) -> None:
            requests.append(peer.node_id)
            if len(requests) % 2:
                raise Unavailable("no link")
            reply(
                200, msgspec.msgpack.encode(Response(503, Unavailable("no quorum").body(), "disk"))
            )

        lock.transport.calls[REGISTER.name] = silent
        await lock.consensus.call(
            META_GROUP, AnnounceAddress("queue-2", Address("elsewhere", 1, 1))
        )
        await until(lambda: len(requests) >= 3)
        assert node.readiness() is None
        lock.transport.calls[REGISTER.name] = register
        members = lock.consensus.machine(META_GROUP).members
        await until(lambda: members["queue-2"].address.host == node.config.me.host)

    run_with_filled_queue(scenario)


def test_node_without_partitions_is_long_absent__forgotten_and_new_when_it_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(view, "ADDRESS_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(service, "ANNOUNCE_INTERVAL_S", 0.01)

    async def scenario(world: World) -> None:
        lock = world.nodes["lock-1"]
        members = lock.consensus.machine(META_GROUP).members
        away = {"up": False, "since_ms": service.FORGET_AFTER_MS}
        lock.transport.links = lambda: {"queue-3": away, "queue-4": away}
        await until(lambda: "queue-4" not in members)
        assert "queue-3" in members, "it has replicas"
        lock.transport.links = dict
        await until(lambda: "queue-4" in members)  # It was only disconnected.
        assert len((await admin(world).add("queue-4", dry_run=False)).new_copies) == 6

    run_with_filled_queue(scenario)


def test_leader_is_removed__transfers_leadership_to_a_reachable_node() -> None:
    async def scenario(world: World) -> None:
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: settled(world))
        both = [p for p, row in enumerate(rows(world)) if {"queue-1", "queue-2"} <= set(row)]
        for partition in both:
            world.lead(partition_group(partition), "queue-2")
        world.link("queue-1", up=False)
        await admin(world).remove("queue-2", dry_run=False)
        assert any(rows(world)[partition][0] == "queue-1" for partition in both)

        def has_gone(partition: int) -> bool:
            voters = group(world, partition).configuration.voters
            return "queue-2" not in [member.node_id for member in voters]

        await until(lambda: all(has_gone(partition) for partition in both))
        assert "queue-1" not in [group(world, partition).leader for partition in both]

    run_with_filled_queue(scenario)


def test_lost_disk__node_is_rebuilt_under_its_new_incarnation_and_votes() -> None:
    async def scenario(world: World) -> None:
        node = await world.restart("queue-2", new_disk="new")
        await until(lambda: "dss members replace queue-2" in (node.readiness() or ""))
        views = {view.node_id: view.lost_disk for view in await admin(world).view()}
        assert views == {"queue-1": False, "queue-2": True, "queue-3": False}
        assert "replace queue-2" in await refused(
            admin(world).add("queue-2", dry_run=False), Conflict, "lost_disk"
        )
        bootstrapped = len(world.bootstrapped)
        plan = await admin(world).replace("queue-2")
        assert [(copy.partition, copy.to) for copy in plan.new_copies] == [
            (partition, "queue-2") for partition in range(PARTITIONS)
        ]
        await until(lambda: node.readiness() is None)
        new = Member("queue-2", "new")
        assert all(new in group(world, p).configuration.voters for p in range(PARTITIONS))
        assert len(world.bootstrapped) == bootstrapped
        await refused(admin(world).replace("queue-2"), Conflict, "same_disk")
        assert await received(node) == list(range(32))

    run_with_filled_queue(scenario, queues=3)


def test_table_changes_while_a_change_is_checked__the_newer_table_is_kept() -> None:
    async def scenario(world: World) -> None:
        calls = world.nodes["queue-1"].transport.calls
        handler, held = calls[LED.name], []
        calls[LED.name] = lambda *requests: held.append(requests)
        slow = asyncio.ensure_future(admin(world).add("queue-4", dry_run=False))
        await until(lambda: bool(held))
        calls[LED.name] = handler
        await admin(world).add("queue-5", dry_run=False)
        handler(*held[0])
        await refused(slow, RemoteError, "table_changed")
        assert replica_counts(world)["queue-5"] == 6
        await admin(world).add("queue-4", dry_run=False)
        assert set(replica_counts(world)) == set(world_queues(world))
        await until(lambda: settled(world))

    run_with_filled_queue(scenario, queues=5)


# --- while a partition moves ----------------------------------------------------------------------


def test_assigned_node_has_no_replica_yet__the_command_goes_to_the_next_node() -> None:
    async def scenario(world: World) -> None:
        world.slow["queue-4"] = None
        plan = await admin(world).add("queue-4", dry_run=False)
        moving = [copy.partition for copy in plan.new_copies]
        assert moving
        queues = [world.nodes[name] for name in world_queues(world)]
        await until(lambda: all(node.view.state.founded for node in queues))
        for number, node in enumerate(queues, 1):
            await send(node, range(32 * number, 32 * number + 32))
        assert not any("queue-4" in group(world, p).machines for p in moving)
        del world.slow["queue-4"]
        await until(lambda: settled(world))
        assert await received(world.nodes["queue-4"]) == list(range(160))

    run_with_filled_queue(scenario, replication_factor=1)


def test_move_cancelled_before_the_replica_knows_the_members__its_data_is_deleted() -> None:
    async def scenario(world: World) -> None:
        world.nodes["queue-5"].queues.partitions.join(0)
        group(world, 0).ends["queue-5"] = 1
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: "queue-5" not in group(world, 0).ends, 30)

    run_with_filled_queue(scenario, queues=5)


def test_moves_in_progress__are_reported_with_source_target_and_state() -> None:
    async def scenario(world: World) -> None:
        async def moves() -> list:
            rows = await world.nodes["queue-1"].queues.placement.detailed()
            return [(row.partition, move) for row in rows for move in row.moves or ()]

        async def are_all_reported() -> bool:
            return len(await moves()) == len(plan.new_copies)

        world.slow["queue-4"] = None
        plan = await admin(world).add("queue-4", dry_run=False)
        await until(lambda: learning(world))
        await until(are_all_reported)
        found = await moves()
        assert {move.state for _, move in found} == {"copying", "waiting"}
        for partition, move in found:
            assert move.target == "queue-4"
            assert move.source in group(world, partition).machines
            assert move.source not in world.nodes["queue-4"].view.table[partition].nodes
        del world.slow["queue-4"]
        await until(lambda: settled(world))
        assert await moves() == []

    run_with_filled_queue(scenario)


def test_node_receives_two_replicas_at_a_time__a_third_join_is_refused() -> None:
    async def scenario(world: World) -> None:
        world.slow["queue-4"] = None
        plan = await admin(world).add("queue-4", dry_run=True)
        for number, copy in enumerate(plan.new_copies):  # Each node leads two of them.
            world.lead(partition_group(copy.partition), f"queue-{number % 3 + 1}")
        assert await admin(world).add("queue-4", dry_run=False) == plan
        await until(lambda: learning(world) >= JOINS_MAX)
        await asyncio.sleep(0.1)
        assert learning(world) == JOINS_MAX
        joining = [p for p in range(PARTITIONS) if group(world, p).configuration.learners]
        others = [copy.partition for copy in plan.new_copies if copy.partition not in joining]
        assert "already receiving 2 other replicas" in await refused(
            request_join(world, "queue-1", "queue-4", others[0]), RemoteError, "unavailable"
        )
        await request_join(
            world, "queue-1", "queue-4", joining[0]
        )  # A new leader repeats the request.
        del world.slow["queue-4"]
        await until(lambda: settled(world))

    run_with_filled_queue(scenario)


def test_leaders_cancel_their_joins_before_sending_data__the_reservations_are_freed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        node = world.nodes["queue-4"]
        join = node.transport.calls[JOIN.name]

        def only_by_hand(peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
            if peer.node_id != "lock-1":
                raise Unavailable("not now")
            join(peer, body, reply)

        node.transport.calls[JOIN.name] = only_by_hand
        await send(world.nodes["queue-1"], range(32))
        plan = await admin(world).add("queue-4", dry_run=False)
        first, second, third, *_ = [copy.partition for copy in plan.new_copies]
        await until(lambda: "queue-4" in node.view.table[third].nodes)
        # The leader made contact once.
        monkeypatch.setattr(node.consensus, "leader_of", lambda group: "queue-1")
        for partition in (first, second):
            await request_join(world, "lock-1", "queue-4", partition)
        refusal = request_join(world, "lock-1", "queue-4", third)
        assert "already receiving 2 other replicas" in await refused(
            refusal, RemoteError, "unavailable"
        )
        monkeypatch.setattr(moves, "RESERVATION_S", 0.0)
        async with asyncio.timeout(20):
            while True:
                with contextlib.suppress(RemoteError):
                    await request_join(world, "lock-1", "queue-4", third)
                    break
                await asyncio.sleep(0.01)

    run_with_filled_queue(scenario)


def learning(world: World) -> int:
    return sum(len(group(world, p).configuration.learners) for p in range(PARTITIONS))


async def request_join(
    world: World, sender: str, node: str, partition: int, newer: int = 0
) -> bytes:
    """Call `queue.join` as leader `sender`, with a table version that is `newer` ahead."""
    version = world.nodes[node].view.state.table_version + newer
    body = msgspec.msgpack.encode((partition, version))
    return await world.nodes[sender].transport.call(node, JOIN.name, body, 1_000)


def test_join__refused_if_the_local_table_is_older_or_assigns_no_replica() -> None:
    async def scenario(world: World) -> None:
        await admin(world).add("queue-4", dry_run=False)
        await until(lambda: settled(world))
        here = next(p for p, row in enumerate(rows(world)) if "queue-4" in row)
        elsewhere = next(p for p, row in enumerate(rows(world)) if "queue-4" not in row)
        await request_join(world, "queue-1", "queue-4", here)
        await refused(
            request_join(world, "queue-1", "queue-4", here, newer=1), RemoteError, "unavailable"
        )
        await refused(
            request_join(world, "queue-1", "queue-4", elsewhere), RemoteError, "not_wanted"
        )

    run_with_filled_queue(scenario)


def test_late_response_confirms_removal__a_replica_that_rejoined_since_is_kept() -> None:
    async def scenario(world: World) -> None:
        lock = world.nodes["lock-1"].consensus
        machine = lock.machine(META_GROUP)
        with_it = machine.table
        spare = Replica("queue-4", "queue-4-disk")
        without_it = tuple(
            Partition(tuple(spare if r.node_id == "queue-1" else r for r in row.replicas))
            for row in with_it
        )
        for number in world.queue_groups():
            world.lead(number, "queue-2")
        late = held_back(world.nodes["queue-2"])
        await lock.call(META_GROUP, MoveTable(machine.table_version, without_it))
        await until(lambda: len(late) == 1 and not votes(world, "queue-1"))
        await lock.call(META_GROUP, MoveTable(machine.table_version, with_it))
        await until(lambda: votes(world, "queue-1") == PARTITIONS)
        # Without a leader the node stays a member, although the newest table omits it again.
        world.outage()
        await lock.call(META_GROUP, MoveTable(machine.table_version, without_it))
        node = world.nodes["queue-1"]
        await until(lambda: node.view.version == machine.version)
        late[0]()
        await asyncio.sleep(0.1)
        assert votes(world, "queue-1") == len(node.queues.partitions.machines) == PARTITIONS

    run_with_filled_queue(scenario)


def votes(world: World, name: str) -> int:
    """Return the number of partitions in which node `name` is a voter and has the data."""
    return sum(
        name in group(world, partition).machines
        and name in [member.node_id for member in group(world, partition).configuration.voters]
        for partition in range(PARTITIONS)
    )


def held_back(node: Node) -> list[Callable[[], None]]:
    """Hold back the node's responses that confirm a removal. Calling a list item sends one."""
    responses: list[Callable[[], None]] = []
    handler = node.transport.calls[IS_MEMBER.name]

    def handle(peer: Any, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        def intercept(status: int, response: bytes) -> None:
            if status == 200 and msgspec.msgpack.decode(response):
                responses.append(lambda: reply(status, response))
            else:
                reply(status, response)

        handler(peer, body, intercept)

    node.transport.calls[IS_MEMBER.name] = handle
    return responses


# --- old tables -----------------------------------------------------------------------------------


async def without_queue_3(world: World) -> None:
    """Create an initial table that includes queue-3, which has registered but never started."""
    for name in ("lock-1", "queue-1", "queue-2", "queue-4"):
        await world.node(name).start()
    lock = world.nodes["lock-1"].consensus
    status, _ = await lock.call(META_GROUP, RegisterNode("queue-3", "queue", "queue-3-disk"))
    assert status == 200

    def is_bootstrapped() -> bool:
        return len(world.queue_groups()) == PARTITIONS and all(
            sorted(group(world, partition).machines) == sorted(set(row) - {"queue-3"})
            for partition, row in enumerate(rows(world))
        )

    await until(is_bootstrapped)
    for partition in range(PARTITIONS):
        world.lead(partition_group(partition), min(group(world, partition).machines))


def lagging(world: World, old: bytes) -> Callable[[], None]:
    """Make the lock node serve the `old` state to watches. Return a function that ends the lag."""
    calls = world.nodes["lock-1"].transport.calls
    original, waiting = calls[WATCH.name], []
    version = msgspec.msgpack.decode(old)["version"]

    def watch(peer: Any, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        if msgspec.msgpack.decode(body) < version:
            reply(200, old)
        else:
            waiting.append((peer, body, reply))

    def end() -> None:
        calls[WATCH.name] = original
        for each in waiting:
            original(*each)

    calls[WATCH.name] = watch
    return end


def test_lock_node_lags_with_the_initial_table__nothing_is_bootstrapped_from_it() -> None:
    async def whole() -> None:
        world = World(queues=4)
        await without_queue_3(world)
        old = world.nodes["lock-1"].consensus.machine(META_GROUP).snapshot()
        await admin(world).remove("queue-3", dry_run=False)
        catches_up = lagging(world, old)
        node = world.node("queue-3")
        await node.start()
        await until(lambda: bool(node.view.table) and not node.view.problem)
        assert any("queue-3" in row.nodes for row in node.view.table)
        assert not node.view.is_current
        await asyncio.sleep(0.05)
        catches_up()
        await until(lambda: node.view.state.founded and node.readiness() is None)
        assert "queue-3" not in dict(world.bootstrapped)
        assert not node.queues.partitions.machines
        await world.stop()

    asyncio.run(whole())


def test_initial_member_starts_after_the_first_table_change__joins_and_catches_up() -> None:
    async def whole() -> None:
        world = World(queues=4)
        await without_queue_3(world)
        await admin(world).remove("queue-4", dry_run=False)
        node = world.node("queue-3")
        await node.start()
        await until(lambda: node.readiness() is None, 5)
        assert "queue-3" not in dict(world.bootstrapped)
        assert len(node.queues.partitions.machines) == PARTITIONS
        await world.stop()

    asyncio.run(whole())


def test_lock_node_lags_with_a_table_without_this_node__it_does_not_try_to_leave() -> None:
    async def scenario(world: World) -> None:
        for name in ("queue-4", "queue-5"):
            old = world.nodes["lock-1"].consensus.machine(META_GROUP).snapshot()
            await admin(world).add(name, dry_run=False)
            await until(lambda: settled(world))
        catches_up = lagging(world, old)
        node = await world.restart("queue-5")
        await until(lambda: bool(node.view.table) and not node.view.problem)
        assert not any("queue-5" in row.nodes for row in node.view.table)
        await asyncio.sleep(0.1)
        assert IS_MEMBER.name not in [method for _, method in node.transport.called]
        catches_up()
        await until(lambda: node.readiness() is None)
        assert settled(world)

    run_with_filled_queue(scenario, queues=5)


# --- refusals -------------------------------------------------------------------------------------


def test_refusals__name_the_cause_and_change_nothing() -> None:
    async def scenario(world: World) -> None:
        before = world.groups[META_GROUP].machines["lock-1"].snapshot()
        nodes = admin(world)
        assert "start it first" in await refused(
            nodes.add("queue-9", dry_run=False), Unavailable, "unavailable"
        )
        assert "add another one first" in await refused(
            nodes.remove("queue-1", dry_run=True), Conflict, "too_few"
        )
        await refused(nodes.remove("queue-9", dry_run=False), NotFound, "not_found")
        await refused(nodes.replace("queue-1"), Conflict, "same_disk")
        await refused(nodes.replace("lock-1"), NotFound, "not_found")
        world.link("queue-4", up=False)
        await refused(nodes.add("queue-4", dry_run=False), Unavailable, "unavailable")
        world.link("queue-4", up=True)
        silent = world.groups[partition_group(5)].leader
        world.lead(partition_group(5), None)
        assert "partition 5 has no leader" in await refused(
            nodes.add("queue-4", dry_run=False), Unavailable, "unavailable"
        )
        world.lead(partition_group(5), silent)
        assert world.groups[META_GROUP].machines["lock-1"].snapshot() == before

    run_with_filled_queue(scenario)


def test_spare_node_with_another_disk__a_dry_run_replaces_nothing() -> None:
    async def scenario(world: World) -> None:
        await world.restart("queue-4", new_disk="new")
        machine = world.groups[META_GROUP].machines["lock-1"]
        assert len((await admin(world).add("queue-4", dry_run=True)).new_copies) == 6
        assert machine.members["queue-4"].incarnation == "queue-4-disk"
        await admin(world).add("queue-4", dry_run=False)
        assert machine.members["queue-4"].incarnation == "new"
        await until(lambda: settled(world))

    run_with_filled_queue(scenario)


def test_no_table_known_yet__nothing_is_missing() -> None:
    async def scenario(world: World) -> None:
        service = world.nodes["queue-1"].queues
        service._view.state = msgspec.structs.replace(service._view.state, table=())
        led = service.partitions.led
        assert led
        assert [service.moves.missing(partition) for partition in led] == [[]] * len(led)

    run_with_filled_queue(scenario, queues=3)


def placement(world: World) -> list[dict]:
    return msgspec.to_builtins(world.nodes["queue-1"].queues.placement.local())


def test_unreachable_replica__is_missing_until_it_is_back() -> None:
    async def scenario(world: World) -> None:
        placed = {row["partition"]: row for row in placement(world)}
        led = [row for row in placed.values() if "voters" in row]
        assert led
        assert all(
            row["missing"] == [] and sorted(row["voters"]) == sorted(row["replicas"]) for row in led
        )
        world.link("queue-2", up=False)
        away = placement(world)
        assert [row["missing"] for row in away if "voters" in row] == [["queue-2"]] * len(led)

    run_with_filled_queue(scenario, queues=3)
