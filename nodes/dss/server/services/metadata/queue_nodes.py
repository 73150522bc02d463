"""Adding, removing and replacing queue nodes. This runs on the lock nodes.

Each operation is a single change to the table that assigns partitions to queue nodes. The
partitions' leaders then move the replicas on their own (services/queues/replicas/moves.py).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import Conflict, DssError, Invalid, NotFound, RemoteError, Unavailable
from dss.base.ids import META_GROUP
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import (
    Member,
    MoveTable,
    Partition,
    ReplaceDisk,
    Replica,
    Sync,
)
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.ring.placement import rebalance
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.calls import LED, assigned_nodes
from dss.server.transport.ports import Transport

CATCH_UP_S: Final = 2.0
"""How long to wait for this node's metadata replica to catch up with the leader."""


class QueueNodeView(msgspec.Struct):
    """The state of a queue node, as seen by the lock nodes."""

    node_id: str
    """The id of the queue node."""
    incarnation: str
    """The id of the data directory with which the node is registered."""
    partitions: int
    """The number of partitions of which the node is assigned a replica."""
    up: bool
    """True if the node is connected and has the registered data directory."""
    lost_disk: bool
    """True if the node is connected, but with a data directory other than the one it registered.
    The node then needs to be replaced.
    """


class Copy(msgspec.Struct):
    """A new replica of `partition` that will be created on the node `to`."""

    partition: int
    """The number of the partition, starting at 0."""
    to: str
    """The id of the queue node that receives the replica."""


class Plan(msgspec.Struct):
    """The replica movements that a change of the queue nodes causes."""

    partitions: int
    """The number of partitions in the cluster."""
    copies: int
    """The total number of replicas of all partitions."""
    new_copies: list[Copy]
    """The replicas that have to be created. Removed replicas cost nothing, and are not listed."""


class QueueNodes:
    """The administrative operations on the set of queue nodes."""

    def __init__(self, consensus: Consensus, transport: Transport, config: NodeConfig) -> None:
        self._consensus = consensus
        self._transport = transport
        self._config = config

    async def view(self) -> list[QueueNodeView]:
        machine = await self._machine()
        assigned = [node for partition in machine.table for node in partition.nodes]
        found = []
        for member in sorted(machine.members.values(), key=lambda member: member.node_id):
            if member.role != "queue":
                continue
            peer = self._transport.peer(member.node_id)
            same = peer is not None and peer.incarnation == member.incarnation
            found.append(
                QueueNodeView(
                    member.node_id,
                    member.incarnation,
                    assigned.count(member.node_id),
                    up=same,
                    lost_disk=peer is not None and not same,
                )
            )
        return found

    async def add(self, node_id: str, *, dry_run: bool) -> Plan:
        """Give `node_id` its share of the partition replicas, unless it already has that share.

        Raises:
            Invalid: the node is not a queue node.
            Unavailable: the node is not connected.
            Conflict: the node has lost its disk (`lost_disk`).
        """
        machine = await self._machine()
        member = machine.members.get(node_id)
        if member is not None and member.role != "queue":
            raise Invalid(f"{node_id} is a {member.role} node: only queue nodes hold partitions")
        peer = self._transport.peer(node_id)
        if member is None or peer is None:
            raise Unavailable(
                f"{node_id} is not connected to the lock nodes: start it first, with the same "
                "RAFT_PEERS and QUEUE_NODES as the other nodes, plus itself in QUEUE_NODES",
                retry_after_ms=1_000,
            )
        if peer.incarnation != member.incarnation:
            if any(node_id in partition.nodes for partition in machine.table):
                raise Conflict(
                    "lost_disk", f"{node_id} has lost its disk: dss members replace {node_id}"
                )
            if not dry_run:
                await self._replace(machine, member, peer.incarnation)
                machine = await self._machine()
        return await self._move(machine, [*assigned_nodes(machine.table), node_id], dry_run=dry_run)

    async def remove(self, node_id: str, *, dry_run: bool) -> Plan:
        """Reassign all replicas of `node_id`. The node keeps serving them until they have moved.

        Raises:
            NotFound: there is no such queue node.
            Conflict: too few nodes would remain (`too_few`).
        """
        machine = await self._machine()
        self._member(machine, node_id)
        assigned = assigned_nodes(machine.table)
        if node_id not in assigned:  # Already unassigned, though the moves may not be finished.
            return Plan(len(machine.table), _copies(machine.table), [])
        left = sorted(assigned - {node_id})
        copies = max(len(partition.replicas) for partition in machine.table)
        if len(left) < copies:
            raise Conflict(
                "too_few",
                f"without {node_id} there are {len(left)} queue nodes for {copies} replicas of "
                "each partition: add another one first",
            )
        return await self._move(machine, left, dry_run=dry_run)

    async def replace(self, node_id: str) -> Plan:
        """Accept the new disk of `node_id`, so that its replicas are rebuilt from the other nodes.

        Raises:
            NotFound: there is no such queue node.
            Unavailable: the node is not connected.
            Conflict: the node still has its registered disk (`same_disk`).
        """
        machine = await self._machine()
        member = self._member(machine, node_id)
        peer = self._transport.peer(node_id)
        if peer is None:
            raise Unavailable(
                f"{node_id} is not connected to the lock nodes: start it with its new, empty data "
                "directory, then retry",
                retry_after_ms=1_000,
            )
        if peer.incarnation == member.incarnation:
            raise Conflict(
                "same_disk", f"{node_id} still has its registered disk: there is nothing to replace"
            )
        await self._replace(machine, member, peer.incarnation)
        copies = [Copy(p, node_id) for p, row in enumerate(machine.table) if node_id in row.nodes]
        return Plan(len(machine.table), _copies(machine.table), copies)

    # --- helpers ------------------------------------------------------------------------

    def _member(self, machine: MetaMachine, node_id: str) -> Member:
        member = machine.members.get(node_id)
        if member is None or member.role != "queue":
            raise NotFound(f"{node_id} is not a registered queue node")
        return member

    async def _machine(self) -> MetaMachine:
        """Return the local metadata state machine once it reflects everything committed so far."""
        version = (await self._call(Sync()))["version"]
        machine: MetaMachine = self._consensus.machine(META_GROUP)
        end = asyncio.get_running_loop().time() + CATCH_UP_S
        while machine.version < version:  # A follower applies the entry one heartbeat later.
            if asyncio.get_running_loop().time() > end:
                raise Unavailable(f"{self._config.node_id} is behind its leader: retry")
            await asyncio.sleep(0.01)
        if not machine.table:
            raise Unavailable("there is no partition table yet: start the queue nodes")
        return machine

    async def _call(self, command: msgspec.Struct) -> Any:
        status, body = await self._consensus.call(META_GROUP, command)
        if status >= 400:
            raise RemoteError(status, body)
        return body

    async def _replace(self, machine: MetaMachine, member: Member, incarnation: str) -> None:
        await self._check_bootstrapped(machine)
        await self._call(ReplaceDisk(member.node_id, member.incarnation, incarnation))

    async def _move(self, machine: MetaMachine, nodes: Sequence[str], *, dry_run: bool) -> Plan:
        """Rebalance the partitions over `nodes`. A concurrent reassignment makes this fail."""
        version = machine.table_version
        before = tuple(tuple(partition.nodes) for partition in machine.table)
        after = rebalance(before, nodes, self._config.replication_factor)
        copies = [
            Copy(partition, node)
            for partition, (old, new) in enumerate(zip(before, after, strict=True))
            for node in new
            if node not in old
        ]
        if not dry_run and after != before:
            await self._check_bootstrapped(machine)
            members = machine.members
            rows = tuple(
                Partition(tuple(Replica(node, members[node].incarnation) for node in row))
                for row in after
            )
            await self._call(MoveTable(version, rows))
        return Plan(len(after), _copies(machine.table), copies)

    async def _check_bootstrapped(self, machine: MetaMachine) -> None:
        """Before the cluster's first partition reassignment, raise an error if it would be unsafe.

        After that reassignment, nodes only join existing Raft groups and never bootstrap one. Every
        partition must therefore have a leader already.
        """
        if machine.bootstrapped:
            return
        led: set[int] = set()
        for node in sorted(assigned_nodes(machine.table)):
            with suppress(DssError):
                led.update(await LED.call(self._transport, node, b""))
        without = [str(p) for p in range(len(machine.table)) if p not in led]
        if without:
            raise Unavailable(
                f"partition {', '.join(without)} has no leader: bring the queue nodes back first",
                retry_after_ms=1_000,
            )


def _copies(table: Sequence[Partition]) -> int:
    return sum(len(partition.replicas) for partition in table)
