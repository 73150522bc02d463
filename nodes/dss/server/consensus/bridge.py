"""Moves Raft leadership to a better-connected node during a partial network partition.

Suppose that the leader and a follower cannot reach each other, but both can reach a third node, the
bridge. Raft does not react, because the leader still has a quorum. But the follower cannot forward
its clients' requests to the leader. So a leader that cannot reach one of its voters asks the other
voters which nodes they can reach. If one of them reaches more voters than the leader does, the
leader transfers leadership to it.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dss.base.tasks import supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.consensus.monitor import Monitor
from dss.server.transport.reachability import (
    decode_reachable,
    probe_reachable,
    probe_via,
    serve_probes,
)

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

PING_INTERVAL_S: Final = 0.5
DOUBT_INTERVAL_S: Final = 0.2
"""How often a leader checks whether its followers still respond to Raft's heartbeats."""
MISSED_ROUNDS_MAX: Final = 2
"""A voter counts as unreachable after it misses this many pings in a row.

A single miss may be only a short pause.
"""
RECONNECT_S: Final = 0.6
"""The longest delay between two dials, and thus between the links of a restarted node."""


class BridgeMonitor(Monitor):
    """Pings the voters of the groups that this node leads, to detect a partial partition.

    Args:
        can_lead: returns False while no leader should hand over to this node.
    """

    def __init__(self, host: Host, can_lead: Callable[[], bool]) -> None:
        super().__init__(host)
        self._ping_timeout_ms = host.settings.election_min_ms
        serve_probes(host.links, self._ping_timeout_ms, can_lead)

    @supervised
    async def _run(self) -> None:
        missed: dict[str, int] = {}
        while True:
            await asyncio.sleep(PING_INTERVAL_S)
            while not self._has_doubts():
                missed = {}
                await asyncio.sleep(aligned_delay_s(DOUBT_INTERVAL_S))
            led = self._led_groups()
            others = dict.fromkeys(voter for voters in led.values() for voter in voters)
            others.pop(self._host.node_id, None)
            reachable = await probe_reachable(self._host.links, others, self._ping_timeout_ms)
            missed = {node: missed.get(node, 0) + 1 for node in others if node not in reachable}
            if reachable and any(times >= MISSED_ROUNDS_MAX for times in missed.values()):
                await self._transfer_to_bridge(led, reachable, list(others))

    def _has_doubts(self) -> bool:
        """Return False while Raft's heartbeats show that pings would reach every follower."""
        since_ms = self._host.now_ms() - self._ping_timeout_ms // 2
        groups = self._host.engine.ticker.idle_groups().active.values()
        return any(group.raft.has_silent_follower(since_ms) for group in groups)

    def _led_groups(self) -> dict[int, tuple[str, ...]]:
        """Return the voters of each group that this node leads, by group id."""
        groups = self._host.engine.groups
        return {
            group: tuple(groups[group].raft.membership.voters)
            for group in groups
            if self._host.is_leader(group)
        }

    async def _transfer_to_bridge(
        self, led: dict[int, tuple[str, ...]], reachable: dict[str, None], others: list[str]
    ) -> None:
        """Transfer each group's leadership to the voter that can reach the most voters.

        This node stays the leader if it can write, and no other voter can reach more voters.
        """
        host = self._host
        requests = [
            probe_via(host.links, node, others, 2 * self._ping_timeout_ms) for node in reachable
        ]
        responses = await asyncio.gather(*requests, return_exceptions=True)
        reach_by_node = {
            node: {**decode_reachable(response), node: None, host.node_id: None}
            for node, response in zip(reachable, responses, strict=True)
            if isinstance(response, bytes)
        }
        # Ping again, because the fault may have ended before the other nodes ran their checks.
        if any(peers.keys() - {host.node_id, *reachable} for peers in reach_by_node.values()):
            await asyncio.sleep(RECONNECT_S)
        reachable = await probe_reachable(host.links, others, self._ping_timeout_ms)
        for group, voters in led.items():
            reach = {
                node: sum(voter in peers for voter in voters)
                for node, peers in reach_by_node.items()
                if node in voters
            }
            best = max(reach, key=reach.__getitem__, default="")
            own = 1 + sum(voter in reachable for voter in voters)
            if host.engine.space.is_exhausted:
                # This leader cannot write, yet its heartbeats keep the others from electing one.
                own = min(own, len(voters) // 2)
            if best and reach[best] > own and host.is_leader(group):
                log.info(
                    "transferring leadership to %s, which can reach more voters of group %d",
                    best,
                    group,
                )
                host.transfer(group, best)
