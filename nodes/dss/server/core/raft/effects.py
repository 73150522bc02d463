"""The inputs (events) and outputs (effects) of the Raft core, as plain values.

engine/engine.py runs the Raft cores, one per Raft group, both in production and in the simulator.
It must follow this contract:

1. Call `step` with a batch of events, and collect the effects of all groups.
2. Write every `SaveState` and `Append` to the WAL, in order, in one write.
3. `Send` messages (append requests, heartbeats) may be sent immediately, even before that write.
4. Call fsync once for all groups (group commit).
5. Only then send the `SendAfterSync` messages (votes, append acknowledgements), and pass a `Synced`
   event to each group that appended entries. A group with a quorum of one needs `Synced`
   immediately. For any other group, `Synced` can wait for the next batch of events, because nothing
   commits until a follower responds.
6. Apply the entries of each `Apply` in order, and report `Applied` with the next batch.

While the fsync is running, `step` may be called only with events that `Raft.needs_no_write` allows.
"""

import msgspec

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.raft.messages import Configuration, Entry, Member, RaftMessage, SnapshotChunk

# --- events -------------------------------------------------------------------------------


class Receive(msgspec.Struct, frozen=True, gc=False):
    """A message for this group has arrived from `peer`, over an authenticated link."""

    peer: str
    message: RaftMessage


class Propose(msgspec.Struct, frozen=True, gc=False):
    """A request to append `payload` to the log. The core responds with Proposed or Refused."""

    ref: int
    payload: bytes


class Read(msgspec.Struct, frozen=True, gc=False):
    """Start a linearizable read (ReadIndex, §6.4). The core later emits ReadReady or ReadFailed."""

    ref: int


class Tick(msgspec.Struct, frozen=True, gc=False):
    """Tells the Raft core to fire its election and heartbeat timers if they are due."""


class Synced(msgspec.Struct, frozen=True, gc=False):
    """All entries up to `index`, whose entry has term `term`, are durable on this node."""

    index: int
    term: int


class Applied(msgspec.Struct, frozen=True, gc=False):
    """The state machine has applied everything up to `index`."""

    index: int


class Transfer(msgspec.Struct, frozen=True, gc=False):
    """Transfer leadership to `target`, or to the most up-to-date voter if it is None (§3.10)."""

    target: str | None = None


class ChangeMembers(msgspec.Struct, frozen=True, gc=False):
    """Add `member` as a learner, or remove it. Only one change runs at a time (§4.1).

    A learner is promoted to voter once it has caught up. The Raft core responds with ChangeProposed
    or ChangeRefused. A removal also names the id of the member's data directory, so that a retried
    removal cannot remove a replacement node that has the same node id.
    """

    ref: int
    member: Member
    remove: bool = False
    feature_level: int = SERVED_LEVEL_MIN
    """The highest feature level that the new member supports. It must not be below the group's."""


class RaiseLevel(msgspec.Struct, frozen=True, gc=False):
    """Raise the Raft group's feature level, the version of its state machine's behaviour.

    The caller must have checked that every node in `members` is connected and supports `level`. The
    Raft core responds with ChangeProposed, or with ChangeRefused, for example if `members` is no
    longer the group's membership. Each replica switches to `level` when it applies the resulting
    log entry.
    """

    ref: int
    level: int
    members: tuple[Member, ...]


class Backoff(msgspec.Struct, frozen=True, gc=False):
    """Tells the Raft core to stop campaigning for `wait_ms`, so that another candidate can win.

    This resolves repeated split votes. A node ignores the event if it is the leader or has recently
    heard from one. The wait ends early if a leader contacts the node.
    """

    wait_ms: int


class Unquiesce(msgspec.Struct, frozen=True, gc=False):
    """Resume an idle Raft group's suspended heartbeats and timers, because a peer is silent.

    A follower gets this event when the leader's node has been silent for `election_min_ms`. A
    leader gets it when the node of any other member has been silent that long.
    """


class LinkChanged(msgspec.Struct, frozen=True, gc=False):
    """The connection to `peer` came up or went down.

    After a disconnect, the leader treats its unacknowledged appends to that peer as lost.
    """

    peer: str
    up: bool


class SnapshotTaken(msgspec.Struct, frozen=True, gc=False):
    """A local snapshot at `index` is durable, so the log entries before it can be compacted."""

    index: int
    term: int
    log_ms: int
    size: int


class TrimLog(msgspec.Struct, frozen=True, gc=False):
    """Free the in-memory log entries up to `index`, except any newer than the latest snapshot."""

    index: int


class SnapshotInstalled(msgspec.Struct, frozen=True, gc=False):
    """A snapshot from the leader is on disk and loaded. The log continues after `index`."""

    index: int
    term: int
    log_ms: int
    size: int
    configuration: Configuration


Event = (
    Receive
    | Propose
    | Read
    | Tick
    | Synced
    | Applied
    | Transfer
    | ChangeMembers
    | RaiseLevel
    | Backoff
    | Unquiesce
    | LinkChanged
    | SnapshotTaken
    | TrimLog
    | SnapshotInstalled
)

# --- effects ------------------------------------------------------------------------------


class SaveState(msgspec.Struct, frozen=True, gc=False):
    """Persist the current term and vote (the hard state)."""

    term: int
    voted_for: str | None


class Append(msgspec.Struct, frozen=True, gc=False):
    """Write `entries` to the WAL. They replace any stored entries from `entries[0].index` on."""

    entries: tuple[Entry, ...]


class Send(msgspec.Struct, frozen=True, gc=False):
    """Send `message` to `peer` without waiting for the WAL to be synced to disk."""

    peer: str
    message: RaftMessage


class SendAfterSync(msgspec.Struct, frozen=True, gc=False):
    """Send `message` to `peer` only after all earlier WAL writes have been synced to disk."""

    peer: str
    message: RaftMessage


class SendSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Send one chunk of a snapshot to `peer`.

    `index` is the snapshot's log index, `offset` is the chunk's byte offset, and `term` is the
    leader's current term.
    """

    peer: str
    term: int
    index: int
    offset: int
    is_retry: bool = False
    """True if the previous chunk is unacknowledged, and so may still be in transit."""


class StoreChunk(msgspec.Struct, frozen=True, gc=False):
    """Store a snapshot chunk received from `peer`.

    After the last chunk, the caller must install the snapshot. After any other chunk, it must
    acknowledge the chunk with a SnapshotResponse, sent after the next WAL fsync.
    """

    peer: str
    chunk: SnapshotChunk


class Apply(msgspec.Struct, frozen=True, gc=False):
    """These entries are committed: apply them in order."""

    entries: tuple[Entry, ...]


class Proposed(msgspec.Struct, frozen=True, gc=False):
    """The proposal with id `ref` was appended to the leader's log at `index`."""

    ref: int
    index: int


class Refused(msgspec.Struct, frozen=True, gc=False):
    """The proposal with id `ref` was not appended to the log.

    `code` gives the reason: `not_leader`, `overloaded` or `transferring`.
    """

    ref: int
    code: str
    leader: str | None


class ChangeProposed(msgspec.Struct, frozen=True, gc=False):
    """The configuration change with id `ref` was appended to the log at `index`.

    Raft uses the new configuration immediately, but the change is final only once it is applied.
    """

    ref: int
    index: int


class ChangeRefused(msgspec.Struct, frozen=True, gc=False):
    """The configuration change with id `ref` was not appended to the log.

    `code` gives the reason: `not_leader`, or one of the refusal codes in leadership.py.
    """

    ref: int
    code: str
    leader: str | None


class MembersChanged(msgspec.Struct, frozen=True):
    """A new log entry has changed the group's members or feature level (state machine version).

    The entry may be uncommitted, so the change can still be undone. The node must stop if it does
    not support the new feature level.
    """

    configuration: Configuration


class ReadReady(msgspec.Struct, frozen=True, gc=False):
    """The read with id `ref` may be served once this node has applied the log up to `index`."""

    ref: int
    index: int


class ReadFailed(msgspec.Struct, frozen=True, gc=False):
    """The read with id `ref` failed: this node is not the leader, or has too many pending reads."""

    ref: int
    leader: str | None


class RoleChanged(msgspec.Struct, frozen=True, gc=False):
    """This node's Raft role, term or leader has changed. `reason` is for the node's log output.

    `role` is `follower`, `pre_candidate`, `candidate`, `leader` or `learner`.
    """

    role: str
    term: int
    leader: str | None
    reason: str


Effect = (
    SaveState
    | Append
    | Send
    | SendAfterSync
    | SendSnapshot
    | StoreChunk
    | Apply
    | Proposed
    | Refused
    | ChangeProposed
    | ChangeRefused
    | MembersChanged
    | ReadReady
    | ReadFailed
    | RoleChanged
)
