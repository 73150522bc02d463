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
    state: str
    version: int
    home: str
    owner: str | None
    sharers: list[str] | None
    """The nodes that hold a shared copy, or None if the home did not respond."""
    phase: str | None
    """The home's current transaction phase for this key, or None if the home did not respond."""
    epoch: int
    lease_ms_left: int | None
    """The time left on this copy's lease. None if there is no copy, or if this node is the key's
    home and needs no lease.
    """
    node: str


class CacheStats(msgspec.Struct, frozen=True):
    """The responding node's cache statistics."""

    node: str
    hits: int
    misses: int
    writes: int
    invalidations: int
    evictions: int
    lapsed: int
    hit_ratio: float
    lines: int
    bytes: int
    capacity_bytes: int
    states: dict[str, int]
    directory_lines: int
    open_requests: int
    memory: str
    warnings: list[str]
    stands_in_for: list[str]
    """The unavailable nodes whose keys this node serves as their failover home."""
    homes: list[str]
    """The nodes that the keys are distributed over. Excludes a node that is still being added."""


class Keys(msgspec.Struct):
    """One page of keys. A page can be empty even if more pages follow."""

    keys: list[str]
    next: str | None
    """The cursor to pass as `after` for the next page, or null if this is the last page."""


class DeletedPage(msgspec.Struct):
    """The result of deleting one page of keys by prefix."""

    deleted: int
    next: str | None
    """The cursor to pass as `after` to delete the next page, or null if no keys remain."""
