"""Graceful shutdown of a node's Raft groups: transfer leadership, then drain in-flight requests.

A node announces its shutdown to its peers, so that they do not transfer leadership to it. If all
nodes stop at once, a leader therefore finds no successor, and skips the transfer.
"""

import asyncio
from typing import TYPE_CHECKING, Final

from dss.server.core.raft import effects as fx
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

LEAVING: Final = "node.leaving"
POLL_INTERVAL_S: Final = 0.01
"""The interval between checks during a shutdown. Polling is acceptable for this short phase."""
DRAIN_MS: Final = 1_500
"""The maximum time to wait for in-flight requests after leadership has been transferred.

The new leader must commit this node's entries and respond to forwarded requests, which can take
this long on a busy machine.
"""
DRAIN_QUIET_MS: Final = 150
"""A shutdown stops waiting for requests once no request has been in flight for this long.

The quiet period is needed because peers keep forwarding requests to this node until they learn of
the new leader.
"""


class GracefulShutdown:
    """Runs this node's graceful shutdown, and tracks which peers are shutting down."""

    def __init__(self, host: Host, links: Links) -> None:
        self._host = host
        self._links = links
        self._leaving: dict[str, None] = {}
        links.on_cast(LEAVING, self._on_leaving)
        links.on_link(self._on_link)

    async def run(self) -> None:
        """Transfer leadership, then wait until in-flight requests complete or cannot complete."""
        host = self._host
        for node_id in self._links.known:
            self._links.cast(node_id, LEAVING, b"")
        led: dict[int, int] = {}
        until_ms = host.now_ms() + host.settings.election_max_ms
        while host.now_ms() < until_ms and not host.stopped and self._transferable_groups():
            self._start_transfers(led)
            await asyncio.sleep(POLL_INTERVAL_S)
        busy_ms = host.now_ms()
        until_ms = busy_ms + DRAIN_MS
        while host.now_ms() < until_ms and not host.stopped:
            if self._start_transfers(led) or self._has_requests_in_flight():
                busy_ms = host.now_ms()
            elif not any(map(self._successors, led)) or host.now_ms() - busy_ms >= DRAIN_QUIET_MS:
                break
            await asyncio.sleep(POLL_INTERVAL_S)

    def is_leaving(self, node_id: str | None) -> bool:
        """Return True if the node has announced that it is shutting down."""
        return node_id in self._leaving

    def _transferable_groups(self) -> list[int]:
        """Return the Raft groups that this node leads and that another voter could take over."""
        return [gid for gid in self._host.engine.groups
                if self._host.is_leader(gid) and self._successors(gid)]  # fmt: skip

    def _start_transfers(self, led: dict[int, int]) -> bool:
        """Start a leadership transfer in each group that this node leads, at most once per term.

        Return True if any transfer was started. `led` maps each group id to the term of its latest
        transfer, and is updated here.
        """
        engine = self._host.engine
        new = [
            gid
            for gid in self._transferable_groups()
            if led.get(gid) != engine.groups[gid].raft.term
        ]
        for gid in new:
            led[gid] = engine.groups[gid].raft.term
            engine.post_event(gid, fx.Transfer(self._target(gid)))
        return bool(new)

    def _voters(self, gid: int) -> list[str]:
        return list(self._host.engine.groups[gid].raft.membership.voters)

    def _successors(self, gid: int) -> list[str]:
        """Return the other voters that are connected and not shutting down."""
        return [
            voter
            for voter in self._voters(gid)
            if voter != self._host.node_id
            and voter not in self._leaving
            and self._links.peer(voter) is not None
        ]

    def _target(self, gid: int) -> str | None:
        """Return the voter to transfer leadership to, or None to let the Raft core choose.

        The Raft core chooses if all other voters are connected and not shutting down.
        """
        successors = self._successors(gid)
        return None if len(successors) == len(self._voters(gid)) - 1 else successors[0]

    def _has_requests_in_flight(self) -> bool:
        """Return True if any request is in flight in a group that can still commit."""
        host = self._host
        return any(
            map(
                self._may_commit, host.forwarder.groups_in_flight() + host.engine.groups_in_flight()
            )
        )

    def _may_commit(self, gid: int) -> bool:
        """Return True if the group can still commit, because a quorum of its voters is connected.

        Voters that are shutting down count too.
        """
        if gid not in self._host.engine.groups:
            return False
        membership = self._host.engine.groups[gid].raft.membership
        connected = [
            voter
            for voter in membership.voters
            if voter == self._host.node_id or self._links.peer(voter) is not None
        ]
        return len(connected) >= membership.quorum

    def _on_leaving(self, peer: Peer, body: bytes) -> None:
        self._leaving[peer.node_id] = None

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._leaving.pop(node_id, None)  # If the link comes up, the peer is a new process.
