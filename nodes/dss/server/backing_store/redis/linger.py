"""Group commit for Redis: decides when a small batch of writes waits for further writes.

Each batch costs an fsync in Redis, and wakes Redis, the node and its clients. Concurrent writers
tend to split into small batches that alternate: one is in flight while the writers of the other get
their responses and write again. After a large batch of writes, the next batch therefore *lingers*
until some of those writers have returned.

Few writers never linger, and any operation other than a write or a delete starts the batch at once.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from dss.server.backing_store.batching import DELETE, WRITE, Operation

LINGER_S: Final = 0.002
"""The longest wait after a batch. With timers in whole milliseconds, 1 ms could end at once."""
TARGET_MIN: Final = 8
"""A smaller batch saves too little to be worth a wait."""
TARGET_MAX: Final = 16
"""Waiting for more writes would leave Redis idle for longer than the larger batch saves."""
TIMEOUT_COST: Final = 32
"""Lingering needs credit, and writes that wait in vain cost this much. A large batch earns one
credit if operations arrived while it was in flight. A client that sends one request at a time thus
earns none, and writers that do not return in time delay only one in this many batches.
"""
CREDIT_MAX: Final = 4 * TIMEOUT_COST
"""Lets lingering continue through a few timeouts, such as those of a client's GC pauses."""
_CHANGES: Final = (WRITE, DELETE)


class Linger:
    """The wait between two batches.

    Args:
        on_timeout: sends the queued operations, and is called if the wait ends after LINGER_S.

    Attributes:
        is_active: True while the next batch waits.
    """

    def __init__(self, on_timeout: Callable[[], None]) -> None:
        self.is_active = False
        self._on_timeout = on_timeout
        self._timer: asyncio.TimerHandle | None = None
        self._target = 0
        self._credit = 0

    def start(
        self, loop: asyncio.AbstractEventLoop, written: int, waiting: Sequence[Operation]
    ) -> bool:
        """Start a wait and return True, if one is useful after a batch with `written` changes."""
        # Some writers do not return, because their next key has another home.
        target = (written + len(waiting)) * 3 // 4
        if target < TARGET_MIN:
            return False
        if waiting and self._credit < CREDIT_MAX:
            self._credit += 1
        self._target = min(target, TARGET_MAX)
        if self._credit <= 0 or len(waiting) >= self._target:
            return False
        if any(operation.kind not in _CHANGES for operation in waiting):
            return False
        self.is_active = True
        self._timer = loop.call_later(LINGER_S, self._time_out, waiting)
        return True

    def is_complete(self, waiting: Sequence[Operation]) -> bool:
        """Return True if the operation that was just queued ends the wait."""
        return len(waiting) >= self._target or waiting[-1].kind not in _CHANGES

    def cancel(self) -> None:
        self.is_active = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _time_out(self, waiting: Sequence[Operation]) -> None:
        self.cancel()
        if waiting:
            self._credit -= TIMEOUT_COST
        self._on_timeout()
