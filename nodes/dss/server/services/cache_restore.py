"""Sends a backup's cache values from a lock node to the cache nodes, when a cluster is restored.

Cache nodes need no persistent disk, so `dss restore` leaves the values with the lock nodes. The
leader of the metadata group sends them, and only then creates the partition table. No queue
delivers a task without that table, so the revocations are back before any worker needs them.

The table also records that the restore is over. A node that sees it deletes its copy, so neither a
restart nor a restore onto a replaced disk revives a deleted key. A cluster without queue nodes has
no table. There, only the lock node that bootstrapped the cluster sends the values.
"""

import asyncio
import logging
from collections import deque
from typing import Final

from dss.base.errors import DssError, Unavailable
from dss.base.ids import META_GROUP
from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.base.tasks import BackgroundService, supervised
from dss.server.backing_store.ports import StoreFull
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import Sync
from dss.server.core.metadata.machine import MetaMachine
from dss.server.engine.ports import Consensus
from dss.server.storage.cache_files import CacheSeed
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.metadata")

RESTORE: Final = Method[bytes, bytes]("cache.restore", BACKUP_IDLE_MS_MAX)
POLL_S: Final = 0.25
WARN_AFTER_FAILURES: Final = 40
"""Every this many failed attempts are logged, because cache nodes take a while to start."""


class CacheRestore(BackgroundService):
    """Restores the cache files in this lock node's data directory, and then deletes them.

    The node is ready meanwhile, because locks work, and a Redis pair needs the lock nodes.
    """

    def __init__(
        self, seed: CacheSeed, consensus: Consensus, transport: Transport, config: NodeConfig
    ) -> None:
        super().__init__()
        self._seed = seed
        self._consensus = consensus
        self._transport = transport
        self._config = config
        self._unsent = deque(seed.manifest.cache)
        self._failures = 0
        self.is_pending = True

    @supervised
    async def _run(self) -> None:
        seed, manifest = self._seed, self._seed.manifest
        while self._unsent and not self._is_obsolete():
            if not self._config.cache_peers or not await asyncio.to_thread(seed.exists):
                log.warning("backup %s is restored without its cache values", manifest.name)
                break
            try:
                if await self._may_send():
                    await self._send_next()
                    continue
            except (DssError, OSError) as error:
                self._failures += 1
                if self._failures % WARN_AFTER_FAILURES == 1:
                    log.warning(
                        "the restore is waiting to store the backup's cache values: %s. To "
                        "continue without them, which lets revoked tasks run, delete %s",
                        error, seed.path,
                    )  # fmt: skip
            await asyncio.sleep(POLL_S)
        self.is_pending = False
        await asyncio.to_thread(seed.remove)

    def _machine(self) -> MetaMachine | None:
        try:
            machine: MetaMachine = self._consensus.machine(META_GROUP)
        except KeyError:
            return None
        return machine if machine.version else None

    def _is_obsolete(self) -> bool:
        """Return True if the metadata shows that this node's copy must never be sent."""
        machine, config = self._machine(), self._config
        if machine is None:
            return False
        if machine.origin is None or machine.origin.backup != self._seed.manifest.name:
            return True
        if config.queue_nodes:
            return bool(machine.table)
        # The floor is the time of the bootstrap, on the clock of the node with the smallest id.
        is_first = config.node_id == min(peer.id for peer in config.raft_peers)
        return not is_first or self._seed.copied_unix_us > machine.origin.floor

    async def _may_send(self) -> bool:
        if self._machine() is None:
            return False
        if self._config.queue_nodes and not self._consensus.is_leader(META_GROUP):
            return False
        # A new leader may not have applied the entry that created the table yet.
        status, _ = await self._consensus.call(META_GROUP, Sync())
        return status == 200 and not self._is_obsolete()

    async def _send_next(self) -> None:
        nodes = [peer.id for peer in self._config.cache_peers if self._transport.peer(peer.id)]
        if not nodes:
            raise Unavailable("no cache node is connected")
        data = await asyncio.to_thread(self._seed.read, self._unsent[0])
        node = nodes[self._failures % len(nodes)]
        try:
            await RESTORE.call(self._transport, node, data)
        except DssError as error:
            if error.code == StoreFull.code:
                # A full Redis still accepts control state. Try the other files first, so that their
                # revocations are back even if the administrator gives up the remaining values.
                self._unsent.rotate(-1)
            raise
        self._unsent.popleft()
        if not self._unsent:
            log.info("restored the cache values of backup %s", self._seed.manifest.name)
