"""The response types that the cache service builds itself: diagnostics and pages of keys."""

import msgspec


class HomeView(msgspec.Struct, frozen=True, array_like=True):
    """Which nodes cache a key, according to its home: the node that orders the key's writes."""

    owner: str | None
    sharers: list[str]
    phase: str


class LineView(msgspec.Struct, frozen=True):
    """The cache coherence state of one key. `state` describes the responding node's cached copy."""

    key: str
    """The key that was looked up."""
    state: str
    """The MESI state: `M` (modified), `E` (exclusive), `S` (shared) or `I` (invalid: not cached).

    `I_S`, `I_M` and `S_M` mean that the cached copy is changing from the first state to the second.
    """
    version: int
    """The version of the responding node's cached copy, or 0 if it has none."""
    home: str
    """The id of the key's home: the node that orders its writes and tracks its cached copies."""
    owner: str | None
    """The node that holds the key exclusively (state `E` or `M`). Null if no node does, or if the
    key's home node did not respond.
    """
    sharers: list[str] | None
    """The nodes that have the key cached, or null if the key's home node did not respond."""
    phase: str | None
    """The step that the key's home node has reached in its current request for this key, such as
    `INVALIDATING`. It is "" if there is no such request, and null if the home node did not respond.
    """
    epoch: int
    """The version of the assignment of keys to cache nodes. It is always 1 in this release."""
    lease_ms_left: int | None
    """How much longer the responding node may serve its cached copy without renewing its lease with
    the key's home node, in ms. Null if there is no copy, or if the lease never expires.
    """
    node: str
    """The id of the responding node."""


class HomeNode(msgspec.Struct, frozen=True):
    """A cache node. `boot_id` names its process, and is "" unless that process serves its keys."""

    id: str
    boot_id: str


class Homes(msgspec.Struct, frozen=True):
    """The home node of every hash slot, for clients that send writes straight to a key's home."""

    boot_id: str
    """The responding node's process."""
    nodes: list[HomeNode]
    slots: tuple[int, ...]
    """For each slot, the index of its home in `nodes`."""


class CacheStats(msgspec.Struct, frozen=True):
    """The responding node's cache statistics. Totals count from the start of its process."""

    node: str
    """The id of the responding node."""
    hits: int
    """The total number of reads that were served from this node's own cache."""
    misses: int
    """The total number of reads for which this node had no valid cached copy."""
    writes: int
    """The total number of writes that this node has sent to the keys' home nodes."""
    invalidations: int
    """The total number of cached values that this node dropped because their key was written
    through another node.
    """
    evictions: int
    """The total number of cached values that this node dropped to stay within `capacity_bytes`."""
    lapsed: int
    """The total number of cached values that became invalid because this node could not renew its
    lease with their key's home node in time.
    """
    hit_ratio: float
    """`hits` divided by all reads, from 0 to 1. It is 0 before the first read."""
    lines: int
    """The number of cache lines (one per key) on this node."""
    bytes: int
    """The memory that this node's cached keys and values use, in bytes."""
    capacity_bytes: int
    """The limit on `bytes`, beyond which this node evicts cached values."""
    states: dict[str, int]
    """The number of this node's cached keys in each MESI state, by the state's name."""
    directory_lines: int
    """The number of keys whose cached copies this node tracks, because it is their home node."""
    open_requests: int
    """The number of requests that are in progress on this node."""
    memory: str
    """The kind of backing store: `redis` or `sqlite`."""
    warnings: list[str]
    """One message for each way in which the backing store could lose acknowledged writes."""
    stands_in_for: list[str]
    """The unavailable cache nodes whose keys this node serves until they return."""
    homes: list[str]
    """The nodes that the keys are distributed over. Excludes a node that is still being added."""


class Keys(msgspec.Struct):
    """One page of keys. A page can be empty even if more pages follow."""

    keys: list[str]
    """The keys of this page, in no particular order."""
    next: str | None
    """The cursor to pass as `after` for the next page, or null if this is the last page."""


class DeletedPage(msgspec.Struct, omit_defaults=True):
    """The result of deleting one page of keys by prefix."""

    deleted: int
    """The number of keys that this request deleted."""
    next: str | None
    """The cursor to pass as `after` to delete the next page, or null if no keys remain."""
    control_keys_deleted: int = 0
    """How many of the deleted keys held control state or parts of large tasks. Absent if 0."""
    kept: int = 0
    """How many keys this request spared because they hold task state. Absent if 0."""
