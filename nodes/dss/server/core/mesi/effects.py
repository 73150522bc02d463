"""The input events and output effects (I/O requests) of the cache's coherence state machine.

The driver, which is the asyncio code around the state machine, calls `CacheNode.step(events,
now_ms)` and executes the returned effects. `now_ms` is CLOCK_BOOTTIME in milliseconds. ReadStore,
WriteStore, DeleteStore and FenceStore are operations on the backing store. The driver must
complete each of them with exactly one StoreRead, StoreWritten or StoreFailed that has the same
`txn`.
"""

from typing import Final

import msgspec

from dss.server.core.mesi.messages import CacheMessage, Record, RequestId

# --- events -------------------------------------------------------------------------------


class Receive(msgspec.Struct, frozen=True, gc=False):
    """A message arrived from `peer`. `boot` is the verified id of the peer's current process."""

    peer: str
    boot: str
    message: CacheMessage


class LinkUp(msgspec.Struct, frozen=True, gc=False):
    """The link to `peer` came up.

    `boot` is the peer's boot id, which is new for each process. A changed id proves that the peer's
    old process is dead.
    """

    peer: str
    boot: str


class LinkDown(msgspec.Struct, frozen=True, gc=False):
    peer: str


class Tick(msgspec.Struct, frozen=True, gc=False):
    """A timer event, to pass to `CacheNode.step` once `CacheNode.next_deadline_ms()` is reached."""

    congested: tuple[str, ...] = ()
    """The peers to or from which messages are delayed, but still moving."""


class Read(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`. `ref` is a request id, which the resulting CacheResult repeats."""

    ref: int
    key: str


class Write(msgspec.Struct, frozen=True, gc=False):
    """A client's request to write `key`. See `messages.GetExclusive` for the fields."""

    ref: int
    key: str
    op: int
    value: bytes = b""
    content_type: str = ""
    ttl_ms: int = 0
    if_match: tuple[int, ...] | None = None
    if_none_match: tuple[int, ...] | None = None
    delta: int = 0
    keep_ttl: bool = False
    claim: int = 0
    request_id: RequestId | None = None


class ReadOrLoad(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`, and offers to load the value if it is missing or about to expire.

    Only one client at a time gets the right to load a key's value, which is called the load lease.

    Attributes:
        load_ms: the duration of the load lease.
        wait_ms: how long the client waits while another client loads the value.
        stale_ms: a value with at most this much TTL left counts as about to expire.
    """

    ref: int
    key: str
    load_ms: int
    wait_ms: int
    stale_ms: int = 0


class Watch(msgspec.Struct, frozen=True, gc=False):
    """Wait up to `wait_ms` until `key` may no longer have `version`, which is 0 for a missing key.

    The result is always 204, and means that the key should be read again. It comes at once if the
    key's home is unreachable or does not support watches.
    """

    ref: int
    key: str
    version: int
    wait_ms: int


class ReleaseLoadLease(msgspec.Struct, frozen=True, gc=False):
    """A client gives up its load lease: its exclusive right to load the value of `key`.

    `claim` is the lease's token. `failed` is True if the load produced no value to store.
    """

    key: str
    claim: int
    failed: bool = False


class SlotsAcquired(msgspec.Struct, frozen=True, gc=False):
    """The backing store has recorded this process as the owner of this node's hash slots.

    `sequences` maps each slot to the starting point for new version numbers, which is higher than
    every version that a key in that slot has ever had. `unix_ms` is the time at which the store's
    response arrived, so no earlier owner has written the slots since then.
    """

    sequences: dict[int, int]
    unix_ms: int = 0


class Leave(msgspec.Struct, frozen=True, gc=False):
    """This node starts a graceful shutdown, and should hand its keys over to another cache node."""


class SlotsTakenOver(msgspec.Struct, frozen=True, gc=False):
    """The result of a TakeOverSlots.

    `sequences` maps each slot of `home` to a number above every version ever used for a key in it.
    It is empty if the backing store refused, or if the request `has_failed`.
    """

    home: str
    owner: str
    sequences: dict[int, int]
    unix_ms: int = 0
    """The time at which the backing store's response arrived."""
    has_failed: bool = False
    """True after an error or a timeout. The store may have applied the request nevertheless."""


class StoreOutage(msgspec.Struct, frozen=True, gc=False):
    """These cache nodes, which may include this one, now report that they cannot use the store."""

    nodes: tuple[str, ...]


class LeasesRecorded(msgspec.Struct, frozen=True, gc=False):
    """The lock nodes have recorded this node's lease length, or keep no such records.

    `leases` has each cache node's recorded length, as of some time after `sent_ms`.
    """

    leases: tuple[tuple[str, int], ...]
    sent_ms: int


class HeartbeatResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a Heartbeat write to one of this node's hash slots in the backing store.

    `lost` is True if another process now owns that slot.
    """

    sent_ms: int
    lost: bool = False


class ProbeResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a ProbeSlot."""

    home: str
    owner: str
    """The owner's name in the record of the first slot of `home`, or "" if there is no record."""
    heartbeat: int
    """The sequence number of that owner's own first slot, or 0 if it has none."""
    sent_ms: int
    unix_ms: int = 0
    """The time at which the backing store's response arrived."""


class StoreRead(msgspec.Struct, frozen=True, gc=False):
    """The result of reading a key from the backing store (ReadStore or FenceStore).

    `record` is None if the key does not exist.
    """

    key: str
    txn: int
    record: Record | None


class StoreWritten(msgspec.Struct, frozen=True, gc=False):
    """The result of a write or delete in the backing store.

    `existed` is True if the key had a value before the operation.
    """

    key: str
    txn: int
    existed: bool = False


class StoreFailed(msgspec.Struct, frozen=True, gc=False):
    """An operation on the backing store failed.

    Attributes:
        unknown: the operation may have been applied, or may still be applied later.
        lost: another process now owns the key's hash slot.
    """

    key: str
    txn: int
    unknown: bool
    reason: str
    lost: bool = False
    code: str = "memory_unavailable"


Event = (
    Receive
    | LinkUp
    | LinkDown
    | Tick
    | Read
    | Write
    | ReadOrLoad
    | Watch
    | ReleaseLoadLease
    | SlotsAcquired
    | Leave
    | SlotsTakenOver
    | StoreOutage
    | LeasesRecorded
    | HeartbeatResult
    | ProbeResult
    | StoreRead
    | StoreWritten
    | StoreFailed
)

# --- effects ------------------------------------------------------------------------------


class Send(msgspec.Struct, frozen=True, gc=False):
    peer: str
    message: CacheMessage


class ReadStore(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int


class WriteStore(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int
    value: bytes
    content_type: str
    expires_ms: int


class DeleteStore(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int


class FenceStore(msgspec.Struct, frozen=True, gc=False):
    """Prevent a write whose outcome is unknown from taking effect later, and read the key.

    The backing store does both atomically. From then on, it rejects every write to hash slot `slot`
    whose version is `version` or lower.
    """

    key: str
    txn: int
    slot: int
    version: int


class AcquireSlots(msgspec.Struct, frozen=True, gc=False):
    """Record this process in the backing store as the owner of this node's hash slots.

    The code that executes this effect retries until it succeeds.
    """


class TakeOverSlots(msgspec.Struct, frozen=True, gc=False):
    """Take over the hash slots of node `home`, which has failed or is shutting down.

    The backing store records `owner` in all of them, provided that the first one is still owned by
    `predecessor`, which is "" for a missing record.
    """

    home: str
    owner: str
    predecessor: str


class Heartbeat(msgspec.Struct, frozen=True, gc=False):
    """Write a heartbeat to the backing store, to show other nodes that this node is alive.

    The write raises the sequence number of hash slot `slot` to `version`, provided that this
    process still owns the slot. The result arrives as a HeartbeatResult. No result arrives if the
    backing store is unavailable.
    """

    slot: int
    version: int
    sent_ms: int


class ProbeSlot(msgspec.Struct, frozen=True, gc=False):
    """Read from the backing store which process owns the slots of `home`, and its heartbeat.

    The result arrives as a ProbeResult, unless the backing store is unavailable.
    """

    home: str
    sent_ms: int


class CacheResult(msgspec.Struct, frozen=True, gc=False):
    """The result of the client request numbered `ref`.

    `status` is an HTTP status: 200 (read or written), 201 (created), 204 (deleted), or one of the
    errors 404, 409, 412, 422, 429, 503 and 504. `ttl_left_ms` is 0 if the value has no TTL.
    """

    ref: int
    status: int
    code: str = ""
    message: str = ""
    version: int = 0
    value: bytes = b""
    content_type: str = ""
    retry_after_ms: int = 0
    ttl_left_ms: int = 0
    claim: int = 0
    """The token of the client's load lease (its exclusive right to load the value), or 0 if none
    was granted.
    """
    key: str = ""
    """The key for which the client was granted a load lease (the exclusive right to load the
    value). The node needs the key to release that lease if the client has disconnected.
    """
    home: str = ""
    """With `home_unavailable`, the live node that serves the key but is cut off from this one."""


class InvalidateNearCopy(msgspec.Struct, frozen=True, gc=False):
    """Tell a client to drop `key` from its near cache, or all keys if `key` is None.

    The client acknowledges by sending `number` back.
    """

    client: int
    number: int
    key: str | None


class DirectGrant(msgspec.Struct, frozen=True, gc=False):
    """The directory notifies its own node's agent that a direct write is stored.

    The node is recorded as the holder of the only copy, in state M. Like a message from a node to
    itself, this effect never leaves `CacheNode.step`.
    """

    key: str
    request: int
    txn: int
    version: int
    expires_ms: int
    created: bool


Effect = (
    Send
    | DirectGrant
    | ReadStore
    | WriteStore
    | DeleteStore
    | FenceStore
    | AcquireSlots
    | TakeOverSlots
    | Heartbeat
    | ProbeSlot
    | CacheResult
    | InvalidateNearCopy
)

FOREVER_MS: Final = 1 << 62
