"""Bootstrap: creating the replicas that are assigned to this node, from nothing or from a backup.

A node bootstraps a partition's Raft group only if the cluster's initial assignment gives it that
partition, and only if the node still has the data directory that it had then. After the first
reassignment, nodes only join existing groups (moves.py).
"""

import asyncio
import logging
from typing import Protocol

from dss.base.ids import partition_group
from dss.server.core.metadata.commands import Origin, Replica
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft.messages import Configuration, Member
from dss.server.engine.ports import Consensus, Seeds
from dss.server.observe.logs import log_unexpected
from dss.server.services.metadata.view import MetadataView

log = logging.getLogger("dss.queues")


class Replicas(Protocol):
    """The part of `Partitions` that adds replicas."""

    def has(self, partition: int) -> bool: ...
    def new_machine(self, partition: int) -> QueueMachine: ...
    def join(self, partition: int) -> None: ...
    def adopt(self, partition: int, machine: QueueMachine) -> None: ...


class Bootstrap:
    """Creates the missing replicas of this node.

    Args:
        seeds: the backup that `dss restore` left in the data directory, if any.

    Attributes:
        problem: the reason why this node must not bootstrap its partitions, or an empty string.
    """

    def __init__(
        self,
        consensus: Consensus,
        view: MetadataView,
        replicas: Replicas,
        node_id: str,
        seeds: Seeds | None,
    ) -> None:
        self._consensus = consensus
        self._view = view
        self._replicas = replicas
        self._me = node_id
        self._seeds = seeds
        self._restoring: asyncio.Task[None] | None = None
        self.problem = ""

    def stop(self) -> None:
        if self._restoring is not None:
            self._restoring.cancel()

    def run(self) -> None:
        """Create a local replica of each partition that is assigned to this node and lacks one.

        In a new cluster, each Raft group is bootstrapped with its assigned nodes as voters. If the
        groups already exist on other nodes, this node creates empty replicas instead, which the
        leaders then fill. It does not wait for a leader to ask for such a replica, because a leader
        never asks a node that is already a member.
        """
        if self._restoring is not None and not self._restoring.done():
            return
        if self._view.state.founded:
            for partition in self._missing_groups():
                self._replicas.join(partition)
        missing, origin = self._missing_groups(), self._view.state.origin
        cluster_backup, local_backup = (
            origin.backup if origin else "",
            self._seeds.backup if self._seeds else "",
        )
        self.problem = ""
        if missing and cluster_backup != local_backup:
            self.problem = (
                f"the lock nodes began with backup {cluster_backup or 'none'}, but this node has "
                f"{local_backup or 'none'}: empty all data directories, and run dss restore in each"
            )
        elif local_backup and self._view.table:
            self._restoring = asyncio.ensure_future(self._restore(missing, origin))
            self._restoring.add_done_callback(self._restored)
        else:
            for partition, voters in missing.items():
                machine = self._replicas.new_machine(partition)
                self._consensus.create_group(partition_group(partition), voters, machine)
                self._replicas.adopt(partition, machine)

    def _missing_groups(self) -> dict[int, Configuration]:
        """Return the initial voters of each assigned partition that has no local Raft group yet."""
        me = Replica(self._me, self._view.incarnation)
        found = {}
        for partition, row in enumerate(self._view.table):
            if me not in row.replicas or self._replicas.has(partition):
                continue
            voters = sorted(
                (Member(replica.node_id, replica.incarnation) for replica in row.replicas),
                key=lambda member: member.node_id,
            )
            found[partition] = Configuration(tuple(voters))
        return found

    async def _restore(self, missing: dict[int, Configuration], origin: Origin | None) -> None:
        """Bootstrap the `missing` partitions from a backup, then delete this node's copy of it.

        `dss restore` put that copy in the data directory. A node that joined the cluster after the
        restore has no partitions to bootstrap, and only deletes the copy.
        """
        assert self._seeds is not None
        for partition, voters in missing.items():
            assert origin is not None
            machine = self._replicas.new_machine(partition)
            if not await self._seeds.bootstrap(
                {partition_group(partition): machine}, voters, origin
            ):
                return
            self._replicas.adopt(partition, machine)
        await self._seeds.discard()

    def _restored(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            log_unexpected(log, "restoring partitions", error)
        elif self._view.state.founded:  # The table may have changed in the meantime.
            self.run()
