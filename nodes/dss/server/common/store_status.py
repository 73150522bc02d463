"""What a cache node reports about its backing store, and how probes recognize a pair's roles."""

from typing import Final, Literal

import msgspec

USER_PREFIX: Final = "dss-"
"""Both servers of a pair have the setting `masteruser` = this prefix + the primary's `run_id`. A
restart clears the setting, so a restarted server has no role.
"""
ADMITTED_PRIORITY: Final = 1
"""The `replica-priority` of a standby that holds every acknowledged write."""

PairState = Literal["replicated", "alone", "single", "no_primary"]
ServerRole = Literal["primary", "standby", "syncing", "idle", "unconfigured", "unreachable"]


class PairServer(msgspec.Struct, frozen=True):
    """One server of a Redis pair, as the responding cache node sees it."""

    name: str
    """The server's host in the store's URL. It includes the port if both have the same host."""
    role: ServerRole
    """`primary` serves requests, and `standby` can replace it. `syncing` is copying the primary's
    data, and `idle` has no role yet. `unconfigured` lacks a setting that a pair needs.
    """
    keys: int | None
    """The number of keys in the server, or null if it is unreachable."""
    problem: str
    """Why the server is unreachable or unconfigured. Otherwise empty."""


class PairStatus(msgspec.Struct, frozen=True):
    """The roles in a Redis pair, as the responding cache node sees them."""

    state: PairState
    """`replicated`: both servers hold every write. `alone`: only the primary does. `single`: the
    first server still runs without the pair's settings. `no_primary`: requests fail.
    """
    primary: str
    """The server that the lock nodes have recorded as the primary, even if it is down. Empty if
    there is none yet, or if the record is unknown.
    """
    standby_recorded: bool
    """True if the lock nodes have recorded a standby that may be promoted."""
    term: int
    """A number that rises with every change of roles."""
    servers: list[PairServer]
    """Both servers, in the order of the store's URL."""
    advice: str
    """What is wrong and the next step, or empty. It contains no measurement."""
    failover_blocked: bool = False
    """True if a server refuses this node's new connections, or the commands that change roles."""


class StoreStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The cache's backing store, as the responding cache node sees it."""

    kind: str
    """The scheme of the store's URL, such as `sqlite`, `redis` or `redis+pair`."""
    reachable: bool
    """True if the store has served a request of this node within the last two seconds."""
    error: str
    """Why the store is unreachable. Otherwise empty."""
    used_bytes: int
    """The store's size when it last responded, or 0 if that is unknown."""
    limit_bytes: int
    """The store's size limit, or 0 if it has none or does not reveal it."""
    evicts: bool
    """True if the store can make room by evicting values, so that reaching the limit is normal."""
    writes_refused: int
    """The number of writes that the full store has refused since this node started."""
    losses: int
    """How often this node has found that a hash slot lost data, since the node started."""
    pair: PairStatus | None
    """The roles of the two servers. Null unless the store is a Redis pair."""
