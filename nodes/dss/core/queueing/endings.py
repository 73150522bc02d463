"""The commands that settle or extend a lease, and the timers that end leases, delays and TTLs."""

from __future__ import annotations

from heapq import heappop

from dss.base.limits import DUE_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.commands import (
    Ack,
    AckRuns,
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
    Run,
)
from dss.core.queueing.runs import Runs


class Endings(DeadLetters, Runs):
    """The handlers for ack, nack, reject, release, extend and expired timers."""

    def _ack(self, command: Ack) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if queue.lines is not None:
            return self._ack_in_order(queue, command)
        records, moved = queue.records, queue.moved
        stale = []
        size = 0
        for position, (sequence, deliveries) in enumerate(command.deliveries):
            record = records.get(sequence)
            if record is None or record.state != LEASED or record.deliveries != deliveries:
                stale.append(position)
                continue
            if isinstance(record, Run):
                record = self._single(queue, sequence)
            del records[sequence]
            if moved:
                queue.forget_moved(record)
            size += len(record.message.body)
            self._count_metadata(queue, record, -1)
            record.state, record.due_ms, record.message = GONE, 0, NO_MESSAGE
        self._count_acked(queue, len(command.deliveries) - len(stale), size)
        return (200, Settled(tuple(stale))) if stale else DONE

    def _ack_runs(self, command: AckRuns) -> Result:
        """Acknowledge ranges of messages in leased record batches.

        At the first message that is not in a leased batch, fall back to `_ack` for the rest.
        """
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += sum(count for _, count in command.runs)
        done = 0
        for first, count in command.runs:
            at, end = first, first + count
            while at < end:
                run = queue.records.get(at)
                if not isinstance(run, Run) or run.state != LEASED:
                    _, rest = self._ack(Ack(queue.name, command.spelled_out().deliveries[done:]))
                    return 200, Settled(tuple(done + position for position in rest.stale))
                part = self._end_part(queue, run, at, end - at)
                self._count_acked(queue, len(part.bodies), part.size)
                at += len(part.bodies)
                done += len(part.bodies)
        return DONE

    def _count_acked(self, queue: Queue, done: int, size: int) -> None:
        queue.counts[LEASED] -= done
        queue.counters.acked += done
        queue.bytes -= size
        self._messages -= done
        self._bytes -= size

    def _ack_in_order(self, queue: Queue, command: Ack) -> Result:
        """Acknowledge messages of an ordered queue, unblocking the next message of each key."""
        held, stale = self._held(queue, command.deliveries)
        for record in held:
            self._finish(queue, record)
        queue.counters.acked += len(held)
        return 200, Settled(stale)

    def _nack(self, command: Nack | Fail) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        held, stale = self._held(queue, command.deliveries)
        queue.counters.nacked += len(held)
        reason = command.reason if isinstance(command, Fail) else ""
        for record in held:
            self._return(queue, record, command.delay_ms, NACKED, reason)
        return 200, Settled(stale)

    def _reject(self, command: Reject) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        held, stale = self._held(queue, command.deliveries)
        queue.counters.rejected += len(held)
        for record in held:
            self._die(queue, record, REJECTED, command.reason)
        return 200, Settled(stale)

    def _release(self, command: Release) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        held, stale = self._held(queue, command.deliveries)
        queue.counters.released += len(held)
        queue.counts[LEASED] -= len(held)
        for record in held:
            record.tries -= 1
            self._show(queue, record)
        return 200, Settled(stale)

    def _extend(self, command: Extend) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        held, stale = self._held(queue, command.deliveries)
        due_ms = self._log_ms + command.visibility_ms
        changed = [record for record in held if record.due_ms != due_ms]
        if changed:
            self._wait(queue, changed, LEASED, due_ms)
        return 200, Settled(stale)

    def _expire(self, command: Expire) -> Result:
        return DONE  # `apply` has already fired the timers.

    # --- timers --------------------------------------------------------------------------

    def _ripen(self) -> None:
        """Fire the timers that are due, stopping after about DUE_ITEMS_MAX messages.

        All timers of the same millisecond fire together, in sequence order. A replica that replayed
        the log and one that was restored from a snapshot group their heap entries differently, and
        that must not affect the outcome.
        """
        moved = 0
        while self._due and self._due[0][0] <= self._log_ms and moved < DUE_ITEMS_MAX:
            at_ms = self._due[0][0]
            ripe: dict[int, tuple[Queue, Record]] = {}
            while self._due and self._due[0][0] == at_ms:
                _, _, queue, records = heappop(self._due)
                self._due_records -= len(records)
                if queue.alive:
                    for record in records:
                        if record.due_ms != at_ms:
                            continue
                        if isinstance(record, Run):
                            # The expanded records get timers for this same millisecond.
                            self._unfold(queue, record, record.sequence, len(record.bodies))
                        else:
                            ripe[record.sequence] = queue, record
            moved += len(ripe)
            for _, (queue, record) in sorted(ripe.items()):
                if record.due_ms == at_ms:
                    self._ends(queue, record)

    def _ends(self, queue: Queue, record: Record) -> None:
        """Handle the end of a message's visibility timeout, delay or TTL."""
        expires_ms = record.plan.expires_ms if record.plan is not None else 0
        if record.state != LEASED and 0 < expires_ms <= record.due_ms:
            self._lapse(queue, record)
            return
        # A delayed message is dead-lettered here only if `max_deliveries` was lowered after its
        # nack.
        cause = NACKED
        if record.state == LEASED:
            queue.counters.expired += 1
            cause = EXPIRED
        self._return(queue, record, 0, cause, "")

    def _return(self, queue: Queue, record: Record, delay_ms: int, cause: int, reason: str) -> None:
        """Requeue a leased or delayed message, or dead-letter it if it has no attempts left."""
        if record.tries >= queue.settings.max_deliveries:
            self._die(queue, record, cause, reason)
            return
        queue.counts[record.state] -= 1
        if delay_ms:
            self._hide(queue, record, self._log_ms + delay_ms)
        else:
            self._show(queue, record)
