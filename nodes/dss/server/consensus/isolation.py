"""Detects that this node is isolated: it can reach neither a leader nor a quorum to elect one.

An isolated node tells its clients to use other nodes, and fails requests instead of holding them
until a leader appears. The absence of a leader does not prove isolation, because an election may be
in progress, so the node also pings the other voters. The timeout of a ping is the minimum election
timeout. The pings must fail twice in a row, because a single failure may only mean that this node's
own process was paused.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from dss.base.errors import NoQuorum
from dss.base.tasks import supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.consensus.monitor import Monitor
from dss.server.transport.reachability import probe_reachable

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

MISSED_ROUNDS_MAX: Final = 2
"""The node counts as isolated after a quorum has failed to answer this many pings in a row."""
STARTUP_GRACE_S: Final = 10.0
"""How long a newly started node may take to reach its peers before it can count as isolated."""


class IsolationMonitor(Monitor):
    """Monitors whether this node can reach a leader or a quorum.

    Args:
        on_isolated: called each time this node becomes isolated.
    """

    def __init__(self, host: Host, on_isolated: Callable[[], None]) -> None:
        super().__init__(host)
        self._on_isolated = on_isolated
        self._ping_timeout_ms = host.settings.election_min_ms
        self._interval_s = self._ping_timeout_ms / 2_000
        self._isolated = False
        self._role_changed = asyncio.Event()
        host.on_role(lambda group, role, term, leader: self._role_changed.set())

    def refusal(self) -> NoQuorum | None:
        """Return a "retry on another node" error if this node can reach no leader and no quorum.

        Otherwise return None.
        """
        if not self._isolated:
            return None
        return NoQuorum(
            f"{self._host.node_id} is cut off from the other nodes: retry on another node",
            retry_after_ms=self._host.settings.election_max_ms,
        )

    async def _await_first_contact(self) -> None:
        """Wait until this node first reaches a leader or a quorum, for at most STARTUP_GRACE_S."""
        end_s = self._host.loop.time() + STARTUP_GRACE_S
        while self._host.loop.time() < end_s:
            if self._host.engine.groups and (
                self._reaches_leader() or await self._reaches_majority()
            ):
                return
            await asyncio.sleep(self._interval_s)

    @supervised
    async def _run(self) -> None:
        await self._await_first_contact()
        missed = 0
        while True:
            await self._wait_for_next_check()
            while not self._reaches_leader() and not await self._reaches_majority():
                missed += 1
                if missed >= MISSED_ROUNDS_MAX:
                    self._set_isolated(True)
            missed = 0
            self._set_isolated(False)

    async def _wait_for_next_check(self) -> None:
        host = self._host
        # A node that leads a group reaches a leader until its role changes.
        if host.node_id in map(host.leader_of, host.engine.groups):
            self._role_changed.clear()
            await self._role_changed.wait()
        await asyncio.sleep(aligned_delay_s(self._interval_s))

    def _set_isolated(self, isolated: bool) -> None:
        if isolated == self._isolated:
            return
        self._isolated = isolated
        self._host.forwarder.expect_leader(not isolated)
        if isolated:
            log.warning("cut off from the other nodes: redirecting clients to them")
            self._on_isolated()
        else:
            log.info("no longer cut off from the other nodes")

    def _reaches_leader(self) -> bool:
        """Return True if the leader of any group is reachable, or if there are no groups yet."""
        host = self._host
        return not host.engine.groups or any(
            leader == host.node_id
            or (host.links.peer(leader) is not None and host.forwarder.is_reachable(leader))
            for leader in map(host.leader_of, host.engine.groups)
            if leader is not None
        )

    async def _reaches_majority(self) -> bool:
        """Ping the other voters, and return True if a quorum of any Raft group responds.

        The call takes at least one polling interval, so it can be used in a loop.
        """
        host = self._host
        memberships = [group.raft.membership for group in host.engine.groups.values()]
        others = dict.fromkeys(voter for membership in memberships for voter in membership.voters)
        others.pop(host.node_id, None)
        responding, _ = await asyncio.gather(
            probe_reachable(host.links, others, self._ping_timeout_ms),
            asyncio.sleep(self._interval_s),
        )
        reachable = {host.node_id: None, **responding}
        return any(
            sum(voter in reachable for voter in membership.voters) >= membership.quorum
            for membership in memberships
        )
