"""The data structures of a node's local cache: cache lines, their leases, and pending requests."""

from collections import deque
from typing import Final

import msgspec

from dss.server.core.mesi.combining import RequestBatch
from dss.server.core.mesi.effects import FOREVER_MS
from dss.server.core.mesi.eviction import Link
from dss.server.core.mesi.messages import Request
from dss.server.core.mesi.states import INVALID


class Lease:
    """The lease under which this node reads all cached copies granted by one home node.

    An expired lease is never renewed. A new object replaces it, so the old lease's copies stay
    unreadable.
    """

    __slots__ = ("end_ms", "lines", "renew_at_ms")

    def __init__(self) -> None:
        self.end_ms = 0
        self.lines = 0
        self.renew_at_ms = 0


class ParkedRequest:
    """A request that is held here until some node serves its key. It has had no effect yet."""

    __slots__ = ("batch", "home", "until_ms")

    def __init__(self, batch: RequestBatch, home: str, until_ms: int) -> None:
        self.batch = batch
        self.home = home
        self.until_ms = until_ms


class PendingRequest(msgspec.Struct, eq=False, gc=False):
    """A request that was sent to the node that serves its key, and awaits the response."""

    key: str
    node: str
    message: Request
    batch: RequestBatch
    sent_ms: int
    lease: Lease | None
    voided_by: int = 0

    @property
    def deadline_ms(self) -> int:
        return self.sent_ms + self.message.wait_ms


class Line(Link):
    """A cache line: this node's MESI state for one key, and the cached value.

    The value is valid only in states S, E and M, and in S_M (a write is pending).
    """

    __slots__ = (
        "content_type",
        "expires_ms",
        "key",
        "lease",
        "loading_until_ms",
        "pending",
        "previous_state",
        "state",
        "txn",
        "value",
        "version",
        "waiting",
    )

    def __init__(self, key: str) -> None:
        super().__init__()
        self.key = key
        self.state = INVALID
        self.previous_state = INVALID
        self.value = b""
        self.content_type = ""
        self.version = 0
        self.txn = 0
        self.expires_ms = FOREVER_MS
        self.lease: Lease = NO_LEASE
        self.loading_until_ms = 0
        """Until this time, another client is assumed to be reloading the value, which is about to
        expire. Reads on this node do not offer to reload it meanwhile.
        """
        self.pending: PendingRequest | None = None
        self.waiting: deque[RequestBatch] | None = None
        """The operations that wait for this key's pending request. None if there are none, because
        an empty deque takes more memory than a small cached value.
        """

    def ttl_left_ms(self, now_ms: int) -> int:
        """Return the remaining TTL of a readable copy (at least 1), or 0 if it has no TTL."""
        return max(1, self.expires_ms - now_ms) if self.expires_ms < FOREVER_MS else 0


NO_LEASE: Final = Lease()


class Counters(msgspec.Struct):
    """Event counts since the node started. `/v1/cache:stats` and the metrics use these names."""

    hits: int = 0
    misses: int = 0
    writes: int = 0
    invalidations: int = 0
    evictions: int = 0
    lapsed: int = 0
    near_silent: int = 0
    unknown: int = 0
    """The number of cached copies that their key's home node did not know of, as found by the
    background audit. Any such copy indicates a bug.
    """
