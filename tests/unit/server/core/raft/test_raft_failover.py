"""The first election after a leader's crash has a winner."""

import random

import pytest

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.raft import Raft
from dss.server.core.raft.settings import RaftSettings
from helpers.in_process.raft_cores import GROUP, Cluster, configuration


def wait_after_crash(name, voters, seed, group=GROUP):
    raft = Raft(
        group=group,
        node_id=name,
        configuration=configuration(voters),
        settings=RaftSettings(),
        rng=random.Random(seed),
        now_ms=0,
    )
    raft.step([fx.Receive("b", msg.Heartbeat(group, 1, 0)), fx.LinkChanged("b", False)], 0)
    return raft.next_deadline_ms


@pytest.mark.parametrize("voters", ["abc", "abcde"])
def test_link_to_the_leader_breaks__the_followers_waits_are_apart(voters):
    followers = voters.replace("b", "")
    waits = sorted(sorted(wait_after_crash(f, voters, s) for s in range(50)) for f in followers)
    assert all(waits[n][-1] + 10 <= waits[n + 1][0] for n in range(len(waits) - 1))
    assert waits[-1][-1] <= RaftSettings().link_lost_max_ms


def test_groups_of_one_leader__have_different_first_candidates():
    firsts = {min("ac", key=lambda f, g=g: wait_after_crash(f, "abc", 0, g)) for g in (2, 3)}
    assert firsts == {"a", "c"}


def test_pre_votes_cross__one_node_wins_the_first_term():
    cluster = Cluster(3)
    cluster.isolate("n3")
    cluster.tick(1_000)
    cluster.settle()
    assert [cluster[name].raft.counters["pre_votes"] for name in ("n1", "n2")] == [1, 1]
    assert (cluster["n1"].raft.role, cluster["n1"].raft.term) == ("leader", 1)


def after_an_unanswered_pre_vote():
    cluster = Cluster(logs={"a": [1, 1], "b": [1], "c": [1, 1]})
    cluster.isolate("a")
    cluster.isolate("c")
    cluster.tick(1_000)
    cluster.settle()
    cluster.heal()
    cluster.isolate("c")
    assert cluster["a"].raft.role == "pre_candidate"
    return cluster


@pytest.mark.parametrize(
    "event",
    [fx.LinkChanged("b", True), fx.Receive("b", msg.VoteRequest(GROUP, 2, 1, 1, True))],
    ids=["a link comes up", "a stale node campaigns"],
)
def test_unanswered_pre_vote__is_repeated_as_soon_as_it_can_succeed(event):
    cluster = after_an_unanswered_pre_vote()
    cluster["a"].step(event)
    cluster.run(110)
    assert cluster.leader() is cluster["a"]
