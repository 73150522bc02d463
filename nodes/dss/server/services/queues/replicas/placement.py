"""Where the partitions are: their replicas, their leaders and the moves in progress."""

import asyncio
from itertools import zip_longest
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from dss.base.errors import DssError
from dss.base.ids import partition_group
from dss.server.core.raft.progress import SNAPSHOT
from dss.server.core.ring.placement import partition_point
from dss.server.core.ring.ring import fraction
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.moves import Moves
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method


class ReplicaMove(msgspec.Struct):
    """A replica that is being moved, added or removed."""

    source: str | None
    """The node that gives up its replica, or null if a replica is added or rebuilt."""
    target: str | None
    """The node that gets a replica, or null once only the removal of `source` remains."""
    state: str
    """`waiting` for its turn or for the target, `copying` data to the target, or `removing` the
    source.
    """
    progress: float | None
    """About what fraction of the partition's data the target has, from 0 to 1. Null if the target
    does not respond.
    """


class PartitionView(msgspec.Struct):
    """One partition of the queues."""

    partition: int
    """The partition's number."""
    group: int
    """The id of the partition's Raft group."""
    replicas: list[str]
    """The nodes to which the partition is assigned."""
    preferred_leader: str
    """The node that leads the partition when all is well."""
    leader: str | None
    """The current leader, or null if none is known."""
    voters: list[str] | UnsetType = UNSET
    """The nodes that have a complete replica. Absent unless the leader has reported it."""
    missing: list[str] | UnsetType = UNSET
    """The assigned nodes that are unreachable or have no complete replica yet. Absent unless the
    leader has reported it.
    """
    bytes: int | UnsetType = UNSET
    """The size of the partition's message bodies. Absent unless the leader has reported it."""
    position: float | UnsetType = UNSET
    """The partition's position on the hash ring, from 0 to 1. Only with `detail`."""
    moves: list[ReplicaMove] | UnsetType = UNSET
    """The moves in progress. Only with `detail`, and absent unless the leader has reported it."""


PLACEMENT: Final = Method[None, list[PartitionView]]("queue.placement")
COPIED: Final = Method[int, int]("queue.copied", 1_000)
"""The timeout is shorter than PLACEMENT's, so a slow target cannot hide its leader's report."""


class Placement:
    """Describes the partitions as this node sees them, or as their leaders do."""

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        moves: Moves,
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._moves = moves

    def start(self) -> None:
        PLACEMENT.serve(self._transport, lambda peer, _: self._led())
        COPIED.serve(self._transport, lambda _, group: self._consensus.copied_bytes(group))

    def local(self) -> list[PartitionView]:
        """Return all partitions, with the leader's fields for those that this node leads."""
        rows = []
        for partition, assigned in enumerate(self._view.table):
            nodes, leader = assigned.nodes, self._partitions.leader(partition)
            row = PartitionView(partition, partition_group(partition), nodes, nodes[0], leader)
            if partition in self._partitions.led:
                row.voters = [one.node_id for one in self._partitions.members(partition).voters]
                row.missing = self._moves.missing(partition)
                row.bytes = self._partitions.machines[partition].bytes_held
            rows.append(row)
        return rows

    async def detailed(self) -> list[PartitionView]:
        """Return all partitions as their leaders report them, with positions and moves."""
        responses, _ = await PLACEMENT.call_each(self._transport, self._partitions.leaders(), None)
        parts = [*responses.values(), await self._led()]
        reported = {row.partition: row for part in parts for row in part}
        rows = [reported.get(row.partition, row) for row in self.local()]
        for row in rows:
            row.position = fraction(partition_point(row.partition))
        return rows

    async def _led(self) -> list[PartitionView]:
        rows = [row for row in self.local() if row.voters is not UNSET]
        for row in rows:
            row.moves = self._moves_of(row.partition)
        await asyncio.gather(
            *(
                self._measure(partition_group(row.partition), move)
                for row in rows
                for move in row.moves or ()
                if move.state == "copying"
            )
        )
        return rows

    def _moves_of(self, partition: int) -> list[ReplicaMove]:
        """Derive the moves of a partition that this node leads from its Raft configuration."""
        desired, current = self._moves.desired(partition), self._partitions.members(partition)
        assigned = [member.node_id for member in desired]
        sources = [member.node_id for member in current.voters if member.node_id not in assigned]
        targets = [member for member in desired if member not in current.voters]
        moves = []
        for source, target in zip_longest(sources, targets):
            if target is None:
                moves.append(ReplicaMove(source, None, "removing", 1.0))
            elif target in current.learners:
                moves.append(ReplicaMove(source, target.node_id, "copying", None))
            else:
                moves.append(ReplicaMove(source, target.node_id, "waiting", 0.0))
        return moves

    async def _measure(self, group: int, move: ReplicaMove) -> None:
        """Set the progress of a move whose target is a learner of a group that this node leads."""
        assert move.target is not None
        status = next(
            (one for one in self._consensus.group_status() if one["group_id"] == group), {}
        )
        peer = status.get("peers", {}).get(move.target)
        if peer is None:
            return
        done, total = peer["match"], status["last_index"]
        if peer["state"] == SNAPSHOT:
            # The target fetches payloads from any replica, so only it knows how many it has.
            try:
                done = await COPIED.call(self._transport, move.target, group)
            except DssError:
                return
            total = self._consensus.copied_bytes(group)
        move.progress = round(min(1.0, done / max(1, total)), 3)
