"""The commands that add messages to a partition, and those that withdraw or purge them.

Duplicates are detected with the deduplication ids in `Queue.dedup_ids`. Expired ids are removed in
bulk, so replicas can differ in which expired ids they still hold, for example after one has loaded
a snapshot. They still agree on what is a duplicate, because a lookup ignores expired ids.
"""

from __future__ import annotations

from itertools import islice, takewhile

from dss.base.limits import (
    DEDUP_IDS_MAX,
    DEDUP_SWEEP_MS_MAX,
    PARTITION_BYTES_MAX,
    PARTITION_MESSAGES_MAX,
    PARTITION_OVERDRAFT_DIVISOR,
    PARTITION_SMALL_QUEUE_DIVISOR,
    SWEEP_ITEMS_MAX,
)
from dss.core.machine import Result
from dss.core.queueing import views
from dss.core.queueing.batches import RecordBatches
from dss.core.queueing.commands import (
    BulkResult,
    MessageWithOptions,
    Purge,
    Send,
    SendBodies,
    SendWithOptions,
    Sent,
    SentWithOptions,
    Withdraw,
    Withdrawn,
)
from dss.core.queueing.partition import NEVER_MS, problem, unknown_queue
from dss.core.queueing.records import (
    BACKLOG_LEVEL,
    LEASED,
    READY,
    DeliveryOptions,
    Queue,
    Record,
    RecordBatch,
)


class Sends(RecordBatches):
    """Applies the commands that send messages, and those that delete messages without an ack.

    Sends are checked for duplicates and against the partition's capacity.
    """

    def _send(self, command: Send) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        messages = command.messages
        size = 0
        for message in messages:
            size += len(message.body)
        if not self._has_capacity(queue, len(messages), size):
            return self._partition_full(queue)
        first = sequence = self._sequence + 1
        now_ms = self._log_ms
        if queue.key_queues is None:
            records, fresh = queue.records, queue.fresh
            visible = len(fresh)
            for message in messages:
                record = Record(sequence, message, now_ms)
                records[sequence] = record
                self._count_metadata(queue, record, 1)
                sequence += 1
                if message.delay_ms:
                    self._delay(queue, record, now_ms + message.delay_ms)
                else:
                    fresh.append(record)
            queue.bytes += size
            visible = len(fresh) - visible
            if visible:
                queue.counts[READY] += visible
                self._became_ready[queue.name] = None
        else:
            for message in messages:
                delay_ms = message.delay_ms
                options = DeliveryOptions(not_before_ms=now_ms + delay_ms) if delay_ms else None
                self._enqueue(queue, Record(sequence, message, now_ms, options=options))
                sequence += 1
        self._count_sent(queue, len(messages), size)
        return 200, Sent(first)

    def _send_bodies(self, command: SendBodies) -> Result:
        queue = self._queues.get(command.queue)
        if (
            queue is None
            or queue.incarnation != command.incarnation
            or queue.key_queues is not None
        ):
            return self._send(command.expand())
        count, size = len(command.bodies), sum(map(len, command.bodies))
        if not self._has_capacity(queue, count, size):
            return self._partition_full(queue)
        batch = RecordBatch(
            self._sequence + 1, list(command.bodies), size, command.base64, self._log_ms
        )
        self._index_batch(queue, batch)
        queue.fresh.append(batch)
        queue.bytes += size
        queue.counts[READY] += count
        self._became_ready[queue.name] = None
        self._count_sent(queue, count, size)
        return 200, Sent(batch.sequence)

    def _has_capacity(self, queue: Queue, count: int, size: int) -> bool:
        held = len(queue.records) + len(queue.dead)
        fits = self._fits(count, held, self._messages, PARTITION_MESSAGES_MAX)
        return fits and self._fits(size, queue.bytes, self._bytes, PARTITION_BYTES_MAX)

    def _fits(self, added: int, in_queue: int, in_partition: int, limit: int) -> bool:
        """Return True if the partition has capacity for `added` more messages, bytes or dedup ids.

        `in_queue` and `in_partition` are the amounts already used. From feature level BACKLOG_LEVEL
        on, a queue that uses little may exceed the partition's `limit` slightly. This keeps one
        queue's backlog from blocking sends to all other queues.
        """
        return in_partition + added <= limit or (
            self.level >= BACKLOG_LEVEL
            and in_queue + added <= limit // PARTITION_SMALL_QUEUE_DIVISOR
            and in_partition + added <= limit + limit // PARTITION_OVERDRAFT_DIVISOR
        )

    def _count_sent(self, queue: Queue, count: int, size: int) -> None:
        self._sequence += count
        self._messages += count
        self._bytes += size
        queue.counters.sent += count

    def _send_with_options(self, command: SendWithOptions) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        sequences: list[int] = []
        duplicates: list[int] = []
        new_ids: dict[str, int] = {}
        """The dedup ids that this command adds, with their sequence numbers."""
        new: list[tuple[int, MessageWithOptions]] = []
        size = 0
        for position, item in enumerate(command.messages):
            dedup_id = item.dedup_id
            first = None
            if dedup_id is not None:
                first = new_ids.get(dedup_id) or self._find_duplicate(queue, dedup_id)
            if first is None:
                first = self._sequence + len(new) + 1
                new.append((first, item))
                size += len(item.message.body)
                if dedup_id is not None:
                    new_ids[dedup_id] = first
            else:
                duplicates.append(position)
            sequences.append(first)
        if new and not self._has_capacity(queue, len(new), size):
            return self._partition_full(queue)
        if new_ids and not self._has_dedup_capacity(queue, len(new_ids)):
            return self._too_many_ids(queue)
        for sequence, item in new:
            self._append(queue, self._new_record(sequence, item))
        self._remember_ids(queue, new_ids)
        self._count_sent(queue, len(new), size)
        queue.counters.duplicates += len(duplicates)
        return 200, SentWithOptions(tuple(sequences), tuple(duplicates))

    def _append(self, queue: Queue, record: Record) -> None:
        """Add a newly sent message, with a fast path for unordered messages without options."""
        if record.options is not None or queue.key_queues is not None:
            self._enqueue(queue, record)
            return
        queue.records[record.sequence] = record
        queue.fresh.append(record)
        queue.bytes += len(record.message.body)
        self._count_metadata(queue, record, 1)
        queue.counts[READY] += 1
        self._became_ready[queue.name] = None

    def _new_record(self, sequence: int, item: MessageWithOptions) -> Record:
        now_ms = self._log_ms
        options = None
        if item.delay_ms or item.ttl_ms or item.priority:
            options = DeliveryOptions(
                now_ms + item.delay_ms if item.delay_ms else 0,
                now_ms + item.ttl_ms if item.ttl_ms else 0,
                item.priority,
            )
        return Record(sequence, item.message, now_ms, options=options)

    def _wrong_incarnation(self, command: Send | SendWithOptions) -> Result:
        """Return the error for a send command whose target queue does not exist in this partition.

        The status is 503 if the partition has not learned of the queue yet. It is 404 if the queue
        was deleted and another one was created under the same name.
        """
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation < command.incarnation:
            return problem(
                503, "not_configured", f"queue {command.queue!r} is not configured here yet"
            )
        return problem(404, "unknown_queue", f"queue {command.queue!r} was deleted and recreated")

    def _partition_full(self, queue: Queue) -> Result:
        return problem(
            429,
            "queue_full",
            f"partition {self.partition} is full: {self._messages} messages, {self._bytes} bytes "
            f"(at most {PARTITION_MESSAGES_MAX}, {PARTITION_BYTES_MAX}). "
            + views.describe_largest(self._queues.values()),
            retry_after_ms=1_000,
            resource="partition",
        )

    # --- deduplication -------------------------------------------------------------------

    def _find_duplicate(self, queue: Queue, dedup_id: str) -> int | None:
        """Return the sequence number of the message that already used `dedup_id`, or None.

        Only messages sent within the queue's deduplication window count.
        """
        found = queue.dedup_ids.get(dedup_id)
        if found is None or found[1] <= self._log_ms - queue.settings.dedup_window_ms:
            return None
        return found[0]

    def _has_dedup_capacity(self, queue: Queue, count: int) -> bool:
        """Return True if the partition can store `count` more deduplication ids for `queue`."""
        if self._dedup_id_count + count > DEDUP_IDS_MAX:
            self._expire_ids()
        return self._fits(count, len(queue.dedup_ids), self._dedup_id_count, DEDUP_IDS_MAX)

    def _remember_ids(self, queue: Queue, sent: dict[str, int]) -> None:
        before = len(queue.dedup_ids)
        for dedup_id, sequence in sent.items():
            # Remove an expired entry first, to keep the dict in time order.
            queue.dedup_ids.pop(dedup_id, None)
            queue.dedup_ids[dedup_id] = (sequence, self._log_ms)
        self._dedup_id_count += len(queue.dedup_ids) - before
        if not before:
            self._schedule_ids(queue)

    def _schedule_ids(self, queue: Queue) -> None:
        """Schedule the removal of the queue's expired deduplication ids.

        The timer is set for a while after the oldest id expires, so that many ids are removed at
        once. Removing ids only during sends would not work: a node whose memory is full of ids
        refuses all sends, so it would never remove any.
        """
        oldest = next(iter(queue.dedup_ids.values()), None)
        if oldest is not None:
            window_ms = queue.settings.dedup_window_ms
            due_ms = oldest[1] + window_ms + min(window_ms // 4, DEDUP_SWEEP_MS_MAX)
            self._dedup_sweep_ms = min(self._dedup_sweep_ms, due_ms)

    def _expire_ids(self) -> None:
        """Remove the expired dedup ids of all queues."""
        self._dedup_sweep_ms = NEVER_MS
        for queue in self._queues.values():
            if queue.dedup_ids:
                self._forget_ids(queue, queue.settings.dedup_window_ms)
                self._schedule_ids(queue)

    def _forget_ids(self, queue: Queue, window_ms: int) -> None:
        """Remove the queue's dedup ids that are older than `window_ms`."""
        since_ms = self._log_ms - window_ms
        expired = [
            dedup_id
            for dedup_id, _ in takewhile(lambda one: one[1][1] <= since_ms, queue.dedup_ids.items())
        ]
        for dedup_id in expired:
            del queue.dedup_ids[dedup_id]
        if len(expired) > len(queue.dedup_ids):
            # Copy the dict. Otherwise finding its first entry would scan all the deleted slots.
            queue.dedup_ids = dict(queue.dedup_ids)
        self._dedup_id_count -= len(expired)

    def _too_many_ids(self, queue: Queue) -> Result:
        return problem(
            429,
            "dedup_full",
            f"partition {self.partition} remembers {DEDUP_IDS_MAX} dedup_ids, the limit. Retry "
            f"later, or shorten dedup_window_ms ({queue.settings.dedup_window_ms}) of the queues "
            "that have many",
            retry_after_ms=1_000,
        )

    # --- withdraw and purge --------------------------------------------------------------

    def _withdraw(self, command: Withdraw) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        missing: list[int] = []
        leased: list[int] = []
        for position, sequence in enumerate(command.sequences):
            record = queue.records.get(sequence)
            if record is None:
                missing.append(position)
            elif record.state == LEASED:
                leased.append(position)
            else:
                self._delete(queue, self._single_record(queue, sequence))
        queue.counters.withdrawn += len(command.sequences) - len(missing) - len(leased)
        return 200, Withdrawn(tuple(missing), tuple(leased))

    def _purge(self, command: Purge) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        through = self._sequence if command.through is None else command.through
        waiting = (
            sequence
            for sequence, record in queue.records.items()
            if record.state != LEASED and sequence <= through
        )
        found = list(islice(waiting, SWEEP_ITEMS_MAX + 1))
        more = len(found) > SWEEP_ITEMS_MAX
        for sequence in found[:SWEEP_ITEMS_MAX]:
            self._delete(queue, self._single_record(queue, sequence))
        count = len(found) - more
        queue.counters.withdrawn += count
        return 200, BulkResult(count, more, through)
