"""The buffer of a node's Raft events."""

from itertools import count

from dss.server.consensus.events import PARTITION_EVENTS_MAX, RAFT_EVENTS_MAX, RaftEvents
from helpers.in_process.raft_nodes import GROUP, run_with_hosts
from helpers.waiting import until


def ticking_events(terms=None):
    return RaftEvents("n1", terms or {}, count(1_000).__next__)


def test_election__shows_the_candidacy_a_vote_and_the_new_leader():
    async def scenario(world):
        leader = world.leader
        term = leader.host.engine.groups[GROUP].raft.term
        await until(lambda: all(each.host.leader_of(GROUP) for each in world.followers))

        def of_term(member):
            return [each for each in member.host.events.read([GROUP], 0)[1] if each.term == term]

        assert [(each.role, each.voted_for) for each in of_term(leader)][-2:] == [
            ("candidate", leader.name),
            ("leader", None),
        ]
        others = [each for member in world.followers for each in of_term(member)]
        assert leader.name in [each.voted_for for each in others if each.kind == "vote"]
        assert [of_term(member)[-1].leader for member in world.followers] == [leader.name] * 2

    run_with_hosts(scenario)


def test_long_split_vote__keeps_the_previous_leader_its_start_and_the_backoff():
    events = ticking_events({1: 2})
    events.role_changed(1, "leader", 3, "n1", "won the election")
    events.role_changed(1, "follower", 3, None, "lost contact with a quorum")
    for term in range(4, 5_000):
        events.role_changed(1, "candidate", term, None, "election timeout")
        if term == 10:
            events.backoff(1, term, 600)
    _, found = events.read([1], 0)
    assert [(each.kind, each.role, each.term) for each in found[:4]] == [
        ("started", None, 2),
        ("role", "leader", 3),
        ("role", "follower", 3),
        ("backoff", None, 10),
    ]
    assert [each.term for each in found[4:]] == list(range(5_000 - RAFT_EVENTS_MAX, 5_000))


def test_noisy_partition__evicts_only_its_own_events():
    events = ticking_events()
    events.role_changed(16, "leader", 1, "n1", "won the election")
    for term in range(1, 1_000):
        events.voted(17, term, "n2")
        events.role_changed(17, "follower", term, "n2", "heard from the leader")
    assert [each.kind for each in events.read([16], 0)[1]] == ["started", "role"]
    assert len(events.read([17], 0)[1]) == 1 + 2 * PARTITION_EVENTS_MAX


def test_polling__returns_each_event_once_even_within_one_millisecond():
    events = RaftEvents("n1", {}, lambda: 1_000)
    events.voted(1, 1, "n2")
    events.role_changed(1, "follower", 1, "n2", "heard from the leader")
    now_ms, first = events.read([1], 0)
    events.voted(1, 2, "n3")
    assert [each.kind for each in first] == ["started", "vote", "role"]
    assert [each.voted_for for each in events.read([1], now_ms)[1]] == ["n3"]


def test_polling__returns_each_event_once_after_the_clock_is_set_back():
    now_ms = 5_000
    events = RaftEvents("n1", {}, lambda: now_ms)
    events.voted(1, 1, "n2")
    since_ms, found = 0, []
    for term in (2, 3, 4):
        now_ms = 1_000 * term - 1_000
        for _ in range(2):
            since_ms, new = events.read([1], since_ms)
            found += new
        events.voted(1, term, "n2")
    assert [each.term for each in found] == [0, 1, 2, 3]
