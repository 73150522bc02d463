"""Saves a queue node's metadata, so that the node can serve after a start without the lock nodes.

With its saved copy, the node is like one that was cut off from the lock nodes and kept running. Its
view is not current, so it bootstraps, moves and deletes no replica, and reports no queue as
missing. Only the installation id ties the copy to a cluster.

A copy may list a queue that has been deleted since. A partition that has dropped the queue refuses
to create it again (`Configure.drops`). In case it has missed the deletion too, a node without lock
nodes also takes the newest copy of the queue nodes that it reaches.

Until a partition learns of the deletion, it would acknowledge a message, and then delete it with
the queue. The node therefore accepts no send until the lock nodes have confirmed its metadata, or
it has compared its copy with so many queue nodes that every partition has a quorum among them. It
can then miss only a change that was made while no partition had a quorum.
"""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from dss.base.errors import ConfigProblem
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.metadata.commands import Sync
from dss.server.services.installation import Installation
from dss.server.services.metadata.copy_file import MetadataCopy, read_copy, write_copy
from dss.server.services.metadata.view import MetadataView
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.metadata")

REGISTRATION_WAIT_S: Final = 2.0
"""How long a starting node tries the lock nodes before it uses its saved copy."""
SAVE_INTERVAL_S: Final = 0.1
SAVE_BYTES_PER_S: Final = 500_000
"""These two limit the disk writes while queues change often."""
SAVE_RETRY_S: Final = 5.0
EXCHANGE_INTERVAL_S: Final = 1.0
_UNCONFIRMED: Final = (
    "this node has started without the lock nodes, and too few queue nodes have confirmed that its "
    "queues still exist. Start the other nodes"
)

NEWER_COPY: Final = Method[int, MetadataCopy | None]("metadata.newer_copy", 1_000)
"""The RPC that returns a queue node's copy of the metadata, if it is above the given version."""


class SavedMetadata(BackgroundService):
    def __init__(
        self, transport: Transport, view: MetadataView, installation: Installation, path: Path
    ) -> None:
        super().__init__()
        self._view, self._installation, self._path = view, installation, path
        self._transport = transport
        self._saved: MetadataCopy | None = None
        """The copy that this process found at its start."""
        self._changed = asyncio.Event()
        self._compared: set[str] = set()
        """The other queue nodes whose copies this process has seen."""
        view.unconfirmed = _UNCONFIRMED
        view.on_change(self._changed.set)
        view.on_change(self._confirm)

    async def start(self) -> None:
        self._saved = await asyncio.to_thread(read_copy, self._path)
        NEWER_COPY.serve(self._transport, lambda _, version: self._newer_than(version))
        await super().start()

    @supervised
    async def _run(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(REGISTRATION_WAIT_S):
                await self._wait_for_registration()
        if self._view.registered_at is None:
            log.info("no quorum of lock nodes responds: looking for a saved copy of the metadata")
            await self._use_newest(self._saved)
        self._saved = None
        if not self._tasks.is_running("follow-peers"):
            self._tasks.spawn(self._follow_peers(), "follow-peers")
        if await self._is_reverted():
            problem = ConfigProblem(
                f"this node has version {self._view.version} of the metadata, which the lock nodes "
                "never reached, so their data is an older copy. Put their latest data directories "
                "back. If those are lost, stop all nodes, and run dss recover"
            )
            self._view.on_reverted(problem)
        else:
            await self._keep_saving()

    async def _wait_for_registration(self) -> int:
        while self._view.registered_at is None:
            self._changed.clear()
            await self._changed.wait()
        return self._view.registered_at

    async def _is_reverted(self) -> bool:
        """Wait for the lock nodes, and return True if this node is ahead of them."""
        registered_at = await self._wait_for_registration()
        # The view may have advanced since the registration, so only a later read is evidence.
        while (version := self._view.version) > registered_at:
            status, body = await self._view.propose(Sync())
            if status == 200:
                return bool(version > body["version"])
            await asyncio.sleep(EXCHANGE_INTERVAL_S)
        return False

    @supervised
    async def _follow_peers(self) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(EXCHANGE_INTERVAL_S))
            if self._view.is_cut_off:
                await self._use_newest()

    async def _use_newest(self, saved: MetadataCopy | None = None) -> None:
        view = self._view
        copies, _ = await NEWER_COPY.call_each(self._transport, view.queue_nodes, view.version)
        for copy in (*copies.values(), saved):
            self._use(copy)
        self._compared.update(copies)
        self._confirm()

    def _confirm(self) -> None:
        """Allow sends once the lock nodes, or enough queue nodes, have confirmed the metadata."""
        view = self._view
        if not view.unconfirmed:
            return
        missing = set(view.queue_nodes) - self._compared
        replicas = min((len(row.replicas) for row in view.table), default=0)
        if view.is_current or 2 * len(missing) < replicas:
            view.unconfirmed = ""

    def _use(self, copy: MetadataCopy | None) -> None:
        """Give `copy` to the view, if it belongs to this cluster."""
        own = self._installation
        if copy is None or copy.state.installation is None or own.is_disputed():
            return
        if (copy.state.installation.id, copy.recoveries) == (own.id, own.recoveries):
            self._view.adopt(copy.state)

    def _newer_than(self, version: int) -> MetadataCopy | None:
        copy = MetadataCopy(self._view.state, self._installation.recoveries)
        if self._saved is not None and self._saved.state.version > copy.state.version:
            copy = self._saved
        return copy if copy.state.version > version else None

    @supervised
    async def _keep_saving(self) -> None:
        while True:
            self._changed.clear()
            state = self._view.state
            if self._view.is_current and state.installation and state.table:
                copy = MetadataCopy(state, self._installation.recoveries)
                try:
                    size = await asyncio.to_thread(write_copy, self._path, copy)
                except OSError:  # The disk monitor reports a full or broken disk.
                    await asyncio.sleep(SAVE_RETRY_S)
                    continue
                await asyncio.sleep(max(SAVE_INTERVAL_S, size / SAVE_BYTES_PER_S))
            await self._changed.wait()
