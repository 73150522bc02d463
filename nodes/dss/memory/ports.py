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

from __future__ import annotations

from asyncio import Future
from collections.abc import Sequence
from typing import Protocol

import msgspec

from dss.base.errors import Unavailable


class MemoryUnavailable(Unavailable):
    """The operation was not applied and never will be, so it is safe to retry."""

    code = "memory_unavailable"


class MemoryFull(MemoryUnavailable):
    """The backing store is full and may not evict. Reads and deletes still work."""

    code = "memory_full"


class MemoryUnknown(Unavailable):
    """The write may have been applied, or may still be applied later.

    Call `Memory.fence` to rule out a late write and to read the key's actual value.
    """

    code = "memory_unknown"


class OwnershipLost(Unavailable):
    """Another process owns the key's hash slot, so this process must stop serving its keys."""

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
    """The process that owns a hash slot ("" if none), and the slot's highest write version."""

    name: str
    sequence: int


class KeyPage(msgspec.Struct, frozen=True, gc=False):
    """One page of a key listing. `after` is the cursor for the next page, or "" on the last."""

    names: list[ListedKey]
    after: str


class Memory(Protocol):
    """The backing store of one cluster's cache."""

    kind: str
    """`redis` or `sqlite`, for status pages."""
    losses_detected: int
    """The number of data losses detected in the store. One loss is counted each time a hash slot's
    ownership record is found missing or rolled back, and is restored.
    """

    async def start(self) -> None:
        """Start processing operations, without waiting for the store to be reachable."""

    async def stop(self) -> None:
        """Finish or fail the pending operations within a bounded time, and disconnect."""

    def acquire_slots(
        self, owner: str, epoch: int, slots: Sequence[int], predecessor: str = ""
    ) -> Future[dict[int, int]]:
        """Make `owner` the owner of these hash slots, so that it may read and write their keys.

        Args:
            epoch: the version of the hash ring that assigns the slots to `owner`.
            predecessor: if set, take over only the slots that `predecessor` or `owner` still owns.
                The other slots are left unchanged and are omitted from the result.

        Returns:
            For each acquired slot, a number above every version ever used in it.

        Raises:
            OwnershipLost: another owner has a newer epoch.
        """
        ...

    def renounce(self) -> None:
        """Prepare to hand this process's hash slots over to another node.

        Normally, if the backing store loses the record of who owns a slot, this process writes that
        record again. From now on it does not, because that could take the slot from its new owner.
        """
        ...

    def unix_ms(self) -> int:
        """Return the current Unix time on the store's clock, which all expiry times refer to."""
        ...

    def read(self, slot: int, key: str) -> Future[Stored | None]:
        """Return the key's value, or None. Raises MemoryUnavailable or OwnershipLost."""
        ...

    def write(self, slot: int, key: str, stored: Stored) -> Future[bool]:
        """Store a value. Return True if the key already had one.

        `stored.version` must be above every version that this process has used in the key's hash
        slot. Raises MemoryUnavailable, MemoryUnknown or OwnershipLost.
        """
        ...

    def delete(self, slot: int, key: str, version: int) -> Future[bool]:
        """Delete a key. Return True if it had a value. Raises the same errors as `write`."""
        ...

    def fence(self, slot: int, key: str, version: int) -> Future[Stored | None]:
        """Make the store reject late writes, and read the key in the same atomic step.

        From then on, every write to the hash slot with a version up to `version` is rejected.
        Raises MemoryUnavailable or OwnershipLost.
        """
        ...

    def slot_owner(self, slot: int) -> Future[Owner]:
        """Return the owner of any hash slot, even another node's. Raises MemoryUnavailable."""
        ...

    def keys(self, prefix: str, after: str, limit: int) -> Future[KeyPage]:
        """Return the next page of keys that start with `prefix`, across all slots.

        The work per page is bounded, so a page may have fewer than `limit` keys, or none, without
        being the last. Redis may also return a few more, or repeat a key. A key that has a value
        throughout the listing is always returned. A key that is created or deleted meanwhile may or
        may not be returned.

        Raises:
            MemoryUnavailable: the store is down, or the Redis user may not run SCAN.
            Invalid: `after` is not the cursor of an earlier page.
        """
        ...

    def warnings(self) -> list[str]:
        """Describe each way in which the store could lose acknowledged writes, if any."""
        ...
