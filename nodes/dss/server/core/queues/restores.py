"""The command that adds a backup's messages, dead letters, history and records to a running queue.

A restore numbers its messages, and sends them in that order. Each partition remembers the highest
position that it has seen, and skips everything up to it. Unlike a `dedup_id`, that record does not
expire, and takes no memory per message.
"""

from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from dss.base.levels import TASK_RECORDS_LEVEL
from dss.server.core.machine import Result
from dss.server.core.queues import blocks, task_records
from dss.server.core.queues.commands import (
    Restore,
    Restored,
    RestoredEntry,
    RestoredMessage,
    RestoredRecord,
    RestoreRecords,
    encode_payloads,
)
from dss.server.core.queues.partition import ROW_EFFORT
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RESTORED, class_of
from dss.server.core.queues.records import (
    DEAD,
    ENDED,
    NO_FAILURE,
    READY,
    UNKNOWN_MS,
    Failure,
    Record,
    dead_headers_of,
    key_hash,
)
from dss.server.core.queues.sends import Sends
from dss.server.core.queues.sizes import metadata_size
from dss.server.core.queues.task_records import ALIAS, KEY_HALVES, TaskRecord
from dss.server.core.queues.task_rows import task_of
from dss.server.core.queues.workflows.restores import RunRestores
from dss.server.core.queues.workflows.runs import Run

QUEUE_RESTORES_MAX: Final = 16
"""How many restores from different backups a queue remembers, so that they can be resumed. The
value is a replicated rule of feature level 6.
"""


class Restores(Sends, RunRestores):
    """The handlers for `Restore` and `RestoreRecords`."""

    def _restore(self, command: Restore) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self._allocate(queue)
        position = queue.restores.get(command.id, 0)
        new: list[RestoredMessage] = []
        cancelled = 0
        journals: dict[int, Run] = {}
        """The journals of the runs in `new`, by their positions there."""
        history = command.history if queue.settings.history_ms is not None else ()
        # The lookup of a retried task relies on its later messages having higher sequence numbers.
        for item in merge(command.messages, history, key=attrgetter("position")):
            if item.position <= position:
                continue
            position = item.position
            if item.fragment is not None:
                self._add_fragment(queue, command.id, item.fragment)
                continue
            journal = self._take_journal(queue, command.id) if self.workflows.runs.items else None
            if item.is_cancelled and self.level >= TASK_RECORDS_LEVEL:
                cancelled += 1
            elif not self._holds(queue, item):
                if journal is not None:
                    journals[len(new)], journal = journal, None
                new.append(replace(item, report=self._storable(item.report)))
            self._discard_journal(journal)
        first = self._sequence + 1
        for state, items in groupby(new, _state):
            (self._add_messages if state == READY else self._add_settled)(queue, list(items))
        for sequence, item in enumerate(new, first) if self.level >= TASK_RECORDS_LEVEL else ():
            for key in () if isinstance(item, RestoredEntry) else item.aliases:
                self._tasks_of(queue).add_alias(key, sequence)
        for offset, journal in journals.items():
            self._add_journal(queue, first + offset, journal)
        _set_position(queue, command.id, position)
        self.effort += ROW_EFFORT * (len(command.messages) + len(history))
        ended = sum(isinstance(item, RestoredEntry) for item in new)
        return 200, Restored(
            len(new) - ended,
            position,
            len(queue.messages),
            len(queue.dead),
            ended,
            cancelled=cancelled,
        )

    def _restore_records(self, command: RestoreRecords) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self._allocate(queue)
        position = queue.restores.get(command.id, 0)
        now_ms = self.unix_clock.unix_ms(self._log_ms)
        added = 0
        for item in command.records:
            if item.position > position:
                position = item.position
                added += item.record.expires_at_ms > now_ms and self._add_record(
                    queue, item, now_ms
                )
        _set_position(queue, command.id, position)
        self.effort += ROW_EFFORT * len(command.records)
        return 200, Restored(0, position, len(queue.messages), len(queue.dead), records_added=added)

    def _add_record(self, queue: Queue, item: RestoredRecord, now_ms: int) -> bool:
        """Add a backup's record. Return False if no lookup could find it."""
        record = replace(item.record, payload_bytes=0, is_restored=True)
        if not record.framework:
            # Only its message id finds such a record. A later message must not get that id too.
            if not 0 < record.sequence <= self._sequence or record.outcome == ALIAS:
                return False
        elif record.outcome != ALIAS:
            self._sequence += 1
            record = replace(record, sequence=self._sequence)
            if item.message is not None:
                size = len(item.message.body) + metadata_size(item.message)
                record = replace(record, payload_bytes=size + blocks.ROW_OVERHEAD_BYTES)
                self.payloads.add((self._sequence,), encode_payloads([item.message]))
        elif len(record.survivor) != KEY_HALVES.size:
            return False
        self.records.add(queue.name, record, RESTORED + class_of(_result_ttl_ms(record)), now_ms)
        return True

    def _holds(self, queue: Queue, item: RestoredMessage) -> bool:
        """Return True if the queue has the original message, or one with its unique id."""
        if item.original is not None:
            sequence, sent_ms = item.original
            found = queue.messages.get(sequence) or queue.dead.get(sequence)
            found_ms = found.sent_ms if found else 0
            if isinstance(item, RestoredEntry):
                if found:  # The backup has it as a cancelled lease.
                    found_ms = self.unix_clock.unix_ms(found.sent_ms, sequence)
                elif found := queue.history.get(sequence):
                    found_ms = found.sent_ms
            if found and (found_ms, found.size) == (sent_ms, len(item.message.body)):
                return True
        return bool(item.unique_hash and self._find_waiting(queue, item.unique_hash))

    def _add_messages(self, queue: Queue, items: list[RestoredMessage]) -> None:
        first = self._sequence + 1
        self._append(
            queue,
            [item.message for item in items],
            {
                blocks.NOT_BEFORE: [item.delay_ms for item in items],
                blocks.EXPIRES: [item.ttl_ms or 0 for item in items],
                blocks.PRIORITY: [0 if queue.keys else item.priority for item in items],
                blocks.TRIES: [item.tries for item in items],
                blocks.UNCOUNTED: [item.uncounted for item in items],
            },
        )
        for sequence, item in enumerate(items, first):
            if (failure := _failure(item)) != NO_FAILURE:
                queue.messages.set_failure(sequence, failure)
            if item.unique_hash and not item.tries + item.uncounted:
                queue.unique_ids.add(sequence, item.unique_hash)

    def _add_settled(self, queue: Queue, items: list[RestoredMessage]) -> None:
        """Add either dead letters or entries of the history."""
        sequences = range(self._sequence + 1, self._sequence + 1 + len(items))
        index = queue.dead if _state(items[0]) == DEAD else self._history_of(queue)
        index.extend(map(self._settled_record, sequences, items, strict=False))
        self.payloads.add(sequences, encode_payloads([item.message for item in items]))
        self._sequence += len(items)
        self._in_use[queue.name] = queue

    def _settled_record(self, sequence: int, item: RestoredMessage) -> Record:
        record = Record(
            sequence,
            self._log_ms,
            len(item.message.body),
            metadata_size(item.message),
            due_ms=self._log_ms or UNKNOWN_MS,
            tries=item.tries,
            priority=item.priority,
            key=key_hash(item.message.key),
            uncounted=item.uncounted,
            state=_state(item),
            failure=_failure(item),
        )
        if self.level >= TASK_RECORDS_LEVEL and (task := task_of(item.message)) is not None:
            key, record.kind = task
            record.task_high, record.task_low = KEY_HALVES.unpack(key)
        if isinstance(item, RestoredEntry):
            record.outcome = item.outcome
            record.sent_ms = item.sent_at_ms
            record.started_at_ms = item.started_at_ms
            record.due_ms = item.ended_at_ms
        return record


def _set_position(queue: Queue, restore_id: str, position: int) -> None:
    if position:
        queue.restores[restore_id] = position
        if len(queue.restores) > QUEUE_RESTORES_MAX:
            del queue.restores[next(iter(queue.restores))]


def _result_ttl_ms(record: TaskRecord) -> int:
    """Return the TTL from which a record has got its retention, or 0 if it may have had none."""
    keep_ms = record.expires_at_ms - record.ended_at_ms
    has_ttl = record.ttl_ms or record.result_ttl_ms or keep_ms > task_records.RETENTION_MS_MIN
    return keep_ms if has_ttl else 0


def _state(item: RestoredMessage) -> int:
    return ENDED if isinstance(item, RestoredEntry) else DEAD if item.dead else READY


def _failure(item: RestoredMessage) -> Failure:
    headers, is_moved = dead_headers_of(item.message), item.moved_from is not None
    return Failure(item.cause, item.reason, is_moved, headers, item.moved_from or 0, item.report)
