"""The near cache's in-process copies of values, and the lease under which they may be read.

Before a write, the node pushes an invalidation and waits until this client confirms it, or until
the client's lease expires. A copy is therefore safe to read while the lease is valid. The client
counts the lease from the time it *sent* the renewal, minus the bound on clock drift.

An invalidation can overtake a read's response, because the reader wakes in a later loop iteration.
Each pending read is therefore recorded, and an invalidation removes the record. The value of such a
read goes to its caller, but is not kept.

This module does no I/O: near_cache.py sends the requests.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import MsgspecError

from dss.base.limits import CACHE_NEAR_KEYS_MAX
from dss.client.cache.values import value_of
from dss.client.clock import now_s

MUTABLE: Final = object()
"""Marks a mutable value, which is decoded again for each reader."""
OVERHEAD_BYTES: Final = 500
"""The estimated memory that a copy uses besides its key and value."""
DRIFT: Final = 0.001
"""The assumed bound on the relative drift between the client's and the node's clock."""
FOREVER_S: Final = float("inf")
CLOCK_RESOLUTION_S: Final = 0.001
"""An allowance for the node's clock, which has millisecond resolution."""
_IMMUTABLE: Final = frozenset((bytes, str, int, float, bool, type(None)))


class Copy:
    """One cached value. `expires_s` is when its TTL ends, on the client's clock."""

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
        """Return the decoded value, as `values.value_of` does."""
        if type is None and self.value is not MUTABLE:
            return self.value
        return value_of(self.data, self.content_type, type)

    def body(self) -> dict[str, Any]:
        """Return the copy in the form of a node's response to `get`."""
        body = {"value": self.data, "version": self.version, "content_type": self.content_type}
        if self.expires_s < FOREVER_S:
            body["ttl_ms"] = max(1, round(1_000 * (self.expires_s - now_s())))
        return body


class Renewal(NamedTuple):
    """A request to renew the near cache's lease."""

    number: int
    sent_s: float
    args: dict[str, Any]


class NearCopies:
    """The copies and their lease. Any thread may call `find`; the rest needs the client's loop.

    To save a call on the hottest path, `Cache.get` reads `shared` directly, while the time is
    before `until_s` or `refresh_deadline` returns True.

    Args:
        capacity_bytes: the size above which the oldest copy is evicted.
        clock: returns seconds, including time during which the machine was suspended.
    """

    def __init__(self, capacity_bytes: int, clock: Callable[[], float] = now_s) -> None:
        self.shared: dict[str, Any] = {}
        """The values that are immutable and have no TTL, which all readers can share."""
        self.until_s = 0.0
        self.used = False
        """True if a copy was read since the last renewal check."""
        self._clock = clock
        self._capacity_bytes = capacity_bytes
        self._bytes = 0
        self._copies: OrderedDict[str, Copy] = OrderedDict()
        self._lease_expires_s = 0.0
        """When the lease expires."""
        self._fresh = True
        """True until the node has learned that this client holds no copies."""
        self._number = 0
        self._pending_reads: dict[str, int] = {}
        """By key, the number of the pending read whose value may be kept."""
        self._renewing = 0
        self._evicted: dict[str, None] = {}
        """The evicted keys that the node still lists for this client."""

    def __len__(self) -> int:
        return len(self._copies)

    def find(self, key: str) -> Copy | None:
        """Return the key's copy if it is valid now.

        The clock is read first, because another thread may invalidate the copy during this call.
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
        """Move `until_s` to the lease's expiry, and return True, if the lease is still valid."""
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
        """Create a renewal request. Send it at once, because the lease counts from now."""
        if not self.lease_is_valid:
            self.clear()
        args: dict[str, Any] = {"fresh": True} if self._fresh else {}
        if gone := self._take_evicted():
            args["gone"] = gone
        self._number += 1
        self._renewing = self._number
        return Renewal(self._number, self._clock(), args)

    def renewed(self, renewal: Renewal, lease_ms: int) -> bool:
        """Apply the response to a renewal, and return True if the lease is valid now.

        A `lease_ms` of 0 means that the node refused the renewal.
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
        """Drop all copies and end the lease."""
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
        """Return True if a read of the key is pending. A second read's value is not kept."""
        return key in self._pending_reads

    def start_read(self, key: str) -> int:
        """Record a read that is sent now, and return its number for `finish_read`."""
        self._number += 1
        self._pending_reads[key] = self._number
        return self._number

    def finish_read(
        self, key: str, number: int, sent_s: float, body: dict[str, Any] | None
    ) -> None:
        """Keep a read's value, if the node allows that and the read was not invalidated.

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
        """Invalidate the copy and the pending read of a key, or of all keys for None."""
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
        """Return evicted keys to report to the node, except those that are cached again."""
        gone = []
        for key in list(islice(self._evicted, CACHE_NEAR_KEYS_MAX)):
            if key in self._pending_reads:  # the pending read may cache it again
                continue
            del self._evicted[key]
            if key not in self._copies:
                gone.append(key)
        return gone

    def _mark_evicted(self, key: str) -> None:
        """Report the key as evicted in the next renewal."""
        if not self._fresh:
            self._evicted[key] = None


def _shared(data: bytes, content_type: str) -> Any:
    """Return the decoded value if it is immutable, and MUTABLE otherwise."""
    if content_type.startswith("application/json") and data[:1] in (b"{", b"["):
        return MUTABLE
    try:
        value = value_of(data, content_type)
    except (MsgspecError, ValueError):  # the error is raised again when the copy is read
        return MUTABLE
    return value if type(value) in _IMMUTABLE else MUTABLE
