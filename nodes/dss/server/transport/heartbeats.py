"""Heartbeats between all nodes, which spread each node's health and reveal a frozen peer.

The kernel keeps the connections of a frozen process alive, so every call to it would wait for its
timeout. A node therefore closes the link to a silent peer, which from then on looks like a crashed
one to all services.

Packets cost an idle cluster more than their contents. Within a role, a heartbeat therefore shares
the packet of another message. Other roles get every second one, unless the problems have changed.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import astuple

from dss.base.tasks import PeriodicTimer
from dss.server.common.internal_limits import CLOCK_SKEW_MS_MAX
from dss.server.common.periodic import aligned_delay_s
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer
from dss.server.transport.wire import Cast

NODE_HEARTBEAT_MS: Final = 500
"""How often a node sends its health to the peers of its role. Others get it half as often."""
HEALTH: Final = "hb"
OTHER_ROLES_S: Final = (0.75, 1.1)
"""The least time between routine heartbeats to another role, for the lower and the higher node id.
The latter normally responds to the former instead, which saves a TCP acknowledgement.
"""
SKEWED_HEARTBEATS_MIN: Final = 3
"""A clock counts as wrong after this many checks, because a delayed heartbeat looks the same."""
LATE_S: Final = 0.25
LATE_HEARTBEATS: Final = (7, 10)
"""A process counts as slow if this many of so many heartbeats were LATE_S late. One pause, however
long, delays only one of them.
"""


class DiskSample(msgspec.Struct, frozen=True):
    """The speed of a node's disk."""

    sync_ms: int
    """A pessimistic estimate of the sync time, which includes the running sync."""
    age_ms: int
    """The time since a sync last finished."""


class Vitals(msgspec.Struct, frozen=True, omit_defaults=True):
    """How fit a node is to lead Raft groups. See consensus/handover_policy.py."""

    is_full: bool = False
    """True if the node stores entries only for the groups that cannot do without it."""
    gives_way: bool = False
    stall_ms: int = 0
    round_trips_ms: dict[str, int | None] = {}
    """The round-trip time to each connected voter, or None if it is not known yet."""
    probation: dict[str, int] = {}


class Health(msgspec.Struct, frozen=True):
    """The content of a heartbeat."""

    unix_ms: int
    problems: list[str]
    disk: DiskSample | None
    vitals: Vitals | None = None


class _Sender(msgspec.Struct):
    """A peer that has sent a heartbeat on its current link."""

    health: Health
    received_s: float
    ahead_ms: int
    """How far the peer's clock is ahead of this node's."""


_encode: Final = msgspec.msgpack.Encoder().encode
_CompactVitals = tuple[bool, bool, int, dict[str, int | None], dict[str, int]]
_Compact = tuple[int, list[str], tuple[int, int] | None, _CompactVitals | None]
"""A `Health` without its field names."""
_decoder: Final[msgspec.msgpack.Decoder[_Compact]] = msgspec.msgpack.Decoder(_Compact)


def _decode(body: bytes) -> Health:
    unix_ms, problems, disk, vitals = _decoder.decode(body)
    return Health(unix_ms, problems, disk and DiskSample(*disk), vitals and Vitals(*vitals))


class Heartbeats:
    """Sends this node's health to its peers, and keeps theirs.

    Args:
        silence_ms: how long a peer may be silent before its link is closed.
        problems: returns the causes of this node's problems (server/common/node_problems.py).
        disk: returns the speed of this node's disk, or None if it has no Raft log.

    Attributes:
        own_vitals: returns this node's vitals, or None if it has no Raft log.
    """

    def __init__(
        self,
        links: Links,
        silence_ms: int,
        problems: Callable[[], list[str]],
        disk: Callable[[], DiskSample | None],
        unix_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
    ) -> None:
        self._links = links
        self._silence_ms = silence_ms
        self._problems = problems
        self._disk = disk
        self.own_vitals: Callable[[], Vitals | None] = lambda: None
        self._unix_ms = unix_ms
        self._senders: dict[str, _Sender] = {}
        self._silence: dict[str, tuple[int, int]] = {}
        """Each link's traffic so far, and the number of checks since that has changed."""
        self._skewed_checks = 0
        self._sent_s: dict[str, float] = {}
        """The time of the last compact heartbeat to each peer of another role."""
        self._reported: list[str] = []
        self._were_late: deque[bool] = deque(maxlen=LATE_HEARTBEATS[1])
        self._due_s = math.inf
        self._timer = PeriodicTimer(self._on_timer, self._next_heartbeat_s)
        links.on_cast(HEALTH, self._on_heartbeat)
        links.on_link(self._on_link)

    async def start(self) -> None:
        self._on_timer()
        self._timer.start()

    async def stop(self) -> None:
        self._timer.stop()

    def readiness(self) -> str | None:
        return None

    @property
    def is_clock_skewed(self) -> bool:
        """True if most connected nodes' clocks are far ahead of this node's, or far behind it."""
        return self._skewed_checks >= SKEWED_HEARTBEATS_MIN

    @property
    def is_slow(self) -> bool:
        """True if this node's event loop keeps running its timers late."""
        return sum(self._were_late) >= LATE_HEARTBEATS[0]

    def problems_of(self, node_id: str) -> list[str]:
        """Return the causes of the problems of this node or of a connected peer."""
        if node_id == self._links.identity.node_id:
            return self._problems()
        return self._senders[node_id].health.problems if node_id in self._senders else []

    def is_silent(self, node_id: str) -> bool:
        """Return True if a peer is not connected, or its heartbeats are overdue."""
        if (sender := self._senders.get(node_id)) is None:
            return self._links.peer(node_id) is None
        return self._links.loop.time() - sender.received_s > 3 * NODE_HEARTBEAT_MS / 1_000

    def disks(self) -> dict[str, DiskSample]:
        """Return the speed of each connected peer's disk, with the sample's current age."""
        now_s = self._links.loop.time()
        return {
            node_id: DiskSample(disk.sync_ms, disk.age_ms + int(1_000 * (now_s - one.received_s)))
            for node_id, one in self._senders.items()
            if (disk := one.health.disk) is not None
        }

    def vitals(self) -> dict[str, Vitals]:
        """Return the vitals of the peers that send them and are not silent."""
        return {
            node_id: one.health.vitals
            for node_id, one in self._senders.items()
            if one.health.vitals is not None and not self.is_silent(node_id)
        }

    def send(self, node_ids: Iterable[str]) -> None:
        """Send a heartbeat to some peers now."""
        self._send(node_ids, self._problems(), is_routine=False)

    def _send(self, node_ids: Iterable[str], problems: list[str], *, is_routine: bool) -> None:
        links, unix_ms = self._links, self._unix_ms()
        disk, vitals = self._disk(), self.own_vitals()
        for node_id in node_ids:
            peer = links.peer(node_id)
            if peer is None:
                continue
            if peer.role == links.identity.role:
                body = _encode(
                    (unix_ms, problems, disk and astuple(disk), vitals and astuple(vitals))
                )
                (links.piggyback if is_routine else links.send)(node_id, Cast(HEALTH, body))
            elif not is_routine or self._is_due(node_id):
                self._send_to_other_role(node_id, problems)

    def _send_to_other_role(self, node_id: str, problems: list[str]) -> None:
        self._sent_s[node_id] = self._links.loop.time()
        self._links.cast(node_id, HEALTH, _encode((self._unix_ms(), problems, None, None)))

    def _is_due(self, node_id: str) -> bool:
        interval_s = OTHER_ROLES_S[self._links.identity.node_id > node_id]
        return self._links.loop.time() - self._sent_s.get(node_id, -math.inf) >= interval_s

    def _next_heartbeat_s(self) -> float:
        delay_s = aligned_delay_s(NODE_HEARTBEAT_MS / 1_000)
        self._due_s = self._links.loop.time() + delay_s
        return delay_s

    def _on_timer(self) -> None:
        self._were_late.append(self._links.loop.time() - self._due_s >= LATE_S)
        self._close_silent_links()
        self._check_clock()
        before, self._reported = self._reported, self._problems()
        self._send(self._links.up, self._reported, is_routine=before == self._reported)

    def _close_silent_links(self) -> None:
        # Counting checks instead of time keeps a pause of this process from blaming its peers.
        checks_max = math.ceil(self._silence_ms / NODE_HEARTBEAT_MS)
        for node_id, link in list(self._links.up.items()):
            if not link.peer:
                continue
            # Cache nodes fail over by their own leases, and must reset their state after a break.
            # A frozen one with another peer list would keep this node from starting, however.
            own, peer = self._links.identity, link.peer
            if peer.role == own.role == "cache" and peer.cache_list.nodes == own.cache_list.nodes:
                continue
            traffic = link.multiplexer.received_bytes
            previous, checks = self._silence.get(node_id, (None, 0))
            checks = checks + 1 if traffic == previous else 0
            self._silence[node_id] = traffic, checks
            if checks >= checks_max:
                link.close(f"silent for {self._silence_ms} ms: it may be frozen or cut off")

    def _check_clock(self) -> None:
        offsets = [sender.ahead_ms for sender in self._senders.values()]
        ahead = len([ms for ms in offsets if ms > CLOCK_SKEW_MS_MAX])
        behind = len([ms for ms in offsets if ms < -CLOCK_SKEW_MS_MAX])
        is_outvoted = 2 * max(ahead, behind) > len(offsets) + 1  # This node has a vote too.
        self._skewed_checks = self._skewed_checks + 1 if is_outvoted else 0

    def _on_heartbeat(self, peer: Peer, body: bytes) -> None:
        health = _decode(body)
        ahead_ms = health.unix_ms - self._unix_ms()
        self._senders[peer.node_id] = _Sender(health, self._links.loop.time(), ahead_ms)
        if peer.node_id in self._sent_s and peer.node_id < self._links.identity.node_id:
            self._send_to_other_role(peer.node_id, self._problems())

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._senders.pop(node_id, None)
        self._silence.pop(node_id, None)
        self._sent_s.pop(node_id, None)
        if up and self._timer.is_running:
            self.send([node_id])
