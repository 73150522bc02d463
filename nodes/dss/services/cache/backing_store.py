"""Runs the backing store operations that the cache's coherence state machine requests.

The backing store is Redis or SQLite. Each result is returned to the state machine as an event.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import cycle, islice
from typing import Any, Final

from dss.backing_store.batching import unix_ms
from dss.backing_store.ports import (
    BackingStore,
    Owner,
    OwnershipLost,
    Stored,
    StoreUnavailable,
    StoreUnknown,
)
from dss.base import limits
from dss.base.errors import DssError
from dss.base.slots import SLOTS
from dss.base.tasks import TaskSet
from dss.core.mesi.effects import (
    AcquireSlots,
    DeleteStore,
    Event,
    FenceStore,
    Heartbeat,
    HeartbeatResult,
    ProbeResult,
    ProbeSlot,
    ReadStore,
    SlotsAcquired,
    SlotsTakenOver,
    SlotTakeoverFailed,
    StoreFailed,
    StoreRead,
    StoreWritten,
    TakeOverSlots,
    WriteStore,
)
from dss.core.mesi.messages import Record
from dss.core.ring.ring import Ring

log = logging.getLogger("dss.cache")

RETRY_DELAY_S: Final = 0.5
SLOT_REFRESH_INTERVAL_S: Final = 1.0
SLOTS_PER_REFRESH: Final = 64
"""The number of hash slots whose ownership records in the backing store are refreshed at once. It
is small because client requests queue behind the refresh. With two cache nodes, a pass over all of
a node's slots takes about 8 s.
"""


class BackingStoreDriver:
    """Runs backing store operations for one cache node's coherence state machine (the core).

    Args:
        memory: the backing store. The caller starts and stops it.
        node_id: this node's id.
        boot_id: this process's id.
        emit: called with each result, as an event for the core.
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    def __init__(
        self,
        memory: BackingStore,
        ring: Ring,
        node_id: str,
        boot_id: str,
        epoch: int,
        emit: Callable[[Event], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self.problem = ""
        """The error of the last attempt to acquire this node's hash slots, or "" after a
        success.
        """
        self._last_takeover_error = ""
        """The last logged failure to take over another node's keys, to avoid logging it again."""
        self._memory = memory
        self._ring = ring
        self._node_id = node_id
        self._owner = _owner_name(node_id, boot_id)
        self._epoch = epoch
        self._emit = emit
        self._clock_ms = clock_ms
        self._tasks = TaskSet()
        self._refresh_order = cycle(self._slots_of(node_id))

    async def stop(self) -> None:
        """Cancel the startup task that registers this node as its keys' owner in the store."""
        await self._tasks.stop()

    def retire(self) -> None:
        """Stop reporting the results of backing store operations, and stop acquiring hash slots.

        Call this when the coherence state machine that requested the operations is replaced.
        """
        self._emit = lambda event: None
        self._tasks.cancel()

    def execute(self, effect: Any, now_ms: int) -> None:
        """Start the backing store operation `effect`, which the coherence state machine requested.

        The state machine receives the result later, as an event.
        """
        kind = type(effect)
        if kind is AcquireSlots:
            self._tasks.spawn(self._acquire_slots(), "cache-acquire-slots")
            return
        if kind is TakeOverSlots:
            self._take_over_slots(effect)
            return
        if kind is Heartbeat:
            heartbeat = self._memory.fence(effect.slot, "", effect.version)
            heartbeat.add_done_callback(partial(self._on_heartbeat, effect))
            return
        if kind is ProbeSlot:
            self._probe_owner(effect)
            return
        memory, key, slot = self._memory, effect.key, effect.slot
        if kind is ReadStore:
            memory.read(slot, key).add_done_callback(partial(self._on_read, effect))
            return
        if kind is FenceStore:
            fenced = memory.fence(slot, key, effect.version)
            fenced.add_done_callback(partial(self._on_read, effect))
            return
        if kind is DeleteStore:
            future = memory.delete(slot, key, effect.version)
        else:
            assert kind is WriteStore, effect
            expires = effect.expires_ms
            if expires:
                expires += memory.unix_ms() - now_ms
            stored = Stored(effect.value, effect.version, effect.content_type, expires)
            future = memory.write(slot, key, stored)
        future.add_done_callback(partial(self._on_written, effect))

    async def _acquire_slots(self) -> None:
        """Acquire ownership of this node's hash slots in the backing store, retrying until done."""
        slots = self._slots_of(self._node_id)
        while True:
            try:
                sequences = await self._memory.acquire_slots(self._owner, self._epoch, slots)
            except DssError as error:
                if self.problem != error.message:
                    log.warning("not serving as home yet: %s", error.message)
                self.problem = error.message
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            self.problem = ""
            self._emit(SlotsAcquired(sequences, unix_ms()))
            for warning in self._memory.warnings():
                log.warning("%s", warning)
            return

    async def renew_slots(self) -> None:
        """Restore any lost records that name this node as the owner of its hash slots.

        The records are in the backing store. Call this before a graceful shutdown, because another
        node can take over only the slots that have such a record.
        """
        fences = [self._memory.fence(slot, "", 0) for slot in self._slots_of(self._node_id)]
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.CACHE_HAND_OVER_MS / 1000):
                await asyncio.gather(*fences, return_exceptions=True)

    async def refresh_next_slots(self) -> None:
        """Check a few of the records that name this node as a hash slot's owner; restore lost ones.

        The records are in the backing store. If this node crashes, another node can take over only
        the slots that have one. Reading a record also marks it as recently used, so that Redis does
        not evict it.

        Each call continues where the previous one stopped. A failed check is retried in the next
        pass over the slots.
        """
        reads = [
            self._memory.read(slot, "") for slot in islice(self._refresh_order, SLOTS_PER_REFRESH)
        ]
        await asyncio.gather(*reads, return_exceptions=True)

    def _slots_of(self, home: str) -> list[int]:
        return [slot for slot in range(SLOTS) if self._ring.owner(slot) == home]

    def _take_over_slots(self, effect: TakeOverSlots) -> None:
        """Take over the hash slots of a cache node that is shutting down or has failed."""
        home, boot = effect.home, effect.home_boot

        def done(future: asyncio.Future[dict[int, int]]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            if error is not None:
                reason = f"cannot take over for {home}: {error}"
                if reason != self._last_takeover_error:
                    log.info("%s", reason)
                self._last_takeover_error = reason
                if not isinstance(error, OwnershipLost):
                    failed = SlotTakeoverFailed(home, boot)
                    call_later = asyncio.get_running_loop().call_later
                    # The lambda reads `_emit` late, so that `retire` also discards this event.
                    call_later(RETRY_DELAY_S, lambda: self._emit(failed))
            else:
                self._last_takeover_error = ""
                acquired = future.result()
                log.info(
                    "took over for %s: this node now serves %d of its slots", home, len(acquired)
                )
                self._emit(SlotsTakenOver(home, boot, acquired, unix_ms()))

        slots, previous_owner = self._slots_of(home), _owner_name(home, boot)
        takeover = self._memory.acquire_slots(self._owner, self._epoch, slots, previous_owner)
        takeover.add_done_callback(done)

    async def owner(self) -> str:
        """Ask the backing store whether another process has taken over this node's keys.

        Return that process's node id, or "" if there is no such process. Only the first of this
        node's hash slots is checked.
        """
        while True:
            try:
                owner = await self._memory.slot_owner(self._slots_of(self._node_id)[0])
            except DssError:
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            return "" if owner.name == self._owner else owner.name.partition("/")[0]

    def _on_heartbeat(self, effect: Heartbeat, future: asyncio.Future[Stored | None]) -> None:
        if future.cancelled():
            return
        lost = isinstance(future.exception(), OwnershipLost)
        if lost or future.exception() is None:
            self._emit(HeartbeatResult(effect.sent_ms, lost))

    def _probe_owner(self, effect: ProbeSlot) -> None:
        """Read another node's heartbeat from the backing store, and emit it as a ProbeResult.

        The heartbeat is the sequence number in the ownership record of that node's first hash slot.
        The ProbeResult also reports whether this process has taken over that slot.
        """
        home, boot = effect.home, effect.home_boot
        slots = self._slots_of(home)
        if not slots:
            self._emit(ProbeResult(home, boot, 0, 0))
            return

        def done(future: asyncio.Future[Owner]) -> None:
            if future.cancelled() or future.exception() is not None:
                return
            owner = future.result()
            sequence = owner.sequence if owner.name == _owner_name(home, boot) else 0
            own_sequence = owner.sequence if owner.name == self._owner else 0
            self._emit(
                ProbeResult(home, boot, slots[0], sequence, effect.sent_ms, own_sequence, unix_ms())
            )

        self._memory.slot_owner(slots[0]).add_done_callback(done)

    def _on_read(
        self, effect: ReadStore | FenceStore, future: asyncio.Future[Stored | None]
    ) -> None:
        if future.cancelled():
            return
        error = future.exception()
        if error is not None:
            self._on_failure(effect.key, effect.txn, error)
            return
        stored = future.result()
        record = None
        if stored is not None:
            expires = stored.expires_unix_ms
            if expires:
                # Use at least 1, because 0 would mean "never expires".
                expires = max(1, expires - self._memory.unix_ms() + self._clock_ms())
            record = Record(stored.value, stored.version, stored.content_type, expires)
        self._emit(StoreRead(effect.key, effect.txn, record))

    def _on_written(self, effect: WriteStore | DeleteStore, future: asyncio.Future[bool]) -> None:
        if future.cancelled():
            return
        error = future.exception()
        if error is not None:
            self._on_failure(effect.key, effect.txn, error)
        else:
            self._emit(StoreWritten(effect.key, effect.txn, future.result()))

    def _on_failure(self, key: str, txn: int, error: BaseException) -> None:
        reason = error.message if isinstance(error, DssError) else str(error)
        lost = isinstance(error, OwnershipLost)
        unknown = isinstance(error, StoreUnknown) or not isinstance(error, DssError)
        code = error.code if isinstance(error, StoreUnavailable) else StoreUnavailable.code
        self._emit(StoreFailed(key, txn, unknown, reason, lost, code))


def _owner_name(node_id: str, boot_id: str) -> str:
    """Return the name under which the backing store records a process as a hash slot's owner."""
    return f"{node_id}/{boot_id}"
