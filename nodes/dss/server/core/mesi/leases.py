"""Copy leases, which limit how long a node may read the cached copies granted by a home node.

Both the holder of the copies and the home node track the lease, and it must expire at the holder
first. Clocks drift and are read in whole milliseconds, so the holder shortens the lease by a safety
margin and the home lengthens it. agent.py explains how the protocol uses the leases.
"""

from collections import deque
from typing import Final

from dss.server.core.mesi.effects import FOREVER_MS
from dss.server.core.mesi.lines import Counters, Lease

DRIFT_PPM: Final = 1_000
CLOCK_GRAIN_MS: Final = 2
"""Extra time that the grantor of a lease waits for it to expire, because its clock and the holder's
are both rounded to whole milliseconds.
"""


class Leases:
    """The leases under which this node reads its cached copies, one for each granting home node.

    Args:
        me: this node's id.
        lease_ms: this node's configured lease length.
        counters, trace: this node's statistics and debug trace, which record expired leases.
    """

    def __init__(self, me: str, lease_ms: int, counters: Counters, trace: deque[str]) -> None:
        self.by_home: dict[str, Lease] = {}
        self._me = me
        self._lease_ms = less_margin_ms(lease_ms)
        self.own_until_ms = FOREVER_MS
        """The time until which cached copies of the keys whose home is this node are readable.

        It is the expiry of the ownership lease, which guarantees that no other node serves those
        keys.
        """
        self._lengths_ms: dict[str, int] = {}
        """The lease length that each peer has announced, capped at this node's own lease length."""
        self._counters = counters
        self._trace = trace

    def length_ms(self, home: str) -> int:
        return self._lengths_ms.get(home, self._lease_ms)

    def set_length(self, home: str, lease_ms: int) -> None:
        """Record the lease length that node `home` uses for cached copies of its keys.

        Once a lease has expired at `home`, that node stops sending invalidations for the copies.
        This node therefore uses the shorter of `lease_ms` and its own configured lease length.
        """
        self._lengths_ms[home] = min(self._lease_ms, less_margin_ms(lease_ms))

    def at(self, home: str, now_ms: int) -> Lease:
        """Return the lease on this node's cached copies from node `home`.

        If that lease has expired, replace it and return the new lease, which covers no copies yet.
        """
        lease = self.by_home.get(home)
        if lease is None or now_ms >= lease.end_ms > 0:
            if lease is not None and lease.lines:
                self._counters.lapsed += lease.lines
                self._trace.append(f"{now_ms}: lease from {home} expired, {lease.lines} lines")
            lease = self.by_home[home] = Lease()
        return lease

    def extend(self, home: str, sent_ms: int, now_ms: int) -> Lease:
        """Extend the lease on the cached copies from node `home`, after a response from that node.

        The new period starts at `sent_ms`, when the request was sent, so that the lease expires on
        this node before it expires at `home`.
        """
        lease = self.at(home, now_ms)
        if home == self._me:
            lease.end_ms = self.own_until_ms  # local copies follow the ownership lease
            lease.renew_at_ms = FOREVER_MS
        elif sent_ms + (length_ms := self.length_ms(home)) > lease.end_ms:
            lease.end_ms = sent_ms + length_ms
            lease.renew_at_ms = sent_ms + length_ms // 3
        return lease

    def end(self, home: str) -> None:
        """Expire the lease from `home` now, so that the cached copies it granted are unreadable."""
        lease = self.by_home.pop(home, None)
        if lease is not None:
            lease.end_ms = 0  # the lines still refer to this object


class PeerLease:
    """A home node's record of the lease under which one peer may read its cached copies.

    `number` counts the peer's leases: it increases when a lease ends and a new one replaces it. A
    cached copy is valid only under the lease in which it was granted.
    """

    __slots__ = ("end_ms", "number")

    def __init__(self) -> None:
        self.end_ms = 0
        self.number = 0


class PeerLeases:
    """The leases that one home node has granted on cached copies of its keys, one for each peer.

    Args:
        me: the home's node id. The copies that it caches itself need no such lease.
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
        if now_ms + self.length_ms > lease.end_ms:
            lease.end_ms = now_ms + self.length_ms

    def end(self, peer: str) -> None:
        """Expire the lease of `peer` immediately, because it no longer reads its cached copies."""
        lease = self.of(peer)
        lease.number += 1
        lease.end_ms = 0

    def is_valid(self, peer: str, now_ms: int) -> bool:
        return peer == self._me or now_ms < self.of(peer).end_ms

    def until_ms(self) -> int:
        """Return the time at which the last of the peers' leases on cached copies expires."""
        return max(
            (lease.end_ms for peer, lease in self._by_peer.items() if peer != self._me), default=0
        )


def less_margin_ms(length_ms: int) -> int:
    """Shorten a lease or TTL by a margin for clock drift, to get the time that is safe to use."""
    return length_ms * (1_000_000 - DRIFT_PPM) // 1_000_000 - 1


def with_margin_ms(lease_ms: int) -> int:
    """Return how long other nodes must wait for a lease to expire, allowing for clock drift."""
    return (lease_ms * (1_000_000 + DRIFT_PPM) + 999_999) // 1_000_000 + CLOCK_GRAIN_MS
