"""The operation queue that the Redis and SQLite backing stores share.

The queue batches operations and reports their outcomes. It sends this process's identity with each
operation (`ledger.Stamp`), so that the store can check that the process owns the key's hash slot.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.server.backing_store.ledger import Ledger, Stamp
from dss.server.backing_store.listing import KeyQuery
from dss.server.backing_store.ports import (
    KeyPage,
    OnWritten,
    Owner,
    OwnershipLost,
    Pair,
    Stored,
    StoreUnavailable,
    StoreUnknown,
    Usage,
)
from dss.server.backing_store.tenancy import Tenancy
from dss.server.common import internal_limits

log = logging.getLogger("dss.cache")

ACQUIRE: Final = "acquire"
READ: Final = "read"
WRITE: Final = "write"
DELETE: Final = "delete"
FENCE: Final = "fence"
KEYS: Final = "keys"
FLOORS: Final = "floors"
OWNER: Final = "owner"
USAGE: Final = "usage"
SWEEP: Final = "sweep"
AUDIT: Final = "audit"
TOKENS: Final = "tokens"
SAVE_TOKENS: Final = "save tokens"
UNSTAMPED: Final = frozenset(
    (ACQUIRE, KEYS, FLOORS, OWNER, USAGE, SWEEP, AUDIT, TOKENS, SAVE_TOKENS)
)
"""The kinds of operation that any process may run, whether or not it owns the hash slot. They carry
no data for an ownership check (no `ledger.Stamp`).
"""

WAITING_OPS_MAX: Final = 65_536
"""The limit on queued operations, which bounds RAM use when the backing store hangs. A healthy
store never reaches it, because each operation belongs to a cache request in progress, and those are
limited too.
"""
BACKLOG_S: Final = 0.2
BACKLOG_OPS_MIN: Final = 64
"""Under overload, the queue is full with BACKLOG_S of work, but not with fewer operations."""
STALLED_S: Final = internal_limits.MEMORY_TIMEOUT_MS / 1_000
"""A store whose batch takes longer counts as hung, and must not hold up cache hits."""
EXPIRED_RETENTION_MS: Final = 1_000
DRIFT_PARTS: Final = 1_000
"""Clock rates are assumed to differ by less than one part in this many."""
LOSS_LOG_QUIET_S: Final = 60.0
"""A loss of data in the backing store is logged only if no other loss was detected within this many
seconds before it.
"""

OK: Final = 0
STALE: Final = 1
"""The status of a write that arrived too late and had no effect: its hash slot had already seen a
write with the same version number or a higher one.
"""
NOT_OWNER: Final = 2
DATA_LOST: Final = 3
"""The status of an operation that found its hash slot's ownership record missing or rolled back,
and must be retried with the slot's journal. A read cannot write, so it is retried as a FENCE.
"""
DEFERRED: Final = 4
"""The status of a read whose value does not fit into its batch."""


def retention_ms(ttl_ms: int) -> int:
    """Return the TTL to set in the backing store for a value that expires in `ttl_ms`.

    The result is slightly longer, so that the store does not delete the value before the cache node
    considers it expired. It adds 0.1% for clock drift and one second for network delay. It is a
    duration rather than a time, so an offset between the two clocks does not matter.

    Deleting the value too early would still be safe. The store tracks the newest version per hash
    slot, so it would still reject a delayed write of an older value. The value itself would be
    fetched from a node that has it cached.
    """
    return max(ttl_ms, 0) * (DRIFT_PARTS + 1) // DRIFT_PARTS + EXPIRED_RETENTION_MS


def unix_ms() -> int:
    return time.time_ns() // 1_000_000


class Operation(msgspec.Struct, eq=False):
    """One queued or in-flight backing store operation, and the receiver of its outcome."""

    kind: str
    slot: int = 0
    key: str = ""
    version: int = 0
    stored: Stored | None = None
    on_done: Callable[[Any], None] | None = None
    """Is called with the result or the exception, and is then reset to None."""
    owner: tuple[str, int] = ("", 0)
    """For ACQUIRE, the name of the process that acquires the slots, and its hash ring epoch."""
    slots: tuple[int, ...] = ()
    predecessor: str | None = None
    query: KeyQuery | None = None
    """For KEYS, the listing to perform."""
    uses_reserve: bool = False
    """True for the retry of a write of control state that a full store has refused."""
    acknowledged: dict[int, int] | None = None
    """For a takeover, this process's newest write to each slot during an earlier failover."""
    stamp: Stamp | None = None
    """The sending process's name, and the version numbers of its writes to the key's hash slot.

    The store checks them to detect that the slot has a new owner or has lost data.

    This field is set when the operation is sent. It stays None for the UNSTAMPED kinds.
    """

    def succeed(self, result: Any) -> None:
        on_done, self.on_done = self.on_done, None
        if on_done is not None:
            on_done(result)

    def fail(self, error: Exception) -> None:
        on_done, self.on_done = self.on_done, None
        if on_done is not None:
            on_done(error)

    def abandon(self, reason: str, *, begun: bool) -> None:
        """Fail an operation that got no reply from the backing store.

        A write or delete that was already sent (`begun`) fails with StoreUnknown, because it may
        have been applied. Any other operation fails with StoreUnavailable.
        """
        if begun and self.kind in (WRITE, DELETE):
            self.fail(StoreUnknown(reason))
        else:
            self.fail(StoreUnavailable(reason))


def _resolve(future: asyncio.Future[Any], outcome: Any) -> None:
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


class OperationQueue:
    """A queue of backing store operations. The base class of the Redis and SQLite stores.

    Each hash slot's operations stay in order. A slot with a heartbeat or a probe goes first, so
    that a backlog does not look like a failure.

    Args:
        wake: is called on the event loop after an operation has been queued.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "__dict__", "_batch_starts", "_last_loss_at", "_ledger", "_retries", "_urgent_slots",
        "_waiting", "_wake", "losses_detected", "pair", "tenancy", "writes_refused",
    )  # fmt: skip

    def __init__(self, wake: Callable[[], None]) -> None:
        self.losses_detected = 0
        self.writes_refused = 0
        self.pair: Pair | None = None
        self.tenancy = Tenancy()
        self._retries = 0
        """The number of operations of the last batch that are back in the queue."""
        self._wake = wake
        self._waiting: deque[Operation] = deque()
        self._urgent_slots: set[int] = set()
        self._ledger = Ledger()
        self._last_loss_at = -LOSS_LOG_QUIET_S
        self._batch_starts: deque[tuple[float, int]] = deque(maxlen=4)
        """The start time and the size of the latest batches."""

    def __len__(self) -> int:
        return len(self._waiting)

    def take(self) -> list[Operation]:
        """Dequeue the next batch of operations, and attach a `Stamp` to each that needs one.

        The store uses the stamp to check that this process owns the key's hash slot. Only one batch
        may be in flight at a time.
        """
        batch: list[Operation] = []
        self._retries, ledger = 0, self._ledger
        if urgent := self._urgent_slots:
            if all(operation.kind != ACQUIRE for operation in self._waiting):
                self._waiting = deque(sorted(self._waiting, key=lambda op: op.slot not in urgent))
            urgent.clear()
        waiting, space = self._waiting, internal_limits.MEMORY_BATCH_BYTES_MAX
        for _ in range(min(len(waiting), internal_limits.MEMORY_BATCH_OPS_MAX)):
            stored = waiting[0].stored
            if stored is not None and (space := space - len(stored.value)) < 0 and batch:
                break
            operation = waiting.popleft()
            batch.append(operation)
            if operation.stamp is not None:
                operation.stamp = ledger.stamp_retry(operation.stamp)
            elif operation.kind not in UNSTAMPED:
                operation.stamp = ledger.stamp(operation.slot, operation.version)
                if operation.kind in (WRITE, DELETE):
                    ledger.record_write(operation.slot, operation.key, operation.version)
            elif operation.predecessor is not None:
                operation.acknowledged = ledger.acknowledged(operation.slots)
        self._batch_starts.append((time.monotonic(), len(batch)))
        return batch

    def requeue(self, operation: Operation) -> None:
        """Put an operation that was not applied back into the queue, ahead of all later ones."""
        self._waiting.insert(self._retries, operation)
        self._retries += 1

    def finish(self, operation: Operation, status: int, renewed: bool, result: Any) -> None:
        """Complete an operation with the backing store's reply.

        Args:
            renewed: True if the store had lost data for the key's hash slot, and this operation
                registered this process as the slot's owner again.
        """
        if renewed:
            self._record_loss()
        if status == OK:
            if operation.kind != READ:
                self._ledger.acknowledge(operation.slot, operation.version)
            operation.succeed(result)
        elif status == DATA_LOST:
            if operation.kind == READ:
                operation.kind = FENCE
            self.requeue(operation)
        elif status == DEFERRED:
            operation.stamp = None
            self.requeue(operation)
        elif status == STALE:
            reason = f"a newer write overtook this one ({operation.key!r})"
            operation.fail(StoreUnavailable(reason))
        else:
            operation.fail(OwnershipLost("another process has become the home of these keys"))

    def finish_acquire(self, operation: Operation, numbers: dict[int, int] | None) -> None:
        """Complete an operation that makes this process the owner of hash slots.

        `numbers` maps each acquired slot to the version number that new writes must exceed. It is
        None if the backing store refused.
        """
        if numbers is None:
            operation.fail(OwnershipLost("another node owns these slots under a newer epoch"))
            return
        if len(numbers) < len(operation.slots):  # Another process took the first slot meanwhile.
            numbers = {}
        is_failover = operation.predecessor is not None
        self._ledger.on_acquired(*operation.owner, numbers, is_failover=is_failover)
        operation.succeed(numbers)

    def abandon_all(self, reason: str) -> None:
        while self._waiting:
            self._waiting.popleft().abandon(reason, begun=False)

    def _record_loss(self) -> None:
        now = time.monotonic()
        if now - self._last_loss_at >= LOSS_LOG_QUIET_S:
            log.warning(
                "the backing store has lost data (flushed, evicted, or rolled back): the lost keys "
                "are cache misses now. Sessions, task results and revocations may be among them"
            )
        self._last_loss_at = now
        self.losses_detected += 1

    def _put(self, operation: Operation) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        operation.on_done = partial(_resolve, future)
        self._enqueue(operation)
        return future

    def _enqueue(self, operation: Operation) -> None:
        if len(self._waiting) >= WAITING_OPS_MAX:
            operation.fail(StoreUnavailable("the backing store is too slow: its queue is full"))
        else:
            self._waiting.append(operation)
            if not operation.key:
                self._urgent_slots.add(operation.slot)
            self._wake()

    # --- ports.BackingStore -----------------------------------------------------------------

    def acquire_slots(
        self, owner: str, epoch: int, slots: Sequence[int], predecessor: str | None = None
    ) -> asyncio.Future[dict[int, int]]:
        self.tenancy.check_at = 0.0
        return self._put(
            Operation(ACQUIRE, owner=(owner, epoch), slots=tuple(slots), predecessor=predecessor)
        )

    def renounce(self) -> None:
        self._ledger.renounce()

    def unix_ms(self) -> int:
        return unix_ms()

    def read(self, slot: int, key: str) -> asyncio.Future[Stored | None]:
        return self._put(Operation(READ, slot, key))

    def write(self, slot: int, key: str, stored: Stored) -> asyncio.Future[bool]:
        return self._put(Operation(WRITE, slot, key, stored.version, stored))

    def start_write(self, slot: int, key: str, stored: Stored, on_done: OnWritten) -> None:
        self._enqueue(Operation(WRITE, slot, key, stored.version, stored, on_done))

    def delete(self, slot: int, key: str, version: int) -> asyncio.Future[bool]:
        return self._put(Operation(DELETE, slot, key, version))

    def fence(self, slot: int, key: str, version: int) -> asyncio.Future[Stored | None]:
        return self._put(Operation(FENCE, slot, key, version))

    def slot_owner(self, slot: int) -> asyncio.Future[Owner]:
        return self._put(Operation(OWNER, slot))

    def tokens(self, installation: str) -> asyncio.Future[bytes]:
        return self._put(Operation(TOKENS, key=installation))

    def save_tokens(self, installation: str, record: bytes) -> asyncio.Future[None]:
        return self._put(Operation(SAVE_TOKENS, key=installation, stored=Stored(record, 0, "", 0)))

    async def suspect_slots(self, slots: Sequence[int]) -> Sequence[int]:
        return slots

    def is_backlogged(self, is_overloaded: bool) -> bool:
        waiting = len(self._waiting)
        if waiting < BACKLOG_OPS_MIN or not self._batch_starts:
            return False
        starts_s, sizes = zip(*self._batch_starts, strict=True)
        if time.monotonic() - starts_s[-1] > STALLED_S:
            return False
        is_long = waiting * (starts_s[-1] - starts_s[0]) > BACKLOG_S * sum(sizes[:-1])
        return waiting >= internal_limits.MEMORY_BATCH_OPS_MAX or (is_overloaded and is_long)

    def cork(self) -> None:
        """Do nothing, because only Redis responds fast enough for a loop iteration to matter."""

    def call_after_batch(self, callback: Callable[[], None]) -> bool:
        return False

    def is_transferring(self) -> bool:
        return False

    def usage(self) -> asyncio.Future[Usage]:
        return self._put(Operation(USAGE))

    def keys(self, prefix: str, after: str, limit: int) -> asyncio.Future[KeyPage]:
        return self._put(Operation(KEYS, query=KeyQuery(prefix, after, limit)))
