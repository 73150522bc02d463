"""What a cache node knows about its peers from their messages.

A peer is *responsive* while it both sends its own OwnershipChecks and responds to this node's, so a
link that drops one direction counts as failed at both ends.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from dss.server.common import internal_limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.effects import FOREVER_MS, LinkUp, StoreOutage


@dataclass(slots=True)
class PeerProcess:
    """The process of a peer that was last connected."""

    boot: str = ""
    lease_ms: int = 0
    """0 until the process has announced it."""
    is_responsive: bool = False
    checked_ms: int = -FOREVER_MS
    acked_ms: int = -FOREVER_MS


class Peers:
    """Tracks which peers can execute this node's requests, and notifies the agent of changes."""

    def __init__(self, agent: Agent, names: Iterable[str]) -> None:
        self.processes = {name: PeerProcess() for name in names}
        self._agent = agent
        self._without_store: tuple[str, ...] = ()
        self._reported_ms = 0
        self._store_is_back_ms = 0
        """From this time, a peer that reports no store has had time to reconnect to it."""

    @property
    def has_store(self) -> bool:
        return self._agent.me not in self._without_store

    def lease_ms(self, name: str) -> int:
        """Return the longer of a peer's lease and this node's, which timeouts are based on."""
        peer = self.processes.get(name)
        return max(self._agent.lease_ms, peer.lease_ms if peer else 0)

    def is_responsive(self, name: str, boot: str) -> bool:
        peer = self.processes.get(name)
        return peer is not None and peer.boot == boot and peer.is_responsive

    def is_healthy(self, name: str, now_ms: int) -> bool:
        """Return True if a peer responds, and has the backing store if this node has it."""
        lacks_store = name in self._without_store and now_ms >= self._store_is_back_ms
        return self.processes[name].is_responsive and not lacks_store

    def lacks_store_alone(self, now_ms: int) -> bool:
        """Return True if a peer has had time to notice this node's outage, and reports none."""
        if self.has_store or now_ms < self._reported_ms + internal_limits.MEMORY_TIMEOUT_MS:
            return False
        others = (peer for name, peer in self.processes.items() if name not in self._without_store)
        return any(peer.is_responsive for peer in others)

    def next_deadline_ms(self) -> int:
        due_ms = FOREVER_MS
        for peer in self.processes.values():
            if peer.is_responsive:
                due_ms = min(due_ms, self._silent_at_ms(peer))
        return due_ms

    def on_link_up(self, event: LinkUp, now_ms: int) -> None:
        peer = self.processes[event.peer]
        if peer.boot != event.boot:
            peer.boot, peer.lease_ms = event.boot, 0
        peer.is_responsive = True
        peer.checked_ms = peer.acked_ms = now_ms

    def on_link_down(self, name: str) -> None:
        peer = self.processes[name]
        peer.is_responsive, peer.checked_ms = False, -FOREVER_MS

    def on_message(self, name: str, now_ms: int, *, is_ack: bool) -> None:
        """Record the arrival of an OwnershipCheck or an OwnershipAck."""
        peer = self.processes[name]
        if not self._agent.routes.reachable.get(name):
            return
        if is_ack:
            peer.acked_ms = now_ms
        else:
            peer.checked_ms = now_ms
        if not peer.is_responsive and now_ms < self._silent_at_ms(peer):
            peer.is_responsive = True
            self._agent.on_responsive(name, now_ms)

    def on_store_outage(self, event: StoreOutage, now_ms: int) -> None:
        had_store, self._without_store = self.has_store, event.nodes
        self._reported_ms = now_ms
        if not self.has_store:
            self._store_is_back_ms = FOREVER_MS
        elif not had_store:
            self._store_is_back_ms = now_ms + internal_limits.MEMORY_TIMEOUT_MS

    def on_tick(self, now_ms: int) -> None:
        for name, peer in self.processes.items():
            if peer.is_responsive and now_ms >= self._silent_at_ms(peer):
                peer.is_responsive = False
                self._agent.on_silent(name, now_ms)

    def _silent_at_ms(self, peer: PeerProcess) -> int:
        return min(peer.checked_ms, peer.acked_ms) + max(self._agent.lease_ms, peer.lease_ms)
