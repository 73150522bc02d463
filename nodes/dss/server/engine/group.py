"""The state of one Raft group on this node, and the I/O callbacks needed to run the groups."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from dss.server.core.machine import Machine, Result, WallClockMachine
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import Configuration, Entry, GroupMessage, SnapshotChunk
from dss.server.core.raft.raft import Raft
from dss.server.engine.ports import Sink
from dss.server.engine.waits import Waits
from dss.server.storage.snapshots import SnapshotReceiver


class Proposal(msgspec.Struct):
    """A batch of commands for one Raft log entry, kept until the commands have their responses."""

    rids: list[int]
    sinks: list[tuple[int, Sink]]
    """One (number of commands, response destination) pair per submitted batch, in order."""
    commands: list[Any]
    items: list[bytes]
    size: int = 0
    term: int = 0


class IncomingSnapshot(msgspec.Struct):
    """A snapshot from the leader that has arrived completely and is being prepared for install."""

    peer: str
    chunk: SnapshotChunk
    """The last chunk, which is withheld from the Raft core until the snapshot is decoded."""
    replace: Callable[[], None] | None = None
    """Swaps the decoded state into the state machine. None until the snapshot is decoded."""
    holds_slot: bool = False
    """True while the decoded state occupies the engine's `Mutex`."""
    ready: bool = False
    """True once the snapshot is decoded and its last chunk is queued for the Raft core."""


class Stall(msgspec.Struct):
    """A received snapshot whose payloads could not be fetched. Its file is kept for a retry."""

    identity: tuple[int, int, int, int]
    """The snapshot's index, term, size and checksum."""
    failures: int
    """The number of attempts since the last progress, including those for earlier snapshots."""
    retry_at_ms: int
    problem: str
    """The cause and its remedy once the catch-up counts as stuck, and "" until then."""


class EngineHooks(Protocol):
    """The clock, transport and scheduling that a node or the simulator gives its Raft groups."""

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""

    def wall_offset_ms(self) -> int | None:
        """Return Unix time minus `now_ms`, or None if this node has no trustworthy wall clock.

        Each change of the value costs a log entry per group.
        """

    def unix_ms(self) -> int:
        """Return the trustworthy Unix time if there is one, and otherwise this node's own."""

    def send(self, peer: str, message: GroupMessage) -> None:
        """Buffer a message for `peer` until the next `flush`."""

    def flush(self) -> None:
        """Send all buffered Raft messages to the peer nodes now."""

    def payloads_stalled_ms(self, peer: str) -> float:
        """Return the time since delayed payloads last moved to or from `peer`, or infinity."""

    def wake(self) -> None:
        """Schedule a group commit (`Engine.begin`, `sync` and `finish`) to process pending work."""

    def soon(self, step: Callable[[], None]) -> None:
        """Run `step` on the next event loop iteration, even if a thread is syncing the WAL."""

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None:
        """Handle a proposal that the Raft core refused to append. Retrying the proposal is safe."""

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None: ...

    def voted(self, group: int, term: int, candidate: str) -> None:
        """Handle the notification that this node has voted, for itself or for another node."""

    def applied(self, group: int) -> None:
        """Handle the notification that `group` has just applied entries to its state machine."""

    def offload(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Run the blocking `work` in a thread, then call `done` on the event loop."""


class _NullSink:
    """Discards the responses to commands that no client sent, such as lease expiries."""

    def respond(self, request_id: int, status: int, body: Any) -> None: ...

    def flush(self) -> None: ...


NULL_SINK = _NullSink()


def incarnations(configuration: Configuration) -> dict[str, str]:
    return {
        member.node_id: member.incarnation
        for member in configuration.voters + configuration.learners
    }


ChangeDone = Callable[[str], None]
"""A callback for the outcome of a configuration change.

Its argument is "" on success, `indeterminate` if the outcome is unknown, or else the Raft core's
refusal code.
"""


class Group:
    """One Raft group on this node: its Raft core, state machine and outstanding requests.

    Each request moves through these attributes:

    * A proposal starts in `pending`. It moves to `proposals_by_ref` when it is passed to the Raft
      core, and to `proposals` (keyed by log index) when the core has appended it.
    * A configuration change moves from `changes_by_ref` to `changes` when it is appended.
    * A read moves from `reads` to `read_waiters` when a quorum has confirmed this node's
      leadership. It waits there until the state machine has caught up.
    """

    __slots__ = (
        "applied_bytes",
        "applied_index",
        "applied_log_ms",
        "bootstrapped_ms",
        "changes",
        "changes_by_ref",
        "clock_term",
        "configuration",
        "due_in_flight",
        "encoding_snapshot",
        "entries_since_snapshot",
        "first_leader_commit",
        "gid",
        "has_old_data",
        "inbox",
        "incoming",
        "install",
        "leaderless_since_ms",
        "level",
        "machine",
        "members",
        "pending",
        "proposals",
        "proposals_by_ref",
        "raft",
        "read_waiters",
        "reads",
        "receiver",
        "snapshot_busy",
        "snapshot_index",
        "stall",
        "synced_upto",
        "to_apply",
        "waits",
        "wall_clock",
    )

    def __init__(
        self, gid: int, raft: Raft, machine: Machine, configuration: Configuration
    ) -> None:
        self.gid = gid
        self.raft = raft
        self.machine = machine
        self.wall_clock = machine if isinstance(machine, WallClockMachine) else None
        """The state machine, if it needs the Unix time."""
        self.configuration = configuration  # As of `applied_index`.
        self.members = incarnations(raft.membership.configuration)
        self.clock_term = 0
        """The last term in which this node, as the leader, has proposed its own clock's time."""
        self.level = raft.membership.configuration.feature_level
        """The feature level as of the last log entry, which may be ahead of the state machine's.

        A leader can safely accept commands that need this feature level. They follow the log entry
        that raised the feature level, so they commit only if that entry commits.
        """
        self.changes_by_ref: dict[int, ChangeDone] = {}
        self.changes: dict[int, tuple[int, ChangeDone]] = {}
        self.inbox: list[fx.Event] = []
        """The events for the Raft core's next step. `Engine.push` also schedules that step."""
        self.pending: list[Proposal] = []
        self.proposals_by_ref: dict[int, Proposal] = {}
        self.proposals: dict[int, Proposal] = {}
        self.waits = Waits()
        self.reads: dict[int, Callable[[str | None, bool], None]] = {}
        self.read_waiters: list[tuple[int, Callable[[str | None, bool], None]]] = []
        self.to_apply: list[Entry] = []
        self.synced_upto: fx.Synced | None = None  # Reported once the running sync has ended.
        self.applied_index = 0
        self.applied_log_ms = 0
        self.bootstrapped_ms: int | None = None  # None unless this process bootstrapped the group.
        self.first_leader_commit: int | None = None
        self.leaderless_since_ms: int | None = None  # None while a leader is known.
        self.due_in_flight = False
        self.entries_since_snapshot = 0
        self.applied_bytes = 0
        self.snapshot_busy = False
        self.encoding_snapshot = False  # Applying is paused while this is True.
        self.snapshot_index = 0
        self.has_old_data = False
        """True if a restart would load a snapshot, or replay a command, of a level that is too low
        to serve. The group takes a snapshot as soon as its level has risen.
        """
        self.receiver: SnapshotReceiver | None = None
        self.install: SnapshotChunk | None = None
        self.incoming: IncomingSnapshot | None = None  # A received snapshot being prepared.
        self.stall: Stall | None = None


def refuse(
    group: Group,
    rids: Sequence[int],
    commands: Sequence[Any],
    refusals: Sequence[Result | None],
    sink: Sink,
) -> tuple[Sequence[int], bytes, Sequence[Any]]:
    """Send the error response for each command whose entry in `refusals` is not None.

    Return the request ids, encoded items and commands that remain.
    """
    kept: list[int] = []
    for position, refusal in enumerate(refusals):
        if refusal is None:
            kept.append(position)
        else:
            sink.respond(rids[position], *refusal)
    sink.flush()
    rids = [rids[position] for position in kept]
    commands = [commands[position] for position in kept]
    return (
        rids,
        b"".join(map(group.machine.codec.encode_item, rids, commands, strict=False)),
        commands,
    )
