"""The interfaces through which a node's services, such as locks and queues, use Raft.

Services never access the Raft groups or the WAL directly. They submit commands, request
linearizable reads, and subscribe to role changes. `consensus/host.py` implements the interfaces.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from dss.server.core.machine import Machine, Result
from dss.server.core.metadata.commands import Origin
from dss.server.core.payloads import Payloads
from dss.server.core.raft.messages import Configuration, Member

Admission = Callable[[int, Any], Result | None]
"""An admission check: given a group id and a command, it returns an error result or None.

None lets the command be proposed.
"""


class Sink(Protocol):
    """A destination for responses, such as a client stream, HTTP handlers or a peer link."""

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Send or buffer the response to a request. Called once per request.

        This method must not block or raise.
        """

    def flush(self) -> None:
        """Send buffered responses. Called after each batch of `respond` calls."""


class Seeds(Protocol):
    """Creates this node's Raft groups from its local copy of a backup, to restore a cluster."""

    backup: str
    """The name of the backup, or "" once the copy has been discarded."""

    async def bootstrap(
        self, machines: Mapping[int, Machine], configuration: Configuration, origin: Origin
    ) -> bool:
        """Create the Raft groups in `machines`, each initialized with its state from the backup.

        Return False, and create nothing, if one of the groups already exists or the node is
        stopping.
        """

    async def discard(self) -> None:
        """Delete this node's copy of the backup. Call this once the restored groups are on disk."""


class Consensus(Protocol):
    """Access to this node's Raft groups. A follower forwards proposals to the leader.

    Failed proposals are reported as responses, not as exceptions: 503 `no_quorum` (nothing
    happened), 504 `indeterminate` (the outcome is unknown), or 429/503 `overloaded`.
    """

    def submit(
        self,
        group: int,
        request_ids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
    ) -> None:
        """Propose validated commands, and deliver one response per request id to `sink`.

        Args:
            items: the encoded commands: one msgpack `[request_id, op, args]` each, concatenated
                without an enclosing array header.
            commands: the same commands in decoded form, in the same order.
        """

    def call(
        self,
        group: int,
        command: msgspec.Struct,
        on_result: Callable[[tuple[int, Any]], None] | None = None,
    ) -> Awaitable[tuple[int, Any]]:
        """Propose one command and return its (status, body), which may describe an error.

        Args:
            on_result: also gets the result, without waiting for the next event loop iteration. If
                the command is refused, that can happen before this method returns.
        """
        ...

    def read(self, group: int) -> Awaitable[None]:
        """Wait until the local state machine of `group` can serve a linearizable read.

        Raises:
            NoQuorum: this node is not the leader, or could not confirm its leadership. The error's
                `leader` field names the leader if one is known.
        """
        ...

    def read_payloads(self, group: int, sequences: Sequence[int]) -> Awaitable[Payloads]:
        """Return the payloads of a queue partition's messages, from memory, a file or a peer.

        The result omits a payload if its message was deleted, or if no replica has an intact copy.
        """
        ...

    def leader_of(self, group: int) -> str | None:
        """Return the leader's node id, or None if the leader or the group is unknown here."""
        ...

    def is_leader(self, group: int) -> bool: ...

    def awaits_level(self, group: int) -> bool:
        """Return True if `group` was just bootstrapped, and its feature level is about to rise."""
        ...

    def machine(self, group: int) -> Any:
        """Return the local state machine of `group`. Raise KeyError if there is no such group."""
        ...

    def unix_ms(self) -> int:
        """Return the Unix time on which most queue nodes agree, or else this node's own."""
        ...

    def log_ms(self, group: int) -> int:
        """Return the Raft group's log time, the clock with which leaders timestamp log entries.

        A leader returns the current time on that clock. Any other node returns the timestamp of the
        last entry that it has applied.
        """
        ...

    def create_group(self, group: int, configuration: Any, machine: Any) -> None:
        """Create `group` on this node with its initial configuration, unless it exists."""

    def durable(self) -> Awaitable[None]:
        """Wait until all earlier writes on this node, including new groups, are on disk."""
        ...

    def members(self, group: int) -> Configuration:
        """Return the latest membership of the Raft group in this node's log.

        It lists no members if this node has left the group, or has just joined and has not yet
        received the log. Raise KeyError if there is no such group.
        """
        ...

    def non_member_at(self, group: int, node_id: str) -> int:
        """Return a committed log index as of which `node_id` is known not to be in the Raft group.

        Return 0 if this node's log does not prove that `node_id` is outside the group.
        """
        ...

    def change_member(
        self, group: int, member: Member, *, remove: bool, feature_level: int
    ) -> Awaitable[str]:
        """Add or remove a member of a group that this node leads.

        When adding, `feature_level` is the highest feature level (state machine version) that
        `member` supports. Return "" once the change is committed, `indeterminate` if the outcome is
        unknown, or an error code such as `not_leader` if the change is refused.
        """
        ...

    def log_end(self, group: int) -> tuple[int, int]:
        """Return the (index, term) of the last entry in this node's log of `group`."""
        ...

    def between_cycles(self, action: Callable[[], None]) -> None:
        """Call `action` as soon as no WAL write is in progress, which may be immediately."""

    def leave_group(self, group: int, machine: Any, log_end: tuple[int, int], left_at: int) -> bool:
        """Discard this node's data for a Raft group that it has been removed from.

        Call this from a `between_cycles` callback, so that no WAL write is in progress.

        Args:
            machine: an empty state machine that replaces the current one.
            log_end: the (index, term) of this node's last log entry when its removal was confirmed.
            left_at: a committed log index at which this node was not a member.

        Returns:
            False, without discarding anything, if the group is busy (for example with a snapshot)
            or its log no longer ends at `log_end`.
        """
        ...

    async def load_group(self, group: int, machine: Any) -> None:
        """Start one of the `recovered_groups`. A thread loads its snapshot into `machine`."""
        ...

    def recovered_groups(self) -> dict[int, Any]:
        """Return the Raft groups found in the WAL at startup and not yet opened, by group id.

        Each value is a `GroupState`, which holds the group's log, term and vote.
        """
        ...

    def on_role(self, listener: Callable[[int, str, int, str | None], None]) -> None:
        """Call `listener(group, role, term, leader)` when a Raft role, term or leader changes."""

    def on_applied(self, group: int, listener: Callable[[], None]) -> None:
        """Call `listener()` each time this node has applied entries of `group`."""

    def set_admission(self, admission: Admission) -> None:
        """Set the check that may refuse a command before this node, as leader, proposes it.

        It also applies to commands that other nodes have forwarded.
        """

    def log_bytes(self) -> int:
        """Return the memory that the logs of all groups occupy."""
        ...

    def copied_bytes(self, group: int) -> int:
        """Return the size of this node's snapshot and payload files of `group`, or 0 without any.

        A snapshot that is still arriving counts, so the size shows how far a catch-up has come.
        """
        ...

    def group_status(self) -> list[dict[str, Any]]:
        """Return the `groups` list of `GET /v1/raft/status`."""
        ...

    def local_waits(self, group: int) -> list[tuple[int, int]]:
        """Return the blocked requests, such as lock waits, of this node's own clients.

        Each is identified by the index of its log entry and its position in that entry.
        """
        ...

    def transfer(self, group: int, target: str | None) -> None:
        """Transfer leadership to `target`, or to the most up-to-date voter if it is None."""
