"""The commands that end or extend a message's lease, and the timers of a partition.

Ack ends a message, nack records a failed attempt, reject dead-letters the message, and release
requeues it without counting an attempt. The timers end leases, delivery delays and TTLs. A message
that is cancelled while it is leased ends instead of being requeued.

A partition cannot see whether a consumer has started a leased message: the message may be
prefetched, or the response may have been lost. A consumer can therefore take a provisional lease,
and report the start with `Extend.started`. If the lease expires before that, it is not an attempt.

From feature level 8, a row remembers the receipt of an expired lease until its next delivery. An
ack that states an outcome is accepted until then, because its consumer may only have stalled.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from dss.base.levels import (
    ENFORCED_LEVEL,
    HISTORY_LEVEL,
    INSTALLATION_LEVEL,
    KEY_CONTROL_LEVEL,
    PAYLOAD_FILES_LEVEL,
    PROVISIONAL_LEVEL,
    RETRY_REASONS_LEVEL,
    TASK_RECORDS_LEVEL,
    UNIQUE_IDS_LEVEL,
)
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues.blocks import (
    KIND,
    LATE_RECEIPT,
    LEASE_KIND,
    OUTCOME,
    RECEIPT,
    SEQUENCE,
    STARTED_AT,
    TRIES,
    UNCOUNTED,
)
from dss.server.core.queues.commands import (
    Ack,
    AckRanges,
    AckReceiptRanges,
    BulkResult,
    Delivery,
    Expire,
    Extend,
    Fail,
    Nack,
    Promote,
    Reject,
    Release,
    SetClock,
    Settled,
    Start,
    Started,
    TaskResult,
)
from dss.server.core.queues.dead_letters import DeadLetters
from dss.server.core.queues.endings import (
    ACKNOWLEDGED,
    CANCELLED,
    FAILED,
    INTERRUPTED,
    SKIPPED_EXPIRED,
    STARTED,
    Ending,
)
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.index import Span
from dss.server.core.queues.partition import DONE, ROW_EFFORT, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receipts import ReceiptRange
from dss.server.core.queues.records import (
    AT_MOST_ONCE,
    BEHIND,
    COUNTED,
    DEAD,
    DEAD_HEADERS,
    DELAYED,
    DRAINING,
    EXPIRED,
    FINAL_DELIVERY,
    LEASED,
    NACKED,
    PROVISIONAL,
    REJECTED,
    UNCOUNTED_RECEIPT,
    WORKER_LOST_REASON,
    Failure,
    Record,
)
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.retries import retries_of, with_attempt
from dss.server.core.queues.workflows.runs import AWAKE

LOST_LEASES_MAX: Final = 20
"""How many provisional leases of a message may expire without using an attempt. Further ones count,
so that a message that no consumer can start, such as a damaged one, becomes a dead letter.
"""
INTERRUPTIONS_MAX: Final = 5
"""After this many interrupted attempts in a row, a release of an interrupted message uses an
attempt. A task that shares its process with one that keeps timing out would otherwise never end.
"""
RETRY_FAILURES_MAX: Final = 5_000
"""How many distinct failures the waiting messages of a queue keep in one partition. Further retries
keep no reason, so that a failing backlog cannot use up the memory for sends. The value is a
replicated rule of feature level 5.
"""
DUE_TIMES_MAX: Final = 100
"""From feature level 4, how many different deadlines one log entry processes. Each needs a search
of the index, and so costs more than a further message with the same deadline.
"""
INTERRUPTED_REASON: Final = "interrupted too many times"

AnyAck = Ack | AckRanges | AckReceiptRanges
_Range = tuple[int, list[int]]
"""Deliveries of consecutive messages: (first sequence number, each one's receipt number)."""
_NO_OUTCOME: Final = Ending()


def first_sequence(wall_ms: int) -> int:
    """Return the number above which a new partition's sequence numbers start at feature level 6.

    Task results are stored by message id, and may outlive a cluster. This number grows faster than
    a partition's, so a new cluster repeats no id. It is half of a restored cluster's, so that a
    clock that was years ahead does not prevent a restore.
    """
    return min(max(0, 1_000 * wall_ms), TOKEN_FLOOR_MAX) // 2


class Settlements(DeadLetters):
    """The handlers for ack, nack, reject, release, extend and expired timers."""

    def _ack(self, command: AnyAck) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        ending = (None if isinstance(command, AckRanges) else command.ending) or _NO_OUTCOME
        if ending.report is not None and ending.report.exception:
            ending = replace(ending, report=self._storable(ending.report))
        results: Sequence[TaskResult | None] = getattr(command, "results", ())
        has_started = ending.outcome != SKIPPED_EXPIRED
        if isinstance(command, Ack) and command.unstarted:
            has_started = False
            if queue.flow is not None:
                self._refund(queue, self._leased_records(queue, command.deliveries)[0])
        is_discounted = not has_started and self.level >= TASK_RECORDS_LEVEL
        if (
            queue.settings.fair
            and not is_discounted
            and self._ack_scattered(queue, command, ending, results)
        ):
            return DONE
        stale = []
        position = 0
        for first, numbers in _ranges(command):
            while numbers:
                span = _leased_span(queue, first, numbers)
                done = 1 if span is None else span.end - span.start
                own = results[position : position + done]
                if span is None:
                    if not self._ack_late(queue, (first, numbers[0]), ending, own, has_started):
                        stale.append(position)
                else:
                    if is_discounted:
                        _discount_attempts(span)
                    elif has_started and queue.settings.history_ms:
                        self._record_starts(span)
                    self._end(queue, span, ending, own)
                del numbers[:done]
                first += done
                position += done
                self.effort += ROW_EFFORT + done
        queue.counters.acked += position - len(stale)
        return (200, Settled(tuple(stale))) if stale else DONE

    def _ack_scattered(
        self, queue: Queue, command: AnyAck, ending: Ending, results: Sequence[TaskResult | None]
    ) -> bool:
        """Try to acknowledge a fair queue's deliveries at once, because they seldom form ranges."""
        assert isinstance(queue.messages, FairIndex)
        if queue.settings.ordered or queue.settings.history_ms or not isinstance(command, Ack):
            return False
        if self.marks:  # Only `_end` pins messages for a backup.
            return False
        by_sequence = {
            one[0]: result for one, result in zip(command.deliveries, results, strict=False)
        }

        def end_row(span: Span) -> None:
            sequences = span.values(SEQUENCE)
            self._write_records(
                queue, queue.messages, span, ending, [by_sequence.get(sequences[0])]
            )
            self._note_ends(queue, queue.messages, span, sequences, ending.outcome, self._log_ms)
            self._end_runs(queue, queue.messages, sequences)

        has_tasks = results or queue.messages.tasks.count or queue.tasks.memory or self.awaited
        is_plain = not has_tasks and ending.outcome != INTERRUPTED
        removed = queue.messages.remove_leased(command.deliveries, None if is_plain else end_row)
        if removed is None:
            return False
        self.payloads.drop(self._unkept(removed) if self.records.kept else removed)
        if is_plain:
            self.recent_endings.add(
                queue.name, queue.incarnation, removed, ending.outcome, self._log_ms
            )
        if queue.refunds.leases:
            queue.refunds.forget(removed)
        self._became_ready[queue.name] = None
        self.effort += ROW_EFFORT * len(removed)
        queue.counters.acked += len(removed)
        return True

    def _expired_delivery(self, queue: Queue, delivery: Delivery) -> tuple[Queue, Record] | None:
        """Return the row of a delivery whose lease has expired, and the queue that has it now.

        Return None if the message has been delivered or redriven since.
        """
        sequence, number = delivery
        holder = queue
        record = queue.messages.get(sequence) or queue.dead.get(sequence)
        if record is None:
            holder = self._queues.get(queue.settings.dead_letter_queue or "") or queue
            record = holder.messages.get(sequence)
            if record is None or not record.failure.moved or record.failure.origin[0] != queue.name:
                return None
        if (
            record.state == LEASED
            or not number
            or record.late_receipt & ~UNCOUNTED_RECEIPT != number
        ):
            return None
        return holder, record

    def _ack_late(
        self,
        queue: Queue,
        delivery: Delivery,
        ending: Ending,
        results: Sequence[TaskResult | None],
        has_started: bool,
    ) -> bool:
        """End a message whose lease has expired. Return False if the delivery is stale."""
        if ending.outcome in (ACKNOWLEDGED, STARTED):
            return False
        if (found := self._expired_delivery(queue, delivery)) is None:
            return False
        holder, record = found
        index = holder.dead if record.state == DEAD else holder.messages
        is_counted = not record.late_receipt & UNCOUNTED_RECEIPT
        if holder is not queue:  # The move has reset the attempt count.
            record.discount_tries(-min(record.uncounted, _tries_before_move(record.failure)))
        if has_started and not is_counted:
            record.discount_tries(-1)
            index.set_column(record.sequence, STARTED_AT, self.unix_clock.unix_ms(self._log_ms))
        elif is_counted and not has_started and record.tries:
            record.discount_tries(1)
        index.set_column(record.sequence, TRIES, record.tries)
        index.set_column(record.sequence, UNCOUNTED, record.uncounted)
        if record.failure.reason == WORKER_LOST_REASON:
            index.set_failure(record.sequence, replace(record.failure, cause=0, reason=""))
        span = index.row(record.sequence)
        self._write_records(queue, index, span, ending, results)
        if holder is not queue:
            self._note_ends(queue, index, span, (record.sequence,), ending.outcome, self._log_ms)
        # In the history of a dead-letter queue, a moved message stands for a failure of its origin.
        self._retire(holder, index, span, ending, self._log_ms, origin=queue)
        if record.state == DEAD:
            index.remove(span)
        else:
            self._dequeue(holder, span)
        return True

    def _reject_late(
        self,
        queue: Queue,
        delivery: Delivery,
        command: Reject,
        results: Sequence[TaskResult | None],
    ) -> bool:
        """Replace WORKER_LOST_REASON with the task's own error. Return False if it is stale."""
        found = self._expired_delivery(queue, delivery)
        if found is None or found[1].state != DEAD or found[1].failure.reason != WORKER_LOST_REASON:
            return False
        record = found[1]
        death = replace(
            record.failure, cause=REJECTED, reason=command.reason, report=command.report
        )
        queue.dead.set_failure(record.sequence, death)
        queue.dead.set_column(record.sequence, LATE_RECEIPT, 0)
        span = queue.dead.row(record.sequence)
        self._write_records(queue, queue.dead, span, Ending(FAILED), results, death)
        self._wake(span)
        return True

    def _record_starts(self, span: Span) -> None:
        """Record that the provisional leases among these rows have started now.

        A consumer does not report the start of an attempt that ends within 100 ms, so the command
        that settles such a lease does this too.
        """
        if span.has(LEASE_KIND):
            now_ms = self.unix_clock.unix_ms(self._log_ms)
            rows = zip(span.values(LEASE_KIND), span.values(STARTED_AT), strict=True)
            starts = [now_ms if kind == PROVISIONAL else at_ms for kind, at_ms in rows]
            span.block.assign(STARTED_AT, span.start, starts)

    def _record_start(self, queue: Queue, record: Record) -> None:
        """Do as `_record_starts` for one message, if it has a task id or a history."""
        if record.lease_kind == PROVISIONAL and (queue.settings.history_ms or record.kind):
            record.started_at_ms = self.unix_clock.unix_ms(self._log_ms)
            queue.messages.set_column(record.sequence, STARTED_AT, record.started_at_ms)

    def _leased_rows(
        self, queue: Queue, deliveries: tuple[Delivery, ...]
    ) -> tuple[dict[int, Span], tuple[int, ...]]:
        """Look up the leased messages for (sequence number, receipt number) pairs.

        Return the messages' rows by their positions in `deliveries`, and the positions of the stale
        pairs. A pair is stale if it matches no current lease, or if the same pair appears earlier.
        """
        rows: dict[int, Span] = {}
        found: set[int] = set()
        stale = []
        for position, (sequence, number) in enumerate(deliveries):
            row = None if sequence in found else _leased_span(queue, sequence, [number])
            if row is None:
                stale.append(position)
            else:
                found.add(sequence)
                rows[position] = row
        self.effort += ROW_EFFORT * len(deliveries)
        return rows, tuple(stale)

    def _leased_records(
        self, queue: Queue, deliveries: tuple[Delivery, ...]
    ) -> tuple[list[Record], tuple[int, ...]]:
        """Do as `_leased_rows`, but return records, which stay valid when rows are removed."""
        rows, stale = self._leased_rows(queue, deliveries)
        records = [queue.messages.record(row.block, row.start) for row in rows.values()]
        for record in records:
            record.late_receipt = 0  # It belongs to an earlier delivery.
        return records, stale

    def _refund(self, queue: Queue, leased: list[Record]) -> None:
        """Return the tokens of leases that are about to end without a start."""
        flow, fair = queue.flow, queue.messages.fair
        if flow is None:
            return
        for record in leased:
            if record.sequence in queue.refunds.leases:
                credit, key_credit = queue.refunds.pop(record.sequence)
                flow.bucket -= credit
                if fair is not None:
                    fair.refund(record.key, key_credit, self._log_ms)
        self._schedule_refill(queue.name)

    def _nack(self, command: Nack | Fail) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.nacked += len(leased)
        reason, report = (
            ("", None) if isinstance(command, Nack) else (command.reason, command.report)
        )
        for record in leased:
            record.interruptions = 0
            self._record_start(queue, record)
            self._requeue(queue, record, command.delay_ms, NACKED, reason, self._storable(report))
        return 200, Settled(stale)

    def _reject(self, command: Reject) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.rejected += len(leased)
        if command.unstarted:
            self._refund(queue, leased)
        results: Sequence[TaskResult | None] = getattr(command, "results", ())
        report = self._storable(command.report)
        current = sorted(set(range(len(command.deliveries))).difference(stale))
        for position, record in zip(current, leased, strict=True):
            if not command.unstarted:
                self._record_start(queue, record)
            elif self.level >= TASK_RECORDS_LEVEL:
                record.discount_tries(1)
            own = results[position : position + 1]
            self._dead_letter(queue, record, REJECTED, command.reason, report, own)
        refused = [
            at
            for at in stale
            if not self._reject_late(queue, command.deliveries[at], command, results[at : at + 1])
        ]
        queue.counters.rejected += len(stale) - len(refused)
        return 200, Settled(tuple(refused))

    def _release(self, command: Release) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.released += len(leased)
        if command.unstarted and not (command.interrupted or command.snoozed):
            self._refund(queue, leased)
        for record in leased:
            if command.snoozed or (command.unstarted and not command.interrupted):
                record.lease_kind &= ~AT_MOST_ONCE  # The consumer knows that it may run again.
            if record.must_not_rerun:
                self._requeue(queue, record, 0, EXPIRED, "")
                continue
            if self.level >= KEY_CONTROL_LEVEL:
                if command.snoozed:
                    record.interruptions = 0
                self._set_release_reason(queue, record, command.reason)
            if command.interrupted:
                if record.interruptions == INTERRUPTIONS_MAX:
                    self._requeue(queue, record, command.delay_ms, NACKED, INTERRUPTED_REASON)
                    continue
                self._count_interruption(record)
            record.discount_tries(1)
            self._redeliver(queue, record, command.delay_ms)
        return 200, Settled(stale)

    def _extend(self, command: Extend) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        rows, stale = self._leased_rows(queue, command.deliveries)
        self._extend_leases(queue, rows.values(), command, started=command.started)
        return 200, Settled(stale)

    def _extend_leases(
        self, queue: Queue, rows: Iterable[Span], command: Extend, *, started: bool
    ) -> None:
        """Extend leases in place. Most tasks report their start, so this builds no `Record`."""
        flags = DRAINING if command.draining and self.level >= KEY_CONTROL_LEVEL else 0
        started = started or bool(flags)
        if isinstance(command, Start) and command.at_most_once:
            flags |= AT_MOST_ONCE
        for row in rows:
            columns = row.block.columns
            kind = columns[LEASE_KIND][row.start] if columns[LEASE_KIND] else COUNTED
            if started and kind == PROVISIONAL:
                kind = FINAL_DELIVERY if command.final_delivery else COUNTED
                if queue.settings.history_ms or (columns[KIND] and columns[KIND][row.start]):
                    row.block.set(STARTED_AT, row.start, self.unix_clock.unix_ms(self._log_ms))
            queue.messages.extend_lease(row, self._log_ms + command.visibility_ms, kind | flags)

    def _start(self, command: Start) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        rows, stale = self._leased_rows(queue, command.deliveries)
        cancelled = []
        for position, row in rows.items() if command.before_start else ():
            if (outcomes := row.block.columns[OUTCOME]) and outcomes[row.start] == CANCELLED:
                cancelled.append(position)
        for position in cancelled:
            del rows[position]
        self._extend_leases(queue, rows.values(), command, started=not command.is_check)
        if cancelled:  # This comes last, because it removes rows.
            deliveries = tuple([command.deliveries[position] for position in cancelled])
            for record in self._leased_records(queue, deliveries)[0]:
                self._refund(queue, [record])
                record.discount_tries(1)
                self._redeliver(queue, record, 0)
        return 200, Started(tuple(sorted([*stale, *cancelled])), tuple(cancelled))

    def _promote(self, command: Promote) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        count = 0
        for sequence in command.sequences:
            record = queue.messages.get(sequence)
            if record is not None and record.state == DELAYED:
                record.not_before_ms = 0
                self._end_delay(queue, record)
                count += 1
        self.effort += ROW_EFFORT * len(command.sequences)
        return 200, BulkResult(count)

    def _expire(self, command: Expire) -> Result:
        return DONE  # `apply` has already fired the timers.

    def _set_clock(self, command: SetClock) -> Result:
        if self.level >= UNIQUE_IDS_LEVEL:
            self._skip_ids(command.wall_ms or command.own_ms)
        if self.level >= HISTORY_LEVEL and (unix_ms := command.wall_ms or command.own_ms):
            self.unix_clock.record(self._log_ms, unix_ms, self._sequence)
        self._has_wall_clock = command.wall_ms is not None
        if command.wall_ms is not None:
            self._wall_offset_ms = command.wall_ms - self._log_ms
            if not self._sequence and self.level >= INSTALLATION_LEVEL:
                self._sequence = first_sequence(command.wall_ms)
        return DONE

    def _skip_ids(self, unix_ms: int) -> None:
        """Skip the message ids that a later, lost state of this partition may have issued.

        The data may have returned to a snapshot, while task results remain stored under those ids.
        No partition averages a million messages per second, so the Unix time in microseconds is
        above them all.
        """
        floor = 1_000 * unix_ms
        if floor < self._sequence and self._wall_offset_ms:
            # A clock that was once ahead has put the ids ahead too. Skip one id for each
            # microsecond of downtime instead, which includes the whole life of a lost state.
            downtime_ms = unix_ms - (self._log_ms + self._wall_offset_ms)
            floor = self._sequence + 1_000 * downtime_ms
        self._sequence = max(self._sequence, min(floor, TOKEN_FLOOR_MAX))

    # --- timers --------------------------------------------------------------------------

    def _fire_timers(self) -> None:
        """Fire up to DUE_ITEMS_MAX due timers, in order of time and then of sequence number.

        Below feature level 4, all timers of one millisecond fire together, even beyond that limit.
        From that level on, the timers have at most DUE_TIMES_MAX different deadlines. Timers
        in log time fire before those on the wall clock.
        """
        fired = times = 0
        while fired < DUE_ITEMS_MAX and (times < DUE_TIMES_MAX or self.level < PAYLOAD_FILES_LEVEL):
            limit = DUE_ITEMS_MAX - fired if self.level >= PAYLOAD_FILES_LEVEL else None
            due_ms, messages = self._timers.log.first_due(self._log_ms, limit)
            on_wall_clock = not messages
            if on_wall_clock:
                wall_ms = self._log_ms + self._wall_offset_ms
                due_ms, messages = self._timers.wall.first_due(wall_ms, limit)
            if not messages:
                break
            fired += len(messages)
            times += 1
            for sequence, name in messages:
                record = self._queues[name].messages[sequence]
                if on_wall_clock:
                    self._end_delay(self._queues[name], record)
                # An earlier timer may have unblocked this message, and so changed its deadline.
                elif record.due_ms == due_ms:
                    self._on_timer(self._queues[name], record)
        self.effort += ROW_EFFORT * fired

    def _end_delay(self, queue: Queue, record: Record) -> None:
        """Handle the end of a delay on the wall clock. The message may still wait for its key."""
        record.visible_at_ms = 0
        if record.state == BEHIND:
            queue.messages.update(record)
        else:
            self._requeue(queue, record, 0, NACKED, "")

    def _on_timer(self, queue: Queue, record: Record) -> None:
        """Handle the end of a message's visibility timeout, delay or TTL."""
        if record.state != LEASED and 0 < record.expires_ms <= record.due_ms:
            self._expire_message(queue, record)
        elif record.state == LEASED:
            self._expire_lease(queue, record)
        else:  # This dead-letters the message only if `max_deliveries` was lowered after its nack.
            self._requeue(queue, record, 0, NACKED, "")

    def _expire_lease(self, queue: Queue, record: Record) -> None:
        queue.counters.expired += 1
        is_counted = record.lease_kind != PROVISIONAL or record.lost_leases >= LOST_LEASES_MAX
        if self.level >= TASK_RECORDS_LEVEL:
            record.late_receipt = record.receipt_number | (0 if is_counted else UNCOUNTED_RECEIPT)
        if not is_counted:
            record.lost_leases += 1
            record.discount_tries(1)
            self._redeliver(queue, record, 0)
        else:
            if not record.lease_kind & DRAINING:
                self._count_interruption(record)
            if record.must_not_rerun:
                # Its worker never stops it for a lost lease, so even a marked task may still run.
                # Only a dead letter keeps the receipt with which its late outcome counts.
                self._dead_letter(queue, record, EXPIRED, WORKER_LOST_REASON, may_move=False)
            else:
                self._requeue(queue, record, 0, EXPIRED, "")

    def _count_interruption(self, record: Record) -> None:
        if self.level >= PROVISIONAL_LEVEL:
            record.interruptions = min(record.interruptions + 1, INTERRUPTIONS_MAX)

    def _requeue(
        self,
        queue: Queue,
        record: Record,
        delay_ms: int,
        cause: int,
        reason: str,
        report: FailureReport | None = None,
    ) -> None:
        """Requeue a message, or dead-letter it if it has used all its delivery attempts."""
        if record.outcome == CANCELLED and self._ends_with_lease(queue, record):
            self._end_cancelled(queue, record, reason, report)
            return
        if record.must_not_rerun:
            # The consumers of a dead-letter queue would run the task.
            reason = reason or WORKER_LOST_REASON
            self._dead_letter(queue, record, cause, reason, report, may_move=False)
            return
        if record.tries == queue.settings.max_deliveries and record.lease_kind & FINAL_DELIVERY:
            delay_ms = 0
        elif record.tries >= queue.settings.max_deliveries:
            self._dead_letter(queue, record, cause, reason, report)
            return
        if record.state == LEASED and self.level >= RETRY_REASONS_LEVEL:
            if _keeps_retries(queue, record):
                report = with_attempt(record, cause, reason, report)
            self._set_failure(queue, record, cause, reason, report)
        self._redeliver(queue, record, delay_ms)

    def _set_release_reason(self, queue: Queue, record: Record, reason: str) -> None:
        """Replace or clear the reason why a message waits. Keep its last failure's report."""
        if len(queue.messages.failures) >= RETRY_FAILURES_MAX // 2:
            reason = ""  # The other half is reserved for failures.
        failure = record.failure
        if reason or (failure.reason and not failure.cause):
            self._set_failure(queue, record, 0, reason, failure.report)

    def _set_failure(
        self, queue: Queue, record: Record, cause: int, reason: str, report: FailureReport | None
    ) -> None:
        # In a dead-letter queue, a message keeps the failure that has brought it there.
        if not record.failure.moved:
            if len(queue.messages.failures) >= RETRY_FAILURES_MAX:
                reason, report = "", None
            failure = replace(record.failure, cause=cause, reason=reason, report=report)
            queue.messages.set_failure(record.sequence, failure)

    def _redeliver(self, queue: Queue, record: Record, delay_ms: int) -> None:
        if record.outcome == CANCELLED and self._ends_with_lease(queue, record):
            queue.messages.update(record)  # The history copies the row, with its attempt count.
            self._end_cancelled(queue, record)
            return
        assert not record.must_not_rerun, record
        if record.sequence in queue.refunds.leases:
            queue.refunds.pop(record.sequence)
        if delay_ms:
            if record.sequence in self.workflows.runs.items:  # No event may cut a backoff short.
                self.workflows.edit_run(record.sequence).wakes = AWAKE
            self._delay(record, delay_ms)
            # A delayed message holds no slot, and some worker may know a deferred task.
            if queue.flow is not None or queue.messages.failures.unknown_tasks:
                self._became_ready[queue.name] = None
        else:
            self._make_ready(queue, record)
        keys = queue.keys if self.level >= ENFORCED_LEVEL else None
        if keys is not None and record.key and keys.must_wait(record.key, record.sequence):
            following = keys.advance(record.key, record.sequence)
            self._demote_head(queue, record)
            if following is not None:
                self._unblock(queue, queue.messages[following])
        else:
            queue.messages.update(record)


def _keeps_retries(queue: Queue, record: Record) -> bool:
    """Return True if a row keeps each retried attempt, and not only its last failure."""
    if record.kind is None or record.kind.framework != "django":
        return False
    # No two such rows share a failure, so a failing backlog must leave capacity for those that do.
    has_capacity = len(queue.messages.failures) < RETRY_FAILURES_MAX // 2
    return has_capacity or bool(retries_of(record.failure.report))


def _discount_attempts(span: Span) -> None:
    """Record that the consumer has not started these leased messages."""
    span.block.assign(TRIES, span.start, [tries - 1 for tries in span.values(TRIES)])
    span.block.assign(UNCOUNTED, span.start, [count + 1 for count in span.values(UNCOUNTED)])
    if span.has(LEASE_KIND):
        span.block.fill(LEASE_KIND, span.start, span.end, COUNTED)


def _tries_before_move(failure: Failure) -> int:
    """Return the attempts of a message before it was moved to a dead-letter queue."""
    text = dict(failure.headers or ()).get(DEAD_HEADERS[-1], "")
    return int(text) if text.isascii() and text.isdecimal() else 0


def _ranges(command: AnyAck) -> Iterator[_Range]:
    """Group the deliveries of an ack into ranges of consecutive messages.

    A range may span several receive commands, because deleting it costs little more than deleting
    a single message.
    """
    pieces: Sequence[ReceiptRange]
    if isinstance(command, Ack):
        pieces = [(sequence, 1, number) for sequence, number in command.deliveries]
    elif isinstance(command, AckRanges):
        pieces = [(first, count, 1) for first, count in command.runs]
    else:
        pieces = command.ranges
    first = end = pieces[0][0]
    numbers: list[int] = []
    for sequence, count, number in pieces:
        if sequence != end:
            yield first, numbers
            first, numbers = sequence, []
        numbers += [number] * count
        end = sequence + count
    yield first, numbers


def _leased_span(queue: Queue, first: int, numbers: list[int]) -> Span | None:
    """Return as many as possible of the consecutive messages from sequence number `first` on.

    They must all be leased, with the receipt numbers in `numbers`. Return None if the first one is
    not.
    """
    span = queue.messages.find(first, len(numbers))
    if span is None:
        return None
    block, start, end = span.block, span.start, span.end
    columns, length = block.columns, end - start
    if block.states[start] != LEASED or columns[RECEIPT][start] != numbers[0]:
        return None
    if length == 1 or (
        columns[SEQUENCE][end - 1] == first + length - 1
        and block.states.count(LEASED, start, end) == length
        and columns[RECEIPT][start:end].tolist() == numbers[:length]
    ):
        return span
    return span.head(1)
