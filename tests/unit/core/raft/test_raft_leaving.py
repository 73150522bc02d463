"""Members that have left and gave up their log: their votes must bring nobody to power."""

from __future__ import annotations

import pytest
from raft_cluster import Cluster, Node, configuration

from dss.core.raft import effects as fx
from dss.core.raft import messages as msg
from dss.core.raft.membership import Membership, decode


def leave(cluster: Cluster, name: str, left_at: int) -> Node:
    """Give up the log; term, vote and disk stay."""
    before = cluster[name]
    cluster.wipe(name)
    node = cluster.join(name, before.incarnation)
    node.term, node.voted_for = before.term, before.voted_for
    node.configuration = msg.Configuration((), left_at=left_at)
    node.boot()
    return node


def moved_away() -> Cluster:
    """n3 sleeps while its group moves from n1, n2, n3 to n4, n5, n6; n1 and n2 have left."""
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


def test_old_member_wakes_and_asks_those_who_have_left__it_does_not_lead() -> None:
    cluster = moved_away()
    cluster.heal()
    cluster.isolate("n1", "n2", "n3")
    old = cluster["n3"].raft
    assert list(old.membership.voters) == ["n1", "n2", "n3"]
    asked = old.counters["pre_votes"]
    cluster.run(10_000)
    assert old.counters["pre_votes"] > asked, "it has asked"
    assert old.counters["started"] == 0
    assert cluster["n4"].raft.role == "leader"


def test_let_in_again_and_its_log_is_half_filled__it_does_not_go_by_the_old_members() -> None:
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
    cluster.run(10_000)  # with n3, which slept, it would be two of the three of long ago
    assert not [name for name in ("n1", "n3") if cluster[name].raft.role == "leader"]


def test_snapshot_of_before_it_left__tells_it_of_no_members() -> None:
    members = Membership(msg.Configuration((), left_at=9), (), msg.Member("n1", "i-n1"))
    members.reset(9, configuration(["n1", "n2"]))
    assert not members.members
    members.reset(10, configuration(["n1", "n2"]))
    assert members.is_voter


@pytest.mark.parametrize("pre", [True, False])
def test_asked_for_its_vote__who_has_left_refuses_and_one_who_was_let_in_again_gives_it(
    pre: bool,
) -> None:
    cluster = moved_away()
    cluster.heal()
    cluster.run(200)
    assert not vote(cluster, "n1", pre)
    change(cluster, "n4", "n1")
    cluster.run(3_000)  # it may have a newer term than the group by now, which elects again then
    assert "n1" in cluster["n1"].raft.membership.voters
    for name in ("n4", "n5", "n6"):
        cluster.isolate(name)
    cluster.now += 5_000  # it hears no leader any more
    assert vote(cluster, "n1", pre)


def vote(cluster: Cluster, name: str, pre: bool) -> bool:
    """Whether it votes for n5, whose log is as good as any."""
    node, asks = cluster[name], cluster["n5"].raft
    term = max(node.raft.term, asks.term) + 1
    request = msg.VoteRequest(7, term, asks.last_index, asks.log.last_term, pre, False)
    before = len(node.effects)
    node.step(fx.Receive("n5", request))
    [answer] = [
        effect.message
        for effect in node.effects[before:]
        if isinstance(effect, (fx.Send, fx.SendAfterSync))
        and isinstance(effect.message, msg.VoteResponse)
    ]
    return answer.granted
