"""Decides whether this node should hand over its leaderships, and to which peers. No I/O.

Three delays can make a node a bad leader: its syncs, the stalls of its process, and its round trip
to a quorum. One rule covers them all. The node *gives way* if a delay is above its threshold, and a
quorum of its peers does HANDOVER_RATIO times better. Equally slow nodes thus change nothing.

A leader's load may itself cause stalls and slow round trips, which would then follow the leadership
from node to node. A node that has recovered from either is therefore on *probation*, for a time
that grows exponentially with each relapse. Meanwhile, it takes over only from a node that is much
slower than it was itself.
"""

from collections.abc import Collection, Mapping
from itertools import permutations
from typing import Final

import msgspec

from dss.server.common import internal_limits
from dss.server.common.node_problems import DISK_SLOW, NETWORK_SLOW, PROCESS_SLOW
from dss.server.consensus.disk_policy import Hysteresis, Peers, faster_peers, has_quorum
from dss.server.transport.heartbeats import DiskSample, Vitals

PROCESS_SLOW_MS: Final = 100
"""A process whose recurring stalls are shorter than this keeps its leaderships. The scheduling
delays of a busy machine stay below it.
"""
NETWORK_SLOW_MS: Final = 20
"""A node whose round trip to a quorum is shorter than this keeps its leaderships. The zones of one
region stay below it.
"""
PROBATION_MS_MIN: Final = 15_000
"""How long a node that has recovered from stalls or slow round trips gets no leadership back."""
PROBATION_MS_MAX: Final = 3_600_000
"""The limit to which relapses extend that time. A repaired node thus leads again within an hour."""
SLOW_CHECKS: Final = 5
THRESHOLDS_MS: Final = {
    DISK_SLOW: internal_limits.DISK_SLOW_MS,
    PROCESS_SLOW: PROCESS_SLOW_MS,
    NETWORK_SLOW: NETWORK_SLOW_MS,
}
"""The causes, in order of precedence: each can also produce the symptoms of the later ones."""
PROBATION_FACTOR: Final = 4


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """What a node knows about itself and its responsive peers."""

    node_id: str
    groups: Collection[Peers]
    sync_ms: int
    own: Vitals
    disks: Mapping[str, DiskSample]
    vitals: Mapping[str, Vitals]

    def delay_ms(self, cause: str, peers: Peers) -> int:
        """Return this node's delay in a group, or 0 if it is unknown."""
        return self.sync_ms if cause == DISK_SLOW else _delay_ms(cause, self.own, peers) or 0

    def better_quorum(self, cause: str, peers: Peers) -> list[str]:
        """Return the peers that do much better than this node, if they are a quorum."""
        own_ms = self.delay_ms(cause, peers)
        if own_ms < THRESHOLDS_MS[cause]:
            return []
        better = [peer for peer in peers if self._is_better(cause, peer, peers, own_ms)]
        return better if has_quorum(peers, better) else []

    def _is_better(self, cause: str, peer: str, peers: Peers, own_ms: int) -> bool:
        if cause == DISK_SLOW:
            return peer in faster_peers(own_ms, self.disks)
        others = tuple(self.node_id if other == peer else other for other in peers)
        peer_ms = _delay_ms(cause, self.vitals[peer], others) if peer in self.vitals else None
        return peer_ms is not None and peer_ms * internal_limits.HANDOVER_RATIO <= own_ms

    def cut_off(self, peers: Peers) -> set[str]:
        """Return the peers that lack a link to another responsive peer."""
        pairs = permutations((peer for peer in peers if peer in self.vitals), 2)
        return {one for one, other in pairs if other not in self.vitals[one].round_trips_ms}


def _delay_ms(cause: str, vitals: Vitals, peers: Peers) -> int | None:
    if cause == PROCESS_SLOW:
        return vitals.stall_ms
    times_ms = sorted(ms for peer in peers if (ms := vitals.round_trips_ms.get(peer)) is not None)
    needed = (len(peers) + 1) // 2
    return times_ms[needed - 1] if 0 < needed <= len(times_ms) else None


class HandoverPolicy:
    """The verdict on this node as a leader. Call `update` every DISK_CHECK_MS.

    Attributes:
        cause: the cause for which this node gives way, or "".
        probation: the worst delay, by cause, for which this node gives way or is on probation.
        is_clear: True if `update` has no effect while all delays are below their thresholds.
    """

    def __init__(self) -> None:
        self.cause = ""
        self.probation: dict[str, int] = {}
        self.is_clear = True
        self._flags = {cause: Hysteresis(SLOW_CHECKS) for cause in THRESHOLDS_MS}
        self._probation_ms = self._probation_until_ms = 0

    def update(self, now_ms: int, situation: Situation) -> None:
        groups = situation.groups
        for cause, flag in self._flags.items():
            # A busy node is slower than an idle one, so it is compared in most groups, not in one.
            outdone = sum(bool(situation.better_quorum(cause, peers)) for peers in groups)
            flag.update(2 * outdone > len(groups))
        self.cause = next((cause for cause, flag in self._flags.items() if flag.is_set), "")
        # Followers write as much as their leader, so slow syncs do not follow the leadership.
        if self.cause not in ("", DISK_SLOW):
            delays_ms = (situation.delay_ms(self.cause, peers) for peers in groups)
            self._extend_probation(now_ms, max(delays_ms, default=0))
        elif now_ms >= self._probation_until_ms:
            self.probation = {}
        self.is_clear = not self.probation and all(flag.is_clear for flag in self._flags.values())

    def _extend_probation(self, now_ms: int, delay_ms: int) -> None:
        if not self.probation:
            is_relapse = now_ms < self._probation_until_ms + 2 * PROBATION_MS_MAX
            longer_ms = min(PROBATION_FACTOR * self._probation_ms, PROBATION_MS_MAX)
            self._probation_ms = max(PROBATION_MS_MIN, longer_ms if is_relapse else 0)
        self._probation_until_ms = now_ms + self._probation_ms
        worst_ms = max(delay_ms, self.probation.get(self.cause, 0))
        self.probation = self.probation | {self.cause: worst_ms}

    def can_lead(self, situation: Situation) -> bool:
        """Return False if leader balancing must not hand a leadership to this node.

        A slow leader is better than one that some voters cannot reach (bridge.py).
        """
        return not (self.cause or self.probation) or any(map(situation.cut_off, situation.groups))

    def successors(self, situation: Situation, peers: Peers) -> list[str]:
        """Return the peers to which this node should hand a group, or none if it should lead."""
        if not self.cause:
            return []
        own_ms, cut_off = situation.delay_ms(self.cause, peers), situation.cut_off(peers)

        def is_eligible(peer: str) -> bool:
            vitals = situation.vitals.get(peer, Vitals())
            past_ms = vitals.probation.get(self.cause, 0)
            is_unfit = vitals.gives_way or vitals.is_full or peer in cut_off
            return not is_unfit and past_ms * internal_limits.HANDOVER_RATIO <= own_ms

        return list(filter(is_eligible, situation.better_quorum(self.cause, peers)))
