"""The interface of the backing store, as the cache service uses it.

Every operation returns a future immediately, and the implementation batches the pending operations.
All methods must be called on the event loop's thread.

Keys are grouped into hash slots. Each slot has one owning process and a sequence number. Every
write has a version number, and raises its slot's sequence number to that version. A write from a
former owner, or with a version that is not above the sequence number, has no effect.

The store may lose data: it can be flushed, evict keys, or be rolled back to an older snapshot. Lost
values count as missing, and so do values that may be older than an acknowledged write. `read` and
`fence` never return those (ledger.py explains how they are detected).
"""

from asyncio import Future
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from dss.base.errors import Unavailable
from dss.server.backing_store.tenancy import Marking, Tenancy
from dss.server.common.store_status import PairStatus
from dss.server.core.metadata.commands import StoreRoles


class StoreUnavailable(Unavailable):
    """The operation was not applied and never will be, so it is safe to retry."""

    code = "memory_unavailable"


class StoreFull(StoreUnavailable):
    """The backing store is full and is not allowed to evict keys. Reads and deletes still work."""

    code = "memory_full"


class NoPrimary(StoreUnavailable):
    """A server of a Redis pair neither accepts writes nor follows a primary."""


class StoreUnknown(Unavailable):
    """The write may have been applied, or may still be applied later.

    Call `BackingStore.fence` to rule out a late write and to read the key's actual value.
    """

    code = "memory_unknown"


class OwnershipLost(Unavailable):
    """Another process owns the key's hash slot, so this process must stop serving that slot."""

    code = "memory_lost"


class Stored(msgspec.Struct, frozen=True, gc=False):
    """A stored value. `expires_unix_ms` is 0 if it has no TTL. Reads may return expired values."""

    value: bytes
    version: int
    content_type: str
    expires_unix_ms: int


class ListedKey(msgspec.Struct, frozen=True, gc=False):
    """One entry of a key listing: a key that has a value, and the value's content type."""

    key: str
    content_type: str


class Owner(msgspec.Struct, frozen=True, gc=False):
    """A hash slot's owning process ("" if none), and the version of the slot's newest write."""

    name: str
    sequence: int


class KeyPage(msgspec.Struct, frozen=True, gc=False):
    """One page of a key listing. `after` is the cursor for the next page, or "" on the last."""

    names: list[ListedKey]
    after: str


class Usage(msgspec.Struct, frozen=True, gc=False):
    """How full the backing store is. Both sizes are 0 if the store does not reveal them."""

    used_bytes: int
    limit_bytes: int
    """0 if the store has no limit."""
    evicts: bool
    """True if the store can make room by evicting values, so that reaching the limit is normal."""
    write_error: str = ""
    """Why the store refuses all changes, such as a failed disk, or ""."""


class RoleRecord(Protocol):
    """The replicated record of a Redis pair's roles. Its coroutines may raise Unavailable."""

    known: StoreRoles | None
    """The newest record that this process has seen. It may be outdated."""

    @property
    def problem(self) -> str:
        """Why no record is known, or ""."""

    def refresh(self) -> None:
        """Start updating `known`."""

    async def read(self) -> StoreRoles:
        """Return the current record."""

    async def swap(self, roles: StoreRoles) -> bool:
        """Store `roles` and return True, if their term follows the current one."""


class Pair(Protocol):
    """The administration of a Redis pair."""

    def status(self) -> PairStatus: ...

    async def promote(self, name: str, *, force: bool) -> None:
        """Make the server `name` the primary, and return once this node sees it in that role.

        Args:
            force: if no server is known to hold every write, promote this one anyway.

        Raises:
            Invalid: there is no such server.
            Conflict: the promotion is unsafe. The message says why.
            Unavailable: the server or the lock nodes do not respond.
        """


class MarkHolder(Protocol):
    """A server or file with a mark, which may be foreign. Both methods raise StoreUnavailable."""

    async def read(self) -> Marking: ...

    async def swap(self, old: Marking, new: Marking) -> bool:
        """Store `new` and return True, if the current marking is `old`."""


OnWritten = Callable[[bool | Exception], None]


class BackingStore(Protocol):
    """The backing store of one cluster's cache."""

    kind: str
    """`redis` or `sqlite`, for status pages."""
    scheme: str
    """The scheme of the store's URL, such as `redis+pair`."""
    losses_detected: int
    """The number of data losses detected in the store. One loss is counted each time a hash slot's
    ownership record is found missing or rolled back, and is restored.
    """
    writes_refused: int
    """The number of writes that the store has refused because it was full."""
    pair: Pair | None
    """None unless the store is a Redis pair."""
    tenancy: Tenancy
    """Every operation fails with StoreUnavailable while this refuses the store's mark."""

    async def start(self) -> None:
        """Start processing operations, without waiting for the store to be reachable."""

    async def stop(self) -> None:
        """Finish or fail the pending operations within a bounded time, and disconnect."""

    def acquire_slots(
        self, owner: str, epoch: int, slots: Sequence[int], predecessor: str | None = None
    ) -> Future[dict[int, int]]:
        """Make `owner` the owner of these hash slots, so that it may read and write their keys.

        Args:
            epoch: the version of the hash ring that assigns the slots to `owner`.
            predecessor: for a takeover, the owner that the first slot must have, or "" if it must
                have no record. Otherwise the result is empty. A retry succeeds.

        Returns:
            For each acquired slot, a number above every version ever used in it.

        Raises:
            OwnershipLost: another owner has a newer epoch.
        """
        ...

    def renounce(self) -> None:
        """Prepare for another node to take over this process's hash slots.

        If the backing store loses a slot's ownership record, this process normally registers itself
        as the owner again. This call turns that off, so that the new owner cannot lose the slot to
        this process.
        """
        ...

    def unix_ms(self) -> int:
        """Return the Unix time on the backing store's clock. All expiry times use this clock."""
        ...

    def read(self, slot: int, key: str) -> Future[Stored | None]:
        """Return the key's value, or None. Raises StoreUnavailable or OwnershipLost."""
        ...

    def write(self, slot: int, key: str, stored: Stored) -> Future[bool]:
        """Store a value. Return True if the key already had one.

        `stored.version` must be higher than the version of every earlier write by this process to
        `slot`, the key's hash slot. Raises StoreUnavailable, StoreUnknown or OwnershipLost.
        """
        ...

    def start_write(self, slot: int, key: str, stored: Stored, on_done: OnWritten) -> None:
        """Store a value like `write`, but pass the result or the error to `on_done`.

        This saves a future. `on_done` runs while the store completes a batch, or before this method
        returns, so it must neither raise nor call the store.
        """
        ...

    def delete(self, slot: int, key: str, version: int) -> Future[bool]:
        """Delete a key. Return True if it had a value. Raises the same errors as `write`."""
        ...

    def fence(self, slot: int, key: str, version: int) -> Future[Stored | None]:
        """Read a key, and atomically ensure that no earlier write can still take effect.

        Use this after a write with an unknown outcome. From then on, the store rejects every write
        to the key's hash slot whose version is `version` or lower. Raises StoreUnavailable or
        OwnershipLost.
        """
        ...

    def slot_owner(self, slot: int) -> Future[Owner]:
        """Return the owner of any hash slot, even another node's. Raises StoreUnavailable."""
        ...

    def tokens(self, installation: str) -> Future[bytes]:
        """Return an installation's record of fencing tokens, or b"". Raises StoreUnavailable."""
        ...

    def save_tokens(self, installation: str, record: bytes) -> Future[None]:
        """Replace an installation's record of fencing tokens. Raises StoreUnavailable."""
        ...

    async def suspect_slots(self, slots: Sequence[int]) -> Sequence[int]:
        """Return those of this process's `slots` in which a read may find a loss or a new owner.

        `slots` must not be empty. Raises StoreUnavailable.
        """
        ...

    def is_backlogged(self, is_overloaded: bool) -> bool:
        """Return True if the store works, but further operations would only wait for it.

        That takes a full batch, or less if `is_overloaded`, because latency then comes first.
        """

    def is_transferring(self) -> bool:
        """Return True while operations wait for a slow transfer that is making progress."""
        ...

    def usage(self) -> Future[Usage]:
        """Return how full the store is. Raises StoreUnavailable."""
        ...

    def keys(self, prefix: str, after: str, limit: int) -> Future[KeyPage]:
        """Return up to `limit` keys that start with `prefix`, continuing from the cursor `after`.

        As with Redis SCAN, a short or empty page is not necessarily the last. With Redis, a page
        may also exceed `limit` slightly or repeat a key. A key that exists throughout the listing
        is always returned. A key that is created or deleted meanwhile may or may not be returned.

        Raises:
            StoreUnavailable: the store is down, or the Redis user may not run SCAN.
            Invalid: `after` is not the cursor of an earlier page.
        """
        ...

    def cork(self) -> None:
        """Promise to call `flush` in this callback, so that the store need not schedule one."""

    def call_after_batch(self, callback: Callable[[], None]) -> bool:
        """Call `callback` as soon as the store has completed the current batch's operations.

        Return False, and do nothing, if the store is not completing a batch or has no such hook.
        """
        ...

    def flush(self) -> None:
        """Start the queued operations now if possible, without waiting for more to batch."""

    def mark_holders(self) -> Sequence[MarkHolder]:
        """Return the file, the primary server, or both servers of a pair."""
        ...

    def warnings(self) -> list[str]:
        """Describe each way in which the store could lose acknowledged writes, if any."""
        ...
