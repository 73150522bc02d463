"""Saves a queue node's metadata, so that the node can serve after a start without the lock nodes.

With its saved copy, the node is like one that was cut off from the lock nodes and kept running. Its
view is not current, so it bootstraps, moves and deletes no replica, and reports no queue as
missing. Only the installation id ties the copy to a cluster, so this needs feature level 6.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from dss.base.errors import ConfigProblem
from dss.base.tasks import BackgroundService
from dss.services.installation import Installation
from dss.services.metadata.copy_file import MetadataCopy, read_copy, write_copy
from dss.services.metadata.view import MetadataView

log = logging.getLogger("dss.metadata")

REGISTRATION_WAIT_S: Final = 2.0
"""How long a starting node tries the lock nodes before it uses its saved copy."""
SAVE_INTERVAL_S: Final = 0.1
SAVE_BYTES_PER_S: Final = 500_000
"""These two limit the disk writes while queues change often."""
SAVE_RETRY_S: Final = 5.0


class SavedMetadata(BackgroundService):
    def __init__(self, view: MetadataView, installation: Installation, path: Path) -> None:
        super().__init__()
        self._view, self._installation, self._path = view, installation, path
        self._changed = asyncio.Event()
        view.on_change(self._changed.set)

    async def _run(self) -> None:
        try:
            async with asyncio.timeout(REGISTRATION_WAIT_S):
                await self._wait_for_registration()
        except TimeoutError:
            if (version := await self._use_copy()) > await self._wait_for_registration():
                problem = ConfigProblem(
                    f"this node has version {version} of the metadata, which the lock nodes never "
                    "reached, so their data is an older copy. Put their latest data directories "
                    "back. If those are lost, stop all nodes, and run dss recover"
                )
                self._view.on_reverted(problem)
                return
        await self._keep_saving()

    async def _wait_for_registration(self) -> int:
        while self._view.registered_at is None:
            self._changed.clear()
            await self._changed.wait()
        return self._view.registered_at

    async def _use_copy(self) -> int:
        """Give the saved copy to the view. Return its version, or 0 if there is no valid copy."""
        copy, own = await asyncio.to_thread(read_copy, self._path), self._installation
        if copy is None or copy.state.installation is None or own.is_disputed():
            return 0
        if (copy.state.installation.id, copy.recoveries) != (own.id, own.recoveries):
            return 0
        log.info("no quorum of lock nodes responds: using the saved copy of the metadata")
        self._view.adopt(copy.state)
        return copy.state.version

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
