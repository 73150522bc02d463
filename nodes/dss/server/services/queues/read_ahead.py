"""Reads the payloads that a fair queue will probably deliver next, before a receive needs them.

The engine reads ahead only in file order. A fair queue's next messages are scattered, so each of
its receives would wait for the disk. A wrong guess is harmless, because payloads never change.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from dss.base import limits
from dss.base.errors import Unavailable
from dss.base.limits import MIB
from dss.base.tasks import TaskSet
from dss.server.core.payloads import BUFFER_ENTRY_BYTES, Payloads
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.machine import QueueMachine

FAIR_READ_AHEAD_BYTES: Final = 4 * MIB
"""The memory in which a queue node keeps the payloads that its fair queues will deliver next."""
RECEIVES_AHEAD: Final = 32
"""A window covers at most this many receives, because other reads of the partition wait for it."""
IDLE_S: Final = 10.0
"""Other queues may take the memory of a window that has not moved for this long."""


@dataclass(slots=True)
class _Window:
    moved_s: float
    received: int
    """The queue's count of deliveries when the window last moved."""
    count: int = 0
    memory: int = 0
    is_reading: bool = False
    payloads: Payloads = field(default_factory=dict)


class ReadAhead:
    """Keeps a window of upcoming payloads per busy fair queue, within FAIR_READ_AHEAD_BYTES."""

    def __init__(self, read: Callable[[int, Sequence[int]], Awaitable[Payloads]]) -> None:
        self._read = read
        self._windows: dict[tuple[int, str], _Window] = {}
        self._tasks = TaskSet()

    def stop(self) -> None:
        self._tasks.cancel()

    def take(self, partition: int, queue: str, sequences: Sequence[int]) -> Payloads:
        """Remove and return those of the payloads that have been read ahead."""
        if (window := self._windows.get((partition, queue))) is None:
            return {}
        return {each: window.payloads.pop(each) for each in sequences if each in window.payloads}

    def advance(self, machine: QueueMachine, name: str, batch: int) -> None:
        """Move the queue's window if most of it is used, after a receive of `batch` messages."""
        queue, now_s = machine.queue(name), asyncio.get_running_loop().time()
        if queue is None or not isinstance(index := queue.messages, FairIndex):
            return
        received = queue.counters.received
        window = self._windows.setdefault((machine.partition, name), _Window(now_s, received))
        used = abs(received - window.received)  # The count restarts if the queue is recreated.
        if window.is_reading or 4 * used < 3 * window.count:
            return
        window.moved_s, window.received, window.memory = now_s, received, 0
        spare, totals = self._spare_bytes(now_s), index.totals
        mean_size = (totals.bytes + totals.metadata_bytes) // max(1, totals.messages)
        each_bytes = min(index.largest, 2 * mean_size) + BUFFER_ENTRY_BYTES
        # The window starts empty and then grows, so that a rare receive reads nothing in vain.
        count = min(4 * used, RECEIVES_AHEAD * batch, spare // each_bytes)
        has_outliers = index.largest > 2 * mean_size
        if has_outliers:  # Each size needs a lookup, which may decompress a block.
            count = min(count, limits.BATCH_ITEMS_MAX)
        window.count, window.memory = count, count * each_bytes
        spilled, known = machine.payloads.spilled, window.payloads
        upcoming = [each for each in index.fair.upcoming(count) if each <= spilled]
        if has_outliers:
            upcoming = list(_within(window.memory, index, upcoming))
        window.payloads = {each: known[each] for each in upcoming if each in known}
        if missing := [each for each in upcoming if each not in known]:
            window.is_reading = True
            self._tasks.spawn(self._fill(window, machine.partition, missing))

    def _spare_bytes(self, now_s: float) -> int:
        """Drop the idle windows, and return the memory that one window may take."""
        self._windows = {
            key: window
            for key, window in self._windows.items()
            if window.is_reading or now_s - window.moved_s < IDLE_S
        }
        spare = FAIR_READ_AHEAD_BYTES - sum(each.memory for each in self._windows.values())
        return spare // 2

    async def _fill(self, window: _Window, partition: int, sequences: list[int]) -> None:
        try:
            with suppress(Unavailable):
                window.payloads |= await self._read(partition, sequences)
        finally:
            window.is_reading = False


def _within(memory: int, index: FairIndex, sequences: list[int]) -> Iterator[int]:
    """Yield as many of the messages as fit into `memory`, and skip those that are too large."""
    for row in map(index.__getitem__, sequences):
        if (needed := row.size + row.metadata_size + BUFFER_ENTRY_BYTES) <= memory:
            memory -= needed
            yield row.sequence
