"""Counts one process's free task slots, and decides when to recycle the process."""

import asyncio
import sys
from collections.abc import Callable

from dss.base.limits import MIB
from dss.client.queues.slots import Slots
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
        self.slots = Slots(self._free, prefetches=False)
        self.received = 0
        """The number of messages that have a slot, but no job yet."""
        self.starting = asyncio.Lock()
        """Held while a queue starts its messages, so that starts are recorded in order."""
        self._options = options
        self._recycle = recycle
        self._attempts = 0
        self._recycle_reason = ""

    async def prepare_to_start(self) -> None:
        """End the long polls of the other queues, if the received messages fill a child process.

        A task may hold the GIL for long, or be killed. The process would then never read a message
        that arrives meanwhile, so its lease would expire and use up an attempt.
        """
        if self._options.processes and self._free() <= 0:
            await self.slots.cancel_polls()

    def occupy(self, job: asyncio.Task[None]) -> None:
        """Occupy a slot until `release` is called for `job`."""
        self.jobs.add(job)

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
        return slots - len(self.jobs) - self.received

    def release(self, job: asyncio.Task[None]) -> None:
        """Free the slot of a job that has ended."""
        self.jobs.remove(job)
        self.slots.notify()
        if self._recycle_reason and not self.jobs:
            self.is_recycled = True
            self._recycle(self._recycle_reason)


def _peak_memory_mib() -> float:
    """Return the largest resident set size that this process has had."""
    import resource  # Windows does not have this module

    unit_bytes = 1 if sys.platform == "darwin" else 1_024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes / MIB
