"""Bootstraps the lock nodes' Raft groups, exactly once, and lets other nodes join them later.

The lock node with the smallest id is the bootstrap coordinator. It creates the groups once *every*
configured lock node has reported an empty data directory. The coordinator then writes a bootstrap
record, which lists each initial member's node id and incarnation (the random id of its data
directory). The record is durable on the coordinator before any other node sees it. Another node
adopts the record only if its own data directory is empty and the record names its incarnation. As a
result, two competing bootstraps cannot both succeed, and a node that lost its disk never votes
under its old identity.

A node that lost its disk, or a new node, waits until a leader invites it to join (members.py). It
then creates groups with an empty configuration, and gets the members and the state from the leader.

Restoring from a backup (seeding.py) has a stricter condition: every configured lock and queue node
must have no Raft groups yet, and must have the same backup. Otherwise, if all lock nodes lost their
disks, they could restore an old backup while the queue nodes still hold newer data.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Invalid
from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.base.tasks import TaskSet, essential
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.host import Host
from dss.server.consensus.seeding import Seeding
from dss.server.core.machine import Machine
from dss.server.core.metadata.commands import Origin
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.raft.messages import Configuration, Member
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.raft")

GROUPS: Final = (META_GROUP, LOCK_GROUP)
POLL: Final = Backoff(0.1, 2.0)
CALL_TIMEOUT_MS: Final = 1_000
QUEUE_NODES_WAIT_S: Final = 5.0
"""How long lock nodes without a partition table wait for a queue node, which would reveal that they
are not a new cluster. They cannot wait for good, because locks need no queue node.
"""
_QUEUE_NODE: Final = "a queue node to confirm that this is a new cluster"
_WITHOUT_QUORUM: Final = "(or dss recover, if most lock nodes are lost)"


class BootstrapStatus(msgspec.Struct, frozen=True, array_like=True):
    """A node's response to the lock node that coordinates the cluster's bootstrap.

    `incarnation` is the id of the node's data directory. `empty` is True if the node has no Raft
    groups yet.
    """

    incarnation: str
    empty: bool
    backup: str = ""
    """The name of the backup that the node is prepared to restore, or "" if there is none."""
    partitions: int = 0
    """The number of partitions in a queue node's backup."""


STATUS: Final = Method[bytes, BootstrapStatus]("found.status", CALL_TIMEOUT_MS)
ADOPT: Final = Method[Configuration, BootstrapStatus]("found.adopt", CALL_TIMEOUT_MS)
RESTORE: Final = Method[tuple[Configuration, Origin], BootstrapStatus](
    "found.restore", CALL_TIMEOUT_MS
)
"""The peer call that tells a lock node to create its Raft groups from a backup.

It carries the initial members, the backup's name and the starting value for fencing tokens.
"""
JOIN: Final = Method[str, BootstrapStatus]("found.join", CALL_TIMEOUT_MS)

_StatusResponse = BootstrapStatus | Coroutine[Any, Any, BootstrapStatus]


def serve_bootstrap_status(host: Host, links: Links, seeding: Seeding | None) -> None:
    """Register the handler with which a queue node reports its bootstrap status.

    The status says whether the node has no Raft groups yet, and which backup it is ready to
    restore. The lock node that coordinates a restore needs this from every queue node.
    """

    def status(peer: Peer, _: bytes) -> BootstrapStatus:
        empty = not host.engine.groups and not host.recovered_groups()
        if seeding is None:
            return BootstrapStatus(host.incarnation, empty)
        return BootstrapStatus(host.incarnation, empty, seeding.backup, seeding.partitions)

    STATUS.serve(links, status)


def _occupied_reason(queue_nodes: dict[str, BootstrapStatus]) -> str:
    """Return what new lock nodes wait for if a queue node already has partitions, or ""."""
    occupied = ", ".join(node for node, status in queue_nodes.items() if not status.empty)
    return occupied and (
        f"the lock nodes' own data: there are queues of an existing cluster on {occupied}. Put the "
        "lock nodes' data directories back. If they are lost, stop all nodes, and run dss recover"
    )


class Bootstrap:
    """Opens a lock node's Raft groups. Creates missing ones by bootstrapping or joining a cluster.

    Args:
        machines: a state machine factory for each group id.
        seeding: the backup that `dss restore` left in the data directory, if any.
    """

    def __init__(
        self,
        config: NodeConfig,
        host: Host,
        links: Links,
        machines: dict[int, Callable[[], Machine]],
        seeding: Seeding | None = None,
    ) -> None:
        self._seeding = seeding
        self._creating = asyncio.Lock()
        self._config = config
        self._host = host
        self._links = links
        self._machines = machines
        self._voters = sorted(peer.id for peer in config.raft_peers)
        self._coordinator = self._voters[0]
        self._tasks = TaskSet()
        self._queue_nodes: dict[str, BootstrapStatus] = {}
        """The latest status of each queue node. What it shows still holds after a disconnect."""
        self._wait_until_s = time.monotonic() + QUEUE_NODES_WAIT_S
        self._lost: dict[str, str] = {}
        self.bootstrapped = asyncio.Event()
        self.waiting_for = "the other lock nodes to respond"
        STATUS.serve(links, lambda peer, _: self._status())
        RESTORE.serve(links, lambda peer, offer: self._on_offer(peer, *offer), self._tasks)
        ADOPT.serve(links, self._on_offer, self._tasks)
        JOIN.serve(links, self._on_join, self._tasks)

    async def start(self) -> None:
        opened = [gid for gid in GROUPS if self._host.open_group(gid, self._machines[gid]())]
        if opened:
            if len(opened) < len(GROUPS):
                # A crash interrupted the single write that creates both groups. This node has
                # therefore never acknowledged anything in either group, and can safely complete the
                # write now.
                log.warning("completing an interrupted bootstrap")
            await self._create(self._host.engine.groups[opened[0]].configuration)
        if self._config.node_id == self._coordinator:
            self._tasks.spawn(self._coordinate())

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        """Return why this node is not ready, or None if it is a caught-up member of its groups."""
        if self.bootstrapped.is_set():
            return self.doubt() or self._non_member_reason() or self._lagging_reason()
        if self._config.node_id == self._coordinator:
            return f"not bootstrapped: waiting for {self.waiting_for}"
        return (
            f"not a member yet: waiting for {self._coordinator} to bootstrap the cluster. If this "
            "node's data directory was lost, it must be re-admitted: dss members replace "
            f"{self._config.node_id} {_WITHOUT_QUORUM}"
        )

    def doubt(self) -> str:
        """Return why this node's groups may be new ones that stand in for lost data, or ""."""
        if not (self._config.queue_nodes and self.bootstrapped.is_set()):
            return ""
        if self._host.machine(META_GROUP).table:
            return ""
        if occupied := _occupied_reason(self._queue_nodes):
            return f"waiting for {occupied}"
        is_alone = not any(self._links.peer(node.id) for node in self._config.queue_nodes)
        is_early = time.monotonic() < self._wait_until_s
        return f"waiting for {_QUEUE_NODE}" if is_alone and is_early else ""

    async def partitions_of(self, backup: str) -> int | None:
        """Return the number of partitions to create, or None if the table must wait.

        Only the queue nodes still have their copies of a backup when the table is created.
        """
        statuses = await self._queue_node_statuses()
        is_incomplete = backup and len(statuses) < len(self._config.queue_nodes)
        if is_incomplete or _occupied_reason(self._queue_nodes):
            return None
        counts = [each.partitions for each in statuses.values() if each.backup == backup]
        return max(counts, default=0) or self._config.partitions

    def _lagging_reason(self) -> str | None:
        lagging = [gid for gid in GROUPS if not self._host.caught_up(gid)]
        return f"catching up in group {lagging[0]}" if lagging else None

    def _non_member_reason(self) -> str | None:
        """Return None if this node is a member of all its Raft groups, or else why it is not."""
        for gid in GROUPS:
            raft = self._host.engine.groups[gid].raft
            membership = raft.membership
            if not membership.members:
                return f"joined group {gid}, waiting for its log"
            if not membership.is_member or raft.removed_at:
                me = self._config.node_id
                return f"no longer a member of group {gid}: stop this node, or dss members add {me}"
        return None

    @property
    def _backup(self) -> str:
        return self._seeding.backup if self._seeding else ""

    def _status(self) -> BootstrapStatus:
        return BootstrapStatus(self._host.incarnation, not self.bootstrapped.is_set(), self._backup)

    def _on_offer(
        self, peer: Peer, configuration: Configuration, origin: Origin | None = None
    ) -> _StatusResponse:
        same_backup = self._backup == (origin.backup if origin else "")
        me = Member(self._config.node_id, self._host.incarnation)
        if peer.node_id == self._coordinator and same_backup and not self.bootstrapped.is_set():
            if me in configuration.voters:
                return self._adopt(configuration, origin)
            log.error(
                "%s bootstrapped the cluster with another incarnation of this node: its data "
                "directory was lost, so it must be re-admitted with dss members replace",
                peer.node_id,
            )
        return self._status()

    def _on_join(self, peer: Peer, incarnation: str) -> _StatusResponse:
        """Create empty Raft groups at the request of a leader that is about to add this node.

        The request is ignored unless it names the id of this node's current data directory.
        """
        if (self._config.role_of(peer.node_id) or peer.role) != "lock":
            raise Invalid(f"{peer.node_id} is not a lock node")
        if incarnation != self._host.incarnation or self.bootstrapped.is_set():
            return self._status()
        log.info("joining the cluster at the request of %s", peer.node_id)
        return self._adopt(Configuration(()), None)

    async def _adopt(self, configuration: Configuration, origin: Origin | None) -> BootstrapStatus:
        await self._create(configuration, origin)
        if configuration.voters:
            log.info("adopted the bootstrap record of %s", self._coordinator)
        return self._status()

    async def _create(self, configuration: Configuration, origin: Origin | None = None) -> None:
        async with self._creating:  # The coordinator retries while a large backup is being loaded.
            if self.bootstrapped.is_set():
                return
            machines: dict[int, Machine] = {gid: self._machines[gid]() for gid in GROUPS}
            if origin is None:
                for gid, machine in machines.items():
                    self._host.create_group(gid, configuration, machine)
            else:
                assert self._seeding is not None
                if not await self._seeding.bootstrap(machines, configuration, origin):
                    return
                log.info("restored backup %s: tokens begin above %d", origin.backup, origin.floor)
            # No peer may count this node as a member before the record is durable here.
            await self._host.durable()
            self.bootstrapped.set()
            if self._seeding is not None:
                await self._seeding.discard()

    @essential
    async def _coordinate(self) -> None:
        """Bootstrap the cluster if necessary, then send the initial member list to all members."""
        retries = 0
        while True:
            statuses = await self._statuses(self._host.others(LOCK_GROUP, self._voters))
            if not self.bootstrapped.is_set():
                await self._try_bootstrap(statuses)
            if self.bootstrapped.is_set() and await self._distribute_record(statuses):
                return
            await asyncio.sleep(POLL.delay_s(retries))
            if self.bootstrapped.is_set():
                retries += 1

    async def _statuses(self, others: list[str]) -> dict[str, BootstrapStatus]:
        futures = [STATUS.send(self._links, node_id, b"") for node_id in others]
        responses = await asyncio.gather(*futures, return_exceptions=True)
        statuses: dict[str, BootstrapStatus] = {}
        for node_id, response in zip(others, responses, strict=True):
            if isinstance(response, bytes):
                # Treat a malformed response as no response, so that it cannot end the coordinator's
                # task.
                with contextlib.suppress(msgspec.MsgspecError):
                    statuses[node_id] = STATUS.response.decode(response)
            elif not isinstance(response, DssError):
                raise response
        return statuses

    async def _queue_node_statuses(self) -> dict[str, BootstrapStatus]:
        statuses = await self._statuses([node.id for node in self._config.queue_nodes])
        self._queue_nodes |= statuses
        return statuses

    async def _try_bootstrap(self, statuses: dict[str, BootstrapStatus]) -> None:
        me = self._config.node_id
        missing = [node for node in self._voters if node != me and node not in statuses]
        if missing:
            self.waiting_for = ", ".join(missing)
            return
        members = [node for node, status in statuses.items() if not status.empty]
        if members:
            self.waiting_for = (
                f"re-admission: {', '.join(members)} already belong to a cluster, so this "
                f"node's data directory was lost: dss members replace {me} {_WITHOUT_QUORUM}"
            )
            return
        if len(self._voters) % 2 == 0:
            self.waiting_for = (
                f"RAFT_PEERS to list an odd number of lock nodes: {len(self._voters)} nodes "
                f"tolerate no more failures than {len(self._voters) - 1}"
            )
            return
        if blocker := await self._restore_blocker(statuses):
            self.waiting_for = blocker
            return
        origin = self._seeding.new_origin() if self._seeding else None
        if self._seeding and origin is None:
            self.waiting_for = (
                "a correct clock: fencing tokens start at the current time, and the clock of "
                f"{me} is behind backup {self._backup} or its tokens, or far in the future"
            )
            return
        if self._host.split_vote is not None:
            await asyncio.sleep(self._host.split_vote.bootstrap_delay_s())
        incarnations = {node: status.incarnation for node, status in statuses.items()}
        incarnations[me] = self._host.incarnation
        await self._create(
            Configuration(tuple(Member(node, incarnations[node]) for node in self._voters)), origin
        )
        if self.bootstrapped.is_set():
            log.info("bootstrapped the cluster with %s", ", ".join(self._voters))

    async def _restore_blocker(self, statuses: dict[str, BootstrapStatus]) -> str:
        """Return why the nodes cannot bootstrap yet, or "" if they can.

        If any node has a backup to restore, every node must have the same backup and no Raft
        groups. Otherwise only the queue nodes that respond in time are checked.
        """
        queue_nodes = [node.id for node in self._config.queue_nodes]
        of_queue_nodes = await self._queue_node_statuses()
        if self._backup:
            statuses = statuses | of_queue_nodes
            if missing := [node for node in queue_nodes if node not in statuses]:
                return ", ".join(missing)
        elif reason := _occupied_reason(self._queue_nodes):
            return reason
        elif queue_nodes and not self._queue_nodes and time.monotonic() < self._wait_until_s:
            return _QUEUE_NODE
        for node, status in statuses.items():
            if not status.empty:
                return f"empty queue nodes: a restore makes a new cluster, and {node} has data"
            if status.backup != self._backup:
                return (
                    f"the same backup on all nodes: {self._config.node_id} has "
                    f"{self._backup or 'none'}, {node} has {status.backup or 'none'}. Empty the "
                    "data directory that is wrong, and run dss restore there"
                )
        return ""

    async def _distribute_record(self, statuses: dict[str, BootstrapStatus]) -> bool:
        """Send the initial member list to members that lack it. Return True if all have it."""
        configuration = self._host.engine.groups[LOCK_GROUP].configuration
        metadata = self._host.machine(META_GROUP)
        origin = metadata.origin if isinstance(metadata, MetaMachine) else None
        done = True
        for member in configuration.voters:
            if member.node_id == self._config.node_id:
                continue
            status = statuses.get(member.node_id)
            if status is None:
                done = False
            elif status.empty:
                done = False
                if status.incarnation != member.incarnation:
                    self._warn_lost(member, status)
                elif origin:
                    with contextlib.suppress(DssError):
                        await RESTORE.send(self._links, member.node_id, (configuration, origin))
                else:
                    with contextlib.suppress(DssError):
                        await ADOPT.send(self._links, member.node_id, configuration)
        return done

    def _warn_lost(self, member: Member, status: BootstrapStatus) -> None:
        if self._lost.get(member.node_id) != status.incarnation:
            self._lost[member.node_id] = status.incarnation
            log.warning(
                "%s is empty and has incarnation %s, but the cluster was bootstrapped with %s: "
                "its data directory was lost; it cannot vote until it is re-admitted with dss "
                "members replace",
                member.node_id,
                status.incarnation[:8],
                member.incarnation[:8],
            )
