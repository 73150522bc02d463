"""Backpressure for producers: the send window limits the bytes that a node replicates at once.

A message in flight is in memory several times: as the request, the log entry, the WAL record and a
frame for each follower. Sends that do not fit in the window wait in FIFO order. The window shrinks
as the queue nodes' free capacity falls, so that the sends in flight cannot exceed that capacity.

Send requests to a stalled partition can fill the window. So that they cannot block the other
queues, each queue may always have one small request in flight, even when the window is full.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from dss.base.errors import Overloaded
from dss.base.limits import KIB
from dss.observe.resources import request_budget
from dss.services.queues.capacity import Capacity

WINDOW_DIVISOR: Final = 16
WAITING_DIVISOR: Final = 2
"""Sends that are waiting to be replicated may use 1/WAITING_DIVISOR of the memory that the node
reserves for requests, or more if the node has plenty of free capacity. Sends that are being
replicated may use 1/WINDOW_DIVISOR of that memory.
"""
SMALL_SEND_BYTES: Final = 64 * KIB
RETRY_AFTER_MS: Final = 100


class SendWindow:
    """A FIFO semaphore that limits the total bytes of the sends that are being replicated.

    A send that is larger than the limit is admitted once no other send is in flight.
    """

    def __init__(self, capacity: Capacity, node_count: Callable[[], int]) -> None:
        self._capacity = capacity
        self._node_count = node_count
        self._in_flight = 0
        self._waiting: deque[asyncio.Event] = deque()
        self._waiting_bytes = 0
        self._sends: dict[str, int] = {}
        """The number of sends that are waiting or in flight, by queue."""

    async def acquire(self, queue: str, size: int) -> None:
        """Wait until a send request of `size` bytes fits in the limit on bytes being replicated.

        The caller must call `release` when the request has completed.

        Raises:
            Overloaded: too many sends are waiting already.
        """
        exempt = size <= SMALL_SEND_BYTES and queue not in self._sends
        self._sends[queue] = self._sends.get(queue, 0) + 1
        if not exempt and (self._waiting or not self._fits(size)):
            try:
                await self._wait(size)
            except BaseException:
                self.release(queue, 0)
                raise
        self._in_flight += size

    def release(self, queue: str, size: int) -> None:
        self._in_flight -= size
        self._sends[queue] -= 1
        if not self._sends[queue]:
            del self._sends[queue]
        self._wake()

    async def _wait(self, size: int) -> None:
        """Wait in FIFO order until a request of `size` bytes fits in the limit on bytes in flight.

        A woken task stays at the head of the wait queue until it actually runs, so that a later
        request cannot overtake it.
        """
        budget = request_budget(self._capacity.resources.memory_limit)
        limit = max(budget // WAITING_DIVISOR, self._capacity.own().memory.free // 4)
        if self._waiting and self._waiting_bytes + size > limit:
            raise Overloaded(
                "producers send faster than this node can replicate; nothing was sent. Retry with "
                "backoff, or keep fewer sends in flight",
                retry_after_ms=RETRY_AFTER_MS,
            )
        event = asyncio.Event()
        self._waiting.append(event)
        self._waiting_bytes += size
        try:
            while self._waiting[0] is not event or not self._fits(size):
                event.clear()
                await event.wait()
        finally:
            self._waiting.remove(event)
            self._waiting_bytes -= size
            self._wake()

    def _wake(self) -> None:
        if self._waiting:
            self._waiting[0].set()

    def _fits(self, size: int) -> bool:
        if not self._in_flight:
            return True
        free = min(report.free for report in self._capacity.reports())
        budget = request_budget(self._capacity.resources.memory_limit)
        # All nodes send at once, and a byte in the largest partition counts twice.
        window = min(budget // WINDOW_DIVISOR, free // (4 * max(1, self._node_count())))
        return self._in_flight + size <= window
