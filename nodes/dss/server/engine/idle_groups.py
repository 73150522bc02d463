"""Tracks which Raft groups are idle, and detects failures on their behalf.

A quiescent group suspends its Raft heartbeats. Instead, each peer node gets one heartbeat that
covers all such groups. If a peer has been silent for too long, the groups that depend on that peer
resume their Raft heartbeats and election timers. Only then are the idle groups visited.
"""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dss.server.common.periodic import next_multiple
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import NODE_HEARTBEAT
from dss.server.engine.group import Group

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine


class IdleGroups:
    """Divides the groups into active and idle ones. An idle one is quiescent or has no members.

    Attributes:
        active: the groups that are not idle, by id.
        version: a number that grows whenever an idle group, or the set of idle groups, changes.
        contact_ms: when the last message arrived from each peer.
        peers: the number of idle groups that depend on each peer.
        due_ms: when `check_peers` should run next.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.active: dict[int, Group] = {}
        self.version = 0
        self.contact_ms: dict[str, int] = {}
        self.peers: Counter[str] = Counter()
        self.due_ms = 0
        self._peers_by_group: dict[int, list[str]] = {}
        self._sent_ms = 0

    def update(self, group: Group) -> None:
        """Record the state of a group that is new, that is idle, or that has been idle."""
        self.version += 1
        before = self._peers_by_group.pop(group.gid, [])
        after: list[str] = []
        if group.members and not group.raft.quiescent:
            self.active[group.gid] = group
        else:
            self.active.pop(group.gid, None)
            after = self._peers_by_group[group.gid] = self._depends_on(group)
        if before != after:
            self.peers = self.peers + Counter(after) - Counter(before)

    def _depends_on(self, group: Group) -> list[str]:
        raft = group.raft
        if not raft.quiescent:
            return []
        nodes = raft.membership.members if raft.role == "leader" else (raft.leader,)
        return [node for node in nodes if node is not None and node != self._engine.node_id]

    def check_peers(self, now_ms: int) -> None:
        """Send the node-level heartbeats, and wake the groups that depend on a silent peer."""
        settings = self._engine.settings
        contact_ms = min([self.contact_ms.get(peer, 0) for peer in self.peers], default=now_ms)
        if contact_ms < now_ms - settings.election_min_ms:
            self._wake_groups(now_ms - settings.election_min_ms)
        if not self._skips_heartbeat(now_ms):
            self._send_heartbeat(self.peers, now_ms)
        self.due_ms = next_multiple(now_ms, settings.heartbeat_ms)
        # Sleep through a check that would send nothing and could find no silent peer.
        may_be_silent = contact_ms < self.due_ms - settings.election_min_ms
        if not may_be_silent and self._skips_heartbeat(self.due_ms):
            self.due_ms += settings.heartbeat_ms

    def send_overdue_heartbeat(self, now_ms: int) -> None:
        """Send the node-level heartbeats if `check_peers` is late."""
        if now_ms - self._sent_ms > 2 * self._engine.settings.heartbeat_ms:
            self._send_heartbeat(self.contact_ms, now_ms)

    def _skips_heartbeat(self, at_ms: int) -> bool:
        return not self.active and self._engine.settings.skips_idle_heartbeat(at_ms, self._sent_ms)

    def _wake_groups(self, cutoff_ms: int) -> None:
        for gid, peers in self._peers_by_group.items():
            if any(self.contact_ms.get(peer, 0) < cutoff_ms for peer in peers):
                self._engine.push(self._engine.groups[gid], fx.Unquiesce())

    def _send_heartbeat(self, peers: Iterable[str], now_ms: int) -> None:
        self._sent_ms = now_ms
        for peer in peers:
            self._engine.hooks.send(peer, NODE_HEARTBEAT)
        self._engine.hooks.flush()
