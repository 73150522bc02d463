"""Holds batches of Raft commands for up to one election timeout while no leader is reachable."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from dss.base import limits
from dss.server.engine.ports import Sink

if TYPE_CHECKING:
    from dss.server.consensus.host import Host


class Batch(msgspec.Struct):
    """A batch of Raft commands on its way to a group's leader. `sink` receives the responses."""

    group: int
    rids: list[int]
    items: bytes
    commands: Sequence[Any]
    sink: Sink
    hops: int
    deadline_ms: int = 0

    def respond(self, status: int, body: Any) -> None:
        """Send the same response to every request in the batch."""
        for rid in self.rids:
            self.sink.respond(rid, status, body)
        self.sink.flush()


class Backlog:
    """The command batches that wait for their Raft group's leader, bounded in items and bytes.

    Args:
        hold_ms: how long a batch may wait before it fails with 503 `no_quorum`.
    """

    def __init__(self, host: Host, hold_ms: int) -> None:
        self._host = host
        self._hold_ms = hold_ms
        self._batches: dict[int, list[Batch]] = {}
        self.items = 0
        self.bytes = 0
        self.enabled = True
        """False if no leader is expected soon. New batches then fail with 503 immediately."""

    def groups(self) -> list[int]:
        return list(self._batches)

    def hold(self, batch: Batch) -> None:
        if (
            not self.enabled
            or self.items + len(batch.rids) > limits.STREAM_IN_FLIGHT_MAX * 4
            or self.bytes + len(batch.items) > limits.UNCOMMITTED_BYTES_MAX
        ):
            batch.respond(503, self._host.no_quorum(batch.group).body())
            return
        if not batch.deadline_ms:
            batch.deadline_ms = self._host.now_ms() + self._hold_ms
        self._batches.setdefault(batch.group, []).append(batch)
        self._count(batch, 1)
        delay_s = max(0, batch.deadline_ms - self._host.now_ms()) / 1000
        self._host.loop.call_later(delay_s, self.expire, batch.group)

    def take(self, group: int) -> list[Batch]:
        """Remove and return the command batches that are waiting for the leader of `group`."""
        batches = self._batches.pop(group, [])
        for batch in batches:
            self._count(batch, -1)
        return batches

    def expire(self, group: int) -> None:
        """Respond with 503 `no_quorum` to `group`'s commands that waited too long for a leader."""
        now_ms = self._host.now_ms()
        batches = self._batches.pop(group, [])
        keep = [batch for batch in batches if batch.deadline_ms > now_ms]
        if keep:
            self._batches[group] = keep
            # Set a new timer, because the loop may have fired a remaining batch's own timer
            # slightly early.
            soonest_ms = min(batch.deadline_ms for batch in keep)
            delay_s = max(1, soonest_ms - now_ms) / 1000
            self._host.loop.call_later(delay_s, self.expire, group)
        for batch in batches:
            if batch.deadline_ms <= now_ms:
                self._count(batch, -1)
                batch.respond(503, self._host.no_quorum(group).body())

    def _count(self, batch: Batch, sign: int) -> None:
        self.items += sign * len(batch.rids)
        self.bytes += sign * len(batch.items)
