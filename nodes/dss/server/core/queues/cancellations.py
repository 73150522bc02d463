"""The commands that cancel messages, keep their retries from running, and hold a queue meanwhile.

A waiting message ends at once. A leased one is marked, and settlements.py ends it with its lease.
A run that has started does neither, because a worker must execute its cleanup.
"""

from collections.abc import Iterator
from typing import Final

from dss.server.common.internal_limits import SWEEP_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues.blocks import OUTCOME
from dss.server.core.queues.commands import (
    Cancel,
    Cancelled,
    CancelTasks,
    HoldDeliveries,
    SetTombstones,
    Withdrawn,
)
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.partition import DONE, ROW_EFFORT, Partition, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import LEASED, Record

QUEUE_HOLDS_MAX: Final = 100
"""How many holds a queue can have at once. This is a replicated rule of feature level 8."""


class Cancellations(Partition):
    """The handlers of `Cancel`, `CancelTasks`, `SetTombstones` and `HoldDeliveries`."""

    def _cancel(self, command: Cancel) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += ROW_EFFORT
        record = queue.messages.get(command.sequence)
        if record is None:
            return 200, Withdrawn(missing=(0,))
        is_leased = record.state == LEASED
        if self._has_started_run(record):
            if command.leased or not is_leased:
                self._cancel_run(queue, record)
        elif not is_leased:
            self._end_cancelled(queue, record, is_deferred=False)
        elif command.leased:
            self._mark_cancelled(queue, record)
        if not is_leased:
            return 200, Withdrawn()
        return 200, Withdrawn(leased=(0,))

    def _cancel_tasks(self, command: CancelTasks) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if command.keys and command.leased:
            self._tasks_of(queue).set_tombstones(command.keys, self._log_ms)
        self.effort += ROW_EFFORT * (len(command.keys) + len(command.sequences))
        ended: list[int] = []
        leased: dict[int, int] = {}
        for record in _selected(queue, command):
            if self._has_started_run(record) and (command.leased or record.state != LEASED):
                # Listing it again would interrupt its cleanup.
                if self._cancel_run(queue, record) and record.state == LEASED:
                    leased[record.sequence] = record.deliveries
            elif record.state == LEASED:
                leased[record.sequence] = record.deliveries
                if command.leased:
                    self._mark_cancelled(queue, record)
            elif len(ended) < max(SWEEP_ITEMS_MAX, len(command.sequences)):
                self._end_cancelled(queue, record, is_deferred=False)
                self.effort += ROW_EFFORT
                ended.append(record.sequence)
            else:
                return 200, Cancelled(tuple(ended), tuple(leased.items()), more=True)
        return 200, Cancelled(tuple(ended), tuple(leased.items()))

    def _mark_cancelled(self, queue: Queue, record: Record) -> None:
        queue.messages.set_column(record.sequence, OUTCOME, CANCELLED)
        self._cancelling[record.sequence] = queue.name
        if (key := record.task_key) is not None:
            self._tasks_of(queue).set_tombstones((key,), self._log_ms)

    def leased_tombstones(self) -> Iterator[tuple[str, bytes]]:
        """Yield the (queue, key) of each marked lease whose tombstone no new run has lifted."""
        for sequence, name in self._cancelling.items():
            queue = self._queues.get(name)
            record = queue.messages.get(sequence) if queue else None
            if queue is None or record is None or record.outcome != CANCELLED:
                continue
            if (key := record.task_key) is not None and key in queue.tasks.tombstones:
                yield name, key

    def _set_tombstones(self, command: SetTombstones) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += len(command.keys)
        if command.remove:
            for key in command.keys:
                queue.tasks.remove_tombstone(key)
        else:
            self._tasks_of(queue).set_tombstones(command.keys, self._log_ms)
        return DONE

    def _hold_deliveries(self, command: HoldDeliveries) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        tables = self._tasks_of(queue)
        if not command.duration_ms:
            tables.holds.pop(command.holder, None)
        elif command.holder in tables.holds or len(tables.holds) < QUEUE_HOLDS_MAX:
            tables.holds[command.holder] = self._log_ms + command.duration_ms
        else:
            text = f"{QUEUE_HOLDS_MAX} cancellations of queue {queue.name!r} are already running"
            return problem(429, "overloaded", text, retry_after_ms=1_000)
        tables.count_memory()
        self._schedule_refill(queue.name)
        self._became_ready[queue.name] = None
        return DONE


def _selected(queue: Queue, command: CancelTasks) -> Iterator[Record]:
    """Yield the selected messages. Each is read only once the previous one has been cancelled."""
    yield from filter(None, map(queue.messages.get, command.sequences))
    for key in command.keys:
        yield from queue.messages.with_key(key)
