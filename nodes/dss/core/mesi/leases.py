"""Copy leases, as tracked by the node that holds the copies and by the home that granted them.

A lease must expire at the holder before it expires at the home. Clocks drift and are read in whole
milliseconds, so the holder shortens the lease by a safety margin and the home lengthens it.
agent.py explains how the protocol uses the leases.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from dss.core.mesi.effects import FOREVER_MS
from dss.core.mesi.lines import Counters, Lease

DRIFT_PPM: Final = 1_000
CLOCK_GRAIN_MS: Final = 2
"""Extra time that the home waits, because both clocks are rounded to whole milliseconds."""


class Leases:
    """The copy leases that one node holds, one for each home.

    Args:
        me: this node's id.
        lease_ms: this node's configured lease length.
        counters, trace: the agent's counters and trace, which record expired leases.
    """

    def __init__(self, me: str, lease_ms: int, counters: Counters, trace: deque[str]) -> None:
        self.by_home: dict[str, Lease] = {}
        self._me = me
        self._lease_ms = less_margin_ms(lease_ms)
        self.own_until_ms = FOREVER_MS
        """The expiry of this node's ownership lease, which covers the copies of its own keys."""
        self._lengths_ms: dict[str, int] = {}
        """The lease length for each home that has announced one, capped at this node's own."""
        self._counters = counters
        self._trace = trace

    def length_ms(self, home: str) -> int:
        return self._lengths_ms.get(home, self._lease_ms)

    def set_length(self, home: str, lease_ms: int) -> None:
        """Record the home's lease length. The home stops invalidating a copy after that time."""
        self._lengths_ms[home] = min(self._lease_ms, less_margin_ms(lease_ms))

    def at(self, home: str, now_ms: int) -> Lease:
        """Return the current lease from `home`, replacing it with a new one if it has expired."""
        lease = self.by_home.get(home)
        if lease is None or now_ms >= lease.end_ms > 0:
            if lease is not None and lease.lines:
                self._counters.lapsed += lease.lines
                self._trace.append(f"{now_ms}: lease from {home} expired, {lease.lines} lines")
            lease = self.by_home[home] = Lease()
        return lease

    def extend(self, home: str, sent_ms: int, now_ms: int) -> Lease:
        """Extend the lease, counting from `sent_ms`, the send time of a confirmed request."""
        lease = self.at(home, now_ms)
        if home == self._me:
            lease.end_ms = self.own_until_ms  # local copies follow the ownership lease
            lease.renew_at_ms = FOREVER_MS
        elif sent_ms + self.length_ms(home) > lease.end_ms:
            lease.end_ms = sent_ms + self.length_ms(home)
            lease.renew_at_ms = sent_ms + self.length_ms(home) // 3
        return lease

    def end(self, home: str) -> None:
        """Expire the lease from `home` immediately, which makes all its copies unreadable."""
        lease = self.by_home.pop(home, None)
        if lease is not None:
            lease.end_ms = 0  # the lines still refer to this object


class PeerLease:
    """The home's record of one node's copy lease.

    `number` increases whenever the lease is interrupted, which marks all earlier copies as expired.
    """

    __slots__ = ("end_ms", "number")

    def __init__(self) -> None:
        self.end_ms = 0
        self.number = 0


class PeerLeases:
    """The copy leases that one home has granted, one for each node.

    Args:
        me: the home's node id. The home's own copies need no copy lease.
    """

    def __init__(self, me: str, lease_ms: int) -> None:
        self.length_ms = with_margin_ms(lease_ms)
        self._me = me
        self._by_peer: dict[str, PeerLease] = {}

    def of(self, peer: str) -> PeerLease:
        lease = self._by_peer.get(peer)
        if lease is None:
            lease = self._by_peer[peer] = PeerLease()
        return lease

    def extend(self, peer: str, now_ms: int) -> None:
        lease = self.of(peer)
        if lease.end_ms <= now_ms:
            lease.number += 1
        lease.end_ms = max(lease.end_ms, now_ms + self.length_ms)

    def end(self, peer: str) -> None:
        """Expire the lease of `peer` immediately, because it no longer reads its copies."""
        lease = self.of(peer)
        lease.number += 1
        lease.end_ms = 0

    def is_valid(self, peer: str, now_ms: int) -> bool:
        return peer == self._me or now_ms < self.of(peer).end_ms

    def until_ms(self) -> int:
        """Return the time at which the last lease of another node expires."""
        return max(
            (lease.end_ms for peer, lease in self._by_peer.items() if peer != self._me), default=0
        )


def less_margin_ms(length_ms: int) -> int:
    """Return how long the holder may rely on a lease or TTL: its length minus the drift margin."""
    return length_ms * (1_000_000 - DRIFT_PPM) // 1_000_000 - 1


def with_margin_ms(lease_ms: int) -> int:
    """Return how long other nodes must wait for a lease to expire: its length plus the margin."""
    return (lease_ms * (1_000_000 + DRIFT_PPM) + 999_999) // 1_000_000 + CLOCK_GRAIN_MS
