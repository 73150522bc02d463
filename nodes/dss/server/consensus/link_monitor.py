"""Detects one-way links: a peer's messages arrive here, but this node's do not reach the peer.

TCP detects a dead network within seconds, but not a load balancer or firewall that drops one
direction. Raft does not help either, because a follower only checks that it hears from the leader.
So this node pings each peer from which it awaits responses. If other traffic keeps arriving from
the peer but the ping goes unanswered, the link is one-way.

This module ignores two other cases. Raft handles a completely silent peer with an election, and
TCP handles a peer that is only slow to read.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from dss.base.errors import Indeterminate, Unavailable
from dss.base.tasks import PeriodicTimer
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer
from dss.server.transport.reachability import ECHO

log = logging.getLogger("dss.transport")

CHECKS: Final = 6
"""A link counts as one-way after this many checks saw traffic from the peer but no ping response.

The checks are spread evenly over the time that a peer has to respond. Counting checks instead of
elapsed time means that a long pause of either node's process counts as only one check.
"""
PING_TIMEOUT_MS: Final = 10_000
"""The timeout of a ping, after which a new one is sent."""


class _PeerState(msgspec.Struct):
    """The monitoring state for one peer from which this node awaits responses."""

    ping: asyncio.Future[bytes] | None = None
    frames: int = 0
    """The number of frames received from the peer as of the last check."""
    checks: int = 0
    """The number of checks since the ping was sent that saw new traffic from the peer."""


class LinkMonitor:
    """Pings the peers from which this node awaits responses, to detect one-way links.

    Args:
        allowed_ms: how long a peer may keep sending traffic without responding to a ping.
        awaits_response: returns True if this node still awaits a response from the given peer.
        on_change: called with (node_id, reachable) when a link becomes one-way or recovers.
    """

    def __init__(
        self,
        links: Links,
        loop: asyncio.AbstractEventLoop,
        *,
        allowed_ms: int,
        awaits_response: Callable[[str], bool],
        on_change: Callable[[str, bool], None],
    ) -> None:
        self._links = links
        self._loop = loop
        self._allowed_ms = allowed_ms
        self._awaits_response = awaits_response
        self._on_change = on_change
        self._watched: dict[str, _PeerState] = {}
        self._unreachable: dict[str, None] = {}
        self._timer = PeriodicTimer(
            self._check, lambda: self._allowed_ms / CHECKS / 1000, self._loop
        )
        links.on_call(ECHO, _echo)

    def is_reachable(self, node_id: str) -> bool:
        """Return False if this node's messages to `node_id` are known to be getting lost."""
        return node_id not in self._unreachable

    def watch(self, node_id: str) -> None:
        """Start monitoring `node_id`, because this node now awaits a response from it."""
        if node_id in self._watched:
            return
        self._watched[node_id] = _PeerState()
        if node_id in self._unreachable:
            self._send_ping(node_id)  # Ping immediately, to notice a recovery as early as possible.
        self._timer.start()

    def link_changed(self, node_id: str) -> None:
        """Forget the ping results for `node_id`, because its link went down or has just come up."""
        self._watched.pop(node_id, None)
        self._unreachable.pop(node_id, None)

    def close(self) -> None:
        self._timer.stop()

    def _check(self) -> None:
        for node_id, state in list(self._watched.items()):
            if state.ping is None:
                if self._awaits_response(node_id):
                    self._send_ping(node_id)
                else:
                    del self._watched[node_id]
                continue
            frames = self._links.frames_from(node_id)
            if frames != state.frames and not self._links.unsent_bytes(node_id):
                state.checks += 1
            state.frames = frames
            if state.checks >= CHECKS and node_id not in self._unreachable:
                self._unreachable[node_id] = None
                log.warning(
                    "one-way link: messages from %s arrive, but it has not received this node's "
                    "messages for %d ms; check firewalls and load balancers",
                    node_id,
                    self._allowed_ms,
                )
                self._on_change(node_id, False)
        if not self._watched:
            self._timer.stop()

    def _send_ping(self, node_id: str) -> None:
        state = self._watched[node_id]
        state.checks = 0
        state.frames = self._links.frames_from(node_id)
        state.ping = ping = self._links.call(node_id, ECHO, b"", PING_TIMEOUT_MS)
        ping.add_done_callback(lambda _: self._on_ping_done(node_id, ping))

    def _on_ping_done(self, node_id: str, ping: asyncio.Future[bytes]) -> None:
        error = ping.exception()
        state = self._watched.get(node_id)
        if state is None or state.ping is not ping:
            return  # The ping was sent on a link that no longer exists.
        state.ping = None
        if isinstance(error, Indeterminate | Unavailable):
            return  # The ping failed. The next check retries if a response is still awaited.
        if node_id in self._unreachable:
            del self._unreachable[node_id]
            log.info("%s is receiving this node's messages again", node_id)
            self._on_change(node_id, True)


def _echo(peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
    reply(200, b"")
