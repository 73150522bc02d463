"""Main memory's side of the coherence core: its effects out, their answers back as events.

What must not live here: the protocol (core/mesi), a database (dss.memory).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import cycle, islice
from typing import Any, Final

from dss.base import limits
from dss.base.errors import DssError
from dss.core.mesi.effects import (
    AcquireSlots,
    DeleteMemory,
    Event,
    FenceMemory,
    Heartbeat,
    HeartbeatResult,
    MemoryFailed,
    MemoryRead,
    MemoryWritten,
    ProbeResult,
    ProbeSlot,
    ReadMemory,
    SlotsAcquired,
    SlotsTakenOver,
    SlotTakeoverFailed,
    TakeOverSlots,
    WriteMemory,
)
from dss.core.mesi.messages import Record
from dss.core.ring.ring import SLOTS, Ring
from dss.memory.ports import (
    Memory,
    MemoryUnavailable,
    MemoryUnknown,
    Owner,
    OwnershipLost,
    Stored,
)

log = logging.getLogger("dss.cache")

CLAIM_PAUSE_S: Final = 0.5
TEND_EVERY_S: Final = 1.0
TENDED_SLOTS: Final = 64
"""At a time: requests wait behind them. One of two homes has been round in about 8 s."""


class MemoryWork:
    """Of one cache node.

    Args:
        memory: started and stopped by somebody else.
        node_id: this node's; `boot_id`: this process's.
        put: takes each answer.
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    def __init__(
        self,
        memory: Memory,
        ring: Ring,
        node_id: str,
        boot_id: str,
        epoch: int,
        put: Callable[[Event], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self.problem = ""
        """Why this node's slots could not be claimed the last time."""
        self._not_standing_in = ""
        """Said last, and not again."""
        self._memory = memory
        self._ring = ring
        self._node_id = node_id
        self._owner = _owner(node_id, boot_id)
        self._epoch = epoch
        self._put = put
        self._clock_ms = clock_ms
        self._claiming: asyncio.Task[None] | None = None
        self._to_tend = cycle(self._slots_of(node_id))

    async def stop(self) -> None:
        """Claim no more."""
        if self._claiming is not None:
            self._claiming.cancel()
            await asyncio.gather(self._claiming, return_exceptions=True)

    def retire(self) -> None:
        """Say nothing more: the answers are for a core that is no more."""
        self._put = lambda event: None
        if self._claiming is not None:
            self._claiming.cancel()

    def carry_out(self, effect: Any, now_ms: int) -> None:
        """Begin one effect of the core for main memory."""
        kind = type(effect)
        if kind is AcquireSlots:
            self._claiming = asyncio.create_task(self._claim(), name="cache-claim")
            return
        if kind is TakeOverSlots:
            self._claim_after(effect)
            return
        if kind is Heartbeat:
            beat = self._memory.fence(effect.slot, "", effect.version)
            beat.add_done_callback(partial(self._beaten, effect))
            return
        if kind is ProbeSlot:
            self._look(effect)
            return
        memory, key, slot = self._memory, effect.key, effect.slot
        if kind is ReadMemory:
            memory.read(slot, key).add_done_callback(partial(self._have_read, effect))
            return
        if kind is FenceMemory:
            fenced = memory.fence(slot, key, effect.version)
            fenced.add_done_callback(partial(self._have_read, effect))
            return
        if kind is DeleteMemory:
            future = memory.delete(slot, key, effect.version)
        else:
            assert kind is WriteMemory, effect
            expires = effect.expires_ms
            if expires:
                expires += memory.unix_ms() - now_ms
            stored = Stored(effect.value, effect.version, effect.content_type, expires)
            future = memory.write(slot, key, stored)
        future.add_done_callback(partial(self._have_written, effect))

    async def _claim(self) -> None:
        """Become the owner of this home's slots in main memory, however long it takes."""
        mine = self._slots_of(self._node_id)
        while True:
            try:
                sequences = await self._memory.acquire_slots(self._owner, self._epoch, mine)
            except DssError as error:
                if self.problem != error.message:
                    log.warning("not serving as home yet: %s", error.message)
                self.problem = error.message
                await asyncio.sleep(CLAIM_PAUSE_S)
                continue
            self.problem = ""
            self._put(SlotsAcquired(sequences))
            for warning in self._memory.warnings():
                log.warning("%s", warning)
            return

    async def renew_slots(self) -> None:
        """Have main memory know this home's slots again if it has forgotten any: a stand-in can
        claim no others."""
        fences = [self._memory.fence(slot, "", 0) for slot in self._slots_of(self._node_id)]
        with suppress(TimeoutError):
            async with asyncio.timeout(limits.CACHE_HAND_OVER_MS / 1000):
                await asyncio.gather(*fences, return_exceptions=True)

    async def tend_slots(self) -> None:
        """The same for the next few, since a home may end without a word. A read writes only where
        the slot is forgotten, and makes an evicting Redis count it as used. What fails has its turn
        again."""
        reads = [self._memory.read(slot, "") for slot in islice(self._to_tend, TENDED_SLOTS)]
        await asyncio.gather(*reads, return_exceptions=True)

    def _slots_of(self, home: str) -> list[int]:
        return [slot for slot in range(SLOTS) if self._ring.owner(slot) == home]

    def _claim_after(self, effect: TakeOverSlots) -> None:
        """Stand in for a home that leaves."""
        home, boot = effect.home, effect.home_boot

        def done(future: asyncio.Future[dict[int, int]]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            if error is not None:
                why = f"not standing in for {home}: {error}"
                if why != self._not_standing_in:
                    log.info("%s", why)
                self._not_standing_in = why
                if not isinstance(error, OwnershipLost):
                    failed = SlotTakeoverFailed(home, boot)
                    again = asyncio.get_running_loop().call_later
                    again(CLAIM_PAUSE_S, lambda: self._put(failed))  # unless retired by then
            else:
                self._not_standing_in = ""
                claimed = future.result()
                log.info("%s is away: this node serves %d of its slots", home, len(claimed))
                self._put(SlotsTakenOver(home, boot, claimed))

        slots, after = self._slots_of(home), _owner(home, boot)
        claim = self._memory.acquire_slots(self._owner, self._epoch, slots, after)
        claim.add_done_callback(done)

    async def owner(self) -> str:
        """The node that main memory names as the one that serves this home's keys; empty: none, or
        this very process."""
        while True:
            try:
                owner = await self._memory.slot_owner(self._slots_of(self._node_id)[0])
            except DssError:
                await asyncio.sleep(CLAIM_PAUSE_S)
                continue
            return "" if owner.name == self._owner else owner.name.partition("/")[0]

    def _beaten(self, effect: Heartbeat, future: asyncio.Future[Stored | None]) -> None:
        if future.cancelled():
            return
        lost = isinstance(future.exception(), OwnershipLost)
        if lost or future.exception() is None:
            self._put(HeartbeatResult(effect.sent_ms, lost))

    def _look(self, effect: ProbeSlot) -> None:
        """Whether another home still beats, or its first slot is this process's."""
        home, boot = effect.home, effect.home_boot
        slots = self._slots_of(home)
        if not slots:
            self._put(ProbeResult(home, boot, 0, 0))
            return

        def done(future: asyncio.Future[Owner]) -> None:
            if future.cancelled() or future.exception() is not None:
                return
            owner = future.result()
            sequence = owner.sequence if owner.name == _owner(home, boot) else 0
            mine = owner.sequence if owner.name == self._owner else 0
            self._put(ProbeResult(home, boot, slots[0], sequence, effect.sent_ms, mine))

        self._memory.slot_owner(slots[0]).add_done_callback(done)

    def _have_read(
        self, effect: ReadMemory | FenceMemory, future: asyncio.Future[Stored | None]
    ) -> None:
        if future.cancelled():
            return
        error = future.exception()
        if error is not None:
            self._memory_failed(effect.key, effect.txn, error)
            return
        stored = future.result()
        record = None
        if stored is not None:
            expires = stored.expires_unix_ms
            if expires:
                # At least 1: 0 would mean "never".
                expires = max(1, expires - self._memory.unix_ms() + self._clock_ms())
            record = Record(stored.value, stored.version, stored.content_type, expires)
        self._put(MemoryRead(effect.key, effect.txn, record))

    def _have_written(
        self, effect: WriteMemory | DeleteMemory, future: asyncio.Future[bool]
    ) -> None:
        if future.cancelled():
            return
        error = future.exception()
        if error is not None:
            self._memory_failed(effect.key, effect.txn, error)
        else:
            self._put(MemoryWritten(effect.key, effect.txn, future.result()))

    def _memory_failed(self, key: str, txn: int, error: BaseException) -> None:
        why = error.message if isinstance(error, DssError) else str(error)
        lost = isinstance(error, OwnershipLost)
        unknown = isinstance(error, MemoryUnknown) or not isinstance(error, DssError)
        code = error.code if isinstance(error, MemoryUnavailable) else MemoryUnavailable.code
        self._put(MemoryFailed(key, txn, unknown, why, lost, code))


def _owner(node_id: str, boot_id: str) -> str:
    """How main memory calls a process."""
    return f"{node_id}/{boot_id}"
