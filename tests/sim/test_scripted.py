"""Locks and queues stay available under sequences of faults, and the check finds planted bugs."""

import pytest

from dss.core.raft.base import RaftBase
from dss.core.raft.elections import Elections
from simulation.sequences.events import parse, to_text
from simulation.sequences.runner import replay, run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("service", ["locks", "queues"])
def test_sequences_pass_and_are_reproducible(service):
    for seed in range(1, 4):
        first, second = (run_seed(service, seed, shrink_runs=0) for _ in range(2))
        assert not first.failure, first.failure
        assert first.recoveries_ms == second.recoveries_ms != []


def quiescent_followers_never_wake(monkeypatch):
    monkeypatch.setattr("dss.core.raft.raft.Raft._on_unquiesce", lambda self, event: None)
    monkeypatch.setattr("dss.core.raft.raft.Raft._on_link_changed", lambda self, event: None)


def elections_wait_for_every_voter(monkeypatch):
    win = Elections._become_leader

    def win_if_all_have_voted(self):
        if len(self._votes) == len(self.membership.voters):
            win(self)

    monkeypatch.setattr(Elections, "_become_leader", win_if_all_have_voted)


def a_leader_without_a_quorum_stays(monkeypatch):
    step_down = RaftBase._become_follower

    def stay(self, term, leader, reason):
        if reason == "lost contact with a quorum":
            self._leading.unquiesce()
        else:
            step_down(self, term, leader, reason)

    monkeypatch.setattr(RaftBase, "_become_follower", stay)
    monkeypatch.setattr(
        "dss.transport.heartbeats.Heartbeats._close_silent_links", lambda self: None
    )


@pytest.mark.parametrize(
    ("service", "plant"),
    [
        ("queues", quiescent_followers_never_wake),
        ("locks", elections_wait_for_every_voter),
        ("locks", a_leader_without_a_quorum_stays),
    ],
)
def test_a_planted_liveness_bug_is_found_and_shrunk(service, plant, monkeypatch):
    plant(monkeypatch)
    outcomes = (run_seed(service, seed) for seed in range(1, 300))
    found = next(each for each in outcomes if each.failure)
    text = to_text(found.events)
    print(f"seed {found.seed}: {text}")
    assert "unavailable after" in found.failure, found.failure
    assert len(found.events) <= 6, text
    monkeypatch.undo()
    assert not replay(service, found.seed, parse(text)).failure
