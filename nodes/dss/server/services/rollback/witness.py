"""A node's record of the highest fencing tokens, and its exchange with the other nodes."""

import asyncio
import time
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from dss.base.ids import FIRST_PARTITION_GROUP
from dss.base.limits import PARTITIONS_MAX
from dss.base.tasks import BackgroundService, supervised
from dss.server.config.nodes import NodeConfig
from dss.server.services.installation import ABSENT_S, Installation
from dss.server.transport.ports import Peer, Transport

CAST: Final = "node.tokens"
WAIT_S: Final = 5.0
"""How long a starting node waits for a witness. Locks and queues must also work without a cache."""
_WAIT_STEPS: Final = 20
"""The wait has several steps, so that a long load of a snapshot cannot use it all up."""
SAVE_INTERVAL_S: Final = 5.0

Group = Annotated[int, msgspec.Meta(ge=0, lt=FIRST_PARTITION_GROUP + PARTITIONS_MAX)]
Tokens = dict[Group, int]
"""The highest fencing token of each Raft group."""


class Rollback(msgspec.Struct, frozen=True, array_like=True):
    """The proof that a Raft group has lost committed tokens."""

    group: Group
    token: int
    witnessed: int


class Report(msgspec.Struct, frozen=True, array_like=True):
    """A node's whole record, or the latest tokens of the groups that it leads."""

    installation: str
    tokens: Tokens
    is_whole: bool = False
    is_settled: bool = False
    """True if the sender has read the backing store, or no longer waits for a witness."""
    store_owner: str = ""
    """From a cache node, the id of the installation whose data the backing store holds."""
    rollback: Rollback | None = None
    """The rollback that the sender has proven in a group that it has led."""


_decode_report = msgspec.msgpack.Decoder(Report).decode


def merged(tokens: Mapping[int, int], others: Mapping[int, int]) -> dict[int, int]:
    """Return the higher token of each group.

    No token exceeds the Unix time in microseconds, from which a recovery continues. A higher number
    in `others` is ignored, because a damaged record must not stop the cluster for good.
    """
    now_us = time.time_ns() // 1_000
    higher = {
        group: token for group, token in others.items() if tokens.get(group, 0) < token <= now_us
    }
    return {**tokens, **higher}


class Witness(BackgroundService):
    """Remembers the tokens that leaders announce, and reports them to each node that connects.

    Attributes:
        is_settled: False while a starting node has yet to hear what the backing store has seen.
        evidence: the tokens that this node found in its directory, or in a whole record. They omit
            later announcements, which may be ahead of a healthy replica for a moment.
        store_owners: the `store_owner` that each connected cache node has reported.
        rollbacks: the `rollback` of this node and of each connected one, if it has proven any.
        has_evidence: set when one of the three above may have changed.
        has_grown: set when the record has changed.
    """

    def __init__(
        self, config: NodeConfig, installation: Installation, transport: Transport
    ) -> None:
        super().__init__()
        self._config = config
        self._installation = installation
        self._transport = transport
        self._store_owner = ""
        self._reported_id = installation.id
        self._is_unsaved = asyncio.Event()
        self.is_settled = not (config.cache_peers or config.queue_nodes)
        self.evidence = dict(installation.tokens)
        self.store_owners: dict[str, str] = {}
        self.rollbacks: dict[str, Rollback] = {}
        self.has_evidence = asyncio.Event()
        self.has_grown = asyncio.Event()
        # Peers send their records as soon as they connect, which may be before `start`.
        transport.on_cast(CAST, self._on_report)
        transport.on_link(self._on_link)

    def announce(self, tokens: Mapping[int, int]) -> bool:
        """Record committed tokens, and send the new ones to all nodes. Return True if any are."""
        known = self._installation.tokens
        new = {group: token for group, token in tokens.items() if token > known.get(group, 0)}
        if not new or not self._installation.id:
            return False
        self._remember(new)
        self._send_to_all(Report(self._installation.id, new))
        return True

    def report_store(self, owner: str, tokens: Mapping[int, int] | None) -> None:
        """Pass on what this cache node has found in the backing store, if that is news.

        Args:
            tokens: the store's record, or None if it cannot be read yet.
        """
        before = self._whole_report()
        self._store_owner = owner
        if tokens is not None:
            self._remember(tokens)
            self.is_settled = True
        if self._whole_report() != before or self._reported_id != self._installation.id:
            self._reported_id = self._installation.id
            self._send_to_all(self._whole_report())

    def report_rollback(self, rollback: Rollback) -> None:
        """Keep all nodes from granting anything, for as long as this process runs."""
        self.rollbacks[self._config.node_id] = rollback
        self._installation.save_soon()  # `dss recover` reads the record.
        self._send_to_all(self._whole_report())

    @supervised
    async def _run(self) -> None:
        if self._config.role != "cache" and not self._tasks.is_running("stop-waiting"):
            self._tasks.spawn(self._stop_waiting(), "stop-waiting")
        while True:
            await self._is_unsaved.wait()
            self._installation.save_soon()
            self._is_unsaved.clear()
            await asyncio.sleep(SAVE_INTERVAL_S)

    async def _stop_waiting(self) -> None:
        for _ in range(_WAIT_STEPS):
            await asyncio.sleep(WAIT_S / _WAIT_STEPS)
        self._settle()

    def _settle(self) -> None:
        if not self.is_settled and self._config.role != "cache":
            self.is_settled = True
            self._send_to_all(self._whole_report())

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        peer = self._transport.peer(node_id)
        if not up or peer is None:
            if node_id in self.rollbacks or self.store_owners.get(node_id):
                asyncio.get_running_loop().call_later(ABSENT_S, self._forget_if_absent, node_id)
        else:
            self._transport.cast(node_id, CAST, msgspec.msgpack.encode(self._whole_report()))

    def _forget_if_absent(self, node_id: str) -> None:
        if self._transport.peer(node_id) is None:
            self.store_owners.pop(node_id, None)
            self.rollbacks.pop(node_id, None)

    def _on_report(self, peer: Peer, body: bytes) -> None:
        report = _decode_report(body)
        is_related = bool(report.installation) and report.installation == self._installation.id
        if is_related:
            self._remember(report.tokens)
        if not report.is_whole:
            return
        if is_related:
            self.evidence = merged(self.evidence, report.tokens)
            # A cache node has ignored the tokens that were announced before it learned its id.
            if peer.role == "cache" and report.tokens != self._installation.tokens:
                update = Report(report.installation, self._installation.tokens)
                self._transport.cast(peer.node_id, CAST, msgspec.msgpack.encode(update))
        self.rollbacks.pop(peer.node_id, None)
        if is_related and report.rollback is not None:
            self.rollbacks[peer.node_id] = report.rollback
        # A cache node that has just restarted has not seen its store yet.
        if peer.role == "cache" and (report.store_owner or report.is_settled):
            self.store_owners[peer.node_id] = report.store_owner
        self.has_evidence.set()
        # Without a cache, the nodes of the other role are the likeliest to have survived.
        is_best_witness = peer.role != self._config.role and not self._config.cache_peers
        if report.is_settled or is_best_witness:
            self._settle()

    def _remember(self, tokens: Mapping[int, int]) -> None:
        record = merged(self._installation.tokens, tokens)
        if record != self._installation.tokens:
            self._installation.tokens = record
            self._is_unsaved.set()
            self.has_grown.set()

    def _whole_report(self) -> Report:
        own = self._installation
        rollback = self.rollbacks.get(self._config.node_id)
        return Report(own.id, own.tokens, True, self.is_settled, self._store_owner, rollback)

    def _send_to_all(self, report: Report) -> None:
        body = msgspec.msgpack.encode(report)
        for node_id in self._transport.links():
            if self._transport.peer(node_id) is not None:
                self._transport.cast(node_id, CAST, body)
