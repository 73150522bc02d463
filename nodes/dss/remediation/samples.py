"""Parses the lock nodes' Raft status responses into samples, and keeps the recent samples."""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from dss.remediation.model import GroupSample, Sample

SAMPLES_MAX: Final = 2_048
"""The most status samples kept per member.

The kept samples must span two observation windows (a window is the period that an election
diagnosis covers). At one sample every 5 s, this limit allows windows of 85 minutes, and the longest
configurable window is an hour. If a caller polls so often that the kept samples span less than one
window, no remediation action is taken.
"""


class _Link(msgspec.Struct):
    up: bool = False


class _Group(msgspec.Struct, kw_only=True):
    """The fields that a diagnosis needs from one `groups` item of `GET /v1/raft/status`."""

    group_id: int
    role: str
    leader: str | None = None
    term: int
    voted_for: str | None = None
    last_log_term: int
    last_log_index: int
    voters: tuple[str, ...]


class _Status(msgspec.Struct, kw_only=True):
    node_id: str
    boot_id: str
    links: dict[str, _Link]
    groups: tuple[_Group, ...]


def parse_status(member: str, body: Mapping[str, Any], at_ms: int) -> Sample:
    """Parse the body of `GET /v1/raft/status`. An invalid body gives a failed sample.

    Args:
        member: the member that was polled. If another node now has that member's address and
            responds instead, the result is a failed sample.
        at_ms: the time of the poll, on the caller's monotonic clock.
    """
    try:
        status = msgspec.convert(body, _Status)
    except msgspec.ValidationError as error:
        return failed_sample(member, at_ms, f"returned an invalid Raft status: {error}")
    if status.node_id != member:
        return failed_sample(member, at_ms, f"{status.node_id} answers at its address")
    return Sample(
        at_ms=at_ms,
        member=member,
        boot_id=status.boot_id,
        links_up=tuple(sorted(peer for peer, link in status.links.items() if link.up)),
        groups=tuple(
            GroupSample(
                group_id=group.group_id,
                role=group.role,
                leader=group.leader or None,
                term=group.term,
                voted_for=group.voted_for or None,
                last_log_term=group.last_log_term,
                last_log_index=group.last_log_index,
                voters=group.voters,
            )
            for group in status.groups
        ),
    )


def failed_sample(member: str, at_ms: int, reason: str) -> Sample:
    """Return a sample that records a failed request for the member's Raft status.

    An empty `reason` is replaced by a default.
    """
    return Sample(at_ms=at_ms, member=member, reason=reason or "does not answer")


class SampleWindow:
    """Keeps each member's recent Raft status samples.

    It keeps the samples of the last 2 * `window_ms`, plus the newest sample before that period. A
    split vote is diagnosed from the last `window_ms` alone. The older samples show how long a Raft
    group has had no leader.
    """

    def __init__(self, window_ms: int) -> None:
        self.window_ms = window_ms
        self._by_member: dict[str, deque[Sample]] = {}

    def add(self, sample: Sample) -> None:
        """Add a sample and drop expired ones. A member's samples must arrive in time order."""
        kept = self._by_member.setdefault(sample.member, deque(maxlen=SAMPLES_MAX))
        kept.append(sample)
        since_ms = sample.at_ms - 2 * self.window_ms
        while len(kept) > 1 and kept[1].at_ms <= since_ms:
            kept.popleft()

    def retain(self, members: Sequence[str]) -> None:
        """Drop the samples of every member that is not in `members`."""
        for gone in [member for member in self._by_member if member not in members]:
            del self._by_member[gone]

    def samples(self) -> list[Sample]:
        return [sample for kept in self._by_member.values() for sample in kept]

    def latest(self, member: str) -> Sample | None:
        kept = self._by_member.get(member)
        return kept[-1] if kept else None
