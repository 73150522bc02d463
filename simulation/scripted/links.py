"""The real `Links` on simulated TCP connections.

A connection keeps its order and loses nothing while it lasts. A cut holds its frames back, and
neither end is notified. The same is true if a machine loses power. The real heartbeats must then
detect the silence, as they must behind a proxy that keeps the connection alive.
"""

import asyncio
from collections import deque
from functools import partial
from typing import TYPE_CHECKING, cast

from dss.server.config.nodes import NodeSpec
from dss.server.transport.dialer import DIAL_TIMEOUT_S
from dss.server.transport.handshake import Identity
from dss.server.transport.link import HANDSHAKE_TIMEOUT_S, Link
from dss.server.transport.links import REDIAL, Links
from dss.server.transport.ports import Peer
from simulation.wire import Wire

if TYPE_CHECKING:
    from simulation.scripted.node import LinkedNode


class SimSocket:
    """One end of a connection, which is the asyncio transport of a real `Link`."""

    other: SimSocket

    def __init__(self, links: SimLinks, peer: Identity) -> None:
        self._node = links.node
        self._direction = links.node.node_id, peer.node_id
        self._peer = Peer(peer.node_id, peer.incarnation, peer.boot_id, peer.feature_level)
        self._link = Link(links, peer.node_id)
        self._wire = Wire()
        self._in_flight: deque[tuple[float, bytes]] = deque()
        """The sent packets, with their earliest arrivals. An empty one closes the connection."""
        self._is_closed = False

    def open(self) -> None:
        self._link.transport, self._link.peer = cast(asyncio.Transport, self), self._peer
        self._link.established.set_result(None)
        self._node.loop.run(partial(self._link.links.link_made, self._link))

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def abort(self) -> None:
        self.end(notify=True)
        self._node.loop.call_soon(self._link.connection_lost, None)

    def end(self, *, notify: bool) -> None:
        """Close this end without running its process."""
        self._is_closed = True
        if notify:
            self.write(b"")

    def write(self, data: bytes) -> None:
        sim, faults = self._node.sim, self._node.faults
        jitter_ms = self._node.rng.expovariate(1.0) * sim.plan.net.delay_ms_mean
        packets = [(sim.world.now, data)]
        if faults.state.is_throttled(*self._direction):
            packets = list(self._wire.transmit(data, sim.world.now))
            faults.busy_until_ms = max(faults.busy_until_ms, self._wire.free_ms)
        self._in_flight += packets
        for due_ms, _ in packets:
            sim.world.after(due_ms - sim.world.now + jitter_ms, self._arrive)

    def _arrive(self) -> None:
        packets, now_ms = self._in_flight, self._node.sim.world.now
        is_cut = self._direction in self._node.faults.state.cuts
        while packets and packets[0][0] <= now_ms and not is_cut:
            self.other._node.run_now(partial(self.other._receive, packets.popleft()[1]))

    def _receive(self, data: bytes) -> None:
        if self._is_closed:
            if data:
                self.write(b"")  # The kernel resets a connection that it no longer knows.
        elif data:
            self._node.loop.run(partial(self._link.data_received, data))
        else:
            self._link.close("closed by the peer")


class SimLinks(Links):
    """The links of one simulated process. Only dialing and the handshake are replaced."""

    def __init__(self, node: LinkedNode) -> None:
        specs = {name: NodeSpec(name, "127.0.0.1", 1, 2) for name in node.sim.nodes}
        identity = Identity(
            "simulated", node.node_id, node.incarnation, str(node.generation), b"",
            feature_level=node.supported_level,
        )  # fmt: skip
        super().__init__(
            identity,
            specs[node.node_id],
            "",
            list(specs.values()),
            tls=None,
            role_of=lambda _: None,
        )
        self.node = node
        # The order of a frozenset differs between processes, and a run must be reproducible.
        self.known = cast(frozenset[str], self._peers.keys())
        for name in self.known:
            node.later(0.0 if name < node.node_id else 500.0, partial(self._redial, name))

    def abort(self, *, notify: bool) -> None:
        for link in self.up.values():
            if link.transport is not None:
                cast(SimSocket, link.transport).end(notify=notify)

    def _redial(self, name: str) -> None:
        node, peer = self.node, self.node.faults.nodes[name]
        delay_s = REDIAL.max_s * (0.5 + node.rng.random())
        if name not in self.up and peer.alive:
            if peer.paused or not node.faults.state.connected(node.node_id, name):
                delay_s += node.rng.choice((DIAL_TIMEOUT_S, HANDSHAKE_TIMEOUT_S))
            else:
                here = SimSocket(self, peer.links.identity)
                there = SimSocket(peer.links, self.identity)
                here.other, there.other = there, here
                there.open()
                here.open()
        node.later(1_000 * delay_s, partial(self._redial, name))
