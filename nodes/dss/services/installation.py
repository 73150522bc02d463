"""Keeps a node apart from the nodes of other installations, and from reverted data directories.

Cluster ids, node ids and secrets are copied along with a configuration. The *installation id* is
random instead. The metadata group chooses it once, and every node saves it in its data directory.
Two lock or queue nodes with different ids refuse to connect. A cache node's directory holds no
data, so a cache node connects to any installation, and follows the lock nodes.

Each node also remembers the latest start of each peer. A directory that has no record of such a
start is an older copy, which may lack votes and acknowledged writes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dss.base.tasks import BackgroundService
from dss.config.nodes import NodeConfig
from dss.core.metadata.commands import MEMBERS_MAX
from dss.storage.lineage import read_lineage, write_lineage
from dss.transport.ports import Lineage, Peer, Transport

STARTS_MAX: Final = 32
"""A peer that has missed more of this node's starts cannot tell whether it was reverted."""
SAVE_RETRY_S: Final = 5.0


def is_reverted(incarnation: str, starts: tuple[int, ...], seen: tuple[str, int] | None) -> bool:
    """Return True if a peer has `seen` a start that the directory should list, but does not."""
    if seen is None or seen[0] != incarnation or not starts:
        return False
    return seen[1] > starts[0] and seen[1] not in starts


class Installation(BackgroundService):
    """This node's installation id. Implements `transport.ports.Gate`.

    Attributes:
        is_first_start: True if the data directory has no record of an earlier start.
        on_reverted: called with the evidence that this node's data directory is an older copy.
        on_change: called when `id` has changed.
    """

    def __init__(self, config: NodeConfig, incarnation: str, transport: Transport) -> None:
        super().__init__()
        self.on_reverted: Callable[[str], None] = lambda reason: None
        self.on_change: Callable[[], None] = lambda: None
        self._config, self._incarnation, self._transport = config, incarnation, transport
        self._path = Path(config.data_dir)
        self._is_dirty = asyncio.Event()
        self._refusals: dict[str, str] = {}
        saved = self._saved = read_lineage(self._path)
        self.is_first_start = not saved.starts
        start = max(time.time_ns() // 1_000, max(saved.starts, default=0) + 1)
        started = replace(saved, starts=(*saved.starts, start)[-STARTS_MAX:])
        # A node must start on a full disk too. Its peers then take this for the previous start.
        with suppress(OSError):
            write_lineage(self._path, started)
            self._saved = started

    @property
    def id(self) -> str:
        """The installation id, or "" below feature level 6 and until this node has learned it."""
        return self._saved.installation

    def adopt(self, installation: str) -> None:
        """Make this node a part of the installation that the metadata names."""
        if installation != self.id:
            self._saved = replace(self._saved, installation=installation)
            self._is_dirty.set()
            self.on_change()

    def readiness(self) -> str | None:
        """Return the reason for a refused link, if no lock or queue node accepts this node."""
        others = (*self._config.raft_peers, *self._config.queue_nodes)
        if not self._refusals or any(self._transport.peer(node.id) for node in others):
            return None
        return min(self._refusals.values())

    def introduce(self, node_id: str) -> Lineage:
        return Lineage(self.id, self._saved.starts, self._saved.peers.get(node_id))

    def refusal(self, peer: Peer) -> str:
        if "cache" in (peer.role, self._config.role):
            return ""
        if reason := self._mismatch(peer):
            if self._config.role_of(peer.node_id):
                self._refusals[peer.node_id] = reason
            return reason
        self._refusals.pop(peer.node_id, None)
        if peer.lineage.starts:
            self._remember(peer.node_id, (peer.incarnation, peer.lineage.starts[-1]))
        return ""

    def _mismatch(self, peer: Peer) -> str:
        me, theirs, saved = self._config.node_id, peer.lineage, self._saved
        if self.id and theirs.installation not in ("", self.id):
            return (
                f"{me} belongs to installation {self.id}, but {peer.node_id} to "
                f"{theirs.installation}. Start the node that is wrong with its own data directory. "
                "If that is lost, give it an empty one, and run dss members replace, or dss "
                "recover if most nodes of its role are lost"
            )
        if is_reverted(self._incarnation, saved.starts, theirs.seen):
            reason = f"{peer.node_id} has seen a newer copy of the data directory of {me}"
            self.on_reverted(reason)
            return reason
        if is_reverted(peer.incarnation, theirs.starts, saved.peers.get(peer.node_id)):
            return f"{peer.node_id} has an older copy of its data directory. Put the latest back"
        return ""

    def _remember(self, node_id: str, seen: tuple[str, int]) -> None:
        if self._saved.peers.get(node_id) != seen:
            peers = sorted((self._saved.peers | {node_id: seen}).items(), key=lambda row: row[1][1])
            self._saved = replace(self._saved, peers=dict(peers[-MEMBERS_MAX:]))
            self._is_dirty.set()

    async def _run(self) -> None:
        while True:
            await self._is_dirty.wait()
            self._is_dirty.clear()
            try:
                await asyncio.to_thread(write_lineage, self._path, self._saved)
            except OSError:  # The disk monitor reports a full or broken disk.
                await asyncio.sleep(SAVE_RETRY_S)
                self._is_dirty.set()
