"""The messages of the coherence protocol.

They are frozen structs encoded by position, so a new field must go last and have a default.

The common fields let a receiver recognise late and duplicate messages: `epoch` is the epoch of the
hash ring, `home_boot` is the boot id of the home's process, `txn` is the home's transaction id, and
`request` is the requester's request id. Messages do not name their sender, because the link has
already authenticated the sender's node id and boot id.
"""

from __future__ import annotations

from typing import Final

import msgspec

PUT: Final = 0
DELETE: Final = 1
INCR: Final = 2
TOUCH: Final = 3
"""The write operation that sets a new TTL without sending the value."""

TAGS: Final = "; dss-tags="
"""Separates a stored content type from the value's tags, which follow it. An increment keeps the
counter's tags.
"""
TAG_KEY_PREFIX: Final = "\0tag:"
"""The prefix of the reserved keys under which tags are stored."""


def describe_key(key: str) -> str:
    """Name a key for an error message. A tag's reserved key is shown as that tag."""
    if key.startswith(TAG_KEY_PREFIX):
        return f"cache tag {key.removeprefix(TAG_KEY_PREFIX)!r}"
    return f"cache key {key!r}"


ANY_VERSION: Final = -1
"""`*` in If-Match / If-None-Match: any existing version."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value as held by the backing store.

    `expires_ms` is the expiry time on the reading node's CLOCK_BOOTTIME, or 0 if there is no TTL.
    """

    value: bytes
    version: int
    content_type: str = ""
    expires_ms: int = 0


# --- requester -> home --------------------------------------------------------------------


class GetShared(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A request to read a key.

    The sender has no pending request with an id below `floor`, so the home can trim its
    deduplication window. The request times out after `wait_ms`.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int


class GetExclusive(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """A request to write a key. It carries the write, so the home can check conditions atomically.

    The first six fields are those of GetShared.

    Attributes:
        op: PUT, DELETE, INCR or TOUCH.
        ttl_ms: the new TTL, or 0 for none.
        if_match, if_none_match: versions, or ANY_VERSION. None means no condition.
        delta: the amount that INCR adds.
        keep_ttl: for INCR, apply `ttl_ms` only if the counter does not exist yet.
        claim: if not 0, write only while this load lease is still valid.
        count: the number of client writes combined into this request. The home allocates that many
            versions and returns the last one.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int
    op: int
    value: bytes = b""
    content_type: str = ""
    ttl_ms: int = 0
    if_match: tuple[int, ...] | None = None
    if_none_match: tuple[int, ...] | None = None
    delta: int = 0
    keep_ttl: bool = False
    claim: int = 0
    count: int = 1


class InvalidateAck(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The reply to Invalidate: the sender has dropped its copy."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class FetchReply(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """The reply to Downgrade, with the value. `version` is 0 if the sender no longer has a copy."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    version: int
    value: bytes = b""
    content_type: str = ""


class GrantAck(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Acknowledges a Grant and ends the transaction. `kept` is True if the sender kept a copy."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    kept: bool


class Evict(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Notifies the home that the sender evicted the copy granted by transaction `txn`."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Renews the sender's lease on all its copies from this home, as any other request does."""

    epoch: int
    home_boot: str
    request: int


# --- home -> requester --------------------------------------------------------------------


class Grant(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """The home's response to a successful read or write.

    Attributes:
        state: the state in which the requester may keep a copy. With 0 (I), it may keep none and
            sends no GrantAck.
        version: the value's version, or 0 after a delete.
        ttl_left_ms: the remaining TTL, or 0 if the value has none.
        boot: the requester's boot id. Request ids restart at 1 in each process.
    """

    key: str
    epoch: int
    home_boot: str
    txn: int
    request: int
    state: int
    version: int
    value: bytes = b""
    content_type: str = ""
    ttl_left_ms: int = 0
    created: bool = False
    boot: str = ""


class Refuse(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The home's response to a failed request, with an HTTP status and a stable error code."""

    key: str
    epoch: int
    home_boot: str
    txn: int
    request: int
    status: int
    code: str
    message: str
    version: int = 0
    retry_after_ms: int = 0
    boot: str = ""
    should_retry: bool = False
    """True if the request had no effect and the agent should resend it, because another node now
    serves the key or this node soon will.
    """


class Invalidate(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Orders a sharer to drop its copy and to keep none granted by a transaction before `txn`."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class Downgrade(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Orders a sharer to send its value to the home, and to move from M or E to S."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """The reply to Renew. `request` is the renewal's id, or 0 if the lease was not extended."""

    epoch: int
    home_boot: str
    request: int
    boot: str = ""


# --- handover (handover.py): only to nodes of feature level 3 ------------------------------


class Leaving(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Announces a graceful shutdown.

    The sender has dropped all its copies, and receivers must drop the copies that it granted.
    """

    epoch: int
    home_boot: str


class HandoverAck(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """Tells a home that is shutting down that the sender no longer reads any copy granted by it.

    With `moved`, the sender also routes the home's keys to the successor from now on.
    """

    epoch: int
    home_boot: str
    moved: bool


class HandoverRequest(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Requests that the receiver serve the sender's keys while the sender is down.

    A home sends it during a graceful shutdown, once no copy that it granted is readable.
    """

    epoch: int
    home_boot: str


class FailoverStarted(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Announces that the sender now serves the keys of `home`, replacing process `home_boot`."""

    epoch: int
    home: str
    home_boot: str


class Serving(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Announces that the sender is ready to serve its own keys."""

    epoch: int
    home_boot: str


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """The first message on a new link.

    It confirms that the sender no longer reads copies granted by the receiver's earlier processes.
    `lease_ms` is the sender's configured lease length, which can differ between nodes during a
    rolling restart.
    """

    epoch: int
    home_boot: str
    lease_ms: int


# --- takeover (ownership.py, takeover.py): only to nodes of feature level 3 ----------------


class OwnershipCheck(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """A home's request that the receiver confirm it has not started to take over the home's keys.

    `sent_ms` is the time on the home's clock. The reply echoes it.
    """

    epoch: int
    home_boot: str
    sent_ms: int


class OwnershipAck(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """The reply to OwnershipCheck: the sender has not started to take over the home's keys."""

    epoch: int
    home_boot: str
    sent_ms: int


class HomeFailed(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Announces a takeover. Receivers must drop the copies granted by process `home_boot`."""

    epoch: int
    home: str
    home_boot: str


class HomeFailedAck(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """The reply to HomeFailed: the sender no longer reads copies granted by the failed process."""

    epoch: int
    home: str
    home_boot: str


# --- audit (audit.py): only to nodes of feature level 3 ----------------------------------------


class AuditRequest(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """Sends a home a sample of the copies that the sender holds, as (key, transaction id) pairs."""

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


class AuditReply(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """The reply to AuditRequest: the sampled copies that are missing from the home's directory."""

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


# --- load leases (load_leases.py, load_requests.py): only to nodes of feature level 3 ------


class GetLoadLease(msgspec.Struct, frozen=True, array_like=True, tag=30, gc=False):
    """A request for the key's load lease, on condition that the key's version is still `version`.

    The first six fields are those of GetShared, but the request ids come from a separate sequence.

    Attributes:
        version: the version that the requester read, or 0 if the key was missing.
        load_ms: the duration of the lease.
        park_ms: how long the request may wait at the home while another client loads a missing
            value.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int
    version: int
    load_ms: int
    park_ms: int


class LoadLeaseReply(msgspec.Struct, frozen=True, array_like=True, tag=31, gc=False):
    """The home's response to GetLoadLease.

    If `claim` is above 0, the lease is granted and `claim` is its token. If `reread` is set, the
    requester should read the key again after `backoff_ms`. Otherwise the lease is denied, and
    `reason` explains the denial.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    boot: str
    claim: int = 0
    reread: bool = False
    backoff_ms: int = 0
    reason: str = ""


class EndLoadLease(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Releases the load lease whose token is `claim`.

    `failed` is True if the load produced no value. Older homes ignore that field.
    """

    key: str
    epoch: int
    home_boot: str
    claim: int
    failed: bool = False


Request = GetShared | GetExclusive | GetLoadLease
ToHome = GetShared | GetExclusive | InvalidateAck | FetchReply | GrantAck | Evict | Renew
ToAgent = Grant | Refuse | Invalidate | Downgrade | LeaseGrant
LoadLeaseMessage = GetLoadLease | LoadLeaseReply | EndLoadLease
HandoverMessage = Leaving | HandoverAck | HandoverRequest | FailoverStarted | Serving | Hello
TakeoverMessage = OwnershipCheck | OwnershipAck | HomeFailed | HomeFailedAck
AuditMessage = AuditRequest | AuditReply
CacheMessage = (
    ToHome | ToAgent | HandoverMessage | TakeoverMessage | AuditMessage | LoadLeaseMessage
)
