"""Feature levels on real hosts: raising a group, and refusing commands, members and data."""

import asyncio
from contextlib import asynccontextmanager
from typing import ClassVar

import msgspec
import pytest
from lock_world import run_with_lock_nodes, serves

from dss.base.errors import ConfigProblem, DssError
from dss.base.ids import LOCK_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.server.consensus import level_upgrader
from dss.server.consensus.bootstrap import GROUPS
from dss.server.consensus.level_upgrader import LevelUpgrader
from dss.server.core.locks.commands import KEYED_CODEC, LOG_CODEC, Keyed, Release, SessionCreate
from dss.server.core.machine import CommandCodec, join_items
from dss.server.core.raft import messages as msg
from dss.server.core.raft.membership import encode_level, level_in
from dss.server.core.raft.messages import Configuration, Entry, Member
from dss.server.engine import levels
from dss.server.engine.levels import check_recovered
from dss.server.storage.group_logs import GroupState
from dss.server.storage.wal import Wal
from helpers.in_process.raft_nodes import GROUP, Process, Sink, Trio, specs
from helpers.waiting import until
from simulation.tally import Add, Tally

NODES = ("n1", "n2", "n3")
NEWER = FEATURE_LEVEL + 1


@pytest.fixture(autouse=True)
def _poll_often(monkeypatch):
    monkeypatch.setattr(level_upgrader, "POLL_INTERVAL_S", 0.01)


class Fresh(msgspec.Struct, frozen=True):
    """A command that needs feature level 8."""

    since_level: ClassVar[int] = 8
    ident: int


class Grown(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A command with a field that was added at feature level 9."""

    field_levels: ClassVar[dict[str, int]] = {"fair": 9}
    ident: int
    fair: bool = False


CODEC = CommandCodec({"add": Add, "fresh": Fresh, "grown": Grown})


class FreshTally(Tally):
    def __init__(self):
        super().__init__()
        self.codec = CODEC


@asynccontextmanager
async def members(**of):
    """Start one group. Each keyword gives a node's supported level, as in n1=8, n2=8, n3=1."""
    nodes = specs(*of)
    configuration = Configuration(tuple(Member(n.id, f"inc-{n.id}") for n in nodes))
    processes = {name: Process(name, nodes, level=level) for name, level in of.items()}
    world = Trio(processes)
    world.nodes, world.configuration = nodes, configuration
    world.upgraders = [LevelUpgrader(process.host) for process in processes.values()]
    try:
        for process in processes.values():
            await process.start(configuration)
        for upgrader in world.upgraders:
            await upgrader.start()
        yield world
    finally:
        for upgrader in world.upgraders:
            await upgrader.stop()
        await asyncio.gather(*(process.stop() for process in world.members.values()))


def levels_of(world):
    return [process.host.machine(GROUP).level for process in world.members.values()]


async def restarted(world, name, level):
    """Restart a node on the same disk, as a release that supports `level`."""
    old = world.members[name]
    await world.drop(old)
    process = world.members[name] = Process(name, world.nodes, disk=old.disk.kill(), level=level)
    upgrader = LevelUpgrader(process.host)
    world.upgraders.append(upgrader)
    await process.links.start()
    process.host.start()
    process.host.open_group(GROUP, process.machine)
    await upgrader.start()
    return process


# --- raising --------------------------------------------------------------------------------


def test_all_members_support_it__group_is_raised_in_one_entry():
    async def scenario():
        async with members(n1=9, n2=9, n3=9) as world:
            await until(lambda: levels_of(world) == [9, 9, 9])
            log = world.leader.host.engine.groups[GROUP].raft.log
            raises = [e for e in log.slice(1, log.last_index) if e.kind == msg.LEVEL]
            assert list(map(level_in, raises)) == [7, 9], "not one entry for each level"
            status = world.leader.host.group_status()[0]
            assert status["feature_level"] == 9

    asyncio.run(scenario())


def test_member_that_never_started__a_quorum_reaches_the_lowest_level_and_is_then_ready():
    async def scenario():
        nodes = specs(*NODES)
        configuration = Configuration(tuple(Member(n.id, f"inc-{n.id}") for n in nodes))
        first, second = Process("n1", nodes), Process("n2", nodes)
        upgrader = LevelUpgrader(first.host)
        try:
            await first.start(configuration)
            assert upgrader.readiness() is None, "a new log is ready without a leader"
            old = msg.AppendRequest(GROUP, 1, 0, 0, 0, (entry(msg.NOOP),))
            first.host.engine.receive("n3", "inc-n3", [old])
            await until(upgrader.readiness)
            assert "level 1, and serves from level 7: start a quorum" in upgrader.readiness()
            await second.start(configuration)
            await until(lambda: upgrader.readiness() is None)
            assert (await first.host.call(GROUP, Add(1)))[0] == 200
            log = first.host.engine.groups[GROUP].raft.log
            assert [each.kind for each in log.slice(2, 3)] == [msg.LEVEL, msg.NOOP]
            assert first.machine.level == 7
            assert not first.host.engine.snapshotter.taken, "no command has an old level"
            await first.stop()
            first = Process("n1", nodes, disk=first.disk.kill())
            first.host.open_group(GROUP, first.machine)
            assert first.machine.level == 1, "without a leader, nothing is replayed"
            assert LevelUpgrader(first.host).readiness() is None
        finally:
            await asyncio.gather(first.stop(), second.stop())

    asyncio.run(scenario())


def test_one_member_is_older__group_stays_until_it_is_upgraded():
    async def scenario():
        async with members(n1=8, n2=8, n3=7) as world:
            await world.settled()
            await asyncio.sleep(0.3)
            assert levels_of(world) == [7, 7, 7]
            await restarted(world, "n3", level=8)
            await until(lambda: levels_of(world) == [8, 8, 8])

    asyncio.run(scenario())


def test_leadership_moves_before_the_upgrade__the_new_leader_raises_and_all_stop_polling():
    async def scenario():
        async with members(n1=8, n2=8, n3=7) as world:
            await until(lambda: world.leader)
            first = world.leader.name
            second = "n2" if first == "n1" else "n1"
            await until(lambda: sum(each._timer.is_running for each in world.upgraders) <= 1)
            world.leader.host.transfer(GROUP, second)
            await until(lambda: world.members[second].host.is_leader(GROUP))
            await restarted(world, "n3", 8)
            await until(lambda: levels_of(world) == [8, 8, 8])
            await until(lambda: not any(each._timer.is_running for each in world.upgraders))

    asyncio.run(scenario())


def test_one_member_is_offline__group_stays_until_it_is_back():
    async def scenario():
        async with members(n1=7, n2=8, n3=8) as world:
            await world.settled()
            gone = world.members["n1"]
            await world.drop(gone)
            await until(lambda: world.leader is not None)
            await asyncio.sleep(0.3)
            assert levels_of(world) == [7, 7], "an offline member may run an older release"
            world.members["n1"] = gone
            await restarted_from(world, gone)
            await until(lambda: levels_of(world) == [8, 8, 8])

    async def restarted_from(world, gone):
        process = Process("n1", world.nodes, disk=gone.disk.kill(), level=8)
        world.members["n1"] = process
        await process.links.start()
        process.host.start()
        process.host.open_group(GROUP, process.machine)

    asyncio.run(scenario())


def test_member_with_another_incarnation__counts_as_not_connected():
    async def scenario():
        async with members(n1=8, n2=8, n3=8) as world:
            upgrader = world.upgraders[0]
            await until(lambda: world.members["n1"].links.peer("n2") is not None)
            assert upgrader._supports(Member("n2", "inc-n2")) == 8
            assert upgrader._supports(Member("n2", "inc-other")) == 0
            assert upgrader._supports(Member("n9", "inc-n9")) == 0

    asyncio.run(scenario())


# --- unsupported data -----------------------------------------------------------------------


def state(level=1, entries=()):
    configuration = Configuration((Member("a", "inc-a"),), feature_level=level)
    return {GROUP: GroupState(GROUP, configuration, 1, None, 0, 0, 0, list(entries))}


def entry(kind, payload=b""):
    return Entry(1, 1, kind, 0, payload)


def test_recovered_data__within_what_is_supported_is_read():
    check_recovered(state(2, [entry(msg.NOOP), entry(msg.LEVEL, encode_level(3))]), 3)


@pytest.mark.parametrize(
    ("recovered", "supported", "message"),
    [
        (state(8), 7, "group 1 is at feature level 8, this node supports up to 7"),
        (state(1, [entry(msg.LEVEL, encode_level(8))]), 7, "FEATURE_LEVEL_MAX to 8 or more"),
        (state(NEWER), FEATURE_LEVEL, "start the release that raised it, or a newer one"),
        (state(1, [entry(9)]), FEATURE_LEVEL, "an entry of kind 9 at index 1"),
    ],
)
def test_recovered_data_of_a_newer_release__is_refused_with_an_explanation(
    recovered, supported, message
):
    with pytest.raises(ConfigProblem, match=message):
        check_recovered(recovered, supported)


def test_rollback_warning__only_for_data_below_the_supported_level():
    raised = state(2, [entry(msg.LEVEL, encode_level(7))])
    assert "FEATURE_LEVEL_MAX=7 " in levels.rollback_warning(raised, 8)
    assert not levels.rollback_warning(raised, 7)
    assert not levels.rollback_warning({}, 8)


def test_rollback_warning_for_a_level_that_is_not_served__does_not_advise_a_cap():
    warning = levels.rollback_warning(state(6), 7)
    assert "once a quorum is running" in warning
    assert "FEATURE_LEVEL_MAX" not in warning


def test_node_capped_below_its_own_log__does_not_start():
    async def scenario():
        async with members(n1=8, n2=8, n3=8) as world:
            await until(lambda: levels_of(world) == [8, 8, 8])
            disk = world.members["n3"].disk
            await world.drop(world.members["n3"])
            with pytest.raises(ConfigProblem, match="at feature level 8, this node supports up to"):
                Process("n3", world.nodes, disk=disk.kill(), level=7)

    asyncio.run(scenario())


def test_capped_node_receives_a_raised_log__stops_and_writes_nothing():
    async def scenario():
        async with members(n1=7, n2=8, n3=8) as world:
            await world.settled()
            capped = world.members["n1"]
            # Make the peers believe that n1 supports level 8, to test n1's own check as a second
            # defence.
            for process in (world.members["n2"], world.members["n3"]):
                peer = msgspec.structs.replace(process.links.peer("n1"), feature_level=8)
                process.links.up["n1"].peer = peer
            if world.leader is capped:
                capped.host.transfer(GROUP, "n2")
            await until(lambda: capped.reasons)
            assert (
                "group 1 is at feature level 8, this node supports up to 7" in (capped.reasons[0])
            )
            assert isinstance(capped.host.fatal_error, ConfigProblem)
            _, recovered = Wal.open(capped.disk.kill(), segment_bytes=65_536)
            check_recovered(recovered, 7)

    asyncio.run(scenario())


def test_entry_of_an_unknown_kind__stops_the_node_and_blocks_its_restart():
    async def scenario():
        async with members(n1=7, n2=7, n3=7) as world:
            await world.settled()
            leader = world.leader
            group = leader.host.engine.groups[GROUP]
            group.raft._leading._append(9, b"?", group.raft.log.last_log_ms)
            leader.host.engine.mark_dirty(group)
            leader.host.wake()
            await until(lambda: leader.reasons)
            assert isinstance(leader.host.fatal_error, ConfigProblem)
            assert "kind 9" in leader.reasons[0]
            assert leader.machine.idents == []
            _, recovered = Wal.open(leader.disk.kill(), segment_bytes=65_536)
            with pytest.raises(ConfigProblem, match="kind 9"):
                check_recovered(recovered, FEATURE_LEVEL)

    asyncio.run(scenario())


def test_group_made_with_raised_members__begins_at_the_base_level():
    """The coordinator distributes the current configuration, but logs replay from the start."""

    async def scenario():
        process = Process("n1", specs("n1"))
        raised = Configuration((Member("n1", "inc-n1"),), feature_level=8)
        process.host.create_group(GROUP, raised, process.machine)
        group = process.host.engine.groups[GROUP]
        assert (group.level, group.configuration.feature_level) == (1, 1)
        await process.host.durable()
        await process.stop()
        _, recovered = Wal.open(process.disk, segment_bytes=65_536)
        assert recovered[GROUP].configuration.feature_level == 1

    asyncio.run(scenario())


# --- commands ---------------------------------------------------------------------------------


def test_codec__knows_what_a_command_needs():
    assert CODEC.newest_level == 9
    assert CommandCodec({"add": Add}).newest_level == 1
    needs = [CODEC.level_of(each) for each in (Add(1), Fresh(1), Grown(1), Grown(1, fair=True))]
    assert needs == [1, 8, 1, 9]


def test_keyed_command__needs_the_level_of_the_wrapped_command(monkeypatch):
    needs = {Release: 7}
    monkeypatch.setattr(
        CommandCodec, "level_of", lambda codec, command: needs.get(type(command), 1)
    )
    release = Release("0" * 32, "a", 1)
    [(_, op, args)] = KEYED_CODEC.split(join_items(1, [KEYED_CODEC.encode_item(0, release)]))
    assert LOG_CODEC.level_of(Keyed("k", b"d", op, args)) == 7
    assert LOG_CODEC.level_of(release) == 7
    assert LOG_CODEC.level_of(SessionCreate(ttl_ms=1_000)) == 1


class RaisedGroup:
    """A stub with the attributes that `levels.refuse_too_new` reads."""

    gid, machine = 4, FreshTally()

    def __init__(self, level):
        self.level = level


@pytest.mark.parametrize(("level", "refused"), [(7, {2: 8, 4: 9}), (8, {4: 9}), (9, {})])
def test_batch_with_a_too_new_command__only_that_command_is_refused(level, refused):
    commands = [Add(1), Fresh(2), Grown(3), Grown(4, fair=True)]
    rids = [1, 2, 3, 4]
    items = b"".join(map(CODEC.encode_item, rids, commands, strict=False))
    sink = Sink()
    kept_rids, kept_items, kept = levels.refuse_too_new(
        RaisedGroup(level), rids, items, commands, sink
    )
    assert [(rid, status, body["code"]) for rid, status, body in sink.responses] == [
        (rid, 409, "feature_level") for rid in refused
    ]
    assert [body["needed_level"] for _, _, body in sink.responses] == list(refused.values())
    assert {body["feature_level"] for _, _, body in sink.responses} <= {level}
    assert list(kept_rids) == [rid for rid in rids if rid not in refused]
    assert kept_items == b"".join(map(CODEC.encode_item, kept_rids, kept, strict=False))


def test_command_above_the_group__is_refused_at_any_node_and_goes_through_once_raised():
    async def scenario():
        async with members(n1=8, n2=8, n3=7) as world:
            for process in world.members.values():
                process.host.engine.groups[GROUP].machine.codec = CODEC
            await world.settled()
            for process in world.members.values():
                status, body = await process.host.call(GROUP, Fresh(7))
                assert (status, body["code"]) == (409, "feature_level")
                assert "group 1 is at 7" in body["message"]
                # The leader checks forwarded batches too.
                sink = Sink()
                process.host.forwarder.submit(
                    GROUP, (5,), CODEC.encode_item(5, Fresh(8)), (Fresh(8),), sink
                )
                await until(lambda sink=sink: sink.responses)
                assert sink.responses[0][1] == 409
            log = world.leader.host.engine.groups[GROUP].raft.log
            assert not [e for e in log.slice(1, log.last_index) if e.kind == msg.COMMAND]
            raised = await restarted(world, "n3", level=8)
            raised.machine.codec = CODEC
            await until(lambda: levels_of(world) == [8, 8, 8])
            status, _ = await raised.host.call(GROUP, Fresh(7))
            assert status == 200
            await until(
                lambda: all(p.host.machine(GROUP).idents == [7] for p in world.members.values())
            )
            chains = {process.host.machine(GROUP).chain for process in world.members.values()}
            assert len(chains) == 1

    asyncio.run(scenario())


# --- members ----------------------------------------------------------------------------------


def test_joiner_that_supports_less_than_the_group__is_refused_with_both_levels(tmp_path):
    async def scenario(cluster, start, stop):
        await start(*cluster)
        await until(lambda: all(node.bootstrapped for node in cluster))
        await until(lambda: all(map(serves, cluster)))
        gone = next(n for n in cluster if not any(n.host.is_leader(g) for g in GROUPS))
        service = next(n for n in cluster if n is not gone).members_service
        await service.remove(gone.name)
        upgraders = [LevelUpgrader(node.host) for node in cluster if node is not gone]
        for upgrader in upgraders:
            await upgrader.start()
        rest = [node for node in cluster if node is not gone]
        await until(
            lambda: all(n.host.machine(g).level == FEATURE_LEVEL for n in rest for g in GROUPS)
        )
        for upgrader in upgraders:
            await upgrader.stop()
        await stop(gone)
        gone.level = 7
        await start(gone)
        await until(lambda: all(n.links.peer(gone.name) is not None for n in rest))
        with pytest.raises(DssError, match=f"{gone.name} supports up to 7") as refused:
            await service.add(gone.name)
        assert refused.value.code == "feature_level"
        assert f"at feature level {FEATURE_LEVEL}" in refused.value.message
        view = await service.view()
        assert all(gone.name not in {m["node_id"] for m in g["members"]} for g in view["groups"])
        assert {g["feature_level"] for g in view["groups"]} == {FEATURE_LEVEL}
        assert {m["supports_level"] for g in view["groups"] for m in g["members"]} == {
            FEATURE_LEVEL
        }
        await stop(gone)
        await until(lambda: all(n.links.peer(gone.name) is None for n in rest))
        gone.level = FEATURE_LEVEL
        await start(gone)
        await until(lambda: all(n.links.peer(gone.name) is not None for n in rest))
        await service.add(gone.name)
        await until(lambda: gone.host.machine(LOCK_GROUP).level == FEATURE_LEVEL)

    run_with_lock_nodes(tmp_path, scenario)
