"""Shares one process's task slots among the worker's queues, and decides when to recycle it."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

from dss.base.limits import MIB
from dss.client.queues.poison import Isolation
from dss.client.worker.options import WorkerOptions


class Capacity:
    """The task slots of one process. Use it from one event loop.

    Args:
        recycle: called with the reason when the process has reached `max_tasks` or
            `max_memory_mib`, and its last task has ended.
    """

    def __init__(self, options: WorkerOptions, recycle: Callable[[str], None]) -> None:
        self.jobs: set[asyncio.Task[None]] = set()
        """The asyncio tasks that process a message. Each of them occupies a slot."""
        self.is_recycled = False
        """True once `recycle` was called. A task that started now would get only the grace period.
        """
        self.isolation = Isolation()
        self._options = options
        self._recycle = recycle
        self._attempts = 0
        self._recycle_reason = ""
        self._mutex = asyncio.Lock()
        self._freed = asyncio.Event()
        self._waits: dict[asyncio.Timeout, asyncio.Event] = {}
        """Maps each `until_full` block to an event that is set when the block has ended."""

    @asynccontextmanager
    async def reserve(self) -> AsyncIterator[int]:
        """Wait for free slots, and yield their number. Only the caller starts tasks in the block.

        The callers are served in FIFO order, so a busy queue cannot starve another one.
        """
        async with self._mutex:
            while (free := self._free()) <= 0:
                self._freed.clear()
                await self._freed.wait()
            yield free

    @asynccontextmanager
    async def until_full(self) -> AsyncIterator[None]:
        """Run a block that receives without a reservation. `prepare_to_start` can cancel it."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                self._waits[limit] = asyncio.Event()
                try:
                    yield
                finally:
                    self._waits.pop(limit).set()

    async def prepare_to_start(self, tasks: int) -> None:
        """End the `until_full` blocks, if this many more tasks fill a child process.

        A task may hold the GIL for long, or be killed. The process would then never read a message
        that arrives meanwhile, so its lease would expire and use up an attempt.
        """
        if self._waits and self._options.processes and tasks >= self._free():
            for limit in self._waits:
                if not limit.expired():
                    limit.reschedule(0)
            for ended in list(self._waits.values()):
                await ended.wait()

    def occupy(self, job: asyncio.Task[None]) -> None:
        """Occupy a slot until `job` ends."""
        self.jobs.add(job)
        job.add_done_callback(self._on_done)

    def count_attempt(self) -> None:
        """Record that a task's function has run, and check the limits of the process."""
        self._attempts += 1
        limit_mib = self._options.max_memory_mib
        if self._attempts == self._options.max_tasks:
            self._recycle_reason = f"it has run {self._attempts:,} tasks"
        elif limit_mib is not None and (peak_mib := _peak_memory_mib()) > limit_mib:
            self._recycle_reason = f"it has used {peak_mib:,.0f} MiB of memory"

    def _free(self) -> int:
        slots = 0 if self._recycle_reason else self._options.slots
        if self._options.max_tasks is not None:
            slots = min(slots, self._options.max_tasks - self._attempts)
        return slots - len(self.jobs)

    def _on_done(self, job: asyncio.Task[None]) -> None:
        self.jobs.remove(job)
        self._freed.set()
        if self._recycle_reason and not self.jobs:
            self.is_recycled = True
            self._recycle(self._recycle_reason)


def _peak_memory_mib() -> float:
    """Return the largest resident set size that this process has had."""
    import resource  # Windows does not have this module

    unit_bytes = 1 if sys.platform == "darwin" else 1_024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes / MIB
