"""The messages of the coherence protocol.

They are frozen structs encoded by position, so a new field must go last and have a default.

The common fields let a receiver recognise late and duplicate messages: `epoch` is the epoch of the
hash ring, `home_boot` is the boot id (unique to each process) of the key's home node, `txn` is the
home's transaction id, and `request` is the requester's request id. Messages do not name their
sender, because the link has already authenticated the sender's node id and boot id.
"""

from typing import Final

import msgspec

PUT: Final = 0
DELETE: Final = 1
INCR: Final = 2
TOUCH: Final = 3
"""The write operation that sets a new TTL without sending the value."""

TAGS: Final = "; dss-tags="
"""The separator between a value's content type and its cache tags, which are stored together in one
string.
"""
WRITE_LOG: Final = "; dss-writes="
"""The content type parameter in which the backing store keeps a value's write log
(request_ids.py). Only the key's home sees it.
"""
RequestId = tuple[int, int]
"""Identifies all attempts of one client request: its Unix time in ms, and a random number."""
TAG_KEY_PREFIX: Final = "\0tag:"
"""The prefix of the reserved cache keys that represent tags. Writing a tag's key invalidates all
values with that tag.
"""


def describe_key(key: str) -> str:
    """Return "cache key 'k'" for an error message, or "cache tag 't'" for a tag's internal key."""
    if key.startswith(TAG_KEY_PREFIX):
        return f"cache tag {key.removeprefix(TAG_KEY_PREFIX)!r}"
    return f"cache key {key!r}"


ANY_VERSION: Final = -1
"""`*` in If-Match / If-None-Match: any existing version."""


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A value as held by the backing store.

    `expires_ms` is the time at which the value expires, or 0 if it has no TTL. The time is on this
    node's clock (CLOCK_BOOTTIME), not the backing store's.
    """

    value: bytes
    version: int
    content_type: str = ""
    expires_ms: int = 0


# --- requester -> home --------------------------------------------------------------------


class GetShared(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """A request to a key's home node to read the key.

    The home remembers request ids for deduplication. `floor` is the lowest id for which the sender
    still awaits a response, so the home can forget all lower ids. The request times out after
    `wait_ms`.
    """

    key: str
    epoch: int
    home_boot: str
    request: int
    floor: int
    wait_ms: int


class GetExclusive(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """A request to a key's home node to write the key and check its preconditions atomically.

    The first six fields are those of GetShared.

    Attributes:
        op: PUT, DELETE, INCR or TOUCH.
        ttl_ms: the new TTL, or 0 for none.
        if_match, if_none_match: versions, or ANY_VERSION. None means no condition.
        delta: the amount that INCR adds.
        keep_ttl: if True, INCR applies `ttl_ms` only when it creates the counter.
        claim: the token of a load lease (a client's right to load the value), or 0 for none. With a
            token, the write succeeds only if the token is still valid.
        count: the number of client writes combined into this request. The home allocates that many
            versions and returns the last one.
        request_ids: the ids of the combined client writes, if they have any.
        deltas: with `request_ids`, the amount that each of the combined increments adds.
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
    request_ids: tuple[RequestId, ...] = ()
    deltas: tuple[int, ...] = ()


class InvalidateAck(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The reply to Invalidate: the sender has dropped its copy."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class FetchReply(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A node's reply when a key's home node asks for its cached value (see Downgrade).

    `version` is 0 if the sender no longer has a copy.
    """

    key: str
    epoch: int
    home_boot: str
    txn: int
    version: int
    value: bytes = b""
    content_type: str = ""


class GrantAck(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Acknowledges a Grant (a successful response), which ends the home node's transaction.

    `kept` is True if the sender has cached the value.
    """

    key: str
    epoch: int
    home_boot: str
    txn: int
    kept: bool


class Evict(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Notifies a key's home node that the sender has evicted its cached copy of the key.

    `txn` is the id of the transaction in which the sender received that copy.
    """

    key: str
    epoch: int
    home_boot: str
    txn: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Asks a home node to renew the sender's lease on the cached copies of that node's keys.

    One lease covers all those copies. Cache reads and writes sent to the home node renew it too.
    """

    epoch: int
    home_boot: str
    request: int


# --- home -> requester --------------------------------------------------------------------


class Grant(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """The response of a key's home node to a successful read or write.

    Attributes:
        state: the MESI state in which the requester may cache the value. If the state is I (0), the
            requester neither caches the value nor acknowledges this message.
        version: the value's version, or 0 after a delete.
        ttl_left_ms: the remaining TTL, or 0 if the value has none.
        boot: the boot id of the requester's process. Request ids restart at 1 in each process, so
            `request` alone could match a request made after a restart.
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
    """A home node's response to a failed request, with an HTTP status and a stable error code."""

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
    """True if the request had no effect and the requester should resend it, because another node
    now serves the key or the refusing node soon will.
    """


class Invalidate(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Orders a node to drop its cached copy of `key`.

    `txn` is the home node's transaction id. If a response from an earlier transaction arrives after
    this message, the node must not cache its value either.
    """

    key: str
    epoch: int
    home_boot: str
    txn: int


class Downgrade(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Orders a node to send its cached value to the key's home node, and move from M or E to S."""

    key: str
    epoch: int
    home_boot: str
    txn: int


class LeaseGrant(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """A home node's reply to Renew, which asks it to extend a node's lease on cached copies.

    `request` is the id of the Renew if the lease was extended, and 0 if it was not.
    """

    epoch: int
    home_boot: str
    request: int
    boot: str = ""


# --- handover (handover.py) ---------------------------------------------------------------


class Leaving(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Announces the sender's graceful shutdown.

    The sender has dropped all its cached copies. Receivers must drop their copies of the keys whose
    home is the sender.
    """

    epoch: int
    home_boot: str


class HandoverAck(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """A peer's confirmation to a node that is shutting down: it no longer caches that node's keys.

    If `moved` is True, the peer also sends its requests for those keys to the node that took them
    over.
    """

    epoch: int
    home_boot: str
    moved: bool


class HandoverRequest(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Requests that the receiver serve the sender's keys while the sender is down.

    A cache node sends it during a graceful shutdown, once no cached copy that it granted is
    readable.
    """

    epoch: int
    home_boot: str


class FailoverStarted(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """Announces that the sender now serves the keys of node `home`, which is down or stopping.

    `home_boot` is the boot id of the process that the sender replaces.
    """

    epoch: int
    home: str
    home_boot: str


class Serving(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Announces that the sender is ready to serve its own keys."""

    epoch: int
    home_boot: str


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """The first message on a new link between cache nodes.

    It confirms that the sender no longer reads any cached copy that an earlier process of the
    receiver granted. A restarted receiver waits for this confirmation before it serves its keys, or
    else for the leases on those copies to expire.

    `lease_ms` is the sender's configured lease length, which can differ between nodes during a
    rolling restart.
    """

    epoch: int
    home_boot: str
    lease_ms: int


# --- takeover (ownership.py, takeover.py) -------------------------------------------------


class OwnershipCheck(msgspec.Struct, frozen=True, array_like=True, tag=26, gc=False):
    """Asks the receiver to confirm that it has not started to take over the sender's keys.

    `sent_ms` is the time on the sender's clock. The reply echoes it.
    """

    epoch: int
    home_boot: str
    sent_ms: int


class OwnershipAck(msgspec.Struct, frozen=True, array_like=True, tag=27, gc=False):
    """The reply to OwnershipCheck: the sender was not taking over the keys at `sent_ms`."""

    epoch: int
    home_boot: str
    sent_ms: int


class HomeFailed(msgspec.Struct, frozen=True, array_like=True, tag=28, gc=False):
    """Announces that node `home` has failed, and that the sender is taking over its keys.

    Receivers must drop the cached copies granted by the failed process, whose boot id is
    `home_boot`.
    """

    epoch: int
    home: str
    home_boot: str


class HomeFailedAck(msgspec.Struct, frozen=True, array_like=True, tag=29, gc=False):
    """The reply to HomeFailed: the sender no longer caches any of the failed node's keys."""

    epoch: int
    home: str
    home_boot: str


# --- audit (audit.py) ---------------------------------------------------------------------


class AuditRequest(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """Asks a home node whether it knows of each copy in a sample of the sender's cached copies.

    Each copy is a pair of the key and the id of the transaction that granted the copy.
    """

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


class AuditReply(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """The reply to AuditRequest: the sampled cache copies that the home node does not know of."""

    epoch: int
    home_boot: str
    copies: tuple[tuple[str, int], ...]


# --- load leases (load_leases.py, load_requests.py) ---------------------------------------


class GetLoadLease(msgspec.Struct, frozen=True, array_like=True, tag=30, gc=False):
    """A request for a key's load lease: one client's exclusive right to load the key's value.

    The lease is granted only if the key's version is still `version`. The first six fields are
    those of GetShared, but the request ids come from a separate sequence.

    Attributes:
        version: the version that the requester read, or 0 if the key was missing.
        load_ms: the duration of the lease. 0 makes the request a watch (watches.py).
        park_ms: how long the request may wait at the key's home node while another client loads a
            missing value.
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
    """A home node's response to a request for a load lease (the right to load a key's value).

    If the lease is granted, `claim` is its token, which is above 0. If `reread` is set, the
    requester should read the key again after `backoff_ms`. Otherwise the lease is denied, and
    `reason` says why.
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
    """Releases the load lease (a client's right to load the key's value) whose token is `claim`.

    `failed` is True if the load produced no value.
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
