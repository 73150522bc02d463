"""Tracks requests that are blocked inside a state machine, such as acquires of a held lock.

Such a request is called a wait. It is identified by the index of its log entry and the position of
its command within that entry. Every member applies the whole log, so each node sees when a wait
ends and responds to its own client, even after a leader change. If a node has forwarded the request
to the leader, the leader sends that node the index and position.
"""

from typing import Final

from dss.server.core.machine import Wake
from dss.server.engine.ports import Sink

CommandId = tuple[int, int]
"""Identifies a command by its log entry's index and its position within that entry."""

UNMATCHED_WAKES_MAX: Final = 1_024
"""How many final results of blocked commands are kept when no local request awaits them.

A forwarded request is matched to its result by its log position, which the leader reports in a
message. This node may compute the result from its own log before that message arrives, so it keeps
unmatched results. The limit exceeds the number of results that a node computes while the message is
in flight.
"""


class Relay:
    """Sends responses back to a node that has forwarded its clients' requests to this node.

    It also notifies the forwarding node when a request blocks, for example on a held lock.
    """

    __slots__ = ()

    def report_blocked(self, request_id: int, command_id: CommandId) -> None:
        """Notify the forwarding node that its request is blocked, for example on a held lock.

        `command_id` is the position of the request's command in the Raft log.
        """
        raise NotImplementedError


class Waits:
    """Tracks one state machine's blocked requests, such as lock waits, and where to respond."""

    __slots__ = ("_open", "_unmatched")

    def __init__(self) -> None:
        self._open: dict[CommandId, tuple[Sink, int]] = {}
        self._unmatched: dict[CommandId, Wake] = {}

    def __len__(self) -> int:
        return len(self._open)

    def add(self, command_id: CommandId, sink: Sink, request_id: int) -> None:
        """Register a request whose command has blocked, such as an acquire of a held lock."""
        self._open[command_id] = (sink, request_id)
        if isinstance(sink, Relay):
            sink.report_blocked(request_id, command_id)

    def adopt(self, command_id: CommandId, sink: Sink, request_id: int) -> None:
        """Track a request that this node forwarded and that the leader reports as blocked.

        An example is an acquire of a held lock. If this node has already applied the log entry that
        unblocks the request, respond immediately.
        """
        self.add(command_id, sink, request_id)
        wake = self._unmatched.pop(command_id, None)
        if wake is not None:
            self.resolve(wake)
            sink.respond(request_id, wake.status, wake.body)

    def resolve(self, wake: Wake) -> tuple[Sink, int] | None:
        """Stop tracking the blocked request, such as a lock wait, whose result is in `wake`.

        Return the request's (response destination, request id), or None if it is not tracked here.
        """
        command_id = (wake.index, wake.position)
        waiting = self._open.pop(command_id, None)
        if waiting is None:
            unmatched = self._unmatched
            unmatched[command_id] = wake
            if len(unmatched) > UNMATCHED_WAKES_MAX:
                del unmatched[next(iter(unmatched))]
        return waiting

    def remove(self, command_id: CommandId) -> bool:
        """Stop tracking a blocked request, such as a lock wait. Return False if it is unknown."""
        return self._open.pop(command_id, None) is not None

    def local(self) -> list[CommandId]:
        """Return the blocked requests, such as lock waits, of this node's own clients.

        Requests that other nodes forwarded to this node are left out.
        """
        return [
            command_id
            for command_id, (sink, _) in self._open.items()
            if not isinstance(sink, Relay)
        ]

    def take_all(self) -> list[tuple[Sink, int]]:
        """Remove all blocked requests, such as lock waits.

        Return (response destination, request id) for each.
        """
        waiting = list(self._open.values())
        self._open.clear()
        return waiting
