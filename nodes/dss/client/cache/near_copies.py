"""The near cache's in-process copies of values, and the lease under which they may be read.

Before a cache node completes a write, it sends this client an invalidation of the key. The node
then waits until the client confirms the invalidation, or until the client's lease expires. A local
copy is therefore safe to read while the lease is valid. The client counts the lease from the time
it *sent* the renewal request, and shortens the lease to allow for clock drift.

The client may process an invalidation before the response to an earlier read of the same key,
because the reading task wakes in a later event loop iteration. Each pending read is therefore
recorded, and an invalidation removes the record. A read whose record is gone returns its value to
the caller, but the value is not cached locally.

This module does no I/O: near_cache.py sends the requests.
"""

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import MsgspecError

from dss.base.limits import CACHE_NEAR_KEYS_MAX
from dss.client.cache.values import value_of
from dss.client.clock import clock_s

MUTABLE: Final = sentinel("MUTABLE")
"""A placeholder for a locally cached value that is mutable, such as a list. Readers cannot share a
mutable object, so the value is decoded again on every read.
"""
OVERHEAD_BYTES: Final = 500
"""The estimated memory that one near-cache entry uses besides its key and value."""
DRIFT: Final = 0.001
"""The assumed bound on the relative drift between the client's and the node's clock."""
FOREVER_S: Final = float("inf")
CLOCK_RESOLUTION_S: Final = 0.001
"""An allowance for the node's clock, which has millisecond resolution."""
_IMMUTABLE: Final = frozenset((bytes, str, int, float, bool, type(None)))


class Copy:
    """One value in the near cache. `expires_s` is when its TTL ends, on the client's clock."""

    __slots__ = ("content_type", "data", "expires_s", "size", "value", "version")

    def __init__(self, key: str, body: dict[str, Any], expires_s: float) -> None:
        data: bytes = body["value"]
        content_type: str = body["content_type"]
        self.data = data
        self.content_type = content_type
        self.version: int = body["version"]
        self.expires_s = expires_s
        self.value = _shared(data, content_type)
        decoded = 0 if self.value is data or self.value is MUTABLE else len(data)
        self.size = len(key) + len(data) + decoded + OVERHEAD_BYTES

    def read(self, type: Any) -> Any:
        """Return the value, decoded to `type` unless that is None."""
        if type is None and self.value is not MUTABLE:
            return self.value
        return value_of(self.data, self.content_type, type)

    def body(self) -> dict[str, Any]:
        """Return this locally cached value in the form of a node's response to `get`."""
        body = {"value": self.data, "version": self.version, "content_type": self.content_type}
        if self.expires_s < FOREVER_S:
            body["ttl_ms"] = max(1, round(1_000 * (self.expires_s - clock_s())))
        return body


class Renewal(NamedTuple):
    """A request to renew the lease that lets this client read its locally cached values."""

    number: int
    sent_s: float
    args: dict[str, Any]


class NearCopies:
    """Stores the near cache's values. They may be read only while the client has a valid lease.

    The lease is the cache node's promise to notify this client before a write to a cached key
    completes.

    Any thread may call `find`. The other methods must run on the client's event loop.

    To save a method call, `Cache.get` reads the `shared` dict directly. It may do so before the
    time `until_s`, or after `refresh_deadline` has returned True.

    Args:
        capacity_bytes: the total size above which the oldest value is evicted.
        clock: returns seconds, including time during which the machine was suspended.
    """

    def __init__(self, capacity_bytes: int, clock: Callable[[], float] = clock_s) -> None:
        self.shared: dict[str, Any] = {}
        """Maps cache keys to their decoded values, for values that are immutable and have no TTL.
        Every reader can be given the same object.
        """
        self.until_s = 0.0
        self.used = False
        """True if a locally cached value was read since the renewal timer last fired. The lease of
        a near cache that is not read is allowed to expire.
        """
        self._clock = clock
        self._capacity_bytes = capacity_bytes
        self._bytes = 0
        self._copies: OrderedDict[str, Copy] = OrderedDict()
        self._lease_expires_s = 0.0
        """When the near cache's lease expires. After that, no local copy may be read."""
        self._fresh = True
        """True if the near cache was emptied and no lease renewal has told the cache node yet. Once
        told, the node can forget which keys this client had cached.
        """
        self._number = 0
        self._pending_reads: dict[str, int] = {}
        """Maps each key to the id of its in-flight read, whose value may be cached locally. An
        invalidation removes the entry, so that the outdated response is not cached.
        """
        self._renewing = 0
        self._evicted: dict[str, None] = {}
        """The keys that were evicted locally, but for which the node still sends this client
        invalidations. The next lease renewal reports them.
        """

    def __len__(self) -> int:
        return len(self._copies)

    def find(self, key: str) -> Copy | None:
        """Return the key's locally cached value, or None on a miss.

        It is also a miss if the value's TTL has ended, or if this client's lease to read locally
        cached values has expired. Another thread may invalidate the value during this call. The
        clock is read before the lookup, so a returned value was still valid at the time of that
        reading.
        """
        now_s = self._clock()
        if now_s >= self._lease_expires_s:
            return None
        copy = self._copies.get(key)
        if copy is None or now_s >= copy.expires_s:
            return None
        self.used = True
        return copy

    def refresh_deadline(self) -> bool:
        """Return True if this client's lease to read its locally cached values is still valid.

        If so, also set `until_s` to the lease's expiry. Until that time, `Cache.get` reads those
        values without calling this method again.
        """
        if not self.lease_is_valid:
            return False
        self.used = True
        self.until_s = self._lease_expires_s
        return True

    # --- the lease ------------------------------------------------------------------------

    @property
    def lease_is_valid(self) -> bool:
        return self._clock() < self._lease_expires_s

    def renewal(self) -> Renewal:
        """Create a request to renew this client's lease to read its locally cached values.

        The client measures the new lease from the time of this call, so send the request at once.
        """
        if not self.lease_is_valid:
            self.clear()
        args: dict[str, Any] = {"fresh": True} if self._fresh else {}
        if gone := self._take_evicted():
            args["gone"] = gone
        self._number += 1
        self._renewing = self._number
        return Renewal(self._number, self._clock(), args)

    def renewed(self, renewal: Renewal, lease_ms: int) -> bool:
        """Extend the lease that lets this client read its locally cached values.

        `lease_ms` is the duration that the node granted, or 0 if the node refused the renewal.
        Returns True if the lease is now valid.
        """
        if renewal.number != self._renewing:
            return self.lease_is_valid
        self._renewing = 0
        if lease_ms <= 0:
            return self.lease_is_valid
        if "fresh" not in renewal.args and not self.lease_is_valid:
            self.clear()  # the lease expired meanwhile, so the node may have dropped these copies
            return False
        self._fresh = False
        end_s = renewal.sent_s + lease_ms / 1_000 * (1 - DRIFT) - CLOCK_RESOLUTION_S
        self._lease_expires_s = max(self._lease_expires_s, end_s)
        self.until_s = 0.0
        return self.lease_is_valid

    def clear(self) -> None:
        """Drop all locally cached values, and treat this client's lease to read them as expired."""
        self.until_s = self._lease_expires_s = 0.0
        self.shared.clear()
        self._copies.clear()
        self._bytes = 0
        self._pending_reads.clear()
        self._evicted.clear()
        self._renewing = 0
        self._fresh = True

    # --- copies ---------------------------------------------------------------------------

    def is_reading(self, key: str) -> bool:
        """Return True if a read whose result may be cached locally is in flight for this key.

        Each key may have only one such read at a time.
        """
        return key in self._pending_reads

    def start_read(self, key: str) -> int:
        """Record that a read of the key is being sent, and return an id for `finish_read`."""
        self._number += 1
        self._pending_reads[key] = self._number
        return self._number

    def finish_read(
        self, key: str, number: int, sent_s: float, body: dict[str, Any] | None
    ) -> None:
        """Cache a read's value locally, if the node allows that and no invalidation came first.

        `body` is None if the response was lost.
        """
        is_open = self._pending_reads.get(key) == number
        if is_open:
            del self._pending_reads[key]
        if body is not None and not body.get("near"):
            return
        if body is None or not is_open or not self.lease_is_valid:
            self._mark_evicted(key)
            return
        ttl_ms = body.get("ttl_ms")
        expires_s = FOREVER_S if ttl_ms is None else sent_s + ttl_ms / 1_000 * (1 - DRIFT)
        copy = Copy(key, body, expires_s)
        self._remove(key)
        if copy.size > self._capacity_bytes:
            self._mark_evicted(key)
            return
        self._copies[key] = copy
        self._bytes += copy.size
        if expires_s == FOREVER_S and copy.value is not MUTABLE:
            self.shared[key] = copy.value
        while self._bytes > self._capacity_bytes:
            oldest = next(iter(self._copies))
            self._remove(oldest)
            self._mark_evicted(oldest)

    def drop(self, key: str | None) -> None:
        """Remove a key from the near cache. A read already in flight will not cache it again.

        With `key=None`, do so for all keys.
        """
        if key is None:
            self.clear()
            return
        self._pending_reads.pop(key, None)
        self._evicted.pop(key, None)
        self._remove(key)

    def _remove(self, key: str) -> None:
        copy = self._copies.pop(key, None)
        if copy is not None:
            self._bytes -= copy.size
            self.shared.pop(key, None)

    def _take_evicted(self) -> list[str]:
        """Return the next locally evicted keys to report to the cache node.

        The node then stops sending this client invalidations for them. Keys that were cached again
        after their eviction are left out.
        """
        gone = []
        for key in list(islice(self._evicted, CACHE_NEAR_KEYS_MAX)):
            if key in self._pending_reads:  # the pending read may cache it again
                continue
            del self._evicted[key]
            if key not in self._copies:
                gone.append(key)
        return gone

    def _mark_evicted(self, key: str) -> None:
        """Remember to tell the cache node later that this client has evicted its copy of `key`.

        The node then stops sending this client invalidations for the key.
        """
        if not self._fresh:
            self._evicted[key] = None


def _shared(data: bytes, content_type: str) -> Any:
    """Decode a value that is immutable, which all readers can share. Otherwise return MUTABLE."""
    if content_type.startswith("application/json") and data[:1] in (b"{", b"["):
        return MUTABLE
    try:
        value = value_of(data, content_type)
    except MsgspecError, ValueError:  # the error is raised again when the copy is read
        return MUTABLE
    return value if type(value) in _IMMUTABLE else MUTABLE
