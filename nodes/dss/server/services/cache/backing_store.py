"""Runs the backing store operations that the cache's coherence state machine requests.

The backing store is Redis or SQLite. Each result is returned to the state machine as an event.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from dss.base import limits
from dss.base.errors import DssError, Unavailable
from dss.base.slots import SLOTS
from dss.base.tasks import TaskSet, essential
from dss.server.backing_store.batching import unix_ms
from dss.server.backing_store.ports import (
    BackingStore,
    Owner,
    OwnershipLost,
    Stored,
    StoreUnavailable,
    StoreUnknown,
)
from dss.server.common import internal_limits
from dss.server.core.mesi.effects import (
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
    StoreFailed,
    StoreRead,
    StoreWritten,
    TakeOverSlots,
    WriteStore,
)
from dss.server.core.mesi.messages import Record
from dss.server.core.mesi.owners import SlotOwner
from dss.server.core.ring.ring import Ring

log = logging.getLogger("dss.cache")

RETRY_DELAY_S: Final = 0.5
SLOT_REFRESH_INTERVAL_S: Final = 1.0
SLOTS_PER_REFRESH: Final = 64
"""The number of hash slots whose ownership records in the backing store are refreshed at once. It
is small because client requests queue behind the refresh. With two cache nodes, a pass over all of
a node's slots takes about 8 s.
"""
CLOCK_SEQUENCE_MIN: Final = 10**12
"""Only a release below feature level 3 starts a slot's sequence at 0, and not from the clock."""
WITHOUT_LEASE: Final = "/unleased"
"""Ends the stored name of an owner that a later release ran below feature level 3."""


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
        is_connected: Callable[[str], object] = lambda node: True,
        lease_ms: int = internal_limits.CACHE_LEASE_MS_DEFAULT,
    ) -> None:
        self.problem = ""
        """The error of the last attempt to acquire this node's hash slots, or "" after a
        success.
        """
        self._last_takeover_error = ""
        """The last logged failure to take over another node's keys, to avoid logging it again."""
        self._memory = memory
        self._slots: dict[str, list[int]] = {}
        for slot in range(SLOTS):
            self._slots.setdefault(ring.owner(slot), []).append(slot)
        self._node_id = node_id
        self._owner = str(SlotOwner(node_id, boot_id))
        self._epoch = epoch
        self._emit = emit
        self._clock_ms = clock_ms
        self._is_connected, self._lease_ms = is_connected, lease_ms
        self._tasks = TaskSet()
        self._unrefreshed: Iterator[int] = iter(())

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
        kind, memory = type(effect), self._memory
        if kind is WriteStore:
            expires = effect.expires_ms
            if expires:
                expires += memory.unix_ms() - now_ms
            stored = Stored(effect.value, effect.version, effect.content_type, expires)
            memory.start_write(effect.slot, effect.key, stored, partial(self._on_written, effect))
        elif kind is ReadStore:
            memory.read(effect.slot, effect.key).add_done_callback(partial(self._on_read, effect))
        elif kind is DeleteStore:
            deleted = memory.delete(effect.slot, effect.key, effect.version)
            deleted.add_done_callback(partial(self._on_deleted, effect))
        elif kind is FenceStore:
            fenced = memory.fence(effect.slot, effect.key, effect.version)
            fenced.add_done_callback(partial(self._on_read, effect))
        elif kind is Heartbeat:
            heartbeat = memory.fence(effect.slot, "", effect.version)
            heartbeat.add_done_callback(partial(self._on_heartbeat, effect))
        elif kind is ProbeSlot:
            self._tasks.spawn(self._probe_owner(effect), "cache-probe")
        elif kind is TakeOverSlots:
            self._tasks.spawn(self._take_over_slots(effect), "cache-take-over")
        else:
            assert kind is AcquireSlots, effect
            self._tasks.spawn(self._acquire_slots(), "cache-acquire-slots")

    @essential
    async def _acquire_slots(self) -> None:
        """Acquire ownership of this node's hash slots in the backing store, retrying until done."""
        slots, must_wait = self._slots_of(self._node_id), False
        while True:
            try:
                must_wait |= await self._has_absent_owner(slots)
                sequences = await self._memory.acquire_slots(self._owner, self._epoch, slots)
            except DssError as error:
                if self.problem != error.message:
                    log.warning("not serving as home yet: %s", error.message)
                self.problem = error.message
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            self.problem = ""
            if must_wait:
                await asyncio.sleep((internal_limits.CACHE_DISPLACED_MS + self._lease_ms) / 1_000)
            self._emit(SlotsAcquired(sequences, unix_ms()))
            for warning in self._memory.warnings():
                log.warning("%s", warning)
            return

    async def _has_absent_owner(self, slots: list[int]) -> bool:
        """Return True if an unreachable peer may cache these slots, under an earlier peer list.

        Such a peer notices the loss of the slots in the store, or loses its ownership lease.

        Raises:
            Unavailable: the earlier owners may all lack the store and confirm each other's leases.
        """
        absent = {n for n in self._slots if n != self._node_id and not self._is_connected(n)}
        records = await asyncio.gather(*map(self._memory.slot_owner, slots if absent else ()))
        owners = map(SlotOwner.parse, {record.name for record in records if record.name})
        homes = {owner.node for owner in owners if not owner.attempt}
        if len(homes) > 1 and homes <= absent:
            raise Unavailable(
                f"{', '.join(sorted(homes))} may still serve this node's keys under an earlier "
                "CACHE_PEERS. Start or reconnect one of them, or remove the lost ones from the list"
            )
        return not homes.isdisjoint(absent)

    async def renew_slots(self) -> None:
        """Restore any lost records that name this node as the owner of its hash slots.

        The records are in the backing store. Call this before a graceful shutdown, because only
        this process can tell which values a rollback has made stale.
        """
        fences = [self._memory.fence(slot, "", 0) for slot in self._slots_of(self._node_id)]
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.CACHE_HAND_OVER_MS / 1000):
                await asyncio.gather(*fences, return_exceptions=True)

    async def refresh_next_slots(self, replaced_homes: Iterable[str]) -> None:
        """Read the next few records of the slots that this node serves, and restore its own.

        This repairs a rollback while this process can still detect it, and reveals a node with
        another peer list. It also keeps Redis from evicting the records.
        """
        if not (slots := list(islice(self._unrefreshed, SLOTS_PER_REFRESH))):
            homes = (self._node_id, *replaced_homes)
            self._unrefreshed = chain.from_iterable(map(self._slots_of, homes))
            slots = list(islice(self._unrefreshed, SLOTS_PER_REFRESH))
        try:
            slots = slots and list(await self._memory.suspect_slots(slots))
        except StoreUnavailable:
            return
        if not slots:
            return
        reads = [self._memory.read(slot, "") for slot in slots]
        results = zip(slots, await asyncio.gather(*reads, return_exceptions=True), strict=True)
        lost = {slot for slot, result in results if isinstance(result, OwnershipLost)}
        if lost and not lost.isdisjoint(self._slots_of(self._node_id)):
            self._emit(HeartbeatResult(self._clock_ms(), lost=True))

    def _slots_of(self, home: str) -> list[int]:
        return self._slots.get(home, [])

    @essential
    async def _take_over_slots(self, effect: TakeOverSlots) -> None:
        """Take over the hash slots of a cache node that is shutting down or has failed."""
        home, owner, slots = effect.home, effect.owner, self._slots_of(effect.home)
        try:
            taken = await self._memory.acquire_slots(owner, self._epoch, slots, effect.predecessor)
        except DssError as error:
            reason = f"cannot take over for {home}: {error}"
            if reason != self._last_takeover_error:
                log.info("%s", reason)
            self._last_takeover_error = reason
            await asyncio.sleep(RETRY_DELAY_S)
            self._emit(SlotsTakenOver(home, owner, {}, has_failed=True))
            return
        self._last_takeover_error = ""
        if taken:
            log.info("took over for %s: this node now owns its %d slots", home, len(taken))
        self._emit(SlotsTakenOver(home, owner, taken, unix_ms()))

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
            found = SlotOwner.parse(owner.name)
            is_own_takeover = found.attempt and found.node == self._node_id
            return "" if owner.name == self._owner or is_own_takeover else found.node

    def _on_heartbeat(self, effect: Heartbeat, future: asyncio.Future[Stored | None]) -> None:
        if future.cancelled():
            return
        lost = isinstance(future.exception(), OwnershipLost)
        if lost or future.exception() is None:
            self._emit(HeartbeatResult(effect.sent_ms, lost))

    async def _probe_owner(self, effect: ProbeSlot) -> None:
        """Emit the owner of a home's first slot, and the heartbeat in that owner's first slot.

        The records say which slot that is, because the owner may still have another peer list.
        """
        last = max(slots[0] for slots in self._slots.values())
        reads = map(self._memory.slot_owner, range(last + 1))
        results = await asyncio.gather(*reads, return_exceptions=True)
        if len(records := [each for each in results if isinstance(each, Owner)]) <= last:
            return
        record = records[self._slots_of(effect.home)[0]]
        owner = SlotOwner.parse(record.name)
        lacks_lease = record.sequence < CLOCK_SEQUENCE_MIN or record.name.endswith(WITHOUT_LEASE)
        if owner.node == effect.home and lacks_lease:
            return  # Without an ownership lease, no wait makes a takeover safe.
        process = str(SlotOwner(owner.node, owner.boot))
        heartbeat = next((each.sequence for each in records if each.name == process), 0)
        self._emit(ProbeResult(effect.home, record.name, heartbeat, effect.sent_ms, unix_ms()))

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

    def _on_written(self, effect: WriteStore | DeleteStore, outcome: bool | BaseException) -> None:
        if isinstance(outcome, BaseException):
            self._on_failure(effect.key, effect.txn, outcome)
        else:
            self._emit(StoreWritten(effect.key, effect.txn, outcome))

    def _on_deleted(self, effect: DeleteStore, future: asyncio.Future[bool]) -> None:
        if not future.cancelled():
            self._on_written(effect, future.exception() or future.result())

    def _on_failure(self, key: str, txn: int, error: BaseException) -> None:
        reason = error.message if isinstance(error, DssError) else str(error)
        lost = isinstance(error, OwnershipLost)
        unknown = isinstance(error, StoreUnknown) or not isinstance(error, DssError)
        code = error.code if isinstance(error, StoreUnavailable) else StoreUnavailable.code
        self._emit(StoreFailed(key, txn, unknown, reason, lost, code))
