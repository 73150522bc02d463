"""Leader balancing: transferring each partition's leadership to its preferred leader."""

import asyncio
from functools import partial
from typing import Final

from dss.base.ids import partition_group
from dss.base.tasks import PeriodicTimer
from dss.server.engine.ports import Consensus
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.reachability import decode_reachable, probe_via

REACH_TIMEOUT_MS: Final = 1_000
INTERVAL_S: Final = 5.0
"""How often a node transfers leaderships to preferred leaders."""
TRANSFERS_MAX: Final = 4
"""The most leadership transfers that a node starts per INTERVAL_S. Each stalls its
partition for a round trip.
"""
TRANSFER_RETRY_S: Final = 60.0
"""The minimum time before a leadership transfer that failed or was undone is tried again."""


class LeaderBalancer:
    """Periodically hands over the partitions that this node leads in place of another node."""

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        node_id: str,
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._me = node_id
        self._timer = PeriodicTimer(self._rebalance, lambda: INTERVAL_S)
        self._transferred_s: dict[int, float] = {}
        """For each partition, when a transfer to its preferred leader was last attempted."""

    def start(self) -> None:
        self._timer.start()

    def stop(self) -> None:
        self._timer.stop()

    def _rebalance(self) -> None:
        """Start transferring leadership of partitions to their preferred leaders, if connected.

        A partition's preferred leader is the first node that the metadata assigns to it.
        """
        now_s = asyncio.get_running_loop().time()
        transfers = 0
        for partition in self._partitions.led:
            row = self._view.table[partition].replicas if self._view.table else ()
            if not row or row[0].node_id == self._me or transfers == TRANSFERS_MAX:
                continue
            voters = [voter.node_id for voter in self._partitions.members(partition).voters]
            if row[0].node_id not in voters:
                continue  # The preferred leader is still joining the group.
            peer = self._transport.peer(row[0].node_id)
            if peer is None or peer.incarnation != row[0].incarnation:
                continue
            if now_s - self._transferred_s.get(partition, -TRANSFER_RETRY_S) >= TRANSFER_RETRY_S:
                self._transferred_s[partition] = now_s
                probe = probe_via(self._transport, row[0].node_id, voters, REACH_TIMEOUT_MS)
                probe.add_done_callback(
                    partial(self._transfer_if_reachable, partition, row[0].node_id, voters)
                )
                transfers += 1

    def _transfer_if_reachable(
        self, partition: int, node: str, voters: list[str], probe: asyncio.Future[bytes]
    ) -> None:
        """Transfer leadership to `node` if the `probe` of its connectivity succeeded.

        A transfer to an unresponsive node would block the partition until the transfer times out.
        `node` must also be able to reach every voter that this node reaches. Otherwise the clients
        connected to those voters could not reach the new leader.
        """
        if probe.cancelled():
            return
        failed = probe.exception() is not None
        reachable = {} if failed else decode_reachable(probe.result())
        others = [voter for voter in voters if voter not in (self._me, node, *reachable)]
        if failed or any(self._transport.peer(other) is not None for other in others):
            self._transferred_s.pop(partition, None)
        elif partition in self._partitions.led:
            self._consensus.transfer(partition_group(partition), node)
