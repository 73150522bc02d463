"""The events that the coherence core consumes and the effects that it produces.

The driver calls `CacheNode.step(events, now_ms)`, where `now_ms` is CLOCK_BOOTTIME in milliseconds,
and executes the returned effects. It must complete every ReadMemory, WriteMemory, DeleteMemory and
FenceMemory with exactly one MemoryRead, MemoryWritten or MemoryFailed that has the same `txn`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from dss.core.mesi.messages import CacheMessage, Record

# --- events -------------------------------------------------------------------------------


class Receive(msgspec.Struct, frozen=True, gc=False):
    """A message arrived from `peer`. `boot` is the peer's boot id, as authenticated by the link."""

    peer: str
    boot: str
    message: CacheMessage


class LinkUp(msgspec.Struct, frozen=True, gc=False):
    """The link to `peer` came up. A changed `boot` proves that the peer's old process is dead."""

    peer: str
    boot: str
    supports_failover: bool = False
    """True if both nodes have feature level 3, which adds failover, load leases and TOUCH."""


class LinkDown(msgspec.Struct, frozen=True, gc=False):
    peer: str


class Tick(msgspec.Struct, frozen=True, gc=False):
    """A timer fired. The driver sends this event once `CacheNode.next_deadline_ms()` has passed."""


class Read(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`. The core responds with a CacheResult that has the same `ref`."""

    ref: int
    key: str


class Write(msgspec.Struct, frozen=True, gc=False):
    """A client writes `key`. GetExclusive documents the fields."""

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


class ReadOrLoad(msgspec.Struct, frozen=True, gc=False):
    """A client reads `key`, and wants the load lease if the value is missing or about to expire.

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


class ReleaseLoadLease(msgspec.Struct, frozen=True, gc=False):
    """A client releases its load lease. `failed` is True if its load produced no value to store."""

    key: str
    claim: int
    failed: bool = False


class SlotsAcquired(msgspec.Struct, frozen=True, gc=False):
    """The backing store has recorded this process as the owner of its slots.

    `sequences` maps each slot to a number above every version ever used in that slot.
    """

    sequences: dict[int, int]


class Leave(msgspec.Struct, frozen=True, gc=False):
    """This node starts a graceful shutdown and should hand its keys over to a successor."""


class SlotsTakenOver(msgspec.Struct, frozen=True, gc=False):
    """The result of TakeOverSlots.

    `sequences` maps each slot that was taken over to a number above every version used in it.
    """

    home: str
    home_boot: str
    sequences: dict[int, int]


class SlotTakeoverFailed(msgspec.Struct, frozen=True, gc=False):
    """TakeOverSlots failed or timed out. The backing store may have applied it nevertheless."""

    home: str
    home_boot: str


class HeartbeatResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a Heartbeat. `lost` is True if another process now owns the slot."""

    sent_ms: int
    lost: bool = False


class ProbeResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a ProbeSlot.

    `sequence` is the sequence number of the home's first slot if process `home_boot` still owns
    that slot, and 0 otherwise.
    """

    home: str
    home_boot: str
    slot: int
    sequence: int
    sent_ms: int = 0
    own_sequence: int = 0
    """The slot's sequence number if the probing process owns the slot, and 0 otherwise."""


class MemoryRead(msgspec.Struct, frozen=True, gc=False):
    """The result of ReadMemory or FenceMemory. `record` is None if the key has no value."""

    key: str
    txn: int
    record: Record | None


class MemoryWritten(msgspec.Struct, frozen=True, gc=False):
    """The result of WriteMemory or DeleteMemory. `existed` is True if the key had a value."""

    key: str
    txn: int
    existed: bool = False


class MemoryFailed(msgspec.Struct, frozen=True, gc=False):
    """An operation on the backing store failed.

    Attributes:
        unknown: the operation may have been applied, or may still be applied later.
        lost: another process now owns the key's slot.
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
    | ReleaseLoadLease
    | SlotsAcquired
    | Leave
    | SlotsTakenOver
    | SlotTakeoverFailed
    | HeartbeatResult
    | ProbeResult
    | MemoryRead
    | MemoryWritten
    | MemoryFailed
)

# --- effects ------------------------------------------------------------------------------


class Send(msgspec.Struct, frozen=True, gc=False):
    peer: str
    message: CacheMessage


class ReadMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int


class WriteMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int
    value: bytes
    content_type: str
    expires_ms: int


class DeleteMemory(msgspec.Struct, frozen=True, gc=False):
    key: str
    txn: int
    slot: int
    version: int


class FenceMemory(msgspec.Struct, frozen=True, gc=False):
    """Fence off a write whose outcome is unknown, and read the key in the same atomic step.

    Afterwards, the backing store rejects every write in the slot with a version up to `version`.
    """

    key: str
    txn: int
    slot: int
    version: int


class AcquireSlots(msgspec.Struct, frozen=True, gc=False):
    """Acquire this node's slots in the backing store. The driver retries until it succeeds."""


class TakeOverSlots(msgspec.Struct, frozen=True, gc=False):
    """Acquire the slots of `home` that its process `home_boot` still owns in the backing store."""

    home: str
    home_boot: str


class Heartbeat(msgspec.Struct, frozen=True, gc=False):
    """Show that this home is alive by raising the slot's sequence number to `version`.

    The write succeeds only if this process still owns the slot. The driver responds with a
    HeartbeatResult, unless the backing store is unavailable.
    """

    slot: int
    version: int
    sent_ms: int


class ProbeSlot(msgspec.Struct, frozen=True, gc=False):
    """Read the owner and sequence number of the first slot of `home`, to check its heartbeat.

    The driver responds with a ProbeResult, unless the backing store is unavailable.
    """

    home: str
    home_boot: str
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
    """The token of the load lease that was granted to the client, or 0 if none was granted."""
    key: str = ""
    """The key of the load lease, so that the driver can release it if the client has disconnected.
    """


class InvalidateNearCopy(msgspec.Struct, frozen=True, gc=False):
    """Tell a client to drop `key` from its near cache, or all keys if `key` is None.

    The client acknowledges by sending `number` back.
    """

    client: int
    number: int
    key: str | None


Effect = (
    Send
    | ReadMemory
    | WriteMemory
    | DeleteMemory
    | FenceMemory
    | AcquireSlots
    | TakeOverSlots
    | Heartbeat
    | ProbeSlot
    | CacheResult
    | InvalidateNearCopy
)

FOREVER_MS: Final = 1 << 62
