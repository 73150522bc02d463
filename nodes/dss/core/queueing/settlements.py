"""The commands that end or extend a message's lease, and the timers of a partition.

Ack deletes a message, nack records a failed attempt, reject dead-letters the message, and release
requeues it without counting an attempt. The timers end leases, delivery delays and TTLs.
"""

from __future__ import annotations

from heapq import heappop

from dss.base.limits import DUE_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.batches import RecordBatches
from dss.core.queueing.commands import (
    Ack,
    AckRanges,
    Expire,
    Extend,
    Fail,
    Nack,
    Reject,
    Release,
    Settled,
)
from dss.core.queueing.dead_letters import DeadLetters
from dss.core.queueing.partition import DONE, unknown_queue
from dss.core.queueing.records import (
    EXPIRED,
    GONE,
    LEASED,
    NACKED,
    NO_MESSAGE,
    REJECTED,
    Queue,
    Record,
    RecordBatch,
)


class Settlements(DeadLetters, RecordBatches):
    """Applies the commands that end or extend a message's lease, such as ack and nack.

    It also handles the expiry of leases, delivery delays and message TTLs.
    """

    def _ack(self, command: Ack) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if queue.key_queues is not None:
            return self._ack_in_order(queue, command)
        records, fired = queue.records, queue.moved
        stale = []
        size = 0
        for position, (sequence, deliveries) in enumerate(command.deliveries):
            record = records.get(sequence)
            if record is None or record.state != LEASED or record.deliveries != deliveries:
                stale.append(position)
                continue
            if isinstance(record, RecordBatch):
                record = self._single_record(queue, sequence)
            del records[sequence]
            if fired:
                queue.unindex_moved(record)
            size += len(record.message.body)
            self._count_metadata(queue, record, -1)
            record.state, record.due_ms, record.message = GONE, 0, NO_MESSAGE
        self._count_acked(queue, len(command.deliveries) - len(stale), size)
        return (200, Settled(tuple(stale))) if stale else DONE

    def _ack_ranges(self, command: AckRanges) -> Result:
        """Acknowledge ranges of messages that have consecutive sequence numbers.

        Messages that are stored together in a leased `RecordBatch` are removed in bulk. As soon as
        a message is not in such a batch, `_ack` handles it and all remaining messages one by one.
        """
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += sum(count for _, count in command.runs)
        acked = 0
        for first, count in command.runs:
            at, end = first, first + count
            while at < end:
                batch = queue.records.get(at)
                if not isinstance(batch, RecordBatch) or batch.state != LEASED:
                    _, rest = self._ack(Ack(queue.name, command.expand().deliveries[acked:]))
                    return 200, Settled(tuple(acked + position for position in rest.stale))
                part = self._remove_range(queue, batch, at, end - at)
                self._count_acked(queue, len(part.bodies), part.size)
                at += len(part.bodies)
                acked += len(part.bodies)
        return DONE

    def _count_acked(self, queue: Queue, acked: int, size: int) -> None:
        queue.counts[LEASED] -= acked
        queue.counters.acked += acked
        queue.bytes -= size
        self._messages -= acked
        self._bytes -= size

    def _ack_in_order(self, queue: Queue, command: Ack) -> Result:
        """Acknowledge messages of an ordered queue, unblocking the next message of each key."""
        leased, stale = self._leased_records(queue, command.deliveries)
        for record in leased:
            self._delete(queue, record)
        queue.counters.acked += len(leased)
        return 200, Settled(stale)

    def _nack(self, command: Nack | Fail) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.nacked += len(leased)
        reason = command.reason if isinstance(command, Fail) else ""
        for record in leased:
            self._requeue(queue, record, command.delay_ms, NACKED, reason)
        return 200, Settled(stale)

    def _reject(self, command: Reject) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.rejected += len(leased)
        for record in leased:
            self._dead_letter(queue, record, REJECTED, command.reason)
        return 200, Settled(stale)

    def _release(self, command: Release) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.released += len(leased)
        queue.counts[LEASED] -= len(leased)
        for record in leased:
            record.tries -= 1
            self._make_ready(queue, record)
        return 200, Settled(stale)

    def _extend(self, command: Extend) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        due_ms = self._log_ms + command.visibility_ms
        changed = [record for record in leased if record.due_ms != due_ms]
        if changed:
            self._set_timer(queue, changed, LEASED, due_ms)
        return 200, Settled(stale)

    def _expire(self, command: Expire) -> Result:
        return DONE  # `apply` has already fired the timers.

    # --- timers --------------------------------------------------------------------------

    def _fire_timers(self) -> None:
        """Fire the due lease, delay and TTL timers, stopping after about DUE_ITEMS_MAX messages.

        All timers of the same millisecond fire together, in order of the messages' sequence
        numbers, so that every replica fires them in the same order. The timer heap's own order
        would not do: it differs between a replica that loaded a snapshot and one that replayed the
        log.
        """
        fired = 0
        while self._timers and self._timers[0][0] <= self._log_ms and fired < DUE_ITEMS_MAX:
            at_ms = self._timers[0][0]
            expired: dict[int, tuple[Queue, Record]] = {}
            while self._timers and self._timers[0][0] == at_ms:
                _, _, queue, records = heappop(self._timers)
                self._timer_records -= len(records)
                if queue.alive:
                    for record in records:
                        if record.due_ms != at_ms:
                            continue
                        if isinstance(record, RecordBatch):
                            # The expanded records get timers for this same millisecond.
                            self._expand_range(queue, record, record.sequence, len(record.bodies))
                        else:
                            expired[record.sequence] = queue, record
            fired += len(expired)
            for _, (queue, record) in sorted(expired.items()):
                if record.due_ms == at_ms:
                    self._on_timer(queue, record)

    def _on_timer(self, queue: Queue, record: Record) -> None:
        """Handle the end of a message's visibility timeout, delay or TTL."""
        expires_ms = record.options.expires_ms if record.options is not None else 0
        if record.state != LEASED and 0 < expires_ms <= record.due_ms:
            self._expire_message(queue, record)
            return
        # A delayed message is dead-lettered here only if `max_deliveries` was lowered after its
        # nack.
        cause = NACKED
        if record.state == LEASED:
            queue.counters.expired += 1
            cause = EXPIRED
        self._requeue(queue, record, 0, cause, "")

    def _requeue(
        self, queue: Queue, record: Record, delay_ms: int, cause: int, reason: str
    ) -> None:
        """Requeue a message, or dead-letter it if it has used all its delivery attempts."""
        if record.tries >= queue.settings.max_deliveries:
            self._dead_letter(queue, record, cause, reason)
            return
        queue.counts[record.state] -= 1
        if delay_ms:
            self._delay(queue, record, self._log_ms + delay_ms)
        else:
            self._make_ready(queue, record)
