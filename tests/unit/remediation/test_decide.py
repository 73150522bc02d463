"""Choosing an action: the escalation steps, and each guard that can block an action."""

import pytest
from decide_cases import CASES, DRY, NOW, POLICY, closed, ladder
from scenes import row, stuck

from dss.remediation import Action, Attempt, Diagnosis, Policy, cooldown_until, decide


@pytest.mark.parametrize(
    ("diagnoses", "policy", "history", "busy", "kind", "reason"),
    [case[1:] for case in CASES],
    ids=[case[0] for case in CASES],
)
def test_decision(
    diagnoses: list[Diagnosis],
    policy: Policy,
    history: list[Attempt],
    busy: str,
    kind: str,
    reason: str,
) -> None:
    action = decide(diagnoses, policy, history, busy, NOW)
    assert (action.kind, action.reason) == (kind, reason), action.message
    assert action.message
    assert action.dry_run == (policy.mode == "DryRun" and kind in ("backoff", "restart", "alert"))
    if kind in ("backoff", "restart"):
        assert (action.member, action.boot_id, action.term) == ("lock-3", "boot-lock-3", 20)
    else:
        assert (action.member, action.boot_id) == ("", "")


def test_action__names_the_member_the_kind_and_the_reason() -> None:
    action = decide([stuck(0), stuck(1)], POLICY, [], "", NOW)
    assert action == Action(
        kind="backoff", group_id=0, member="lock-3", boot_id="boot-lock-3", term=20,
        reason="SplitVote",
        message="group 0: split vote; lock-3 gives up its candidacy for a while",
    )  # fmt: skip


def test_one_group_exhausted__the_other_group_still_escalates() -> None:
    history = ladder(2_000, 1_900, 1_800, group_id=0)
    action = decide([stuck(0), stuck(1)], POLICY, history, "", NOW)
    assert (action.kind, action.group_id) == ("backoff", 1)


def test_cooldown__doubles_up_to_an_hour_and_resets_after_an_hour_of_health() -> None:
    history: list[Attempt] = []
    lengths = []
    at = NOW
    for _ in range(6):
        history.append(row("restart", at, recovered_at=at + 60))
        lengths.append(cooldown_until(history, POLICY) - at)
        at += 3_650  # recovered for less than an hour
    assert lengths == [300, 600, 1_200, 2_400, 3_600, 3_600]
    history.append(row("restart", at + 100, recovered_at=at + 160))
    assert cooldown_until(history, POLICY) - (at + 100) == 300


def test_cooldown__does_not_reset_while_a_group_never_recovered() -> None:
    history = [closed("restart", 7_100, 7_000), row("backoff", NOW - 6_900, group_id=0)]
    history.append(row("restart", NOW, group_id=0))
    assert cooldown_until(history, POLICY) - NOW == 600


def test_cooldown__without_restarts_none() -> None:
    assert cooldown_until(ladder(5), POLICY) == 0
    assert cooldown_until([row("restart", NOW, outcome="dry-run")], POLICY) == 0
    assert cooldown_until([row("restart", NOW, outcome="dry-run")], DRY) == NOW + 300
