"""The stored results of requests that have an `Idempotency-Key`.

A key is kept for IDEMPOTENCY_KEEP_MS, measured on the leader's clock as recorded in the Raft log.
It is never evicted early.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from typing import Any

import msgspec

from dss.base.limits import IDEMPOTENCY_KEEP_MS, IDEMPOTENCY_KEYS_BYTES_MAX, IDEMPOTENCY_KEYS_MAX
from dss.server.common.internal_limits import RESULT_BYTES

KeyRow = tuple[str, bytes, int, int, Any]
"""An idempotency key in a snapshot: (key, request hash, expiry time, result status, result body).

While the request is waiting for a lock, the status is 0 and the body is the waiter's ticket (its
serial number).
"""


class KeyEntry(msgspec.Struct, eq=False):
    """The request digest, expiry time and result stored for one idempotency key."""

    digest: bytes
    until_ms: int
    result: tuple[int, Any]
    size: int
    """The estimated size of the entry in bytes, including space reserved for a pending result."""


class IdempotencyKeys:
    """The idempotency keys in insertion order, which is also their expiry order.

    Attributes:
        bytes: the estimated size of all keys and their results.
    """

    def __init__(self) -> None:
        self._entries: OrderedDict[str, KeyEntry] = OrderedDict()
        self.bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, key: str) -> bool:
        return key in self._entries

    def find(self, key: str, now_ms: int) -> KeyEntry | None:
        """Remove all expired keys, then return the entry for `key`, or None."""
        entries = self._entries
        while entries:
            first = next(iter(entries))
            if entries[first].until_ms > now_ms:
                break
            self.bytes -= entries.pop(first).size
        return entries.get(key)

    @property
    def until_ms(self) -> int:
        """When the newest key expires, or 0 if there is none."""
        return next(reversed(self._entries.values())).until_ms if self._entries else 0

    @property
    def full(self) -> bool:
        return (
            len(self._entries) >= IDEMPOTENCY_KEYS_MAX or self.bytes >= IDEMPOTENCY_KEYS_BYTES_MAX
        )

    def add(self, key: str, digest: bytes, now_ms: int, result: tuple[int, Any]) -> None:
        """Add an idempotency key with a provisional result.

        Until `set_result` stores the final result, the result counts as RESULT_BYTES toward the
        memory limit.
        """
        size = _size(key, digest, RESULT_BYTES)
        self._entries[key] = KeyEntry(digest, now_ms + IDEMPOTENCY_KEEP_MS, result, size)
        self.bytes += size

    def remove(self, key: str) -> None:
        """Remove a key whose request had no effect, so that a retry is executed again."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.bytes -= entry.size

    def set_result(self, key: str, result: tuple[int, Any], result_bytes: int) -> None:
        """Store the result for `key`, unless the key expired while its request was waiting."""
        entry = self._entries.get(key)
        if entry is not None:
            entry.result = result
            self.bytes -= entry.size
            entry.size = _size(key, entry.digest, result_bytes)
            self.bytes += entry.size

    def items(self) -> Collection[tuple[str, KeyEntry]]:
        """Return all (key, entry) pairs, for encoding in a snapshot."""
        return self._entries.items()

    def restore(self, rows: Iterable[KeyRow], size_of: Callable[[tuple[int, Any]], int]) -> None:
        """Replace all idempotency keys with those from a snapshot.

        Args:
            size_of: returns the size in bytes of a (status, body) result. For a request that is
                still waiting for a lock, the status is 0 and the body identifies the waiter.
        """
        self._entries = OrderedDict()
        for key, digest, until_ms, status, body in rows:
            result = (status, body)
            size = _size(key, digest, size_of(result))
            self._entries[key] = KeyEntry(digest, until_ms, result, size)
        self.bytes = sum(entry.size for entry in self._entries.values())


def _size(key: str, digest: bytes, result_bytes: int) -> int:
    return len(key.encode()) + len(digest) + result_bytes
