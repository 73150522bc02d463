"""The real `Links` on simulated TCP connections.

A connection keeps its order and loses nothing while it lasts. A cut holds its frames back, and
neither end is notified. The same is true if a machine loses power. The real heartbeats must then
detect the silence, as they must behind a proxy that keeps the connection alive.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, cast

from dss.config.nodes import NodeSpec
from dss.transport.dialer import DIAL_TIMEOUT_S
from dss.transport.handshake import Identity
from dss.transport.link import HANDSHAKE_TIMEOUT_S, Link
from dss.transport.links import REDIAL, Links
from dss.transport.ports import Peer
from dss.transport.wire import Message

if TYPE_CHECKING:
    from simulation.scripted.node import LinkedNode


class SimLink:
    """One end of a connection, with the attributes of `Link` that `Links` and heartbeats use."""

    other: SimLink
    transport = predecessor = allowed_methods = None
    buffer = b""

    def __init__(self, links: SimLinks, peer: Identity) -> None:
        self._links = links
        self._node = links.node
        self._direction = links.node.node_id, peer.node_id
        self._in_flight: deque[list[Message]] = deque()
        """The frames that this end has sent. An empty one closes the connection."""
        self.peer = Peer(peer.node_id, peer.incarnation, peer.boot_id, peer.feature_level)
        self.outbox: list[Message] = []
        self.frames = 0
        self.reason = ""
        """Why this end is closed, or "" while it is open."""

    def flush(self) -> None:
        frame, self.outbox = self.outbox, []
        if frame and not self.reason:
            self._send(frame)

    def close(self, reason: str) -> None:
        if not self.reason:
            self.abort(reason, notify=True)
            self._links.loop.call_soon(self._links.link_lost, cast(Link, self))

    def abort(self, reason: str, *, notify: bool) -> None:
        """Close this end without running its process."""
        self.reason = reason
        if notify:
            self._send([])

    def _send(self, frame: list[Message]) -> None:
        self._in_flight.append(frame)
        sim = self._node.sim
        sim.world.after(self._node.rng.expovariate(1.0) * sim.plan.net.delay_ms_mean, self._arrive)

    def _arrive(self) -> None:
        while self._in_flight and self._direction not in self._node.faults.state.cuts:
            self.other._node.run_now(partial(self.other._receive, self._in_flight.popleft()))

    def _receive(self, frame: list[Message]) -> None:
        if self.reason:
            if frame:
                self._send([])  # The kernel resets a connection that it no longer knows.
        elif frame:
            self._node.loop.run(lambda: self._links.received(cast(Link, self), frame))
        else:
            self.close("closed by the peer")


class SimLinks(Links):
    """The links of one simulated process. Only dialing and the handshake are replaced."""

    def __init__(self, node: LinkedNode) -> None:
        specs = {name: NodeSpec(name, "127.0.0.1", 1, 2) for name in node.sim.nodes}
        identity = Identity(
            "simulated", node.node_id, node.incarnation, str(node.generation), b"",
            feature_level=node.supported_level,
        )  # fmt: skip
        super().__init__(identity, specs[node.node_id], "", list(specs.values()))
        self.node = node
        # The order of a frozenset differs between processes, and a run must be reproducible.
        self.known = cast(frozenset[str], self._peers.keys())
        for name in self.known:
            node.later(0.0 if name < node.node_id else 500.0, partial(self._redial, name))

    def abort(self, *, notify: bool) -> None:
        for link in self.up.values():
            cast(SimLink, link).abort("the process has ended", notify=notify)

    def _redial(self, name: str) -> None:
        node, peer = self.node, self.node.faults.nodes[name]
        delay_s = REDIAL.max_s * (0.5 + node.rng.random())
        if name not in self.up and peer.alive:
            if peer.paused or not node.faults.state.connected(node.node_id, name):
                delay_s += node.rng.choice((DIAL_TIMEOUT_S, HANDSHAKE_TIMEOUT_S))
            else:
                here, there = SimLink(self, peer.links.identity), SimLink(peer.links, self.identity)
                here.other, there.other = there, here
                peer.loop.run(lambda: peer.links.link_made(cast(Link, there)))
                node.loop.run(lambda: self.link_made(cast(Link, here)))
        node.later(1_000 * delay_s, partial(self._redial, name))
