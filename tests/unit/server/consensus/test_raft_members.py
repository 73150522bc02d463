"""Membership changes of the lock nodes' groups: accepted by any node, executed by each leader."""

import asyncio
import shutil

import msgspec
import pytest
from lock_world import LockNode, run_with_lock_nodes, serves

from dss.base.errors import Conflict, DssError, Invalid, NotFound, Unavailable
from dss.base.ids import LOCK_GROUP
from dss.server.consensus.bootstrap import GROUPS
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import Configuration
from helpers.in_process.raft_nodes import specs
from helpers.waiting import until
from simulation.tally import Add


def by_group(view):
    return [{m["node_id"]: m["role"] for m in group["members"]} for group in view["groups"]]


def voters(node, group=LOCK_GROUP):
    return list(node.host.engine.groups[group].raft.membership.voters)


def leader_of(cluster, group=LOCK_GROUP):
    return next(node for node in cluster if node.host.is_leader(group))


def follower_of_all(cluster):
    return next(node for node in cluster if not any(node.host.is_leader(g) for g in GROUPS))


async def bootstrap_cluster(cluster, start):
    await start(*cluster)
    await until(lambda: all(node.bootstrapped for node in cluster))
    await until(lambda: all(map(serves, cluster)))


async def voter_everywhere(node):
    await until(lambda: all(node.name in voters(node, group) for group in GROUPS))


def test_view__is_the_same_on_every_node(tmp_path):
    async def scenario(cluster, start, stop):
        async def is_committed():  # A new leader may not have committed the first membership yet.
            view = await cluster[0].members_service.view()
            return not any(group["change_under_way"] for group in view["groups"])

        await bootstrap_cluster(cluster, start)
        await until(is_committed)
        views = [await node.members_service.view() for node in cluster]
        assert [by_group(view) for view in views] == [
            [{"lock-1": "voter", "lock-2": "voter", "lock-3": "voter"}] * 2
        ] * 3
        for group in views[0]["groups"]:
            assert group["leader"] == leader_of(cluster, group["group_id"]).name
            assert [m["up"] for m in group["members"]] == [True] * 3
            assert [m["leader"] for m in group["members"]].count(True) == 1

    run_with_lock_nodes(tmp_path, scenario)


def test_lost_disk__old_incarnation_removed_new_one_added_and_it_catches_up(tmp_path):
    async def scenario(cluster, start, stop):
        await bootstrap_cluster(cluster, start)
        wiped = follower_of_all(cluster)
        others = [node for node in cluster if node is not wiped]
        assert (await others[0].host.call(LOCK_GROUP, Add(1)))[0] == 200
        await stop(wiped)
        old = wiped.incarnation
        shutil.rmtree(wiped.folder)
        await until(lambda: not any(node.links.peer(wiped.name) for node in others))
        await start(wiped)
        await until(lambda: all(node.links.peer(wiped.name) for node in others))
        with pytest.raises(DssError) as refused:
            await others[0].members_service.add(wiped.name)
        assert refused.value.code == "other_incarnation"
        seen = (await others[1].members_service.view())["groups"]
        assert [m["lost_disk"] for g in seen for m in g["members"]].count(True) == 2
        # The wiped node can take the request too, and forwards it to the leaders.
        assert wiped.name not in by_group(await wiped.members_service.remove(wiped.name))[0]
        await wiped.members_service.add(wiped.name)
        await voter_everywhere(wiped)
        await until(lambda: wiped.bootstrap.readiness() is None)
        await until(lambda: wiped.host.machine(LOCK_GROUP).idents == [1])
        listed = others[0].host.engine.groups[LOCK_GROUP].members[wiped.name]
        assert listed == wiped.incarnation != old
        await stop(others[0])
        await until(lambda: any(n.host.is_leader(LOCK_GROUP) for n in (wiped, others[1])))
        assert (await wiped.host.call(LOCK_GROUP, Add(2)))[0] == 200
        # The membership survives a restart.
        await stop(wiped)
        await start(wiped)
        assert wiped.name in voters(wiped)

    run_with_lock_nodes(tmp_path, scenario)


def test_add_and_remove_again__nothing_changes(tmp_path):
    async def scenario(cluster, start, stop):
        await bootstrap_cluster(cluster, start)
        service = cluster[0].members_service
        index = leader_of(cluster).host.engine.groups[LOCK_GROUP].raft.last_index
        await service.add("lock-2")
        assert leader_of(cluster).host.engine.groups[LOCK_GROUP].raft.last_index == index
        gone = follower_of_all(cluster)
        await service.remove(gone.name)
        with pytest.raises(NotFound):
            await service.remove(gone.name)
        await until(lambda: "no longer a member" in (gone.bootstrap.readiness() or ""))
        await service.add(gone.name)
        await voter_everywhere(gone)
        assert gone.bootstrap.readiness() is None

    run_with_lock_nodes(tmp_path, scenario)


def test_leader_is_removed__it_transfers_leadership_first(tmp_path):
    async def scenario(cluster, start, stop):
        await bootstrap_cluster(cluster, start)
        leader = leader_of(cluster)
        view = await leader.members_service.remove(leader.name)
        assert all(leader.name not in group for group in by_group(view))
        assert not leader.host.is_leader(LOCK_GROUP)
        await until(lambda: "no longer a member" in (leader.bootstrap.readiness() or ""))

    run_with_lock_nodes(tmp_path, scenario)


def test_refusals__name_the_rule(tmp_path):
    async def scenario(cluster, start, stop):
        await bootstrap_cluster(cluster, start)
        service = cluster[0].members_service
        with pytest.raises(Unavailable, match=r"lock-9 has no link .* start it first"):
            await leader_of(cluster).members_service._add(LOCK_GROUP, "lock-9")
        with pytest.raises(NotFound):
            await service.remove("lock-9")
        service._config = msgspec.structs.replace(
            service._config, queue_nodes=tuple(specs("queue-1")), cache_peers=tuple(specs("c-1"))
        )
        for change in (service.add, service.remove):
            with pytest.raises(Invalid, match="queue-1 is a queue node"):
                await change("queue-1")
            with pytest.raises(Invalid, match=r"c-1 is a cache node.*CACHE_PEERS"):
                await change("c-1")
        leader = leader_of(cluster)
        dead, alive = (node for node in cluster if node is not leader)
        await stop(dead)
        raft = leader.host.engine.groups[LOCK_GROUP].raft
        silence_ms = leader.host.settings.election_max_ms
        await until(
            lambda: (
                raft.status()["peers"][dead.name]["last_contact_ms"] > silence_ms + 100
                if leader.host.is_leader(LOCK_GROUP)
                else False
            )
        )
        before = list(raft.membership.voters)
        with pytest.raises(Conflict, match="would have no quorum") as refused:
            await leader.members_service._remove(LOCK_GROUP, alive.name)
        assert refused.value.code == "breaks_quorum"
        assert list(raft.membership.voters) == before

    run_with_lock_nodes(tmp_path, scenario)


def test_joined_node_without_its_log__takes_no_snapshot_and_is_not_ready(tmp_path):
    async def scenario(cluster, start, stop):
        first = cluster[0]
        await start(first)
        await first.bootstrap._create(Configuration(()))
        assert "waiting for its log" in first.bootstrap.readiness()
        for group in GROUPS:
            first.host.engine.snapshotter.take(first.host.engine.groups[group])
        await asyncio.sleep(0.05)
        assert first.host.engine.snapshotter.taken == 0
        first.host.engine.post_event(LOCK_GROUP, fx.Tick())
        await asyncio.sleep(0.5)
        assert first.host.engine.groups[LOCK_GROUP].raft.role == "learner"

    run_with_lock_nodes(tmp_path, scenario)


def test_join_for_another_incarnation__is_ignored(tmp_path):
    async def scenario(cluster, start, stop):
        first, second, _ = cluster
        await start(first, second)
        await until(lambda: first.links.peer("lock-2") is not None)
        response = await first.links.call(
            "lock-2", "found.join", msgspec.msgpack.encode("x"), 1_000
        )
        assert response == msgspec.msgpack.encode((second.incarnation, True, "", 0))
        assert not second.bootstrapped

    run_with_lock_nodes(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_new_id__joins_although_no_other_node_lists_it(tmp_path):
    async def scenario(cluster, start, stop):
        await bootstrap_cluster(cluster, start)
        # This id sorts first, so the node would be the coordinator of a new cluster.
        (extra,) = specs("lock-0")
        fourth = LockNode("lock-0", [extra, *cluster[0].nodes], tmp_path)
        await start(fourth)
        await until(lambda: "dss members replace" in (fourth.bootstrap.readiness() or ""))
        await until(lambda: all(node.links.peer("lock-0") for node in cluster))
        assert voters(cluster[0]) == ["lock-1", "lock-2", "lock-3"]
        await cluster[1].members_service.add("lock-0")
        await voter_everywhere(fourth)
        await until(lambda: fourth.bootstrap.readiness() is None)
        assert voters(fourth) == ["lock-0", "lock-1", "lock-2", "lock-3"]
        await stop(fourth)
        await start(fourth)
        await until(lambda: serves(fourth))
        assert (await fourth.host.call(LOCK_GROUP, Add(1)))[0] == 200
        # The new node serves the membership API like the original members.
        assert (
            by_group(await fourth.members_service.view())
            == [dict.fromkeys(voters(fourth), "voter")] * 2
        )

    run_with_lock_nodes(tmp_path, scenario)


def test_even_number_of_lock_nodes__is_not_bootstrapped(tmp_path):
    async def scenario(cluster, start, stop):
        nodes = cluster[0].nodes[:2]
        for node in cluster[:2]:
            node.__init__(node.name, nodes, tmp_path)
        await start(*cluster[:2])
        await until(lambda: "an odd number" in cluster[0].bootstrap.readiness())

    run_with_lock_nodes(tmp_path, scenario)
