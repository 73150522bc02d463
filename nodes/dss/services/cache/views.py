"""The response types that the cache service builds itself: diagnostics and pages of keys."""

from __future__ import annotations

import msgspec


class HomeView(msgspec.Struct, frozen=True, array_like=True):
    """A key's directory entry at its home, as sent between nodes."""

    owner: str | None
    sharers: list[str]
    phase: str


class LineView(msgspec.Struct, frozen=True):
    """The coherence state of one key. `state` describes the responding node's copy."""

    key: str
    """The key that was looked up."""
    state: str
    """The MESI state: `M` (modified), `E` (exclusive), `S` (shared) or `I` (invalid: no copy).
    `I_S`, `I_M` and `S_M` mean that the copy is changing from the first state to the second.
    """
    version: int
    """The version of the responding node's copy, or 0 if it has none."""
    home: str
    """The id of the key's home: the node that orders its writes and tracks its copies."""
    owner: str | None
    """The node that holds the only copy. Null if no node does, or if the home did not respond."""
    sharers: list[str] | None
    """The nodes that hold a copy, or null if the home did not respond."""
    phase: str | None
    """The phase of the home's open transaction for this key, or "" if there is none. Null if the
    home did not respond.
    """
    epoch: int
    """The version of the assignment of keys to homes. It is always 1 in this release."""
    lease_ms_left: int | None
    """The time left on this copy's lease, in ms. Null if there is no copy, or if this node is the
    key's home and needs no lease.
    """
    node: str
    """The id of the responding node."""


class CacheStats(msgspec.Struct, frozen=True):
    """The responding node's cache statistics. Totals count from the start of its process."""

    node: str
    """The id of the responding node."""
    hits: int
    """The total number of reads that were served from this node's own copy."""
    misses: int
    """The total number of reads for which this node had no valid copy."""
    writes: int
    """The total number of writes that this node has sent to the keys' homes."""
    invalidations: int
    """The total number of copies that this node dropped at the request of a key's home."""
    evictions: int
    """The total number of copies that this node dropped to stay within `capacity_bytes`."""
    lapsed: int
    """The total number of copies that became invalid because their lease from the home expired."""
    hit_ratio: float
    """`hits` divided by all reads, from 0 to 1. It is 0 before the first read."""
    lines: int
    """The number of cache lines (one per key) on this node."""
    bytes: int
    """The memory that these lines use, in bytes."""
    capacity_bytes: int
    """The limit on `bytes`, beyond which this node evicts copies."""
    states: dict[str, int]
    """The number of lines in each MESI state, by the state's name."""
    directory_lines: int
    """The number of keys whose copies this node tracks as their home."""
    open_requests: int
    """The number of requests that are in progress on this node."""
    memory: str
    """The kind of backing store: `redis` or `sqlite`."""
    warnings: list[str]
    """One message for each way in which the backing store could lose acknowledged writes."""
    stands_in_for: list[str]
    """The unavailable nodes whose keys this node serves as their failover home."""
    homes: list[str]
    """The nodes that the keys are distributed over. Excludes a node that is still being added."""


class Keys(msgspec.Struct):
    """One page of keys. A page can be empty even if more pages follow."""

    keys: list[str]
    """The keys of this page, in no particular order."""
    next: str | None
    """The cursor to pass as `after` for the next page, or null if this is the last page."""


class DeletedPage(msgspec.Struct):
    """The result of deleting one page of keys by prefix."""

    deleted: int
    """The number of keys that this request deleted."""
    next: str | None
    """The cursor to pass as `after` to delete the next page, or null if no keys remain."""
