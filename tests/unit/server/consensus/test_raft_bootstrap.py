"""Bootstrap over real links and data directories: it needs all nodes, and happens only once."""

import asyncio
import random
import shutil

import msgspec
import pytest
from lock_world import run_with_lock_nodes, serves

from dss.base.errors import NoQuorum
from dss.base.ids import LOCK_GROUP
from dss.server.consensus.bootstrap import GROUPS
from dss.server.core.raft.messages import Configuration, Member
from dss.server.storage.identity import DataDir
from dss.server.storage.wal import Wal
from helpers.waiting import until
from simulation.disk import SimFiles
from simulation.tally import Add


def test_one_node_is_missing__bootstrap_waits_for_it(tmp_path):
    async def scenario(cluster, start, stop):
        first, second, third = cluster
        await start(first, second)
        await until(lambda: first.links.peer("lock-2") is not None)
        await asyncio.sleep(0.4)
        assert not first.bootstrapped
        assert not second.bootstrapped
        assert "lock-3" in first.bootstrap.readiness()
        assert "waiting for lock-1" in second.bootstrap.readiness()
        await start(third)
        await until(lambda: all(node.bootstrapped for node in cluster))
        await until(lambda: all(map(serves, cluster)))
        assert first.members() == {node.name: node.incarnation for node in cluster}
        assert second.members() == third.members() == first.members()
        assert all(node.bootstrap.readiness() is None for node in cluster)
        assert (await second.host.call(LOCK_GROUP, Add(1)))[0] == 200

    run_with_lock_nodes(tmp_path, scenario)


def test_restart_of_all__groups_reopen_without_the_coordinator(tmp_path):
    async def scenario(cluster, start, stop):
        await start(*cluster)
        await until(lambda: all(node.bootstrapped for node in cluster))
        await until(lambda: all(map(serves, cluster)))
        members = cluster[0].members()
        assert (await cluster[0].host.call(LOCK_GROUP, Add(7)))[0] == 200
        await stop(*cluster)
        await start(*cluster[1:])
        assert all(node.bootstrapped for node in cluster[1:])
        await until(lambda: all(map(serves, cluster[1:])))
        assert cluster[1].members() == members
        assert (await cluster[2].host.call(LOCK_GROUP, Add(8)))[0] == 200
        machine = cluster[1].host.machine(LOCK_GROUP)
        await until(lambda: 8 in machine.idents)  # A follower learns of the commit later.
        assert machine.idents == [7, 8]

    run_with_lock_nodes(tmp_path, scenario)


def test_wiped_member__is_not_readmitted_and_reports_it(tmp_path, caplog):
    async def scenario(cluster, start, stop):
        first, _, third = cluster
        await start(*cluster)
        await until(lambda: all(node.bootstrapped for node in cluster))
        await stop(first, third)
        before = third.incarnation
        shutil.rmtree(third.folder)
        await start(third, first)
        assert third.incarnation != before
        await until(lambda: "its data directory was lost" in caplog.text)
        await until(lambda: serves(first))
        assert not third.bootstrapped
        assert third.host.engine.groups == {}
        assert "re-admitted" in third.bootstrap.readiness()
        assert first.members()["lock-3"] == before
        with pytest.raises(NoQuorum):
            await third.host.call(LOCK_GROUP, Add(1))
        assert (await first.host.call(LOCK_GROUP, Add(1)))[0] == 200

    run_with_lock_nodes(tmp_path, scenario)


def test_wiped_coordinator__does_not_bootstrap_a_second_cluster(tmp_path):
    async def scenario(cluster, start, stop):
        first, second, third = cluster
        await start(*cluster)
        await until(lambda: all(node.bootstrapped for node in cluster))
        await stop(first)
        shutil.rmtree(first.folder)
        await start(first)
        await until(lambda: "re-admission" in (first.bootstrap.readiness() or ""))
        assert not first.bootstrapped
        await until(lambda: serves(second))
        assert (await third.host.call(LOCK_GROUP, Add(1)))[0] == 200

    run_with_lock_nodes(tmp_path, scenario)


def test_record_with_another_incarnation__not_adopted(tmp_path):
    async def scenario(cluster, start, stop):
        first, second, _ = cluster
        await start(first, second)
        await until(lambda: first.links.peer("lock-2") is not None)
        for incarnation, adopted in (("another", False), (second.incarnation, True)):
            voters = (Member("lock-1", first.incarnation), Member("lock-2", incarnation))
            body = Configuration(voters)
            await _offer(first, "lock-2", body)
            assert second.bootstrapped is adopted
        _, recovered = _disk_of(second)
        assert sorted(recovered) == sorted(GROUPS)

    run_with_lock_nodes(tmp_path, scenario)


def test_offer_from_a_node_other_than_the_coordinator__not_adopted(tmp_path):
    async def scenario(cluster, start, stop):
        _, second, third = cluster
        await start(second, third)
        await until(lambda: third.links.peer("lock-2") is not None)
        voters = (Member("lock-2", second.incarnation), Member("lock-3", third.incarnation))
        await _offer(third, "lock-2", Configuration(voters))
        assert not second.bootstrapped

    run_with_lock_nodes(tmp_path, scenario)


async def _offer(node, to, configuration):
    await node.links.call(to, "found.adopt", msgspec.msgpack.encode(configuration), 1_000)


def _disk_of(node):
    """Return what a restart of `node` would recover, using copies of its files."""
    files = SimFiles(random.Random(1))
    source = node.data.files("wal")
    for name in source.list():
        read = source.open(name, create=False)
        written = files.open(name, create=True)
        written.pwrite(read.pread(read.size(), 0), 0)
        read.close()
    files.sync_dir()
    return Wal.open(files, segment_bytes=65_536)


def test_power_fails_during_the_bootstrap_write__completed_at_the_next_start(tmp_path):
    """One write creates both groups, but the disk may keep only its first record."""

    async def scenario(cluster, start, stop):
        second = cluster[1]
        data = DataDir.open(second.folder, "test", second.name)
        configuration = Configuration((Member(second.name, data.incarnation),))
        wal, _ = Wal.open(data.files("wal"), segment_bytes=65_536)
        wal.create_group(GROUPS[0], configuration)
        wal.write()
        wal.sync()
        wal.close()
        data.close()
        await start(second)
        assert second.bootstrapped
        await until(lambda: all(second.host.is_leader(gid) for gid in GROUPS))
        await stop(second)
        await start(second)
        assert second.bootstrapped

    run_with_lock_nodes(tmp_path, scenario)
