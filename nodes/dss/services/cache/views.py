"""What a cache node shows of itself: the shapes of `/v1/cache/{key}/line` and `/v1/cache:stats`.

What must not live here: what is in them (service.py).
"""

from __future__ import annotations

import msgspec


class HomeView(msgspec.Struct, frozen=True, array_like=True):
    """A line as its home sees it."""

    owner: str | None
    sharers: list[str]
    phase: str


class LineView(msgspec.Struct, frozen=True):
    """`GET /v1/cache/{key}/line`. `state` is the copy on the answering node."""

    key: str
    state: str
    version: int
    home: str
    owner: str | None
    sharers: list[str] | None
    """None: the home could not be asked."""
    phase: str | None
    """What the home is doing with the key; None: the home could not be asked."""
    epoch: int
    lease_ms_left: int | None
    """None: no copy here, or a copy on its home node, which needs no lease."""
    node: str


class CacheStats(msgspec.Struct, frozen=True):
    """`GET /v1/cache:stats`, of the answering node."""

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
    """Nodes that are away, and whose keys this one serves."""
    homes: list[str]
    """The nodes that the keys are spread over; one that is being added is not among them yet."""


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
