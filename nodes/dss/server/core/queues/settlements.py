"""The commands that end or extend a message's lease, and the timers of a partition.

Ack ends a message, nack records a failed attempt, reject dead-letters the message, and release
requeues it without counting an attempt. The timers end leases, delivery delays and TTLs. A message
that is cancelled while it is leased ends instead of being requeued.

A partition cannot see whether a consumer has started a leased message: the message may be
prefetched, or the response may have been lost. A consumer can therefore take a provisional lease,
and report the start with `Extend.started`. If the lease expires before that, it is not an attempt.
"""

from collections.abc import Iterator, Sequence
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
    UNIQUE_IDS_LEVEL,
)
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues.blocks import LEASE_KIND, OUTCOME, RECEIPT, SEQUENCE, STARTED_AT
from dss.server.core.queues.commands import (
    Ack,
    AckRanges,
    AckReceiptRanges,
    BulkResult,
    Cancel,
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
    Withdrawn,
)
from dss.server.core.queues.dead_letters import DeadLetters
from dss.server.core.queues.endings import CANCELLED, SKIPPED_EXPIRED, Ending
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.index import Span
from dss.server.core.queues.partition import DONE, ROW_EFFORT, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receipts import ReceiptRange
from dss.server.core.queues.records import (
    BEHIND,
    COUNTED,
    DELAYED,
    DRAINING,
    EXPIRED,
    FINAL_DELIVERY,
    LEASED,
    NACKED,
    PROVISIONAL,
    REJECTED,
    Record,
)
from dss.server.core.queues.reports import FailureReport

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
        has_started = ending.outcome != SKIPPED_EXPIRED
        if isinstance(command, Ack) and command.unstarted:
            has_started = False
            if queue.flow is not None:
                self._refund(queue, self._leased_records(queue, command.deliveries)[0])
        if queue.settings.fair and self._ack_scattered(queue, command, ending):
            return DONE
        stale = []
        position = 0
        for first, numbers in _ranges(command):
            while numbers:
                span = _leased_span(queue, first, numbers)
                if span is None:
                    stale.append(position)
                else:
                    if has_started and queue.settings.history_ms:
                        self._record_starts(span)
                    self._end(queue, span, ending)
                done = 1 if span is None else span.end - span.start
                del numbers[:done]
                first += done
                position += done
                self.effort += ROW_EFFORT + done
        queue.counters.acked += position - len(stale)
        return (200, Settled(tuple(stale))) if stale else DONE

    def _ack_scattered(self, queue: Queue, command: AnyAck, ending: Ending) -> bool:
        """Try to acknowledge a fair queue's deliveries at once, because they seldom form ranges."""
        assert isinstance(queue.messages, FairIndex)
        if queue.settings.ordered or queue.settings.history_ms or not isinstance(command, Ack):
            return False
        if self.marks:  # Only `_end` pins messages for a backup.
            return False
        if (removed := queue.messages.remove_leased(command.deliveries)) is None:
            return False
        self.payloads.drop(removed)
        self.recent_endings.add(
            queue.name, queue.incarnation, removed, ending.outcome, self._log_ms
        )
        if queue.refunds.leases:
            queue.refunds.forget(removed)
        self._became_ready[queue.name] = None
        self.effort += ROW_EFFORT * len(removed)
        queue.counters.acked += len(removed)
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
        """Do as `_record_starts` for one message, if its queue has a history."""
        if record.lease_kind == PROVISIONAL and queue.settings.history_ms:
            record.started_at_ms = self.unix_clock.unix_ms(self._log_ms)
            queue.messages.set_column(record.sequence, STARTED_AT, record.started_at_ms)

    def _leased_records(
        self, queue: Queue, deliveries: tuple[Delivery, ...]
    ) -> tuple[list[Record], tuple[int, ...]]:
        """Look up the leased messages for (sequence number, receipt number) pairs.

        Return the messages' records, and the positions in `deliveries` of the stale pairs. A pair
        is stale if it matches no current lease, or if the same pair appears earlier in the list.
        """
        leased: dict[int, Record] = {}
        stale = []
        for position, (sequence, number) in enumerate(deliveries):
            record = None if sequence in leased else queue.messages.get(sequence)
            if record is None or record.state != LEASED or record.receipt_number != number:
                stale.append(position)
            else:
                leased[sequence] = record
        self.effort += ROW_EFFORT * len(deliveries)
        return list(leased.values()), tuple(stale)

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
            self._requeue(queue, record, command.delay_ms, NACKED, reason, report)
        return 200, Settled(stale)

    def _reject(self, command: Reject) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.rejected += len(leased)
        if command.unstarted:
            self._refund(queue, leased)
        for record in leased:
            if not command.unstarted:
                self._record_start(queue, record)
            self._dead_letter(queue, record, REJECTED, command.reason, command.report)
        return 200, Settled(stale)

    def _release(self, command: Release) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        leased, stale = self._leased_records(queue, command.deliveries)
        queue.counters.released += len(leased)
        if command.unstarted and not (command.interrupted or command.snoozed):
            self._refund(queue, leased)
        for record in leased:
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
        leased, stale = self._leased_records(queue, command.deliveries)
        draining = command.draining and self.level >= KEY_CONTROL_LEVEL
        for record in leased:
            record.due_ms = self._log_ms + command.visibility_ms
            if (command.started or draining) and record.lease_kind == PROVISIONAL:
                self._record_start(queue, record)
                record.lease_kind = FINAL_DELIVERY if command.final_delivery else COUNTED
            if draining:
                record.lease_kind |= DRAINING
            queue.messages.update(record)
        return 200, Settled(stale)

    def _cancel(self, command: Cancel) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += ROW_EFFORT
        record = queue.messages.get(command.sequence)
        if record is None:
            return 200, Withdrawn(missing=(0,))
        if record.state != LEASED:
            self._end_cancelled(queue, record)
            return 200, Withdrawn()
        if command.leased:
            queue.messages.set_column(record.sequence, OUTCOME, CANCELLED)
            self._cancelling[record.sequence] = queue.name
        return 200, Withdrawn(leased=(0,))

    def _end_cancelled(
        self, queue: Queue, record: Record, reason: str = "", report: FailureReport | None = None
    ) -> None:
        queue.counters.withdrawn += 1
        self._end(queue, queue.messages.row(record.sequence), Ending(CANCELLED, reason, report))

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
        if record.lease_kind == PROVISIONAL and record.lost_leases < LOST_LEASES_MAX:
            record.lost_leases += 1
            record.discount_tries(1)
            self._redeliver(queue, record, 0)
        else:
            if not record.lease_kind & DRAINING:
                self._count_interruption(record)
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
        if record.outcome == CANCELLED:
            self._end_cancelled(queue, record, reason, report)
            return
        if record.tries == queue.settings.max_deliveries and record.lease_kind & FINAL_DELIVERY:
            delay_ms = 0
        elif record.tries >= queue.settings.max_deliveries:
            self._dead_letter(queue, record, cause, reason, report)
            return
        if record.state == LEASED and self.level >= RETRY_REASONS_LEVEL:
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
        if record.outcome == CANCELLED:
            queue.messages.update(record)  # The history copies the row, with its attempt count.
            self._end_cancelled(queue, record)
            return
        if record.sequence in queue.refunds.leases:
            queue.refunds.pop(record.sequence)
        if delay_ms:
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
