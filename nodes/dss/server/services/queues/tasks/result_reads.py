"""The fast path of a wait for a result, which needs no asyncio task and reads no file.

It serves a task's own id on the leader of a queue with one partition. Everything else, and every
unusual state, falls back to `Situations.wait`.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from dss.base.errors import DssError
from dss.base.tasks import TaskSet
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.endings import RETRIED
from dss.server.core.queues.task_lookup import Found, look_up
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.waiters import Waiter, Waiters


class ResultRead:
    """One request.

    Args:
        name: the task's `fitting_name`, or None for any.
        on_done: gets the partition and the ended task, which has a record. With None instead of
            the task, the caller must fall back. It must not raise.
    """

    __slots__ = ("key", "name", "on_done", "partition", "queue", "until_s", "waiter")

    def __init__(
        self,
        queue: str,
        key: bytes,
        name: str | None,
        until_s: float,
        on_done: Callable[[ResultRead, Found | None], None],
    ) -> None:
        self.queue = queue
        self.key = key
        self.name = name
        self.until_s = until_s
        self.on_done = on_done
        self.partition = 0
        self.waiter: Waiter | None = None


class ResultReads:
    def __init__(self, partitions: Partitions, waiters: Waiters) -> None:
        self._partitions = partitions
        self._waiters = waiters
        self._unconfirmed: dict[int, list[ResultRead]] = {}
        """The reads that share each partition's next ReadIndex round."""
        self._tasks = TaskSet()

    def stop(self) -> None:
        self._tasks.cancel()

    def try_start(self, entry: QueueEntry, read: ResultRead, *, waits: bool) -> bool:
        """Start a read, and return True, if this node can serve it."""
        partitions = self._partitions
        if len(entry.layout) != 1 or entry.layout[0] not in partitions.led:
            return False
        partition = read.partition = entry.layout[0]
        # A wait needs no confirmation: the end that wakes it is committed by a current leader. But
        # a new leader must have caught up, or it could apply an end that a rerun has outdated.
        if waits and partition in partitions.confirmed:
            found = self._look_up(read)
            if found is not None and found.outcome is None:
                return self._wait(read, found)
        if entry.former_partitions:
            return False  # One of those may have a later record.
        if partition not in self._unconfirmed:
            self._unconfirmed[partition] = []
            self._tasks.spawn(self._confirm(partition))
        self._unconfirmed[partition].append(read)
        return True

    def cancel(self, read: ResultRead) -> None:
        if read.waiter is not None:
            self._waiters.remove(read.waiter)
            read.waiter = None
        read.until_s = 0.0

    async def _confirm(self, partition: int) -> None:
        reads = self._unconfirmed.pop(partition)
        is_leader = await self._partitions.confirm_leadership(partition)
        for read in reads:
            self._resume(read, is_leader)

    def _resume(self, read: ResultRead, is_current: bool) -> None:
        read.waiter = None
        found = self._look_up(read) if is_current else None
        if found is None or found.outcome == RETRIED:
            read.on_done(read, None)
        elif found.outcome is not None:
            read.on_done(read, found if found.record is not None else None)
        elif asyncio.get_running_loop().time() >= read.until_s or not self._wait(read, found):
            read.on_done(read, None)

    def _wait(self, read: ResultRead, found: Found) -> bool:
        if read.partition not in self._partitions.led:
            return False
        machine = self._partitions.machines[read.partition]
        on_wake = partial(self._resume, read)
        try:
            read.waiter = self._waiters.add(
                machine, read.queue, found.sequence, read.until_s, on_wake
            )
        except DssError:
            return False  # The fallback reports the error.
        return True

    def _look_up(self, read: ResultRead) -> Found | None:
        """Return the task if it has the name, and memory alone shows it."""
        machine = self._partitions.machines.get(read.partition)
        if machine is None:
            return None
        found = look_up(machine, read.queue, read.key, self._partitions.unix_ms())
        return found if isinstance(found, Found) and read.name in (None, found.name) else None
