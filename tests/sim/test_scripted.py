"""Locks and queues stay available under sequences of faults, and the check finds planted bugs."""

import pytest

from dss.server.core.raft.elections import Elections
from dss.server.core.raft.leadership import Leadership
from simulation.sequences.events import parse, to_text
from simulation.sequences.runner import replay, run_seed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("killed_tasks")]


@pytest.mark.parametrize("service", ["locks", "queues"])
def test_sequences_pass_and_are_reproducible(service):
    for seed in range(1, 4):
        first, second = (run_seed(service, seed, shrink_runs=0) for _ in range(2))
        assert not first.failure, first.failure
        assert first.recoveries_ms == second.recoveries_ms != []


def test_a_leader_without_log_space_gives_way_to_a_majority_that_it_reaches_only_in_part():
    only_the_first_reaches_all = "cut queue-2 queue-3; cut queue-2 queue-4; cut queue-2 queue-5"
    events = parse(
        f"{only_the_first_reaches_all} +6000ms; cut queue-1 queue-5 +4000ms; "
        "fill queue-2 +1000ms; fill queue-1 +40000ms; restart queue-5"
    )
    outcome = replay("queues", 11, events)
    assert not outcome.failure, outcome.failure


def test_a_leader_that_leaves_its_partition_does_not_hand_over_to_a_full_disk():
    outcome = replay("queues", 1746, parse("add queue-5; add queue-6; fill queue-4"))
    assert not outcome.failure, outcome.failure


def test_a_snapshot_with_a_burst_crosses_the_only_link_of_a_majority_although_it_is_throttled():
    throttled = "throttle queue-1 queue-2; throttle queue-1 queue-3"
    events = parse(f"{throttled}; overload queue-2; cold-start queue-1,queue-3")
    outcome = replay("queues", 1708, events)
    assert not outcome.failure, outcome.failure


def commits_wait_for_every_voter(monkeypatch):
    commit = Leadership._advance_commit

    def commit_if_all_have_stored(self):
        if all(peer.match > self._raft.commit_index for peer in self.peers.values()):
            commit(self)

    monkeypatch.setattr(Leadership, "_advance_commit", commit_if_all_have_stored)


def elections_wait_for_every_voter(monkeypatch):
    win = Elections._become_leader

    def win_if_all_have_voted(self):
        if len(self._votes) == len(self.membership.voters):
            win(self)

    monkeypatch.setattr(Elections, "_become_leader", win_if_all_have_voted)


def followers_never_give_up_their_leader(monkeypatch):
    campaign = Elections._campaign

    def campaign_unless_led(self, **how):
        if self.leader is None or how.get("transfer"):
            campaign(self, **how)
        else:
            self._restart_timer()

    monkeypatch.setattr(Elections, "_campaign", campaign_unless_led)


@pytest.mark.parametrize(
    ("service", "plant"),
    [
        ("queues", commits_wait_for_every_voter),
        ("locks", elections_wait_for_every_voter),
        ("queues", followers_never_give_up_their_leader),
    ],
)
def test_a_planted_liveness_bug_is_found_and_shrunk(service, plant, monkeypatch):
    plant(monkeypatch)
    outcomes = (run_seed(service, seed) for seed in range(1, 30))
    found = next(each for each in outcomes if each.failure)
    text = to_text(found.events)
    print(f"seed {found.seed}: {text}")
    assert "unavailable after" in found.failure, found.failure
    assert len(found.events) <= 4, text
    monkeypatch.undo()
    assert not replay(service, found.seed, parse(text)).failure
