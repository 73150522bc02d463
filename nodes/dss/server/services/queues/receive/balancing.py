"""Receive balancing: choosing which partition or node a receive request tries first.

A receive prefers the partition whose next message has the highest priority, and among those the
oldest. This node sees the other leaders' messages in its follower replicas, which are slightly
stale. If it lacks a replica of some partition, it also probes the other nodes in turn.

Every partition has its own clock, so messages are compared by age instead of by timestamp.
"""

import asyncio
from typing import Final

from dss.base.limits import QUEUES_MAX
from dss.server.services.queues.replicas.partitions import Partitions

AGE_TOLERANCE_MS: Final = 100
"""A message on another node goes first only if it is older by more than this, because receiving it
costs a round trip.
"""
BACKLOG_RATIO: Final = 2
"""If the ages are similar, a receive goes to another node first only if that node can supply this
many times as many messages as this node.
"""
PROBE_INTERVAL_S: Final = 0.25
"""How often, per queue, a node that lacks some replicas probes a peer for older messages."""

Rank = tuple[int, int]
"""The (priority, age in ms) of a partition's next message. The highest rank is delivered first."""
NO_RANK: Final[Rank] = (-1, 0)


class ReceiveBalancer:
    """Chooses the order in which a receive request tries the partitions and nodes."""

    def __init__(self, partitions: Partitions) -> None:
        self._partitions = partitions
        self._probes: dict[str, tuple[int, float]] = {}
        """For each queue, the number of fruitless probes, and when the next probe is due."""

    def rank(self, partition: int, queue: str) -> Rank:
        """Return the rank of the next message in a local replica, or NO_RANK if there is none."""
        visible = self._partitions.machines[partition].next_visible(queue)
        if visible is None:
            return NO_RANK
        return visible[0], self._partitions.log_ms(partition) - visible[1]

    def local_rank(self, queue: str) -> Rank:
        """Return the highest rank in the partitions that this node leads."""
        led, occupied = self._partitions.led, self._partitions.occupied
        return max([self.rank(p, queue) for p in occupied if p in led], default=NO_RANK)

    def peer_ranks(self, queue: str) -> dict[str, Rank]:
        """Return the highest rank of each other leader that is known to have visible messages."""
        partitions = self._partitions
        ranks: dict[str, Rank] = {}
        for partition in partitions.occupied:
            rank = NO_RANK if partition in partitions.led else self.rank(partition, queue)
            if rank is not NO_RANK:
                node = partitions.leader(partition)
                if node is not None:
                    ranks[node] = max(rank, ranks.get(node, NO_RANK))
        return ranks

    def preferred_peer(self, queue: str, wanted: int) -> tuple[str, Rank | None] | None:
        """Return a peer to try before this node's own messages, or None.

        The result is (peer, rank). If the rank is set, the request is a probe: the peer should
        lease messages only if it has one of a higher rank.
        """
        ranks = self.peer_ranks(queue)
        if not ranks and self._partitions.has_all:
            return None
        local = self.local_rank(queue)
        best = max([local, *ranks.values()])
        if best is NO_RANK:
            return None
        if not self._partitions.has_all and (node := self._peer_to_probe(queue)) is not None:
            return node, (best[0], best[1] + AGE_TOLERANCE_MS)
        if local is NO_RANK:
            return None
        if best > (local[0], local[1] + AGE_TOLERANCE_MS):
            return max(ranks, key=ranks.__getitem__), None
        similar = [node for node in ranks if ranks[node] >= (local[0], local[1] - AGE_TOLERANCE_MS)]
        node = self._fullest_peer(queue, wanted, similar) if similar else None
        return None if node is None else (node, None)

    def _peer_to_probe(self, queue: str) -> str | None:
        """Return the next peer in turn if a probe is due, and schedule the following probe."""
        nodes, now_s = list(self._partitions.leaders()), asyncio.get_running_loop().time()
        count, due_s = self._probes.get(queue, (0, now_s))
        if not nodes or now_s < due_s:
            return None
        if queue not in self._probes and len(self._probes) >= QUEUES_MAX:
            self._probes.clear()  # The entries of deleted queues pile up.
        self._probes[queue] = count + 1, now_s + PROBE_INTERVAL_S
        return nodes[count % len(nodes)]

    def probe_succeeded(self, queue: str, node: str) -> None:
        """Make the next receive probe `node` again, because it had older messages."""
        nodes = list(self._partitions.leaders())
        if node in nodes and queue in self._probes:
            self._probes[queue] = nodes.index(node), 0.0

    def _fullest_peer(self, queue: str, wanted: int, nodes: list[str]) -> str | None:
        """Return one of `nodes` that has far more messages available than this node, or None.

        In the comparison, a peer's backlog is capped at `wanted`, the number of messages requested.
        A receive costs a log write even if it gets few messages, so it should get many.
        """
        partitions = self._partitions
        local, others = 0, dict.fromkeys(nodes, 0)
        for partition, machine in partitions.occupied.items():
            if partition in partitions.led:
                local += machine.ready(queue)
            elif (node := partitions.leader(partition)) in others:
                others[node] += machine.ready(queue)
        fullest = max(others, key=others.__getitem__)
        return fullest if min(wanted, others[fullest]) >= BACKLOG_RATIO * local else None
