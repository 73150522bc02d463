"""The disk monitor follows the groups' members, and the meter reports the free space."""

import shutil
from unittest import mock

import pytest
from msgspec.structs import replace

from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.observe.resources import Resources
from dss.server.storage.disk_meter import DiskMeter
from helpers.in_process.raft_nodes import GROUP, SETTINGS, run_with_hosts
from helpers.waiting import until


@pytest.mark.parametrize("quiesce_after", [0, 2])
def test_voter_is_removed_between_two_checks__it_is_no_longer_a_peer(monkeypatch, quiesce_after):
    settings = replace(SETTINGS, quiesce_after=quiesce_after)
    monkeypatch.setattr("helpers.in_process.raft_nodes.SETTINGS", settings)

    async def scenario(world):
        host, (kept, removed) = world.leader.host, world.followers
        raft, outcomes = host.engine.groups[GROUP].raft, []
        meter = mock.Mock(space=(2**40, 2**40))
        monitor = DiskMonitor(host, meter, mock.Mock(), on_refusing=pytest.fail)
        await until(lambda: raft.quiescent == bool(quiesce_after))
        monitor._update_peers()
        assert monitor.peers == {kept.name, removed.name}
        host.engine.change_members(
            GROUP, raft.membership.members[removed.name], remove=True, done=outcomes.append
        )
        await until(lambda: outcomes == [""] and raft.quiescent == bool(quiesce_after))
        monitor._update_peers()
        assert monitor.peers_by_group == {GROUP: (kept.name,)}

    run_with_hosts(scenario)


def test_new_meter__has_recorded_the_free_space(tmp_path):
    resources = Resources(2**30)
    DiskMeter(mock.Mock(), str(tmp_path), on_space=resources.record_disk)
    assert 0 < resources.disk_free <= resources.disk_total == shutil.disk_usage(tmp_path).total
