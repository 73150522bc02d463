"""Moves leadership to a bridge node during a partial network partition.

Suppose that the leader and a follower cannot reach each other, but both can reach a third node, the
bridge. Raft does not react, because the leader still has a quorum. But the follower cannot forward
its clients' requests to the leader. So a leader that cannot reach one of its voters asks the others
which nodes they can reach, and transfers leadership to a voter that reaches more voters than it
does.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from dss.consensus.watcher import Watcher
from dss.transport.reachability import decode_reachable, probe_reachable, probe_via, serve_probes

if TYPE_CHECKING:
    from dss.consensus.host import Host

log = logging.getLogger("dss.raft")

ROUND_S: Final = 0.5
ROUNDS: Final = 2
"""The number of consecutive pings that a voter must miss. A single miss may be a short pause."""


class Bridge(Watcher):
    """Pings the voters of the groups that this node leads, to detect a partial partition."""

    def __init__(self, host: Host) -> None:
        super().__init__(host)
        self._echo_ms = host.settings.election_min_ms
        serve_probes(host.links, self._echo_ms)

    async def _watch(self) -> None:
        missed: dict[str, int] = {}
        while True:
            await asyncio.sleep(ROUND_S)
            led = self._led()
            others = dict.fromkeys(voter for voters in led.values() for voter in voters)
            others.pop(self._host.node_id, None)
            here = await probe_reachable(self._host.links, others, self._echo_ms)
            missed = {node: missed.get(node, 0) + 1 for node in others if node not in here}
            if here and any(times >= ROUNDS for times in missed.values()):
                await self._give_away(led, here, list(others))

    def _led(self) -> dict[int, tuple[str, ...]]:
        """Return the voters of each group that this node leads, by group id."""
        groups = self._host.engine.groups
        return {
            group: tuple(groups[group].raft.membership.voters)
            for group in groups
            if self._host.is_leader(group)
        }

    async def _give_away(
        self, led: dict[int, tuple[str, ...]], here: dict[str, None], others: list[str]
    ) -> None:
        """Transfer each group to the voter that reaches the most voters, if it beats this node."""
        host = self._host
        asked = [probe_via(host.links, node, others, 2 * self._echo_ms) for node in here]
        answers = await asyncio.gather(*asked, return_exceptions=True)
        sights = {
            node: {**decode_reachable(answer), node: None, host.node_id: None}
            for node, answer in zip(here, answers, strict=True)
            if isinstance(answer, bytes)
        }
        # Ping again, because the fault may have ended before the other nodes ran their checks.
        here = await probe_reachable(host.links, others, self._echo_ms)
        for group, voters in led.items():
            reach = {
                node: sum(voter in sight for voter in voters)
                for node, sight in sights.items()
                if node in voters
            }
            best = max(reach, key=reach.__getitem__, default="")
            own = 1 + sum(voter in here for voter in voters)
            if best and reach[best] > own and host.is_leader(group):
                log.info("%s reaches more of group %d: it is to lead", best, group)
                host.transfer(group, best)
