"""Diagnosing scenes. For every guard, there is a scene in which it alone prevents an action."""

from typing import Any

import msgspec
import pytest
from diagnose_cases import NOT_STUCK, STILL_STUCK
from scenes import (
    NOW_MS,
    POLICY,
    TIMES_MS,
    VOTERS,
    Change,
    diagnose_scene,
    groups_of,
    only,
    samples_of,
    split_vote,
    with_group,
)

from dss.remediation import Sample, SampleWindow, diagnose

FIVE = tuple(f"lock-{n}" for n in range(1, 6))


def test_split_vote__stuck_and_the_highest_ordinal_of_equal_logs_is_chosen() -> None:
    found = diagnose_scene(split_vote())
    assert (found.state, found.reason, found.candidates) == ("ElectionStuck", "SplitVote", VOTERS)
    assert (found.candidate, found.boot_id, found.term) == ("lock-3", "boot-lock-3", 16)
    assert found.leaderless_ms == 30_000
    assert "lock-1, lock-2 and lock-3 campaigned against each other" in found.message
    assert "the term rose by 6 in 30 s" in found.message


@pytest.mark.parametrize(
    ("change", "options", "state", "reason"),
    [case[1:] for case in NOT_STUCK],
    ids=[case[0] for case in NOT_STUCK],
)
def test_one_change_to_a_split_vote__is_not_acted_upon(
    change: Change, options: dict[str, Any], state: str, reason: str
) -> None:
    found = diagnose_scene(change(split_vote()), **options)
    assert (found.state, found.reason) == (state, reason), found.message
    assert found.candidate is None
    assert not found.boot_id
    assert found.message


@pytest.mark.parametrize(
    ("change", "options", "candidate"),
    [case[1:] for case in STILL_STUCK],
    ids=[case[0] for case in STILL_STUCK],
)
def test_one_change_to_a_split_vote__still_stuck(
    change: Change, options: dict[str, Any], candidate: str | None
) -> None:
    found = diagnose_scene(change(split_vote()), **options)
    assert found.state == "ElectionStuck", found.message
    assert found.candidate == candidate
    assert found.reason == ("SplitVote" if candidate else "NoSafeCandidate")
    assert found.boot_id == (f"boot-{candidate}" if candidate else "")


def test_five_voters_two_candidates__stuck_and_ordinals_sort_numerically() -> None:
    voters = ("lock-9", "lock-10", *FIVE[:3])
    scene = groups_of(lambda s: s.member in FIVE, role="follower", voted_for=None)(
        split_vote(voters)
    )
    assert diagnose_scene(scene, members=voters).candidate == "lock-10"


def test_five_voters_with_links_to_one_other__uncertain() -> None:
    scene = samples_of(only("lock-4"), links_up=("lock-1",))(split_vote(FIVE))
    found = diagnose_scene(scene, members=FIVE)
    assert (found.state, found.reason) == ("Uncertain", "LinksDown")
    assert "lock-4 had links to 1 of 4 other voters, a quorum needs 2" in found.message


def test_a_lone_voter__never_stuck() -> None:
    assert diagnose_scene(split_vote(("lock-1",)), members=("lock-1",)).reason == "OneCandidate"


def test_two_groups__diagnosed_one_by_one() -> None:
    def change(sample: Sample) -> Sample:
        leader = with_group(sample, role="follower", leader="lock-1", voted_for="lock-1")
        if sample.member == "lock-1":
            leader = with_group(leader, role="leader")
        return Sample(
            at_ms=sample.at_ms,
            member=sample.member,
            boot_id=sample.boot_id,
            links_up=sample.links_up,
            groups=(sample.groups[0], leader.groups[1]),
        )

    scene = [change(sample) for sample in split_vote(groups=(0, 1))]
    found = diagnose(scene, VOTERS, POLICY, NOW_MS)
    assert [(d.group_id, d.state) for d in found] == [(0, "ElectionStuck"), (1, "Healthy")]
    assert found[1].leaderless_ms == 0


def test_a_leader_lost_ten_seconds_ago__leaderless_for_as_long() -> None:
    scene = groups_of(lambda s: s.at_ms <= TIMES_MS[4], leader="lock-1")(split_vote())
    found = diagnose_scene(scene)
    assert (found.reason, found.leaderless_ms) == ("LeaderSeen", 10_000)
    assert "saw a leader 10 s ago" in found.message


def test_leaderless__counted_beyond_the_window_and_the_last_restart() -> None:
    scene = samples_of(only("lock-2", -1), boot_id="boot-new")(split_vote())
    earlier = groups_of(only(), term=9, leader="lock-1")(split_vote())
    earlier = [s for s in samples_of(only(), boot_id="old")(earlier) if s.at_ms == TIMES_MS[0]]
    before = [msgspec.structs.replace(s, at_ms=s.at_ms - 20_000) for s in earlier]
    found = diagnose_scene([*before, *scene])
    assert (found.reason, found.leaderless_ms) == ("Watching", 50_000)


def test_order_of_samples__does_not_matter() -> None:
    scene = split_vote()
    assert diagnose_scene(scene[::-1]) == diagnose_scene(scene)


def test_samples_through_the_window_class__the_same_diagnosis() -> None:
    window = SampleWindow(POLICY.window_ms)
    for sample in split_vote():
        window.add(sample)
    assert diagnose_scene(window.samples()) == diagnose_scene(split_vote())
