"""The state of a partition, and what all its commands do with it: lines, counts, what is due.

The parts of the machine stand on it: sends.py, receives.py, endings.py, dead_letters.py. What
must not live here: any command.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from typing import Any, Final

import msgspec

from dss.base.levels import BASE_LEVEL
from dss.core.machine import Result
from dss.core.queueing.commands import Delivered, Message, Settled
from dss.core.queueing.records import (
    BEHIND,
    DELAYED,
    GONE,
    LEASED,
    NO_MESSAGE,
    READY,
    Plan,
    Queue,
    Record,
    Run,
)

DONE: Final[Result] = (200, Settled())
GONE_MAX: Final = 1_024
"""Queues with fewer records that are GONE are not lined up anew."""
NEVER_MS: Final = 2**63


def problem(status: int, code: str, message: str, **extra: Any) -> Result:
    return status, {"code": code, "message": message, **extra}


def unknown_queue(queue: str) -> Result:
    return problem(404, "unknown_queue", f"queue {queue!r} does not exist in this partition")


class Partition:
    """See the module.

    Args:
        prioritized: where it notes the queues in which a message with a priority was ever visible.
            The partitions of a node share it, and nothing in them depends on it.
    """

    def __init__(self, partition: int, prioritized: dict[str, None]) -> None:
        self._prioritized = prioritized
        self.level = BASE_LEVEL
        self.partition = partition
        self._sequence = 0
        """Of the newest message; counts on for ever, over all queues of the partition."""
        self._token = 0
        """Of the newest delivery; likewise."""
        self._queues: dict[str, Queue] = {}
        self._messages = 0
        """Dead letters included."""
        self._bytes = 0
        self._metadata_memory = 0
        """The sum of the queues' `metadata_memory`."""
        self._ids = 0
        """Of all queues' `ids`."""
        self._ids_due_ms = NEVER_MS
        """When expired dedup ids are next removed. Replicas may differ in this."""
        self._due: list[tuple[int, int, Queue, Sequence[Record | Run]]] = []
        """(due_ms, tie, queue, records): one entry for all that one command made due at once.

        A record that was settled or moved since has another `due_ms` and is skipped.
        """
        self._due_tie = 0
        self._due_records = 0
        self._became_ready: dict[str, None] = {}
        self._unanswered: dict[int, None] = {}
        """Marks of receives that this node gave up on; no part of the state."""
        self._late: list[tuple[str, list[Delivered]]] = []
        """What such receives have leased after all, by queue."""
        self._log_ms = 0
        self.effort = 0
        """See core.machine.effort_of."""

    # --- where a record stands -----------------------------------------------------------

    def _wait(self, queue: Queue, records: Sequence[Record | Run], state: int, due_ms: int) -> None:
        """Put records into `state` until `due_ms`. The caller counts."""
        for record in records:
            record.state = state
            record.due_ms = due_ms
        self._due_tie += 1
        heappush(self._due, (due_ms, self._due_tie, queue, records))
        self._due_records += len(records)
        if self._due_records > 1_024 and self._due_records > 2 * self._messages:
            self._compact_due()

    def _compact_due(self) -> None:
        """Drop what is void: acked messages' leases would stay until they would have ended."""
        kept: list[tuple[int, int, Queue, Sequence[Record | Run]]] = []
        for due_ms, tie, queue, records in self._due:
            if queue.alive:
                valid = [record for record in records if record.due_ms == due_ms]
                if valid:
                    kept.append((due_ms, tie, queue, valid))
        heapify(kept)
        self._due = kept
        self._due_records = sum(len(entry[3]) for entry in kept)

    def _stay(self, queue: Queue, record: Record, state: int) -> None:
        """It is in `state` with neither lease nor delay: only its life may end. The caller counts
        its old state."""
        queue.counts[state] += 1
        expires_ms = record.plan.expires_ms if record.plan is not None else 0
        if expires_ms:
            self._wait(queue, [record], state, expires_ms)
        else:
            record.state, record.due_ms = state, 0

    def _show(self, queue: Queue, record: Record) -> None:
        """It is visible. The caller counts its old state."""
        self._stay(queue, record, READY)
        priority = record.plan.priority if record.plan is not None else 0
        if priority:
            heappush(queue.urgent, (-priority, record.sequence, record))
            self._prioritized[queue.name] = None
        else:
            heappush(queue.returned, (record.sequence, record))
        self._became_ready[queue.name] = None

    def _hide(self, queue: Queue, record: Record, until_ms: int) -> None:
        """It is delayed, or gone before. The caller counts its old state."""
        queue.counts[DELAYED] += 1
        expires_ms = record.plan.expires_ms if record.plan is not None else 0
        self._wait(queue, [record], DELAYED, min(until_ms, expires_ms or until_ms))

    # --- coming and going ----------------------------------------------------------------

    def _enter(self, queue: Queue, record: Record) -> None:
        """A record joins the queue: behind those of its key, or where it can be taken."""
        queue.records[record.sequence] = record
        if record.plan is not None and record.plan.moved:
            queue.note_moved(record)
        queue.bytes += len(record.message.body)
        self._count_metadata(queue, record, 1)
        key = record.message.key
        if queue.lines is not None and key is not None:
            line = queue.lines.setdefault(key, [])
            first = queue.heads.get(key)
            if first is not None:
                if first.state == LEASED or first.sequence < record.sequence:
                    self._line_behind(queue, line, record)
                    return
                self._step_back(queue, line, first)
            queue.heads[key] = record
        self._step_up(queue, record)

    def _line_behind(self, queue: Queue, line: list[tuple[int, Record]], record: Record) -> None:
        heappush(line, (record.sequence, record))
        self._stay(queue, record, BEHIND)

    def _step_back(self, queue: Queue, line: list[tuple[int, Record]], first: Record) -> None:
        """An earlier message of its key came back, and nobody has `first`: it goes behind that one,
        with what is left of its delay."""
        plan = first.plan
        if first.state == DELAYED:
            plan = msgspec.structs.replace(plan or Plan(), not_before_ms=first.due_ms)
        # Where it stood, its old record is GONE: it must not be visible twice later.
        again = msgspec.structs.replace(first, plan=plan)
        queue.records[first.sequence] = again
        self._count_metadata(queue, first, -1)
        self._count_metadata(queue, again, 1)
        queue.counts[first.state] -= 1
        queue.gone += first.state == READY
        first.state, first.due_ms, first.message = GONE, 0, NO_MESSAGE
        self._line_behind(queue, line, again)

    def _step_up(self, queue: Queue, record: Record) -> None:
        """Nobody stands before it any more: it is visible, unless it has a delay."""
        not_before_ms = record.plan.not_before_ms if record.plan is not None else 0
        if not_before_ms > self._log_ms:
            self._hide(queue, record, not_before_ms)
        else:
            self._show(queue, record)

    def _leave(self, queue: Queue, record: Record) -> Message:
        """A record leaves the queue, wherever it stands, and the next one of its key steps up.

        Returns its message. What it held stays in the partition's counts.
        """
        message, state = record.message, record.state
        del queue.records[record.sequence]
        queue.forget_moved(record)
        queue.counts[state] -= 1
        queue.bytes -= len(message.body)
        self._count_metadata(queue, record, -1)
        record.state, record.due_ms, record.message = GONE, 0, NO_MESSAGE
        if queue.lines is not None and message.key is not None and state != BEHIND:
            self._next_of(queue, message.key)
        if state in (READY, BEHIND):
            queue.gone += 1
            queue.drop_gone()
            if queue.gone > GONE_MAX and queue.gone > len(queue.records):
                queue.line_up()
        return message

    def _next_of(self, queue: Queue, key: str) -> None:
        assert queue.lines is not None
        line = queue.lines[key]
        while line:
            _, record = heappop(line)
            if record.state == BEHIND:
                queue.counts[BEHIND] -= 1
                queue.heads[key] = record
                self._step_up(queue, record)
                return
            queue.gone -= 1
        del queue.lines[key], queue.heads[key]

    def _finish(self, queue: Queue, record: Record) -> None:
        """A record is done with: nothing is kept of it."""
        self._messages -= 1
        self._bytes -= len(self._leave(queue, record).body)

    def _count_metadata(self, queue: Queue, record: Record, sign: int) -> None:
        """Account for the key, headers and plan of a message that enters (1) or leaves (-1)."""
        message = record.message
        if message.key is not None or message.headers is not None or record.plan is not None:
            self._metadata_memory += queue.count_metadata(record, sign)
