"""Keeps a node apart from the nodes of other installations, and from reverted data directories.

Cluster ids, node ids and secrets are copied along with a configuration. The *installation id* is
random instead. The metadata group chooses it once, and every node saves it in its data directory.
Two lock or queue nodes with different ids refuse to connect. A cache node's directory holds no
data, so a cache node connects to any installation, and follows the lock nodes.

Each node also remembers the latest start of each peer. A directory that has no record of such a
start is an older copy, which may lack votes and acknowledged writes.

After `dss recover`, lock and queue nodes connect only if they list the same recoveries. An empty
node adopts its peers' list. A node with data that was left out of a recovery stops.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dss.base.errors import ConfigProblem, CorruptData
from dss.base.tasks import BackgroundService, supervised
from dss.server.config.nodes import NodeConfig
from dss.server.core.lineage import STARTS_MAX, is_reverted, precedes
from dss.server.core.metadata.commands import MEMBERS_MAX
from dss.server.core.raft.follower import EntriesLost
from dss.server.storage.advice import IF_LOST
from dss.server.storage.lineage import read_lineage, record_start, write_lineage
from dss.server.transport.ports import NO_LINEAGE, Lineage, Peer, Transport

SAVE_RETRY_S: Final = 5.0
ABSENT_S: Final = 5.0
"""How long a peer's objection outlasts its link, so that a reconnect leaves no gap."""
RETRACT: Final = "node.retract"
_LEFT_OUT: Final = "the cluster was recovered without {}, which can rejoin only if it is empty"


class Superseded(ConfigProblem):
    """The cluster was recovered without this node's data."""


def is_superseded(own: Lineage, other: Lineage) -> bool:
    """Return True if the node with the lineage `own` must give way to the other node.

    After two separate recoveries, neither node's data includes the other's. The node that started
    last then gives way, so that a stray node cannot stop a running cluster.
    """
    if own.recoveries == other.recoveries or precedes(other.recoveries, own.recoveries):
        return False
    return precedes(own.recoveries, other.recoveries) or own.starts[-1:] > other.starts[-1:]


class Installation(BackgroundService):
    """This node's installation id. Implements `transport.ports.Gate`.

    Args:
        has_data: returns True if this node has any Raft group.
        is_new: returns True if this is a lock node of a cluster without a partition table.
        on_outdated: called with the evidence that this node's directory is reverted or superseded.
        on_change: called when `id` has changed, or the links must be checked again.

    Attributes:
        is_first_start: True if the data directory has no record of an earlier start.
    """

    def __init__(
        self,
        config: NodeConfig,
        incarnation: str,
        transport: Transport,
        *,
        has_data: Callable[[], bool],
        is_new: Callable[[], bool],
        on_outdated: Callable[[Exception], None],
        on_change: Callable[[], None],
    ) -> None:
        super().__init__()
        self._config = config
        self._incarnation = incarnation
        self._transport = transport
        self._has_data = has_data
        self._is_new = is_new
        self._on_outdated = on_outdated
        self._on_change = on_change
        self._path = Path(config.data_dir)
        self._is_dirty = asyncio.Event()
        self._is_retracted = False
        self._refusals: dict[str, str] = {}
        self._strangers: dict[str, float] = {}
        """The time of each node's last handshake, if it then belonged to another installation."""
        saved = self._saved = read_lineage(self._path)
        self.is_first_start = not saved.starts
        start = max(time.time_ns() // 1_000, max(saved.starts, default=0) + 1)
        started = replace(saved, starts=(*saved.starts, start)[-STARTS_MAX:])
        # A node must start on a full disk too. Its peers then take this for the previous start.
        with suppress(OSError):
            record_start(self._path, started)
            self._saved = started
        self._durable = self._saved
        self._write_lock = threading.Lock()
        self._followed = NO_LINEAGE
        """On a cache node, the lineage of a lock node that has the latest recovery."""

    @property
    def id(self) -> str:
        """The installation id, or "" until this node has learned it."""
        return self._saved.installation

    @property
    def recoveries(self) -> tuple[str, ...]:
        return self._saved.recoveries

    @property
    def tokens(self) -> dict[int, int]:
        """This node's record of fencing tokens. A new value is saved by `save_soon` or `stop`."""
        return self._saved.tokens

    @tokens.setter
    def tokens(self, tokens: dict[int, int]) -> None:
        self._saved = replace(self._saved, tokens=tokens)

    def save_soon(self) -> None:
        self._is_dirty.set()

    def is_disputed(self) -> bool:
        """Return True if this node has met lock nodes, but none that has its installation."""
        locks = [node.id for node in self._config.raft_peers]
        theirs = {peer.lineage.installation for peer in map(self._transport.peer, locks) if peer}
        return self.id not in theirs and bool(theirs or self._refusals.keys() & locks)

    def adopt(self, installation: str) -> None:
        """Make this node a part of the installation that the metadata names."""
        if installation != self.id:
            self._saved = replace(self._saved, installation=installation, tokens={})
            self._is_dirty.set()
            self._on_change()

    def readiness(self) -> str | None:
        """Return the reason for a refused link, if this node is likely to be the wrong one."""
        if not self._refusals:
            return None
        others = (*self._config.raft_peers, *self._config.queue_nodes)
        is_accepted = any(self._transport.peer(node.id) for node in others)
        return None if is_accepted and not self._is_new() else min(self._refusals.values())

    def doubt(self) -> str:
        """Return why this node's directory may belong to the wrong installation, or "".

        Any other refusal shows that the peer is the one with the wrong directory. An established
        node stops doubting once the administrator has stopped the other installation's nodes.
        """
        if not self._strangers:
            return ""
        since_s = -math.inf if self._is_new() else time.monotonic() - ABSENT_S
        strangers = [node for node, met_s in self._strangers.items() if met_s > since_s]
        return self._refusals[min(strangers)] if strangers and self.readiness() else ""

    def retract_start(self) -> None:
        """Make the peers forget this start, because the directory has turned out to be older.

        The latest directory does not list this start, so it would look reverted when it is back.
        """
        self._is_retracted = True
        for node_id in self._saved.peers:
            self._transport.cast(node_id, RETRACT, b"")

    def forget(self, node_ids: Collection[str]) -> None:
        """Forget the starts of peers that have turned out to be older copies."""
        peers = {node: seen for node, seen in self._saved.peers.items() if node not in node_ids}
        self._saved = replace(self._saved, peers=peers)
        self._is_dirty.set()

    def introduce(self, node_id: str) -> Lineage:
        saved = self._saved
        starts = () if self._is_retracted else saved.starts
        return Lineage(self.id, starts, saved.peers.get(node_id), saved.recoveries, True)

    def refusal(self, peer: Peer) -> str:
        if "cache" in (peer.role, self._config.role):
            return self._follow(peer) if peer.role == "lock" else ""
        self._strangers.pop(peer.node_id, None)
        foreign = self._foreign(peer)
        if reason := foreign or self._other_recovery(peer) or self._reverted(peer):
            if self._config.role_of(peer.node_id):
                self._refusals[peer.node_id] = reason
                if foreign:
                    self._strangers[peer.node_id] = time.monotonic()
            return reason
        self._refusals.pop(peer.node_id, None)
        if peer.lineage.starts:
            self._remember(peer.node_id, (peer.incarnation, peer.lineage.starts[-1]))
        return ""

    def _follow(self, peer: Peer) -> str:
        """Keep a cache node away from the lock nodes that a recovery has left out."""
        theirs, followed = peer.lineage, self._followed
        is_related = theirs.installation == followed.installation or theirs == NO_LINEAGE
        if is_related and is_superseded(theirs, followed):
            return _LEFT_OUT.format(peer.node_id)
        if theirs.recoveries and theirs.installation and theirs.recoveries != followed.recoveries:
            self._followed = theirs
            if is_related or followed == NO_LINEAGE:
                asyncio.get_running_loop().call_soon(self._on_change)
        return ""

    def _foreign(self, peer: Peer) -> str:
        if not self.id or peer.lineage.installation in ("", self.id):
            return ""
        return (
            f"{self._config.node_id} belongs to installation {self.id}, but {peer.node_id} to "
            f"{peer.lineage.installation}. Start the node that is wrong with its own data "
            f"directory, unless that is lost. {IF_LOST}"
        )

    def _other_recovery(self, peer: Peer) -> str:
        me, theirs = self._config.node_id, peer.lineage
        if is_superseded(self.introduce(peer.node_id), theirs):
            if self._has_data():
                self._on_outdated(Superseded(f"{peer.node_id} was recovered without {me}"))
                return _LEFT_OUT.format(me)
            installation = self.id or theirs.installation
            self._saved = replace(
                self._saved, installation=installation, recoveries=theirs.recoveries
            )
            self._is_dirty.set()
            self._on_change()
        if self._saved.recoveries != self._durable.recoveries:
            # If this node received data first, a crash would make that data look superseded.
            return f"{me} is joining the recovered cluster"
        return "" if theirs.recoveries == self._saved.recoveries else _LEFT_OUT.format(peer.node_id)

    def _reverted(self, peer: Peer) -> str:
        me, theirs, saved = self._config.node_id, peer.lineage, self._saved
        if is_reverted(self._incarnation, saved.starts, theirs.seen):
            reason = f"{peer.node_id} has seen a newer copy of the data directory of {me}"
            self._on_outdated(EntriesLost(reason))
            return reason
        # A peer that has retracted its start sends none.
        seen = saved.peers.get(peer.node_id) if theirs.starts else None
        if is_reverted(peer.incarnation, theirs.starts, seen):
            return f"{peer.node_id} has an older copy of its data directory. Put the latest back"
        return ""

    def _remember(self, node_id: str, seen: tuple[str, int]) -> None:
        if self._saved.peers.get(node_id) != seen:
            peers = sorted((self._saved.peers | {node_id: seen}).items(), key=lambda row: row[1][1])
            self._saved = replace(self._saved, peers=dict(peers[-MEMBERS_MAX:]))
            self._is_dirty.set()

    async def start(self) -> None:
        self._transport.on_cast(RETRACT, lambda peer, _: self.forget([peer.node_id]))
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        if self._saved != self._durable:
            with suppress(OSError):
                await asyncio.to_thread(self._save)

    def _save(self) -> None:
        with self._write_lock:
            saved = self._saved
            # The directory may have been replaced, and the new one must keep its own lineage.
            with suppress(CorruptData):
                if read_lineage(self._path).starts not in ((), saved.starts):
                    return
            write_lineage(self._path, saved)
            self._durable = saved

    @supervised
    async def _run(self) -> None:
        if self._saved != self._durable:  # An error may have interrupted a save.
            self._is_dirty.set()
        while True:
            await self._is_dirty.wait()
            self._is_dirty.clear()
            try:
                await asyncio.to_thread(self._save)
            except OSError:  # The disk monitor reports a full or broken disk.
                await asyncio.sleep(SAVE_RETRY_S)
                self._is_dirty.set()
