"""Members that have left a group and discarded their log must not help elect a leader."""

import pytest

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.membership import Membership, decode
from helpers.in_process.raft_cores import Cluster, Node, configuration


def leave(cluster: Cluster, name: str, left_at: int) -> Node:
    """Discard the node's log, but keep its term, vote and incarnation."""
    before = cluster[name]
    cluster.wipe(name)
    node = cluster.join(name, before.incarnation)
    node.term, node.voted_for = before.term, before.voted_for
    node.configuration = msg.Configuration((), left_at=left_at)
    node.boot()
    return node


def moved_away() -> Cluster:
    """Move the group from n1-n3 to n4-n6 while n3 is partitioned. n1 and n2 discard their logs."""
    cluster = Cluster(3)
    cluster.elect("n1")
    cluster["n1"].step(fx.Propose(1, b"first"))
    cluster.run(200)
    cluster.isolate("n3")
    for name in ("n4", "n5", "n6"):
        cluster.join(name)
        cluster.cut.update(dict.fromkeys(((name, "n3"), ("n3", name))))
        change(cluster, "n1", name)
    change(cluster, "n1", "n3", remove=True)
    change(cluster, "n1", "n2", remove=True)
    cluster["n1"].step(fx.Transfer("n4"))
    cluster.run(500)
    leader = cluster.await_leader()
    assert leader.name == "n4"
    change(cluster, "n4", "n1", remove=True)
    assert list(leader.raft.membership.voters) == ["n4", "n5", "n6"]
    for name in ("n1", "n2"):
        leave(cluster, name, leader.raft.non_member_at(name))
    return cluster


def change(cluster: Cluster, leader: str, name: str, *, remove: bool = False) -> None:
    assert cluster.change(leader, name, remove=remove) == ""
    cluster.run(500)


def test_stale_member_requests_votes_from_former_members__it_is_not_elected() -> None:
    cluster = moved_away()
    cluster.heal()
    cluster.isolate("n1", "n2", "n3")
    old = cluster["n3"].raft
    assert list(old.membership.voters) == ["n1", "n2", "n3"]
    pre_votes = old.counters["pre_votes"]
    cluster.run(10_000)
    assert old.counters["pre_votes"] > pre_votes, "it requested pre-votes"
    assert old.counters["started"] == 0
    assert cluster["n4"].raft.role == "leader"


def test_former_member_replays_half_the_log__it_ignores_the_old_configurations() -> None:
    cluster = moved_away()
    cluster.heal()
    cluster.isolate("n4", "n5", "n6")
    node, leader = cluster["n1"], cluster["n4"].raft
    entries = leader.log.slice(1, leader.last_index)
    old = next(entry for entry in entries if entry.kind == msg.CONFIGURATION)
    assert "n1" in [voter.node_id for voter in decode(old.payload).voters]
    request = msg.AppendRequest(7, leader.term, 0, 0, old.index, tuple(entries[: old.index]))
    node.step(fx.Receive("n4", request))
    assert node.raft.last_index == old.index
    # Together with the stale n3, n1 would be a quorum of the old configuration.
    cluster.run(10_000)
    assert not [name for name in ("n1", "n3") if cluster[name].raft.role == "leader"]


def test_snapshot_from_before_the_node_left__its_members_are_ignored() -> None:
    members = Membership(msg.Configuration((), left_at=9), (), msg.Member("n1", "i-n1"))
    members.reset(9, configuration(["n1", "n2"]))
    assert not members.members
    members.reset(10, configuration(["n1", "n2"]))
    assert members.is_voter


@pytest.mark.parametrize("pre", [True, False])
def test_vote_request__a_former_member_refuses_until_it_is_added_again(
    pre: bool,
) -> None:
    cluster = moved_away()
    cluster.heal()
    cluster.run(200)
    assert not vote(cluster, "n1", pre)
    change(cluster, "n4", "n1")
    cluster.run(3_000)  # Its term may be newer than the group's by now, which causes an election.
    assert "n1" in cluster["n1"].raft.membership.voters
    for name in ("n4", "n5", "n6"):
        cluster.isolate(name)
    cluster.now += 5_000  # Let leader stickiness expire.
    assert vote(cluster, "n1", pre)


def vote(cluster: Cluster, name: str, pre: bool) -> bool:
    """Return True if the node grants its vote to n5, whose log is fully up to date."""
    node, candidate = cluster[name], cluster["n5"].raft
    term = max(node.raft.term, candidate.term) + 1
    request = msg.VoteRequest(7, term, candidate.last_index, candidate.log.last_term, pre, False)
    before = len(node.effects)
    node.step(fx.Receive("n5", request))
    [response] = [
        effect.message
        for effect in node.effects[before:]
        if isinstance(effect, (fx.Send, fx.SendAfterSync))
        and isinstance(effect.message, msg.VoteResponse)
    ]
    return response.granted
