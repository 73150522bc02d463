"""Judge a cell of the failure matrix from the application's journal. This module does no I/O."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise

import chaos_flow
from chaos_events import Event
from chaos_workloads import WORKLOADS, Workload

NODE = re.compile(r"\b(lock|queue|cache)-\d+")
EARLY_S = 0.25
"""How early a delay may end, because the nodes only estimate each other's clocks."""


@dataclass(frozen=True)
class Limits:
    """What a workload may experience. Lost work, early work and wrong results are never allowed."""

    pause_s: float
    late_s: float
    throughput: float = 0.0
    """The lowest rate during the fault, as a share of the usual rate."""
    errors: frozenset[str] = frozenset()
    unknown_outcomes: bool = False
    """True if a write that is not idempotent may raise `Indeterminate`."""
    redeliveries: bool = False
    outage: bool = False
    """True if `pause_s` and `late_s` are in addition to the duration of the fault."""


@dataclass(frozen=True)
class Expectation:
    service: str
    affected: Limits
    """The limits of the workloads that use `service`."""
    others: Limits
    cause: str | None = None
    """A pattern that `dss status` must print beside each faulty node. None requires no report."""
    healthy: bool = False
    """True if `dss status` must report no problem, and no leader may change."""


@dataclass
class Observation:
    """What happened in one cell."""

    events: list[Event]
    usual_rates: Mapping[str, float]
    accepted_s: tuple[float, float]
    """The cell answers for the work that was accepted in this period."""
    began_s: float
    healed_s: float
    ended_s: float
    faulty: list[str] = field(default_factory=list)
    reports: list[tuple[float, list[str]]] = field(default_factory=list)
    """The end time and the problems of each `dss status` during the fault."""
    exited: list[str] = field(default_factory=list)
    elections: int = 0
    unrecovered: list[str] = field(default_factory=list)


@dataclass
class Verdict:
    """The worst figures of all actors, and the expectations that were not met."""

    pause_s: float = 0.0
    late_s: float = 0.0
    throughput: float = 1.0
    errors: int = 0
    lost_locks: int = 0
    lost: int = 0
    repeated: int = 0
    named_after_s: float | None = None
    failures: list[str] = field(default_factory=list)

    def require(self, is_met: object, failure: str) -> None:
        if not is_met:
            self.failures.append(failure)


def rates(events: Iterable[Event], start_s: float, end_s: float) -> dict[str, float]:
    """Return each actor's successful steps per second."""
    counts = Counter(e.actor for e in events if e.kind == "ok" and start_s <= e.at_s < end_s)
    return {actor: count / (end_s - start_s) for actor, count in counts.items()}


def unfinished(events: list[Event], start_s: float, end_s: float) -> list[Event]:
    """Return the work that was accepted in a period, and has not run."""
    ran = {(e.actor, e.subject) for e in events if e.kind == "ran"}
    accepted = (e for e in events if e.kind == "accepted" and start_s <= e.at_s < end_s)
    return [e for e in accepted if (e.actor, e.subject) not in ran]


def names_fault(problems: list[str], faulty: list[str], cause: str) -> bool:
    """Return True if each faulty node is the first node that some problem with the cause names.

    If only Redis servers are faulty, any node may report the cause.
    """
    matching = (line for line in problems if re.search(cause, line, re.IGNORECASE))
    subjects = {found[0] for found in map(NODE.search, matching) if found}
    return bool(subjects) and set(filter(NODE.match, faulty)) <= subjects


def judge(seen: Observation, expected: Expectation, actors: Mapping[str, Workload]) -> Verdict:
    verdict = Verdict(failures=[f"no recovery: {reason}" for reason in seen.unrecovered])
    _judge_cluster(seen, expected, verdict)
    events = defaultdict(list)
    for event in sorted(seen.events, key=lambda each: each.at_s):
        events[event.actor].append(event)
    for name, workload in actors.items():
        limits = expected.affected if expected.service in workload.services else expected.others
        actor = _ActorJudge(name, workload, limits, events[name], seen, verdict)
        actor.check_pauses()
        actor.check_throughput()
        actor.check_errors()
        actor.check_work()
        actor.check_repeats()
    if WORKLOADS["limited"] in actors.values():
        _judge_limited_queue(seen, expected, verdict)
    return verdict


def _judge_limited_queue(seen: Observation, expected: Expectation, verdict: Verdict) -> None:
    """Judge the consumers of the limited queue together, because they share its limits."""
    limits = expected.affected if expected.service == "queue" else expected.others
    wait_s = limits.late_s + (seen.healed_s - seen.began_s if limits.outage else 0)
    found = chaos_flow.violations(seen.events, seen.accepted_s[0], seen.ended_s, wait_s)
    verdict.failures += [f"{chaos_flow.QUEUE}: {failure}" for failure in found]


def _judge_cluster(seen: Observation, expected: Expectation, verdict: Verdict) -> None:
    reported = sorted({line for _, problems in seen.reports for line in problems})
    if expected.healthy:
        verdict.require(seen.reports, "dss status never ran")
        verdict.require(not reported, f"false alarm: {reported}")
        verdict.require(not seen.elections, f"{seen.elections} elections in a healthy cluster")
    if (cause := expected.cause) is not None:
        named = [at_s for at_s, lines in seen.reports if names_fault(lines, seen.faulty, cause)]
        verdict.named_after_s = named[0] - seen.began_s if named else None
        verdict.require(named, f"dss status did not name {seen.faulty} with /{cause}/: {reported}")
    exited = sorted(set(seen.exited) - set(seen.faulty))
    verdict.require(not exited, f"exited without a fault: {exited}")


@dataclass
class _ActorJudge:
    name: str
    workload: Workload
    limits: Limits
    events: list[Event]
    seen: Observation
    verdict: Verdict

    def require(self, is_met: object, failure: str) -> None:
        self.verdict.require(is_met, f"{self.name}: {failure}")

    def during_cell(self, kind: str) -> list[Event]:
        start_s, end_s = self.seen.began_s, self.seen.ended_s
        return [e for e in self.events if e.kind == kind and start_s <= e.at_s <= end_s]

    @property
    def outage_s(self) -> float:
        return self.seen.healed_s - self.seen.began_s if self.limits.outage else 0

    def check_pauses(self) -> None:
        if self.workload.waits_for_work:
            return
        kinds = {"ok": "requests"}
        if any(event.kind == "accepted" for event in self.events):
            kinds["ran"] = "deliveries"
        interval_s, began_s = self.workload.interval_s, self.seen.began_s
        for kind, title in kinds.items():
            earlier = [e.at_s for e in self.events if e.kind == kind and e.at_s < began_s]
            first_s = max([began_s - interval_s, *earlier])
            times = [first_s, *(e.at_s for e in self.during_cell(kind)), self.seen.ended_s]
            gap_s, from_s = max((after - before, before) for before, after in pairwise(times))
            pause_s = gap_s - interval_s
            self.verdict.pause_s = max(self.verdict.pause_s, pause_s)
            self.require(
                pause_s <= self.limits.pause_s + self.outage_s,
                f"{title} paused for {pause_s:.1f} s, from {from_s - began_s:+.1f} s",
            )

    def check_throughput(self) -> None:
        if self.workload.in_throughput:
            rate = rates(self.events, self.seen.began_s, self.seen.healed_s).get(self.name, 0)
            share = rate / self.seen.usual_rates[self.name]
            self.verdict.throughput = min(self.verdict.throughput, share)
            self.require(share >= self.limits.throughput, f"throughput fell to {share:.2f}")

    def check_errors(self) -> None:
        allowed = self.limits.errors
        if self.limits.unknown_outcomes and not self.workload.idempotent:
            allowed |= {"Indeterminate"}
        errors = self.during_cell("error")
        counts = Counter(error.subject for error in errors)
        self.verdict.lost_locks += counts["LockLost"]
        self.verdict.errors += len(errors) - counts["LockLost"]
        for name, text in {error.subject: error.detail for error in errors}.items():
            self.require(name in allowed, f"{counts[name]} x {name}: {text}")
        for event in self.during_cell("wrong"):
            self.require(False, f"wrong result: {event.detail}")

    def check_work(self) -> None:
        start_s, end_s = self.seen.accepted_s
        lost = unfinished(self.events, start_s, end_s)
        self.verdict.lost += len(lost)
        self.require(not lost, f"lost work: {len(lost)}, such as {[e.subject for e in lost[:3]]}")
        first_run_s = {e.subject: e.at_s for e in reversed(self.events) if e.kind == "ran"}
        delays_s = [
            first_run_s[e.subject] - e.due_s
            for e in self.events
            if e.kind == "accepted" and start_s <= e.at_s < end_s and e.subject in first_run_s
        ]
        early_s, late_s = -min(delays_s, default=0), max(delays_s, default=0)
        self.verdict.late_s = max(self.verdict.late_s, late_s)
        self.require(early_s <= EARLY_S, f"work ran {early_s:.1f} s early")
        self.require(late_s <= self.limits.late_s + self.outage_s, f"work ran {late_s:.1f} s late")

    def check_repeats(self) -> None:
        first = {e.subject: e for e in reversed(self.events) if e.kind == "ran"}
        repeats = [e for e in self.during_cell("ran") if e is not first[e.subject]]
        self.verdict.repeated += len(repeats)
        self.require(self.limits.redeliveries or not repeats, f"repeated work: {len(repeats)}")
        duplicates = [e.subject for e in repeats if e.detail != first[e.subject].detail]
        self.require(not duplicates, f"one send added several messages: {duplicates}")
