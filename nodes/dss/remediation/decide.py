"""Chooses the next remediation action from the diagnoses, the policy and the history.

Each Raft group escalates separately: first `backoff` (a competing candidate stops campaigning for a
while), then `restart` of the candidate, and finally `alert`. Each step is taken at most once per
episode, whatever its outcome. An *episode* lasts from the first action for a group until the group
has a leader again. Episodes are derived from the action history alone, so a caller that restarts
loses nothing.

A diagnosis covers a recent period called the observation window (`Policy.window_ms`). A group that
has been leaderless for two such windows without a split vote only gets an `alert`, unless its
members are still starting.

Three limits apply:

* A full observation window passes between two actions, so the next diagnosis uses only samples
  taken after the previous action.
* A restart starts a cooldown, during which no member is disrupted. Each further restart doubles the
  cooldown. The doubling is reset an hour after the affected groups have regained a leader.
* The number of actions per hour is capped. At the cap an alert is raised, and escalation resumes
  when the hour has passed.
"""

from collections.abc import Sequence
from typing import Final

from dss.remediation.model import HISTORY_MAX, Action, ActionKind, Attempt, Diagnosis, Policy

HOUR_S: Final = 3_600.0
ACTIONS_PER_HOUR_MAX: Final = HISTORY_MAX - 4
"""The upper bound on `Policy.max_per_hour`, so that an hour's actions fit in the history.

Besides an hour's backoffs and restarts, the history needs four more rows. One is for the alert
about the stuck Raft group. The lock nodes also run a second Raft group, which needs three rows
(backoff, restart and alert) if it has not regained a leader either.
"""
DRY_RUN: Final = "dry-run"
DISRUPTIVE: Final[tuple[ActionKind, ...]] = ("backoff", "restart")
"""The actions that disrupt a member, as opposed to those that are only reported."""


def decide(
    diagnoses: Sequence[Diagnosis],
    policy: Policy,
    history: Sequence[Attempt],
    busy: str,
    now: float,
) -> Action:
    """Return the next action against a stuck election. Its `kind` is `none` if none is due.

    Args:
        history: the past actions, oldest first.
        busy: why no member may be disrupted now (rollout, scaling, deletion, pause), or "".
        now: Unix time in seconds.
    """
    if policy.mode == "Off":
        return _none("Off", "remediation is switched off")
    recovered = _recovered(diagnoses, history)
    if recovered is not None:
        return recovered
    leaderless = [d for d in diagnoses if d.state != "Healthy"]
    if not leaderless:
        return _none("Healthy", "every group has a leader")
    rows = effective_history(history, policy)
    if busy:
        return _while_busy(leaderless, policy, rows, busy, now)
    in_flight = _in_flight(rows, policy, now)
    if in_flight is not None:
        return in_flight
    refusals = []
    for diagnosis in leaderless:
        action = _for_group(diagnosis, policy, rows, now)
        if action.kind != "none":
            return action
        refusals.append(action)
    return refusals[0]


def effective_history(history: Sequence[Attempt], policy: Policy) -> list[Attempt]:
    """Return the past actions that the next remediation decision must take into account.

    Simulated actions (dry runs) are included only if the policy is in DryRun mode.
    """
    return [row for row in history if policy.mode == "DryRun" or row.outcome != DRY_RUN]


def is_open(row: Attempt) -> bool:
    """Return True if the Raft group has not regained a leader since this recorded action."""
    return row.recovered_at <= 0


def cooldown_until(history: Sequence[Attempt], policy: Policy) -> float:
    """Return the Unix time at which the cooldown after the last remediation restart ends.

    During the cooldown, no lock node is restarted or told to stop campaigning. The result is 0 if
    the history has no restart.
    """
    until, restarts = 0.0, 0
    before: list[Attempt] = []
    for row in effective_history(history, policy):
        if row.action not in DISRUPTIVE:
            continue
        if before and _recovered_an_hour_ago(before, row.at):
            restarts = 0
        if row.action == "restart":
            cooldown_s = min(policy.cooldown_ms / 1000 * 2.0 ** min(restarts, 32), HOUR_S)
            until = row.at + cooldown_s
            restarts += 1
        before.append(row)
    return until


def _recovered_an_hour_ago(rows: Sequence[Attempt], now: float) -> bool:
    """Return True if the Raft groups in these past actions all regained a leader over 1 h ago."""
    return not any(map(is_open, rows)) and now - max(r.recovered_at for r in rows) >= HOUR_S


def _none(reason: str, message: str) -> Action:
    return Action(kind="none", reason=reason, message=message)


def _recovered(diagnoses: Sequence[Diagnosis], history: Sequence[Attempt]) -> Action | None:
    for diagnosis in diagnoses:
        rows = [row for row in history if row.group_id == diagnosis.group_id and is_open(row)]
        if rows and diagnosis.state == "Healthy":
            return Action(
                kind="recovered",
                group_id=diagnosis.group_id,
                term=diagnosis.term,
                reason="Recovered",
                message=f"group {diagnosis.group_id} has a leader again: {diagnosis.message}",
            )
    return None


def _disrupted_recently(rows: Sequence[Attempt], policy: Policy, now: float) -> bool:
    """Return True if a lock node was recently restarted or told to stop campaigning (backoff).

    Such a node may still be unavailable. A restart or backoff counts as recent for twice
    `policy.window_ms`, or until the Raft group that it was meant to fix regains a leader.
    """
    since = now - 2 * policy.window_ms / 1000
    return any(row.action in DISRUPTIVE and is_open(row) and row.at > since for row in rows)


def _in_flight(rows: Sequence[Attempt], policy: Policy, now: float) -> Action | None:
    """Return a `none` action if an earlier remediation may still take effect, or else None.

    After a member is restarted or told to stop campaigning, no Raft group is acted on for
    `policy.window_ms`. That wait ends early if the member's group regains a leader.
    """
    effect_s = policy.window_ms / 1000
    for row in rows:
        if row.action in DISRUPTIVE and is_open(row) and now < row.at + effect_s:
            return _none(
                "InFlight",
                f"the {row.action} of {row.member} has {effect_s:.0f} s to take effect",
            )
    return None


def _while_busy(
    leaderless: Sequence[Diagnosis],
    policy: Policy,
    rows: Sequence[Attempt],
    busy: str,
    now: float,
) -> Action:
    """Choose the remediation action for a cluster that is busy, for example with a rollout.

    No member may be disrupted then, so the action is normally `none`. It is `alert` if a Raft group
    has had no leader for a long time. The alert cannot wait, because the cluster may stay busy
    indefinitely.
    """
    for diagnosis in leaderless:
        long = diagnosis.leaderless_ms >= 2 * policy.window_ms
        if long and not diagnosis.settling and not _disrupted_recently(rows, policy, now):
            episode = [row for row in rows if row.group_id == diagnosis.group_id and is_open(row)]
            return _alert(diagnosis, policy, episode, "Busy", f"no action taken because {busy}: ")
    return _none("Busy", f"postponed because {busy}")


def _for_group(diagnosis: Diagnosis, policy: Policy, rows: Sequence[Attempt], now: float) -> Action:
    episode = [row for row in rows if row.group_id == diagnosis.group_id and is_open(row)]
    taken = {row.action for row in episode}
    if diagnosis.state != "ElectionStuck":
        early = diagnosis.leaderless_ms < 2 * policy.window_ms or diagnosis.reason == "Watching"
        if early or diagnosis.settling or _disrupted_recently(rows, policy, now):
            return _none(diagnosis.reason, diagnosis.message)
        return _alert(diagnosis, policy, episode, "NoLeader", "no automatic action applies: ")
    if diagnosis.candidate is None:
        return _alert(diagnosis, policy, episode, diagnosis.reason, "")
    if "backoff" not in taken:
        kind: ActionKind = "backoff"
    elif "restart" not in taken:
        kind = "restart"
    else:
        return _alert(
            diagnosis, policy, episode, "LadderExhausted", "backoff and restart did not help: "
        )
    until = cooldown_until(rows, policy)
    if now < until:
        left = f"{until - now:.0f} s"
        return _none("Cooldown", f"the cooldown after the last restart ends in {left}")
    cap = min(policy.max_per_hour, ACTIONS_PER_HOUR_MAX)
    recent = sum(row.action in DISRUPTIVE and row.at > now - HOUR_S for row in rows)
    if recent >= cap:
        prefix = f"{recent} actions in the last hour, and the limit is {cap}: "
        return _alert(diagnosis, policy, episode, "HourlyCap", prefix)
    return _disruptive_action(kind, diagnosis, policy)


def _disruptive_action(kind: ActionKind, diagnosis: Diagnosis, policy: Policy) -> Action:
    assert diagnosis.candidate is not None
    effect = "gives up its candidacy for a while" if kind == "backoff" else "is restarted"
    return Action(
        kind=kind,
        group_id=diagnosis.group_id,
        member=diagnosis.candidate,
        boot_id=diagnosis.boot_id,
        term=diagnosis.term,
        reason="SplitVote",
        message=f"group {diagnosis.group_id}: {diagnosis.message}; {diagnosis.candidate} {effect}",
        dry_run=policy.mode == "DryRun",
    )


def _alert(
    diagnosis: Diagnosis, policy: Policy, episode: Sequence[Attempt], reason: str, prefix: str
) -> Action:
    """Return an `alert` action for a leaderless Raft group, unless that would repeat an alert.

    `episode` holds the actions taken since the group lost its leader. If the last of them was an
    alert, return an action of kind `none`.
    """
    if episode and episode[-1].action == "alert":
        return _none("Alerted", f"{prefix}{diagnosis.message}; an alert has been raised")
    return Action(
        kind="alert",
        group_id=diagnosis.group_id,
        term=diagnosis.term,
        reason=reason,
        message=f"group {diagnosis.group_id}: {prefix}{diagnosis.message}; manual action is needed",
        dry_run=policy.mode == "DryRun",
    )
