"""The commands that add messages to a partition, and those that withdraw or purge them.

Duplicates are detected with `Queue.dedup_ids`. Expired ids are removed in bulk, and replicas may do
so at different times: one that was restored from a snapshot may hold fewer. This is safe because
each lookup compares the id's timestamp with the deduplication window.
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
from dss.core.queueing.commands import (
    Counted,
    Planned,
    Purge,
    Send,
    SendBodies,
    SendPlanned,
    Sent,
    SentPlanned,
    Withdraw,
    Withdrawn,
)
from dss.core.queueing.partition import NEVER_MS, problem, unknown_queue
from dss.core.queueing.records import BACKLOG_LEVEL, LEASED, READY, Plan, Queue, Record, Run
from dss.core.queueing.runs import Runs


class Sends(Runs):
    """The handlers for send, withdraw and purge, including deduplication and capacity checks."""

    def _send(self, command: Send) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._elsewhere(command)
        messages = command.messages
        size = 0
        for message in messages:
            size += len(message.body)
        if not self._has_room(queue, len(messages), size):
            return self._full(queue)
        first = sequence = self._sequence + 1
        now_ms = self._log_ms
        if queue.lines is None:
            records, fresh = queue.records, queue.fresh
            visible = len(fresh)
            for message in messages:
                record = Record(sequence, message, now_ms)
                records[sequence] = record
                self._count_metadata(queue, record, 1)
                sequence += 1
                if message.delay_ms:
                    self._hide(queue, record, now_ms + message.delay_ms)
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
                plan = Plan(not_before_ms=now_ms + delay_ms) if delay_ms else None
                self._enter(queue, Record(sequence, message, now_ms, plan=plan))
                sequence += 1
        self._count_sent(queue, len(messages), size)
        return 200, Sent(first)

    def _send_bodies(self, command: SendBodies) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation or queue.lines is not None:
            return self._send(command.spelled_out())
        count, size = len(command.bodies), sum(map(len, command.bodies))
        if not self._has_room(queue, count, size):
            return self._full(queue)
        run = Run(self._sequence + 1, list(command.bodies), size, command.base64, self._log_ms)
        self._place(queue, run)
        queue.fresh.append(run)
        queue.bytes += size
        queue.counts[READY] += count
        self._became_ready[queue.name] = None
        self._count_sent(queue, count, size)
        return 200, Sent(run.sequence)

    def _has_room(self, queue: Queue, count: int, size: int) -> bool:
        held = len(queue.records) + len(queue.dead)
        fits = self._fits(count, held, self._messages, PARTITION_MESSAGES_MAX)
        return fits and self._fits(size, queue.bytes, self._bytes, PARTITION_BYTES_MAX)

    def _fits(self, added: int, in_queue: int, in_partition: int, limit: int) -> bool:
        """Check an addition against one of the partition's limits.

        Small queues may exceed the limit a little. Otherwise one key's backlog would block every
        message of other queues that hashes to its partition.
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

    def _send_planned(self, command: SendPlanned) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._elsewhere(command)
        sequences: list[int] = []
        duplicates: list[int] = []
        known: dict[str, int] = {}
        """The dedup ids that this command adds, with their sequence numbers."""
        new: list[tuple[int, Planned]] = []
        size = 0
        for position, planned in enumerate(command.messages):
            text = planned.dedup_id
            first = None
            if text is not None:
                first = known.get(text) or self._known(queue, text)
            if first is None:
                first = self._sequence + len(new) + 1
                new.append((first, planned))
                size += len(planned.message.body)
                if text is not None:
                    known[text] = first
            else:
                duplicates.append(position)
            sequences.append(first)
        if new and not self._has_room(queue, len(new), size):
            return self._full(queue)
        if known and not self._has_room_for_ids(queue, len(known)):
            return self._too_many_ids(queue)
        for sequence, planned in new:
            self._add(queue, self._record(sequence, planned))
        self._remember(queue, known)
        self._count_sent(queue, len(new), size)
        queue.counters.duplicates += len(duplicates)
        return 200, SentPlanned(tuple(sequences), tuple(duplicates))

    def _add(self, queue: Queue, record: Record) -> None:
        """Add a newly sent message. One without options takes the cheaper path through `fresh`."""
        if record.plan is not None or queue.lines is not None:
            self._enter(queue, record)
            return
        queue.records[record.sequence] = record
        queue.fresh.append(record)
        queue.bytes += len(record.message.body)
        self._count_metadata(queue, record, 1)
        queue.counts[READY] += 1
        self._became_ready[queue.name] = None

    def _record(self, sequence: int, planned: Planned) -> Record:
        now_ms = self._log_ms
        plan = None
        if planned.delay_ms or planned.ttl_ms or planned.priority:
            plan = Plan(
                now_ms + planned.delay_ms if planned.delay_ms else 0,
                now_ms + planned.ttl_ms if planned.ttl_ms else 0,
                planned.priority,
            )
        return Record(sequence, planned.message, now_ms, plan=plan)

    def _elsewhere(self, command: Send | SendPlanned) -> Result:
        """Return the error for a send whose queue is missing here or has another incarnation."""
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation < command.incarnation:
            return problem(503, "not_configured", f"queue {command.queue!r} is not set up here yet")
        return problem(404, "unknown_queue", f"queue {command.queue!r} was deleted and remade")

    def _full(self, queue: Queue) -> Result:
        return problem(
            429,
            "queue_full",
            f"partition {self.partition} is full: {self._messages} messages, {self._bytes} bytes "
            f"(at most {PARTITION_MESSAGES_MAX}, {PARTITION_BYTES_MAX}). "
            + views.what_fills(self._queues.values()),
            retry_after_ms=1_000,
            resource="partition",
        )

    # --- deduplication -------------------------------------------------------------------

    def _known(self, queue: Queue, text: str) -> int | None:
        """Return the sequence number of the message sent with `dedup_id` in the window, if any."""
        found = queue.ids.get(text)
        if found is None or found[1] <= self._log_ms - queue.settings.dedup_window_ms:
            return None
        return found[0]

    def _has_room_for_ids(self, queue: Queue, count: int) -> bool:
        """Check whether the partition may remember `count` more dedup ids for `queue`."""
        if self._ids + count > DEDUP_IDS_MAX:
            self._expire_ids()
        return self._fits(count, len(queue.ids), self._ids, DEDUP_IDS_MAX)

    def _remember(self, queue: Queue, sent: dict[str, int]) -> None:
        before = len(queue.ids)
        for text, sequence in sent.items():
            # Remove an expired entry first, to keep the dict in time order.
            queue.ids.pop(text, None)
            queue.ids[text] = (sequence, self._log_ms)
        self._ids += len(queue.ids) - before
        if not before:
            self._schedule_ids(queue)

    def _schedule_ids(self, queue: Queue) -> None:
        """Schedule the removal of the queue's oldest dedup ids, late enough to remove many.

        Removal does not wait for the next send: a node that is full of ids accepts none.
        """
        oldest = next(iter(queue.ids.values()), None)
        if oldest is not None:
            window_ms = queue.settings.dedup_window_ms
            due_ms = oldest[1] + window_ms + min(window_ms // 4, DEDUP_SWEEP_MS_MAX)
            self._ids_due_ms = min(self._ids_due_ms, due_ms)

    def _expire_ids(self) -> None:
        """Remove the expired dedup ids of all queues."""
        self._ids_due_ms = NEVER_MS
        for queue in self._queues.values():
            if queue.ids:
                self._forget_ids(queue, queue.settings.dedup_window_ms)
                self._schedule_ids(queue)

    def _forget_ids(self, queue: Queue, window_ms: int) -> None:
        """Remove the queue's dedup ids that are older than `window_ms`."""
        since_ms = self._log_ms - window_ms
        over = [text for text, _ in takewhile(lambda one: one[1][1] <= since_ms, queue.ids.items())]
        for text in over:
            del queue.ids[text]
        if len(over) > len(queue.ids):
            # Copy the dict. Otherwise finding its first entry would scan all the deleted slots.
            queue.ids = dict(queue.ids)
        self._ids -= len(over)

    def _too_many_ids(self, queue: Queue) -> Result:
        return problem(
            429,
            "dedup_full",
            f"partition {self.partition} remembers {DEDUP_IDS_MAX} dedup_ids, the limit. Repeat "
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
                self._finish(queue, self._single(queue, sequence))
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
            self._finish(queue, self._single(queue, sequence))
        count = len(found) - more
        queue.counters.withdrawn += count
        return 200, Counted(count, more, through)
