"""Diagnoses the election state of each Raft group from samples of its members' Raft status.

A split vote is diagnosed only if nothing else explains the samples: every voter responds, is
connected to a quorum and follows no leader, and terms rise because at least two candidates compete.
If information is missing, the diagnosis is `Uncertain`, never `ElectionStuck`.

Source: Raft thesis §3.4 (split votes), §9.3.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

import msgspec

from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.remediation.model import Diagnosis, GroupSample, Policy, Sample, State

_CANDIDATE = "candidate"
_LEADER = "leader"
_LEARNER = "learner"


def diagnose(
    samples: Sequence[Sample],
    members: Sequence[str],
    policy: Policy,
    now_ms: int,
    *,
    volatile: frozenset[str] = frozenset(),
    groups: Sequence[int] = (META_GROUP, LOCK_GROUP),
) -> list[Diagnosis]:
    """Diagnose the election state of each Raft group in `groups`, in the same order.

    Args:
        samples: the Raft status samples of all members in any order, as from
            `SampleWindow.samples()`.
        members: the configured members. Each group's voters are taken from the samples.
        volatile: the members whose Raft state is not on a persistent volume. They are never chosen
            for an action.
        now_ms: the current time, on the same clock as the samples' `at_ms`.
    """
    window = _Window.of(samples, members, policy, now_ms)
    return [_GroupDiagnoser(window, group_id, volatile).diagnosis() for group_id in groups]


def ordinal(member: str) -> int:
    """Return the number that ends a member ID (2 for `lock-2`), or -1 if there is none."""
    found = re.search(r"(\d+)$", member)
    return int(found[1]) if found else -1


def quorum(voters: Sequence[str]) -> int:
    return len(voters) // 2 + 1


class _GroupView(msgspec.Struct, frozen=True):
    """One member's view of a Raft group, with the whole status response that contained it."""

    sample: Sample
    group: GroupSample

    @property
    def member(self) -> str:
        return self.sample.member


class _Window(msgspec.Struct, frozen=True):
    """The Raft status samples from the observation window, the period that a diagnosis covers.

    `runs` maps each member to the samples taken since that member last restarted.
    """

    policy: Policy
    now_ms: int
    members: tuple[str, ...]
    samples: tuple[Sample, ...]
    """All samples in time order, even those from before a restart or the observation window."""
    runs: Mapping[str, tuple[Sample, ...]]

    @classmethod
    def of(
        cls, samples: Sequence[Sample], members: Sequence[str], policy: Policy, now_ms: int
    ) -> _Window:
        known = tuple(sorted((s for s in samples if s.member in members), key=_at))
        since_ms = now_ms - policy.window_ms
        runs = {
            m: _current_process_samples([s for s in known if s.member == m], since_ms)
            for m in members
        }
        return cls(policy, now_ms, tuple(members), known, runs)

    @property
    def gap_ms(self) -> int:
        """The longest allowed gap between two status samples of a member.

        It is two thirds of `policy.window_ms`, the period that a diagnosis covers. This is longer
        than the longest permitted polling interval, so a slightly late poll is tolerated.
        """
        return self.policy.window_ms * 2 // 3

    def unavailability(self, member: str) -> str:
        """Return "" if the member's last status poll is recent and successful, else the problem."""
        run = self.runs.get(member, ())
        if not run:
            return "has not been polled yet"
        if not run[-1].succeeded:
            return run[-1].reason
        age_ms = self.now_ms - run[-1].at_ms
        return f"was last polled {_seconds(age_ms)} ago" if age_ms > self.gap_ms else ""

    def covered(self, member: str) -> bool:
        """Return True if the member was polled regularly for the whole observation window.

        Polls from before the member's last restart do not count.
        """
        run = self.runs.get(member, ())
        if len(run) < self.policy.min_samples:
            return False
        times = [*map(_at, run), self.now_ms]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        return times[0] <= self.now_ms - self.policy.window_ms and max(gaps) <= self.gap_ms


class _GroupDiagnoser:
    """Diagnoses the election state of one Raft group from its members' recent status samples."""

    def __init__(self, window: _Window, group_id: int, volatile: frozenset[str]) -> None:
        self.window = window
        self.group_id = group_id
        self.volatile = volatile
        self.seen = [
            _GroupView(sample, group)
            for member in window.members
            for sample in window.runs[member]
            for group in sample.groups
            if group.group_id == group_id
        ]
        self.latest = {
            seen.member: seen
            for seen in self.seen
            if seen.sample is window.runs[seen.member][-1]
            and not window.unavailability(seen.member)
        }
        self.voters = tuple(sorted({v for s in self.latest.values() for v in s.group.voters}))

    def diagnosis(self) -> Diagnosis:
        leader = self._leader()
        if leader is not None:
            message = f"{leader.member} leads in term {leader.group.term}"
            unreachable = [m for m in self.window.members if self.window.unavailability(m)]
            if unreachable:
                message += f"; {_join_names(unreachable)} cannot be reached"
            return self._result("Healthy", "HasLeader", message)
        uncertainty = self.uncertainty()
        if uncertainty is not None:
            found = self._result("Uncertain", *uncertainty)
            return msgspec.structs.replace(found, settling=self._is_settling())
        electing = self._not_stuck()
        if electing is not None:
            return self._result("Electing", *electing)
        return self._stuck()

    def _result(self, state: State, reason: str, message: str) -> Diagnosis:
        return Diagnosis(
            group_id=self.group_id,
            state=state,
            reason=reason,
            message=message,
            term=self._highest_term(self.latest.values()),
            leaderless_ms=0 if state == "Healthy" else self._leaderless_ms(),
        )

    def _leaderless_ms(self) -> int:
        samples = self.window.samples
        with_leader = (
            sample.at_ms
            for sample in reversed(samples)
            for group in sample.groups
            if group.group_id == self.group_id and _knows_leader(group)
        )
        since_ms = next(with_leader, samples[0].at_ms if samples else self.window.now_ms)
        return max(self.window.now_ms - since_ms, 0)

    @staticmethod
    def _highest_term(seen: Iterable[_GroupView]) -> int:
        return max((s.group.term for s in seen), default=0)

    # --- Healthy: the group has a leader ---

    def _leader(self) -> _GroupView | None:
        """Return the leader's view of the Raft group, or None if no leader has a quorum.

        A leader has a quorum if a majority of the voters follow it in its current term.
        """
        for view in self.latest.values():
            if view.group.role != _LEADER:
                continue
            voters = view.group.voters
            following = [v for v in voters if self._follows(v, view)]
            if voters and len(following) >= quorum(voters):
                return view
        return None

    def _follows(self, voter: str, leader: _GroupView) -> bool:
        view = self.latest.get(voter)
        return view is not None and (
            (view.group.leader, view.group.term) == (leader.member, leader.group.term)
        )

    # --- Uncertain: information is missing ---

    def uncertainty(self) -> tuple[str, str] | None:
        """Return (reason, message) if there is too little information to diagnose the group."""
        return (
            self._unknown_voters()
            or self._unreachable()
            or self._changing_members()
            or self._lost_links()
        )

    def _is_settling(self) -> bool:
        """Return True if all members respond, and one is starting or the uncertainty is past.

        A starting node responds before it has opened its Raft groups and connected to its peers.
        Those samples then stay in the observation window.
        """
        window = self.window
        if any(map(window.unavailability, window.members)):
            return False
        since_ms = window.now_ms - window.policy.window_ms
        if any(run[0].at_ms > since_ms for run in window.runs.values()):
            return True
        latest = {member: run[-1:] for member, run in window.runs.items()}
        present = msgspec.structs.replace(window, runs=latest)
        return _GroupDiagnoser(present, self.group_id, self.volatile).uncertainty() is None

    def _unknown_voters(self) -> tuple[str, str] | None:
        unknown = [v for v in self.voters if v not in self.window.members]
        if unknown:
            return (
                "UnknownVoter",
                f"{_join_names(unknown)} votes, but is not a configured member",
            )
        return None

    def _unreachable(self) -> tuple[str, str] | None:
        window = self.window
        polled = self.voters or window.members
        unreachable = [
            f"{m} {window.unavailability(m)}" for m in polled if window.unavailability(m)
        ]
        if unreachable:
            return "Unreachable", "; ".join(unreachable)
        for member in polled:
            missed = [s for s in window.runs[member] if not s.succeeded]
            if missed:
                ago = _seconds(window.now_ms - missed[-1].at_ms)
                return "Unreachable", f"{member} did not answer {ago} ago: {missed[-1].reason}"
        return None

    def _changing_members(self) -> tuple[str, str] | None:
        if not self.voters:
            return "NotFounded", f"no member knows the voters of group {self.group_id} yet"
        without = [v for v in self.voters if not self._has_group(v)]
        if without:
            return "GroupMissing", f"{_join_names(without)} does not host group {self.group_id}"
        for seen in self.seen:
            if tuple(sorted(seen.group.voters)) != self.voters:
                reported = _join_names(seen.group.voters) or "none"
                return (
                    "MembershipChanging",
                    f"{seen.member} lists the voters as {reported}, "
                    f"but others list {_join_names(self.voters)}",
                )
        return None

    def _has_group(self, member: str) -> bool:
        """Return True if every recent status sample of the member lists this Raft group.

        If only some of its samples list the group, the member is treated as still bootstrapping.
        """
        return sum(s.member == member for s in self.seen) == len(self.window.runs[member])

    def _lost_links(self) -> tuple[str, str] | None:
        need = quorum(self.voters)
        for voter in self.voters:
            for sample in self.window.runs[voter]:
                peers = [p for p in self.voters if p != voter and p in sample.links_up]
                if len(peers) + 1 < need:
                    return (
                        "LinksDown",
                        f"{voter} had links to {len(peers)} of {len(self.voters) - 1} other "
                        f"voters, a quorum needs {need - 1}: check the network",
                    )
        return None

    # --- Electing: leaderless, but not stuck ---

    def _of_voters(self) -> list[_GroupView]:
        return [seen for seen in self.seen if seen.member in self.voters]

    def _not_stuck(self) -> tuple[str, str] | None:
        window, policy = self.window, self.window.policy
        with_leader = [s for s in self._of_voters() if _knows_leader(s.group)]
        if with_leader:
            last = max(with_leader, key=lambda s: s.sample.at_ms)
            ago = _seconds(window.now_ms - last.sample.at_ms)
            return "LeaderSeen", f"{last.member} saw a leader {ago} ago; an election is in progress"
        incomplete = [v for v in self.voters if not window.covered(v)]
        if incomplete:
            return (
                "Watching",
                f"no leader seen for {_seconds(self._leaderless_ms())}; "
                f"{_join_names(incomplete)} must be observed "
                f"for {_seconds(policy.window_ms)} before a diagnosis is made",
            )
        rise = self._highest_term(self.latest.values()) - self._base_term()
        if rise < policy.min_term_rise:
            return (
                "TermsNotRising",
                f"no leader, but the term rose by only {rise} in {_seconds(policy.window_ms)}, "
                f"less than {policy.min_term_rise}: not a split vote",
            )
        candidates = self._candidates()
        if len(candidates) < 2:
            names = f"only {candidates[0]}" if candidates else "no member"
            return "OneCandidate", f"no leader, and {names} is campaigning: not a split vote"
        return None

    def _base_term(self) -> int:
        """Return the highest Raft term of any voter at the start of the observation window."""
        return self._highest_term(
            next(s for s in self.seen if s.member == voter) for voter in self.voters
        )

    def _candidates(self) -> tuple[str, ...]:
        """Return the voters that campaigned in a term that began within the observation window."""
        base = self._base_term()
        campaigned = {
            seen.member: None
            for seen in self._of_voters()
            if seen.group.term > base
            and (seen.group.role == _CANDIDATE or seen.group.voted_for == seen.member)
        }
        return tuple(sorted(campaigned, key=ordinal))

    # --- ElectionStuck: choosing the candidate to act on ---

    def _stuck(self) -> Diagnosis:
        candidates = self._candidates()
        rise = self._highest_term(self.latest.values()) - self._base_term()
        message = (
            f"split vote: {_join_names(candidates)} campaigned against each other, "
            f"the term rose by {rise} in {_seconds(self.window.policy.window_ms)} "
            "and no candidate won, although all voters are connected"
        )
        chosen = self._choose_candidate(candidates)
        reason = "SplitVote"
        if chosen is None:
            reason = "NoSafeCandidate"
            message += (
                "; none is safe to disrupt (no persistent volume, or a log ahead of all others)"
            )
        found = self._result("ElectionStuck", reason, message)
        return msgspec.structs.replace(
            found,
            candidates=candidates,
            candidate=chosen,
            boot_id=self.latest[chosen].sample.boot_id if chosen else "",
        )

    def _choose_candidate(self, candidates: Sequence[str]) -> str | None:
        """Choose which election candidate to back off or restart, or None if none is eligible.

        A candidate is eligible if all of these hold:

        * Its Raft state is on a persistent volume.
        * It is not a learner.
        * Another voter's log is at least as up to date as its own.

        The eligible candidate with the least up-to-date log is chosen.
        """
        allowed = [
            member
            for member in candidates
            if member not in self.volatile
            and self.latest[member].group.role != _LEARNER
            and not self._strictly_ahead(member)
        ]
        return min(allowed, key=lambda m: (self._log(m), -ordinal(m), m), default=None)

    def _log(self, member: str) -> tuple[int, int]:
        group = self.latest[member].group
        return (group.last_log_term, group.last_log_index)

    def _strictly_ahead(self, member: str) -> bool:
        others = [self._log(voter) for voter in self.voters if voter != member]
        return all(self._log(member) > other for other in others)


def _current_process_samples(samples: Sequence[Sample], since_ms: int) -> tuple[Sample, ...]:
    """Return a member's status samples since `since_ms`, plus the last one before that time.

    Samples from before the member's latest restart are dropped, because they are no evidence about
    the process that runs now.
    """
    before = [sample for sample in samples if sample.at_ms <= since_ms][-1:]
    recent = [*before, *(sample for sample in samples if sample.at_ms > since_ms)]
    boots = [sample.boot_id for sample in recent if sample.succeeded]
    if not boots:
        return tuple(recent)
    start = next(i for i, s in enumerate(recent) if s.succeeded and s.boot_id == boots[-1])
    return tuple(recent[start:])


def _at(sample: Sample) -> int:
    return sample.at_ms


def _knows_leader(group: GroupSample) -> bool:
    return group.role == _LEADER or group.leader is not None


def _join_names(names: Sequence[str]) -> str:
    """Join names for a message: `a`, `a and b`, or `a, b and c`."""
    if len(names) < 2:
        return "".join(names)
    return f"{', '.join(names[:-1])} and {names[-1]}"


def _seconds(ms: int) -> str:
    return f"{ms / 1000:.0f} s" if ms >= 10_000 else f"{ms / 1000:.1f} s"
