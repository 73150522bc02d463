"""Raft's wire messages, log entries and configurations, as structs encoded by position.

A new field must go last and have a default, so that old nodes skip it and new nodes can do without
it. Messages do not name their sender, because the link is authenticated. Source: Raft thesis
(Ongaro 2014) §3, §4.2.1, §6.4, §9.6; etcd-io/raft for ReadIndex contexts.
"""

from typing import Final, final

import msgspec

from dss.base.levels import BASE_LEVEL

NOOP: Final = 0
COMMAND: Final = 1
CONFIGURATION: Final = 2
LEVEL: Final = 3
"""The kind of log entry that raises the Raft group's feature level.

An entry kind with a higher number can only have been written by a newer release.
"""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A log entry. For a COMMAND entry, `payload` is a msgpack array that Raft does not inspect."""

    index: int
    term: int
    kind: int
    log_ms: int
    payload: bytes


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A voter or learner, identified by its node id and its data directory's random id."""

    node_id: str
    incarnation: str


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """A Raft group's members, sorted by node id, and its feature level (state machine version)."""

    voters: tuple[Member, ...]
    learners: tuple[Member, ...] = ()
    feature_level: int = BASE_LEVEL
    left_at: int = 0
    """If this node once left the Raft group, a log index at which it was no longer a member.

    The value is 0 if the node has never left. A node that leaves discards its log, and replays the
    old entries if it is added again. It must not act as a voter just because an old configuration,
    up to this index, lists it as one.
    """


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A RequestVote (§3.4) or, if `pre` is set, a PreVote (§9.6).

    In a PreVote, `term` is the term in which the sender would campaign. `transfer` is True if the
    leader asked the sender to take over. A node may then grant its vote even though it has recently
    heard from the leader (§4.2.3).
    """

    group: int
    term: int
    last_index: int
    last_term: int
    pre: bool = False
    transfer: bool = False


class VoteResponse(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The response to a VoteRequest.

    Attributes:
        term: the request's term if the vote is granted, otherwise the responder's own term.
        behind: True if the candidate's log is behind the responder's.
        non_member_at: a committed index at which the candidate is not a member, or 0.
    """

    group: int
    term: int
    granted: bool
    pre: bool = False
    behind: bool = False
    non_member_at: int = 0


class AppendRequest(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """An AppendEntries request (§3.5). An empty one is a probe; heartbeats use `Heartbeat`."""

    group: int
    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: tuple[Entry, ...]


class AppendResponse(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The response to an AppendRequest.

    If `ok`, the follower's log matches the leader's up to `index`, and is on disk.

    Otherwise `index` is the rejected request's `prev_index`. `hint_index` and `hint_term` then
    identify the follower's last entry that could still match the leader's log. That is its last
    entry with an index <= `prev_index` and a term <= the request's `prev_term`.
    """

    group: int
    term: int
    ok: bool
    index: int
    hint_index: int = 0
    hint_term: int = 0


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """The leader's periodic message to a follower.

    Attributes:
        commit: the leader's commit index, capped at the last index that the follower has
            acknowledged.
        context: a number that the follower echoes to confirm linearizable reads (ReadIndex), or 0.
        quiesce: True if the group is idle and the leader now suspends its heartbeats. A follower
            that is up to date (its log ends at `commit`) then suspends its election timer. The
            timer resumes if the leader's node goes silent.
    """

    group: int
    term: int
    commit: int
    context: int = 0
    quiesce: bool = False


class HeartbeatResponse(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    group: int
    term: int
    context: int = 0


NODE_GROUP: Final = 2**32 - 1
NODE_HEARTBEAT: Final = HeartbeatResponse(NODE_GROUP, 0)
"""One heartbeat between two nodes that replaces those of all the idle Raft groups they share.

It is addressed to a group id that does not exist.
"""


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """One chunk of the snapshot whose last entry has index `index` and term `snapshot_term`.

    `size` and `checksum` describe the whole snapshot. Two leaders may encode the same state as
    different bytes, and the checksum keeps a receiver from mixing their chunks. The checksum is 0
    if the sender's release predates that field.
    """

    group: int
    term: int
    index: int
    snapshot_term: int
    log_ms: int
    configuration: Configuration
    size: int
    offset: int
    data: bytes
    checksum: int = 0


class SnapshotResponse(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Acknowledges the first `offset` bytes of the snapshot at `index`, and requests the rest."""

    group: int
    term: int
    index: int
    offset: int


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Tells a follower to campaign immediately, as the last step of a leader transfer (§3.10)."""

    group: int
    term: int


@final
class PayloadRequest(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Requests the queue payloads with sequence numbers above `after`, up to `through`.

    The engine handles this message and its response, and the Raft core never sees them.
    """

    group: int
    ref: int
    after: int
    through: int


@final
class PayloadResponse(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """The payloads of all existing messages in the first part of a requested range.

    That part ends at `through`. If `through` is 0, the sender cannot supply the start of the range.
    """

    group: int
    request: PayloadRequest
    """The whole request, because its `ref` alone repeats after the requesting node restarts."""
    through: int
    payloads: dict[int, bytes]


RaftMessage = (
    VoteRequest
    | VoteResponse
    | AppendRequest
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | SnapshotChunk
    | SnapshotResponse
    | TimeoutNow
)

PayloadMessage = PayloadRequest | PayloadResponse
GroupMessage = RaftMessage | PayloadMessage
"""Any message between the members of a Raft group."""

RESPONSES: Final = (VoteResponse, AppendResponse, HeartbeatResponse, SnapshotResponse)
"""The message types that count towards a quorum or towards a follower's progress.

The receiver accepts these responses only if its Raft configuration lists the sender with the
sender's current data directory id (incarnation). A node that lost its disk therefore cannot vote or
acknowledge under its old identity. Requests, in contrast, are accepted from any sender, because the
receiver's configuration may be out of date (§4.1).
"""
