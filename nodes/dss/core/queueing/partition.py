"""The state of a partition, and the message state transitions that all commands share.

The command handlers are mixins on top of `Partition`, in sends.py, receives.py, settlements.py and
dead_letters.py.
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
    DeliveryOptions,
    Queue,
    Record,
    RecordBatch,
)

DONE: Final[Result] = (200, Settled())
TOMBSTONES_MAX: Final = 1_024
"""A queue's indexes are rebuilt only when they hold more tombstones (entries for messages that were
already removed) than this.
"""
NEVER_MS: Final = 2**63


def problem(status: int, code: str, message: str, **extra: Any) -> Result:
    """Build an error result from an HTTP status, an error code and a message."""
    return status, {"code": code, "message": message, **extra}


def unknown_queue(queue: str) -> Result:
    return problem(404, "unknown_queue", f"queue {queue!r} does not exist in this partition")


class Partition:
    """The queues, totals and timers of one partition. The base class of the command handlers.

    Args:
        prioritized: a set that all partitions of this node share. A queue's name is added when a
            message with a priority becomes visible in it. The node uses the set only to choose
            which partition to receive from first, so it does not affect replicated state.
    """

    def __init__(self, partition: int, prioritized: dict[str, None]) -> None:
        self._prioritized = prioritized
        self.level = BASE_LEVEL
        self.partition = partition
        self._sequence = 0
        """The newest message's sequence number. All queues of the partition share this counter, and
        a number is never reused.
        """
        self._token = 0
        """The newest delivery's fencing token. All queues of the partition share this counter."""
        self._queues: dict[str, Queue] = {}
        self._messages = 0
        """The number of messages in all queues, including dead letters."""
        self._bytes = 0
        self._metadata_memory = 0
        """The estimated memory of the keys, headers, options and failure reasons in all queues."""
        self._dedup_id_count = 0
        """The number of dedup ids in all queues."""
        self._dedup_sweep_ms = NEVER_MS
        """When expired deduplication ids are next removed, on the leader's clock as recorded in the
        Raft log. It may differ between replicas.
        """
        self._timers: list[tuple[int, int, Queue, Sequence[Record | RecordBatch]]] = []
        """A heap of (due_ms, tie-breaker, queue, records). Records that one command schedules for
        the same time share an entry.

        Timers are cancelled lazily: a record whose `due_ms` no longer matches the entry is skipped.
        """
        self._timer_serial = 0
        self._timer_records = 0
        self._became_ready: dict[str, None] = {}
        self._abandoned: dict[int, None] = {}
        """The ids (`Receive.mark`) of receive commands whose result this node no longer waits for,
        but which may still be applied. Not replicated.
        """
        self._orphaned: list[tuple[str, list[Delivered]]] = []
        """The messages leased by receive commands that this node had given up on, as (queue,
        messages). No client will get them, so they must be released.
        """
        self._log_ms = 0
        self.effort = 0
        """A running count of messages leased or acked in bulk, which the applier uses to decide
        when to yield to the event loop. See core.machine.effort_of.
        """

    # --- timers and message states -------------------------------------------------------

    def _set_timer(
        self, queue: Queue, records: Sequence[Record | RecordBatch], state: int, due_ms: int
    ) -> None:
        """Put `records` into `state`, with a timer at `due_ms`.

        The caller updates `queue.counts`, the number of messages in each state.
        """
        for record in records:
            record.state = state
            record.due_ms = due_ms
        self._timer_serial += 1
        heappush(self._timers, (due_ms, self._timer_serial, queue, records))
        self._timer_records += len(records)
        if self._timer_records > 1_024 and self._timer_records > 2 * self._messages:
            self._compact_timers()

    def _compact_timers(self) -> None:
        """Remove cancelled timers, which would otherwise use memory until they become due."""
        kept: list[tuple[int, int, Queue, Sequence[Record | RecordBatch]]] = []
        for due_ms, tie, queue, records in self._timers:
            if queue.alive:
                valid = [record for record in records if record.due_ms == due_ms]
                if valid:
                    kept.append((due_ms, tie, queue, valid))
        heapify(kept)
        self._timers = kept
        self._timer_records = sum(len(entry[3]) for entry in kept)

    def _set_state(self, queue: Queue, record: Record, state: int) -> None:
        """Put a message into `state`, and start its TTL timer if it has a TTL.

        `state` is READY, or BEHIND (waiting for an earlier message with the same key). The caller
        must decrement the previous state's message count in `queue.counts`.
        """
        queue.counts[state] += 1
        expires_ms = record.options.expires_ms if record.options is not None else 0
        if expires_ms:
            self._set_timer(queue, [record], state, expires_ms)
        else:
            record.state, record.due_ms = state, 0

    def _make_ready(self, queue: Queue, record: Record) -> None:
        """Make a message visible to consumers.

        The caller must decrement the previous state's message count in `queue.counts`.
        """
        self._set_state(queue, record, READY)
        priority = record.options.priority if record.options is not None else 0
        if priority:
            heappush(queue.by_priority, (-priority, record.sequence, record))
            self._prioritized[queue.name] = None
        else:
            heappush(queue.requeued, (record.sequence, record))
        self._became_ready[queue.name] = None

    def _delay(self, queue: Queue, record: Record, until_ms: int) -> None:
        """Hide a message until `until_ms`, or until its TTL expires if that is sooner.

        The caller must decrement the previous state's message count in `queue.counts`.
        """
        queue.counts[DELAYED] += 1
        expires_ms = record.options.expires_ms if record.options is not None else 0
        self._set_timer(queue, [record], DELAYED, min(until_ms, expires_ms or until_ms))

    # --- adding and removing messages ----------------------------------------------------

    def _enqueue(self, queue: Queue, record: Record) -> None:
        """Add a message to the queue.

        In an ordered queue, the message waits while an older or leased message has the same key.
        """
        queue.records[record.sequence] = record
        if record.options is not None and record.options.moved:
            queue.index_moved(record)
        queue.bytes += len(record.message.body)
        self._count_metadata(queue, record, 1)
        key = record.message.key
        if queue.key_queues is not None and key is not None:
            blocked = queue.key_queues.setdefault(key, [])
            first = queue.key_heads.get(key)
            if first is not None:
                if first.state == LEASED or first.sequence < record.sequence:
                    self._block(queue, blocked, record)
                    return
                self._demote_head(queue, blocked, first)
            queue.key_heads[key] = record
        self._activate(queue, record)

    def _block(self, queue: Queue, blocked: list[tuple[int, Record]], record: Record) -> None:
        """Hold back `record` until the earlier messages with the same key have left the queue."""
        heappush(blocked, (record.sequence, record))
        self._set_state(queue, record, BEHIND)

    def _demote_head(self, queue: Queue, blocked: list[tuple[int, Record]], first: Record) -> None:
        """Make the message `first` wait behind an older message that has the same ordering key.

        `first` was the next message to deliver for its key, until the older message was requeued
        from the dead letters. `first` must not be leased. If it is delayed, it keeps the rest of
        its delay.
        """
        options = first.options
        if first.state == DELAYED:
            options = msgspec.structs.replace(
                options or DeliveryOptions(), not_before_ms=first.due_ms
            )
        # Use a copy and leave the old record as a tombstone. The old record may still be in an
        # index, and the message would otherwise be visible twice later.
        demoted = msgspec.structs.replace(first, options=options)
        queue.records[first.sequence] = demoted
        self._count_metadata(queue, first, -1)
        self._count_metadata(queue, demoted, 1)
        queue.counts[first.state] -= 1
        queue.tombstones += first.state == READY
        first.state, first.due_ms, first.message = GONE, 0, NO_MESSAGE
        self._block(queue, blocked, demoted)

    def _activate(self, queue: Queue, record: Record) -> None:
        """Make a message visible to consumers, or hide it until its delivery delay has ended.

        In an ordered queue, call this only for the message that is next in line for its key.
        """
        not_before_ms = record.options.not_before_ms if record.options is not None else 0
        if not_before_ms > self._log_ms:
            self._delay(queue, record, not_before_ms)
        else:
            self._make_ready(queue, record)

    def _dequeue(self, queue: Queue, record: Record) -> Message:
        """Remove `record` from the queue, and return its message.

        In an ordered queue, this unblocks the next message with the same key. The partition's
        message and byte totals are unchanged, because the caller may keep the message as a dead
        letter.
        """
        message, state = record.message, record.state
        del queue.records[record.sequence]
        queue.unindex_moved(record)
        queue.counts[state] -= 1
        queue.bytes -= len(message.body)
        self._count_metadata(queue, record, -1)
        record.state, record.due_ms, record.message = GONE, 0, NO_MESSAGE
        if queue.key_queues is not None and message.key is not None and state != BEHIND:
            self._advance_key(queue, message.key)
        if state in (READY, BEHIND):
            queue.tombstones += 1
            queue.drop_tombstones()
            if queue.tombstones > TOMBSTONES_MAX and queue.tombstones > len(queue.records):
                queue.rebuild_indexes()
        return message

    def _advance_key(self, queue: Queue, key: str) -> None:
        """Unblock the next message of `key`, or forget the key if it has no more messages."""
        assert queue.key_queues is not None
        blocked = queue.key_queues[key]
        while blocked:
            _, record = heappop(blocked)
            if record.state == BEHIND:
                queue.counts[BEHIND] -= 1
                queue.key_heads[key] = record
                self._activate(queue, record)
                return
            queue.tombstones -= 1
        del queue.key_queues[key], queue.key_heads[key]

    def _delete(self, queue: Queue, record: Record) -> None:
        """Delete a message permanently, and subtract it from the partition's totals."""
        self._messages -= 1
        self._bytes -= len(self._dequeue(queue, record).body)

    def _count_metadata(self, queue: Queue, record: Record, sign: int) -> None:
        """Update the partition's memory estimate for a message's key, headers and options.

        `sign` is 1 when the message is added, and -1 when it is removed.
        """
        message = record.message
        if message.key is not None or message.headers is not None or record.options is not None:
            self._metadata_memory += queue.count_metadata(record, sign)
