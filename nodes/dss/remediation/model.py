"""The data types for diagnosing and ending stuck Raft elections.

Fields ending in `_ms` are milliseconds on a monotonic clock.
"""

from typing import Final, Literal

import msgspec

from dss.base.limits import RESTART_REASON_CHARS_MAX


class GroupSample(msgspec.Struct, frozen=True, kw_only=True):
    """One member's view of one Raft group, from `GET /v1/raft/status`."""

    group_id: int
    role: str
    leader: str | None
    term: int
    voted_for: str | None
    last_log_term: int
    last_log_index: int
    voters: tuple[str, ...]
    """The IDs of the group's voters, according to this member."""


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """One member's Raft status at one moment. If the poll failed, `reason` says why."""

    at_ms: int
    member: str
    boot_id: str = ""
    links_up: tuple[str, ...] = ()
    """The peers to which this member has an established connection."""
    groups: tuple[GroupSample, ...] = ()
    reason: str = ""

    @property
    def succeeded(self) -> bool:
        return not self.reason


State = Literal["Healthy", "Electing", "ElectionStuck", "Uncertain"]


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """The election state of one Raft group.

    * `Healthy`: a quorum follows a leader.
    * `Electing`: there is no leader, but the samples do not prove a persistent split vote.
    * `ElectionStuck`: there is a persistent split vote. The member `candidate` may be restarted or
      told to stop campaigning.
    * `Uncertain`: information is missing, so no member is disrupted.
    """

    group_id: int
    state: State
    reason: str
    """A CamelCase code for the diagnosis, used in Kubernetes conditions and in metrics."""
    message: str
    """A human-readable explanation of the diagnosis."""
    candidates: tuple[str, ...] = ()
    """The members that are competing in the split vote."""
    candidate: str | None = None
    """The candidate to back off or restart: the one with the least recent Raft log.

    On a tie, it is the one whose ID ends in the highest number.
    """
    boot_id: str = ""
    """The ID of the candidate's current process, so that the action is skipped if it restarts."""
    term: int = 0
    leaderless_ms: int = 0
    """For how long the status samples show no leader, or 0 if the Raft group has one."""
    settling: bool = False
    """True if an `Uncertain` state needs only time: a member has just started, or has recovered."""


ActionKind = Literal["none", "backoff", "restart", "alert", "recovered"]
"""The kinds of remediation action for a stuck Raft election.

`backoff` makes a candidate stop campaigning for a while, and `restart` restarts it. The other kinds
are only reported.
"""


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """One row of `status.remediation.history`: an action that was taken, or simulated in DryRun."""

    at: float
    """The time of the action in Unix seconds, because the history outlives the process."""
    group_id: int
    action: ActionKind
    member: str
    term: int
    outcome: str
    """The result: `started` (stored before acting), `done`, `dry-run`, or why the action failed."""
    recovered_at: float = 0.0
    """The Unix time at which the Raft group regained a leader, or 0 if it has not yet."""


class Policy(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for ending stuck elections: `spec.remediation` and diagnosis thresholds."""

    mode: Literal["Enforce", "DryRun", "Off"] = "Enforce"
    window_ms: int = 30_000
    cooldown_ms: int = 300_000
    max_per_hour: int = 3
    min_samples: int = 3
    min_term_rise: int = 5


class Action(msgspec.Struct, frozen=True, kw_only=True):
    """A decision on what to do about a stuck Raft election.

    If `kind` is `none`, nothing is done, and `reason` says why. Any other action is recorded in
    `status.remediation`, in a Kubernetes Event and in a metric. Only `backoff` (stop campaigning
    for a while) and `restart` affect a lock node, and only if `dry_run` is False.
    """

    kind: ActionKind
    group_id: int = -1
    member: str = ""
    boot_id: str = ""
    term: int = 0
    reason: str = ""
    """A CamelCase code for the decision, used in Kubernetes Events and in metrics."""
    dry_run: bool = False
    message: str = ""
    """A human-readable explanation of the decision."""

    def restart_report(self, by: str) -> dict[str, str]:
        """Return the body of `POST /v1/raft/events`, which reports this restart to a peer.

        Args:
            by: the name of the program that has restarted the member.
        """
        reason = self.message[:RESTART_REASON_CHARS_MAX]
        return {"member": self.member, "boot_id": self.boot_id, "by": by, "reason": reason}


HISTORY_MAX: Final = 10
"""The most rows in the history of remediation actions.

That is enough to enforce the rate limits (see record.py), and few enough to read in the status.
"""
