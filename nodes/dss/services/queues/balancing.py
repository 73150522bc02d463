"""Receive balancing: choosing which partition or node a receive request tries first.

A receive request normally tries this node's partitions in round-robin order. It tries another node
first if that node has a higher-priority message or a much larger backlog. For fairness, it also
occasionally starts at a random node. This node estimates the other nodes' backlogs from its own
follower replicas, which are slightly stale.
"""

from __future__ import annotations

from random import choice, random
from typing import Final

from dss.services.queues.partitions import Partitions

RANDOM_PEER_EVERY: Final = 64
"""On average, one receive in this many starts at another node that has messages. Under overload,
local messages would otherwise starve those of other nodes.
"""
BACKLOG_RATIO: Final = 2
"""A receive goes to another node first only if that node can supply this many times as many
messages as this node, because receiving from it costs a round trip.
"""
LOCAL_EVERY: Final = 8
"""One receive in this many ignores the peers' backlogs, so that a few local messages do not starve
behind a large remote backlog.
"""


class ReceiveBalancer:
    """Chooses the order in which a receive request tries the partitions and nodes."""

    def __init__(self, partitions: Partitions) -> None:
        self._partitions = partitions
        self._offset = 0
        self._receives = 0

    def local_order(self, queue: str) -> list[int]:
        """Return the partitions that this node leads, in the order in which to receive from them.

        Those with the highest-priority message of `queue` come first. Ties rotate round-robin.
        """
        led = self._partitions.led
        if not led:
            return []
        self._offset = (self._offset + 1) % len(led)
        order = led[self._offset :] + led[: self._offset]
        if queue in self._partitions.prioritized:
            machines = self._partitions.machines
            order.sort(key=lambda partition: -machines[partition].top_priority(queue))
        return order

    def preferred_peer(self, queue: str) -> str | None:
        """Return a peer to ask for messages before this node's own partitions are tried, or None.

        A peer is chosen if it has a higher-priority message than this node. Occasionally a random
        peer is chosen, so that no node's messages are starved.
        """
        prioritized = queue in self._partitions.prioritized
        random_peer = random() * RANDOM_PEER_EVERY < 1.0  # noqa: S311  # not used for security
        if not (random_peer or prioritized):
            return None
        machines = self._partitions.machines
        priorities = {p: one.top_priority(queue) for p, one in machines.items() if one.ready(queue)}
        local = max(
            (priorities.pop(partition, -1) for partition in self._partitions.led), default=-1
        )
        most = max(priorities.values(), default=-1)
        if (prioritized and most > local) or (random_peer and most == local >= 0):
            best = [partition for partition, one in priorities.items() if one == most]
            return self._partitions.leader(choice(best))  # noqa: S311
        return None

    def fullest_peer(self, queue: str, wanted: int) -> str | None:
        """Return a peer that has far more messages available than this node, or None.

        In the comparison, a peer's backlog is capped at `wanted`, the number of messages requested.
        A receive request costs a log write even if it gets few messages, so the request should go
        to the node with the largest backlog. Also, messages with keys are spread over all nodes. If
        a consumer always took the few messages on its own node, the other nodes' backlogs would
        grow.
        """
        if wanted < BACKLOG_RATIO or queue in self._partitions.prioritized:
            return None
        self._receives += 1
        if self._receives % LOCAL_EVERY == 0:
            return None
        led, local = self._partitions.led, 0
        others: dict[str | None, int] = {}
        for partition, machine in self._partitions.machines.items():
            if ready := machine.ready(queue):
                if partition in led:
                    local += ready
                else:
                    node = self._partitions.leader(partition)
                    others[node] = others.get(node, 0) + ready
        others.pop(None, None)
        node = max(others, key=others.__getitem__, default=None)
        return node if local and min(wanted, others.get(node, 0)) >= BACKLOG_RATIO * local else None
