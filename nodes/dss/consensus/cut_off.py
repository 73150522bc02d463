"""Whether this node is cut off: it reaches no leader, and no majority that could elect one.

Its clients are better off at another node then, and nobody need wait here for a leader. Without a
leader alone it may as well stand in the middle of an election, so the other members are asked for
an echo: twice, since this node may have been held up itself. It may take as long as a vote may.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dss.base.errors import NoQuorum
from dss.consensus.watcher import Watcher
from dss.transport.reachability import probe_reachable

if TYPE_CHECKING:
    from dss.consensus.host import Host

log = logging.getLogger("dss.raft")

ROUNDS: Final = 2
"""Rounds of echoes without a majority."""
STARTS_S: Final = 10.0
"""A node that has just started may take so long to meet the others."""


class CutOff(Watcher):
    """See the module.

    Args:
        begun: called when this node is found to be cut off.
    """

    def __init__(self, host: Host, begun: Callable[[], None]) -> None:
        super().__init__(host)
        self._begun = begun
        self._echo_ms = host.settings.election_min_ms
        self._round_s = self._echo_ms / 2_000
        self._lasts = False

    def refusal(self) -> NoQuorum | None:
        """Why a client should ask another node; None: it should not."""
        if not self._lasts:
            return None
        return NoQuorum(
            f"{self._host.node_id} is cut off from the nodes that it serves with: ask another one",
            retry_after_ms=self._host.settings.election_max_ms,
        )

    async def _meet(self) -> None:
        """Wait until this process has reached the others once, but not for ever."""
        end_s = self._host.loop.time() + STARTS_S
        while self._host.loop.time() < end_s:
            if self._host.engine.groups and (
                self._reaches_leader() or await self._reaches_majority()
            ):
                return
            await asyncio.sleep(self._round_s)

    async def _watch(self) -> None:
        await self._meet()
        missed = 0
        while True:
            await asyncio.sleep(self._round_s)
            while not self._reaches_leader() and not await self._reaches_majority():
                missed += 1
                if missed >= ROUNDS:
                    self._note(True)
            missed = 0
            self._note(False)

    def _note(self, lasts: bool) -> None:
        if lasts == self._lasts:
            return
        self._lasts = lasts
        self._host.forwarder.expect_leader(not lasts)
        if lasts:
            log.warning("cut off from the other nodes: clients are sent to them")
            self._begun()
        else:
            log.info("not cut off any more")

    def _reaches_leader(self) -> bool:
        """Of any group; or there is no group yet."""
        host = self._host
        leaders = dict.fromkeys(map(host.leader_of, host.engine.groups))
        return not leaders or any(
            leader == host.node_id
            or (host.links.peer(leader) is not None and host.forwarder.hears(leader))
            for leader in leaders
            if leader is not None
        )

    async def _reaches_majority(self) -> bool:
        """Of the voters of any group. It takes a round's time at least."""
        host = self._host
        members = [group.raft.membership for group in host.engine.groups.values()]
        others = dict.fromkeys(voter for one in members for voter in one.voters)
        others.pop(host.node_id, None)
        echoing, _ = await asyncio.gather(
            probe_reachable(host.links, others, self._echo_ms), asyncio.sleep(self._round_s)
        )
        here = {host.node_id: None, **echoing}
        return any(sum(voter in here for voter in one.voters) >= one.quorum for one in members)
