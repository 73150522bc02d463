"""This node's recent Raft events, from which the console draws a timeline of elections.

Each Raft group has its own buffers, so a noisy group cannot evict the events of another. Within a
group, the rounds of an election have their own buffer too. A long split vote therefore evicts only
its own early rounds, and not the leaders before it or the attempts to resolve it.

A restart erases these buffers, so a remediation restart is recorded by the restarted node's peers.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, takewhile
from operator import itemgetter
from typing import Final

import msgspec

from dss.base.ids import FIRST_PARTITION_GROUP

RAFT_EVENTS_MAX: Final = 256
PARTITION_EVENTS_MAX: Final = 32
"""For each Raft group, a node keeps this many changes of leader, and as many candidacies and votes.
A queue partition keeps fewer, because a node can host hundreds of partitions.
"""


class RaftEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Something that happened to this node's member of one Raft group, or a peer's restart."""

    at_ms: int
    """The Unix time of the event, in ms, by this node's clock."""
    group_id: int
    """The id of the Raft group."""
    kind: str
    """`role`: the member's role, term or leader changed. `vote`: it voted for another member.
    `backoff`: it was asked to stop campaigning. `started`: the node's process started. `restart`:
    the operator or `dss doctor --fix` restarted another member.
    """
    term: int
    """The member's Raft term after the event."""
    role: str | None = None
    """For `role`: `follower`, `pre_candidate`, `candidate`, `leader` or `learner`."""
    leader: str | None = None
    """For `role`: the leader's node id. Absent if the member knows no leader."""
    reason: str | None = None
    """The cause of the event, such as `election timeout`."""
    voted_for: str | None = None
    """The candidate that received the member's vote. A candidate votes for itself."""
    member: str | None = None
    """For `restart`: the id of the restarted node."""
    boot_id: str | None = None
    """For `restart`: the boot id of the stopped process. It is the same in every peer's event."""
    by: str | None = None
    """For `restart`: the program that restarted the node."""
    caller: str | None = None
    """For `restart`: the name of that program's token or, without tokens, its address."""


_Numbered = tuple[int, RaftEvent]
"""An event with its position in the order of all events. Several can share a millisecond."""


class _GroupEvents:
    """The buffers of one Raft group."""

    __slots__ = ("had_leader", "milestones", "rounds")

    def __init__(self, group: int) -> None:
        size = RAFT_EVENTS_MAX if group < FIRST_PARTITION_GROUP else PARTITION_EVENTS_MAX
        self.milestones: deque[_Numbered] = deque(maxlen=size)
        """The events that begin or end a period without a leader, and the interventions."""
        self.rounds: deque[_Numbered] = deque(maxlen=size)
        """The candidacies and votes within a period without a leader."""
        self.had_leader = True


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


class RaftEvents:
    """Records the role changes, votes and backoffs of this node's Raft members, and peer restarts.

    Args:
        terms: the term of each Raft group that the node found on disk at its start.
        clock_ms: returns the Unix time in ms.
    """

    def __init__(
        self, node_id: str, terms: Mapping[int, int], clock_ms: Callable[[], int] = _unix_ms
    ) -> None:
        self._node_id = node_id
        self._terms = terms
        self._clock_ms = clock_ms
        self.started_at_ms = clock_ms()
        self._groups: dict[int, _GroupEvents] = {}
        self._count = 0
        self._newest_ms = self.started_at_ms
        """The time of the newest event."""
        self._read_at_ms = 0
        """The latest time that `read` has returned."""

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None:
        """Record a change of a member's role, term or leader."""
        voted_for = self._node_id if role == "candidate" else None
        event = RaftEvent(self._event_ms(), group, "role", term, role, leader, reason, voted_for)
        events = self._of(group)
        is_milestone = events.had_leader or leader is not None
        events.had_leader = leader is not None
        self._append(events.milestones if is_milestone else events.rounds, event)

    def voted(self, group: int, term: int, candidate: str) -> None:
        """Record a member's vote. Its vote for itself is part of the event for its candidacy."""
        if candidate != self._node_id:
            event = RaftEvent(self._event_ms(), group, "vote", term, voted_for=candidate)
            self._append(self._of(group).rounds, event)

    def backoff(self, group: int, term: int, wait_ms: int) -> None:
        """Record that a member was asked not to campaign for `wait_ms`."""
        reason = f"asked not to campaign for {wait_ms} ms"
        event = RaftEvent(self._event_ms(), group, "backoff", term, reason=reason)
        self._append(self._of(group).milestones, event)

    def peer_restarted(
        self, group: int, term: int, *, member: str, boot_id: str, by: str, caller: str, reason: str
    ) -> None:
        """Record that a remediation has restarted another member of the group."""
        event = RaftEvent(
            self._event_ms(), group, "restart", term,
            reason=reason, member=member, boot_id=boot_id, by=by, caller=caller,
        )  # fmt: skip
        self._append(self._of(group).milestones, event)

    def read(self, groups: Iterable[int], since_ms: int) -> tuple[int, list[RaftEvent]]:
        """Return the current Unix time, and the events of `groups` after `since_ms`, oldest first.

        A caller that passes the returned time to its next call gets each event exactly once. If the
        clock is set back, the returned time pauses until the clock has caught up.
        """
        self._read_at_ms = max(self._clock_ms(), self._newest_ms, self._read_at_ms)
        found: list[_Numbered] = []
        for group in groups:
            events = self._of(group)
            started = RaftEvent(self.started_at_ms, group, "started", self._terms.get(group, 0))
            buffers = (reversed(events.milestones), reversed(events.rounds), [(0, started)])
            found += chain.from_iterable(
                takewhile(lambda each: each[1].at_ms > since_ms, buffer) for buffer in buffers
            )
        return self._read_at_ms, [event for _, event in sorted(found, key=itemgetter(0))]

    def _event_ms(self) -> int:
        # A reader's next request asks only for the events after `_read_at_ms`.
        self._newest_ms = max(self._clock_ms(), self._newest_ms, self._read_at_ms + 1)
        return self._newest_ms

    def _of(self, group: int) -> _GroupEvents:
        if group not in self._groups:
            self._groups[group] = _GroupEvents(group)
        return self._groups[group]

    def _append(self, buffer: deque[_Numbered], event: RaftEvent) -> None:
        self._count += 1
        buffer.append((self._count, event))
