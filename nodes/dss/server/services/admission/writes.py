"""Limits the bytes that a node replicates at once.

A write in flight is in memory several times: as the request, the log entry, the WAL record and a
frame for each follower. Writes that do not fit wait in FIFO order. Each write has a key, such as
its queue. So that a stalled key cannot block the others, a key's only write need not wait.
"""

import asyncio
import sys
from collections import deque
from collections.abc import Callable

from dss.base.errors import Overloaded
from dss.server.services.admission.memory import LIGHT_BYTES, TransferMemory


class WriteWindow:
    """A semaphore of bytes. A write above the limit runs once no other is in flight.

    Attributes:
        bytes_max: returns the limit. The service that uses the window replaces it.
    """

    def __init__(self, memory: TransferMemory, refusal: Callable[[], Overloaded]) -> None:
        self.bytes_max: Callable[[], int] = lambda: sys.maxsize
        self._memory = memory
        self._refusal = refusal
        self._in_flight = 0
        self._waiting: deque[tuple[str, int, asyncio.Event]] = deque()
        self._running: dict[str, int] = {}
        self._queued: dict[str, int] = {}
        """These two hold the bytes of each key's writes."""

    def try_acquire(self, key: str, size: int) -> bool:
        """Start a write if it need not wait. If the result is True, the caller must `release`."""
        if key in self._queued or not self._fits(key, size, is_first=not self._waiting):
            return False
        self._start(key, size)
        return True

    async def acquire(self, key: str, size: int) -> None:
        """Wait until a write may start. The caller must then call `release`.

        Raises:
            Overloaded: the key's waiting writes have taken their share of the memory for requests.
        """
        if not self.try_acquire(key, size):
            if self._queued.get(key, 0) > self._memory.requests_max() * 3 // 4:
                raise self._refusal()
            await self._wait(key, size)

    def release(self, key: str, size: int) -> None:
        self._in_flight -= size
        _add(self._running, key, -size)
        if self._waiting:
            self._start_waiting()

    def _start(self, key: str, size: int) -> None:
        self._in_flight += size
        self._running[key] = self._running.get(key, 0) + size

    async def _wait(self, key: str, size: int) -> None:
        started = asyncio.Event()
        self._waiting.append(entry := (key, size, started))
        _add(self._queued, key, size)
        try:
            await started.wait()
        except asyncio.CancelledError:
            if not started.is_set():
                self._waiting.remove(entry)
            self.release(key, size if started.is_set() else 0)
            raise
        finally:  # Until this task runs, a later write of the key must not overtake it.
            _add(self._queued, key, -size)

    def _start_waiting(self) -> None:
        skipped: list[tuple[str, int, asyncio.Event]] = []
        blocked: set[str] = set()
        while self._waiting and len(blocked) < len(self._queued):
            key, size, started = entry = self._waiting.popleft()
            if key not in blocked and self._fits(key, size, is_first=not skipped):
                self._start(key, size)
                started.set()
            else:
                skipped.append(entry)
                blocked.add(key)
        self._waiting.extendleft(reversed(skipped))

    def _fits(self, key: str, size: int, *, is_first: bool) -> bool:
        if key in self._running:
            return is_first and self._in_flight + size <= self.bytes_max()
        if size <= LIGHT_BYTES or not self._in_flight:
            return True
        return self._in_flight + size <= 2 * self.bytes_max()


def _add(sizes: dict[str, int], key: str, size: int) -> None:
    if total := sizes.pop(key, 0) + size:
        sizes[key] = total
