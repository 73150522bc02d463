"""The state of a partition, and the message state transitions that all commands share.

The command handlers are mixins on top of `Partition`, in sends.py, restores.py, receives.py,
settlements.py, cancellations.py, retention.py, controls.py,
backups.py and dead_letters.py.
"""

from collections.abc import Sequence
from itertools import compress
from operator import not_
from typing import Any, Final

from msgspec.structs import replace

from dss.base.levels import BASE_LEVEL, TASK_RECORDS_LEVEL
from dss.base.task_ids import WORKFLOW
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.payloads import PayloadBuffer
from dss.server.core.queues import task_records
from dss.server.core.queues.blocks import KEY, KIND, OUTCOME, SEQUENCE, TASK_HIGH, TASK_LOW
from dss.server.core.queues.commands import Delivered, QueueSettings, Settled, TaskResult
from dss.server.core.queues.endings import CANCELLED, INTERRUPTED, Ending, RecentEndings
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.history import History
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.keys import KeyOrder
from dss.server.core.queues.marks import Mark, Pinned, sequences_after
from dss.server.core.queues.queue import NO_HISTORY, NO_KEYS, NO_MESSAGES, NO_TASK_TABLES, Queue
from dss.server.core.queues.record_store import (
    OPTIONAL,
    RESTORED,
    RecordStore,
    Series,
    class_of,
    retention_ms,
)
from dss.server.core.queues.records import (
    BEHIND,
    CAUSE_REASONS,
    CAUSES,
    DELAYED,
    LEASED,
    READY,
    Failure,
    Record,
)
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.sizes import QUEUE_TABLES_BYTES, Totals
from dss.server.core.queues.task_records import KEY_HALVES
from dss.server.core.queues.task_tables import TaskTables
from dss.server.core.queues.timers import NEVER_MS, Timers
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.queues.workflows.runs import AWAKE, OUTCOMES, TIME, Entry, Journal, Run
from dss.server.core.queues.workflows.store import WorkflowStore

FAIR_INDEX_ROWS_MAX: Final = 2_000
"""How many messages one log entry adds to the keys of queues that have just become fair."""
DONE: Final[Result] = (200, Settled())
ROW_EFFORT: Final = 10
"""The `Partition.effort` of changing one message on its own, instead of as part of a span."""


def problem(status: int, code: str, message: str, **extra: Any) -> Result:
    """Build an error result from an HTTP status, an error code and a message."""
    return status, {"code": code, "message": message, **extra}


def unknown_queue(queue: str) -> Result:
    return problem(404, "unknown_queue", f"queue {queue!r} does not exist in this partition")


def is_run(record: Record) -> bool:
    return record.kind is not None and record.kind.framework == WORKFLOW


def _has_had_attempt(record: Record) -> bool:
    """Return True for a run whose first step may have had effects, even if nothing is recorded."""
    # The consumer of a lost provisional lease may have started it without saying so yet.
    return is_run(record) and bool(record.tries or record.lost_leases) and not record.failure.moved


class Partition:
    """The queues, totals and timers of one partition. The base class of the command handlers."""

    def __init__(self, partition: int) -> None:
        self.level = BASE_LEVEL
        self.partition = partition
        self.payloads = PayloadBuffer()
        self.attaches_payloads = True
        """If False, a receive's result marks all payloads as unread. That saves work on a follower,
        whose results are seldom read. Not replicated.
        """
        self._is_replaying = False
        """True while an entry is applied whose results no request waits for."""
        self._sequence = 0
        """The newest message's sequence number. All queues of the partition share this counter, and
        a number is never reused.
        """
        self._token = 0
        """The newest delivery's fencing token. All queues of the partition share this counter."""
        self._queues: dict[str, Queue] = {}
        self.definition_changes = 0
        """Grows whenever a queue is added, changed or deleted. Not replicated."""
        self._in_use: dict[str, Queue] = {}
        """The queues that hold anything, and those that were emptied since the last `shrink`.
        Every partition has every queue, so periodic work visits only these. Not replicated.
        """
        self._totals = Totals()
        self.history_totals = Totals()
        """The totals of the queues' histories, which `_totals` omits."""
        self.marks: dict[str, Mark] = {}
        """The marks of the running backups, by backup id."""
        self.pinned_totals = Totals()
        """The totals of the rows that those marks pin, which `_totals` also omits."""
        self.recent_endings = RecentEndings()
        self.records = RecordStore()
        self.workflows = WorkflowStore()
        self.awaited: dict[bytes | int, Any] = {}
        """The keys and sequence numbers whose ends `take_ended` reports. The queue service owns the
        table. Not replicated.
        """
        self._awaited_ends: dict[bytes | int, None] = {}
        self.cancelled_later: list[tuple[str, int]] = []
        """The (queue, sequence number) of the messages that an earlier cancellation has just ended.
        It is filled only with `attaches_payloads`. Not replicated.
        """
        self.lifted: list[tuple[str, bytes]] = []
        """The same for the (queue, key) of the tombstones that a new run has just removed."""
        self.unix_clock = UnixClock()
        self._cancelling: dict[int, str] = {}
        """The queue of each leased message that was cancelled, by sequence number. It is derived
        from the rows, and may still list messages that have ended.
        """
        self._timers = Timers.empty()
        self._dedup_sweep_ms = NEVER_MS
        """When expired deduplication ids are next removed, on the leader's clock as recorded in the
        Raft log. It may differ between replicas.
        """
        self._refills_ms: dict[str, int] = {}
        """When each queue that has a used bucket or a timed pause next needs `_refill`."""
        self._refill_ms = NEVER_MS
        """The earliest of those times."""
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
        self._wall_offset_ms = 0
        """Unix time minus log time, as a leader last recorded it."""
        self._has_wall_clock = False
        """True if the current leader vouches for that offset. Otherwise new delays use log time,
        because they would end early once the offset is corrected.
        """
        self._expired_early = 0
        """How many messages the current log entry's receives have expired ahead of their timers."""
        self._indexed = 0
        """How many messages the current log entry has passed to `FairIndex.index_backlog`."""
        self.effort = 0
        """A running count of the work done, in units of one message that is leased or acked. The
        applier uses it to decide when to yield to the event loop. See core.machine.effort_of.
        """

    def _add_queue(
        self, name: str, incarnation: int, version: int, settings: QueueSettings
    ) -> Queue:
        queue = Queue(name, incarnation, version, settings)
        self._queues[queue.name] = queue
        self.definition_changes += 1
        self._totals.overhead += queue.overhead
        return queue

    def has_queue(self, name: str, incarnation: int) -> bool:
        queue = self._queues.get(name)
        return queue is not None and queue.incarnation == incarnation

    def _allocate(self, queue: Queue) -> None:
        """Make a queue writable. Call this before anything is added to it."""
        if queue.messages is NO_MESSAGES:
            queue.allocate(self._totals, self._timers, self.level, self._log_ms)
            self._totals.overhead += QUEUE_TABLES_BYTES

    def _tasks_of(self, queue: Queue) -> TaskTables:
        """Return a queue's aliases, tombstones and holds for writing."""
        if queue.tasks is NO_TASK_TABLES:
            queue.tasks = TaskTables(self._totals)
        self._in_use[queue.name] = queue
        return queue.tasks

    def _storable(self, report: FailureReport | None) -> FailureReport | None:
        """Return a report without the fields that the partition's feature level does not have."""
        if report is not None and self.level < TASK_RECORDS_LEVEL:
            return replace(report, exception="", retries=())
        return report

    # --- token buckets -------------------------------------------------------------------

    def _schedule_refill(self, name: str) -> None:
        """Update the timer of a queue whose buckets have changed, or that was deleted."""
        queue = self._queues.get(name)
        due_ms = queue.flow.due_ms(self._log_ms) if queue and queue.flow else NEVER_MS
        if queue is not None and queue.paused_until_ms:
            due_ms = min(due_ms, queue.paused_until_ms)
        if queue is not None and queue.tasks.holds:
            due_ms = min(due_ms, *queue.tasks.holds.values())
        previous_ms = self._refills_ms.pop(name, NEVER_MS)
        if due_ms < NEVER_MS:
            self._refills_ms[name] = due_ms
        if due_ms <= self._refill_ms:
            self._refill_ms = due_ms
        elif previous_ms == self._refill_ms:
            self._refill_ms = min(self._refills_ms.values(), default=NEVER_MS)

    def _refill(self) -> None:
        """Wake the consumers of the queues whose buckets have tokens again, or whose pause ends.

        One entry refills at most DUE_ITEMS_MAX keys, starting with the most overdue queue.
        """
        self._refill_ms = -1  # The earliest time is computed only once, below.
        due = [name for name, due_ms in self._refills_ms.items() if due_ms <= self._log_ms]
        keys = {name: fair for name in due if (fair := self._queues[name].messages.fair)}
        # Sweeps and recounts can differ between replicas, so each has a limit of its own.
        refilled = swept = recounted = 0
        for name in sorted(keys, key=lambda name: (keys[name].refill_ms(), name)):
            refilled += keys[name].refill(self._log_ms, DUE_ITEMS_MAX - refilled)
            swept += keys[name].sweep(self._log_ms, DUE_ITEMS_MAX - swept)
            recounted += keys[name].recount(DUE_ITEMS_MAX - recounted)
        self.effort += refilled + swept + recounted
        for name in sorted(due):
            self._index_backlog(self._queues[name])
            if self._queues[name].paused_until_ms <= self._log_ms:
                self._queues[name].paused_until_ms = 0
            if (tables := self._queues[name].tasks).holds:
                holds = tables.holds.items()
                tables.holds = {holder: end_ms for holder, end_ms in holds if end_ms > self._log_ms}
                tables.count_memory()
            self._became_ready[name] = None
            self._schedule_refill(name)
        self._refill_ms = min(self._refills_ms.values(), default=NEVER_MS)

    def _index_backlog(self, queue: Queue) -> None:
        if isinstance(index := queue.messages, FairIndex) and index.fair.unindexed:
            count = index.index_backlog(FAIR_INDEX_ROWS_MAX - self._indexed)
            self._indexed += count
            self.effort += count

    # --- message states ------------------------------------------------------------------
    #
    # These methods change a record. The caller then stores the record in the queue's index.

    def _make_ready(self, queue: Queue, record: Record) -> None:
        """Make `record` visible, and start its TTL timer if it has a TTL."""
        if record.sent_ms < self._log_ms:
            queue.ready_clock.observe(self._log_ms)
        record.state, record.due_ms = READY, record.expires_ms
        self._became_ready[queue.name] = None

    def _delay(self, record: Record, delay_ms: int) -> None:
        """Hide `record` for `delay_ms`. Its TTL may expire meanwhile."""
        if not self._has_wall_clock:
            self._hide_until(record, self._log_ms + delay_ms)
        else:
            record.visible_at_ms = self._log_ms + self._wall_offset_ms + delay_ms
            record.state, record.due_ms = DELAYED, record.expires_ms

    def _hide_until(self, record: Record, until_ms: int) -> None:
        """Hide `record` until log time `until_ms`, or until its TTL expires if that is sooner."""
        record.state, record.due_ms = DELAYED, min(until_ms, record.expires_ms or until_ms)

    def _activate(self, queue: Queue, record: Record) -> None:
        """Make an unblocked message visible, or delay it if its delay has not ended yet."""
        if record.visible_at_ms:
            record.state, record.due_ms = DELAYED, record.expires_ms
        elif record.not_before_ms > self._log_ms:
            self._hide_until(record, record.not_before_ms)
        else:
            self._make_ready(queue, record)

    def _block(self, queue: Queue, record: Record) -> None:
        """Hold back `record` until the earlier messages with the same key have left the queue."""
        assert queue.keys is not None
        queue.keys.block(record.key, record.sequence)
        record.state, record.due_ms = BEHIND, record.expires_ms

    # --- adding and removing messages ----------------------------------------------------

    def _enqueue(self, queue: Queue, record: Record) -> None:
        """Add an old message to the queue again. It may be older than others with the same key."""
        self._allocate(queue)
        keys = queue.keys if record.key else None
        head = None
        if keys is not None and record.key in keys.heads:
            head = queue.messages[keys.heads[record.key]]
        if head is not None and (head.state == LEASED or head.sequence < record.sequence):
            self._block(queue, record)
        else:
            if head is not None:
                self._demote_head(queue, head)
            if keys is not None:
                keys.set_head(record.key, record.sequence)
            self._activate(queue, record)
        queue.messages.add(record)
        self._in_use[queue.name] = queue

    def _demote_head(self, queue: Queue, head: Record) -> None:
        """Block a message that was not blocked, because another one with its key goes first.

        `head` must not be leased. If it is delayed, it keeps the remainder of its delay.
        """
        if head.state == DELAYED and not head.visible_at_ms:
            head.not_before_ms = head.due_ms
        self._block(queue, head)
        queue.messages.update(head)

    def _unblock(self, queue: Queue, record: Record) -> None:
        self._activate(queue, record)
        queue.messages.update(record)

    def _convert_order(self, queue: Queue) -> None:
        """Block or unblock the messages of a queue whose `ordered` setting has changed.

        No lease ends. The proposer limits the number of messages, because all are visited at once.
        """
        if not queue.is_allocated:
            queue.keys = NO_KEYS if queue.settings.ordered else None
            return
        keyed = [record for record in queue.messages.in_order() if record.key]
        self.effort += ROW_EFFORT * len(keyed)
        if queue.keys is not None:
            queue.keys.clear()
            queue.keys = None
            for record in keyed:
                if record.state == BEHIND:
                    self._unblock(queue, record)
            return
        keys = queue.keys = KeyOrder(self._totals)
        # A leased message cannot be blocked, so it goes before the older messages of its key.
        for record in sorted(keyed, key=lambda record: record.state != LEASED):
            if record.state == LEASED or record.key not in keys.heads:
                keys.add_head(record.key, record.sequence)
            else:
                self._demote_head(queue, record)

    def _dequeue(self, queue: Queue, span: Span) -> None:
        """Remove messages that are all in the same state from the queue, but keep their payloads.

        In an ordered queue, this unblocks the next message with the same key.
        """
        if queue.flow is not None:
            self._became_ready[queue.name] = None  # A slot may be free now.
            if queue.refunds.leases:
                queue.refunds.forget(span.values(SEQUENCE))
        if queue.unique_ids.sequences:
            queue.unique_ids.free(span.values(SEQUENCE))
        keys = queue.keys
        if keys is None:
            queue.messages.remove(span)
            return
        if queue.settings.fair and span.end - span.start > 1:
            # The order in which keys are served must not depend on how rows form spans.
            for sequence in span.values(SEQUENCE):
                self._dequeue(queue, queue.messages.row(sequence))
            return
        blocked = span.block.states[span.start] == BEHIND
        removed = zip(span.values(KEY), span.values(SEQUENCE), strict=True)
        queue.messages.remove(span)
        for key, sequence in removed:
            if blocked:
                keys.remove_blocked(key, sequence)
            elif key and (following := keys.advance(key, sequence)) is not None:
                self._unblock(queue, queue.messages[following])

    def _end(
        self, queue: Queue, span: Span, ending: Ending, results: Sequence[TaskResult | None] = ()
    ) -> None:
        """End messages that are all in the same state: delete them, or move them to the history."""
        if results or queue.messages.tasks.count or INTERRUPTED <= ending.outcome <= CANCELLED:
            self._write_records(queue, queue.messages, span, ending, results)
        self._retire(queue, queue.messages, span, ending, self._log_ms)
        self._dequeue(queue, span)

    def _end_cancelled(
        self,
        queue: Queue,
        record: Record,
        reason: str = "",
        report: FailureReport | None = None,
        *,
        is_deferred: bool = True,
    ) -> None:
        """End a message as cancelled.

        Args:
            is_deferred: False if the current command is the cancellation, whose result lists it.
        """
        queue.counters.withdrawn += 1
        self._end(queue, queue.messages.row(record.sequence), Ending(CANCELLED, reason, report))
        if is_deferred and self.attaches_payloads and record.kind is not None:
            self.cancelled_later.append((queue.name, record.sequence))

    def _retire(
        self,
        queue: Queue,
        index: MessageIndex,
        span: Span,
        ending: Ending,
        ended_ms: int,
        origin: Queue | None = None,
    ) -> None:
        """Dispose of rows that ended at log time `ended_ms`. The caller removes them.

        Args:
            origin: the queue whose history gets the rows, if that is not `queue`.
        """
        origin = origin or queue
        sequences = span.values(SEQUENCE)
        self._note_ends(queue, index, span, sequences, ending.outcome, ended_ms)
        if self.workflows.runs.items:
            self._end_runs(origin, index, sequences)
        pinned = 0
        for mark in self.marks.values() if self.marks else ():
            pinned = max(pinned, mark.pin(queue, index, span))
            self.effort += ROW_EFFORT + pinned
        if origin.settings.history_ms is None:
            unpinned = sequences[pinned:] if pinned else sequences
            self.payloads.drop(self._unkept(unpinned) if self.records.kept else unpinned)
            return
        clock = self.unix_clock
        is_letter = index is queue.dead
        unix_ms = clock.unix_ms(ended_ms, sequences[0]) if is_letter else clock.unix_ms(ended_ms)
        if origin is not queue:  # It may have been empty.
            self._allocate(origin)
            self._in_use[origin.name] = origin
        self._history_of(origin).keep(index, span, ending, unix_ms, clock)
        self.effort += ROW_EFFORT + len(sequences)

    def _note_ends(
        self,
        queue: Queue,
        index: MessageIndex,
        span: Span,
        sequences: Sequence[int],
        outcome: int,
        log_ms: int,
        moved_to: str = "",
    ) -> None:
        """Update what refers to rows of `index` that leave `queue` and its dead letters."""
        # A task has a record, which must not appear to be an ordinary message once it has expired.
        plain = sequences
        if index.tasks.count == index.totals.messages:
            plain = ()
        elif index.tasks.count:
            plain = list(compress(sequences, map(not_, span.values(KIND))))
        if plain:
            self.recent_endings.add(queue.name, queue.incarnation, plain, outcome, log_ms, moved_to)
        if self.awaited:
            self._wake(span)
        tables = queue.tasks
        if tables.tombstones:
            self._renew_tombstones(queue, index, span)
        for sequence in filter(tables.merged.__contains__, sequences) if tables.merged else ():
            self._end_aliases(queue, index[sequence], 0)

    def _end_aliases(self, queue: Queue, record: Record, result_ttl_ms: int) -> None:
        """Note that a message's aliases must become records, which last as long as its own."""
        keep_ms = retention_ms(max(result_ttl_ms, record.kind.result_ttl_ms if record.kind else 0))
        _, earlier_ms = queue.tasks.ended.get(record.sequence, (b"", 0))
        expires_at_ms = max(earlier_ms, self.unix_clock.unix_ms(self._log_ms) + keep_ms)
        if record.kind and queue.name in self.records.outlasted:
            outlasted = self.records.outlasted[queue.name]
            expires_at_ms = max(expires_at_ms, outlasted.get(record.kind, 0))
        queue.tasks.ended[record.sequence] = record.task_key or b"", expires_at_ms

    def _renew_tombstones(self, queue: Queue, index: MessageIndex, span: Span) -> None:
        """Restart the tombstones of the marked leases among rows that end."""
        if index is queue.messages and span.has(OUTCOME):
            marked = map(index.__getitem__, compress(span.values(SEQUENCE), span.values(OUTCOME)))
            keys = [record.task_key or b"" for record in marked]
            queue.tasks.set_tombstones(
                filter(queue.tasks.tombstones.__contains__, keys), self._log_ms
            )

    def _lift_tombstone(self, queue: Queue, key: bytes) -> None:
        """Remove the tombstone of a task that runs again, if it has one."""
        if key in queue.tasks.tombstones:
            queue.tasks.remove_tombstone(key)
            if self.attaches_payloads:
                self.lifted.append((queue.name, key))

    def take_lifted(self) -> list[tuple[str, bytes]]:
        """Return and clear `lifted`."""
        lifted, self.lifted = self.lifted, []
        return lifted

    def _has_marked_lease(self, queue: Queue, key: bytes) -> bool:
        return any(record.outcome for record in queue.messages.with_key(key))

    # --- ended records -------------------------------------------------------------------

    def _write_records(
        self,
        queue: Queue,
        index: MessageIndex,
        span: Span,
        ending: Ending,
        results: Sequence[TaskResult | None] = (),
        death: Failure | None = None,
        moved_to: str = "",
    ) -> None:
        """Add the rows' records (see `RecordStore.add_rows`), and tell the parents among them."""
        if self.workflows.links.items and span.has(KIND):
            reason = (
                ending.reason
                if death is None
                else death.reason or CAUSE_REASONS.get(CAUSES[death.cause] or "", "")
            )
            results = self.workflows.end_children(
                queue.name, index, span, ending.outcome, reason, results
            )
        if self.level >= TASK_RECORDS_LEVEL:
            self.records.add_rows(
                queue.name, index, span, ending, results, self.unix_clock, self._log_ms, death,
                moved_to,
            )  # fmt: skip
            self.effort += span.end - span.start
        if results and queue.tasks.merged:
            for sequence, result in zip(span.values(SEQUENCE), results, strict=False):
                if result is not None and sequence in queue.tasks.merged:
                    self._end_aliases(queue, index[sequence], result.ttl_ms)

    def _record_alias(
        self, queue: Queue, key: bytes, sequence: int, survivor: bytes, expires_at_ms: int
    ) -> None:
        """Store the alias from a merged send's key to a message that has ended."""
        now_ms = self.unix_clock.unix_ms(self._log_ms)
        # An alias that may lead to a result must not be dropped early.
        keep_ms = expires_at_ms - now_ms
        is_optional = keep_ms <= task_records.RETENTION_MS_MIN and not self.has_results(queue.name)
        if self.records.refuses_results:
            # The leader still accepts some merged sends, whose aliases must not grow without limit.
            is_optional = True
            expires_at_ms = min(expires_at_ms, now_ms + task_records.RETENTION_MS_MIN)
        record = task_records.alias_record(key, sequence, survivor, now_ms, expires_at_ms)
        self.records.add(
            queue.name, record, class_of(0 if is_optional else max(1, keep_ms)), now_ms
        )

    def has_results(self, queue: str) -> bool:
        """Return True if a queue has records that are kept for a result's TTL."""
        return any(number % RESTORED != OPTIONAL for number in self.records.queues.get(queue, ()))

    def _close_page(self, series: Series) -> None:
        """Store a page as a payload. This takes a sequence number, so no send may call it."""
        self._sequence += 1
        before = len(series.open)
        self.payloads.add((self._sequence,), (series.close_page(self._sequence),))
        self.effort += ROW_EFFORT + before - len(series.open)

    def _wake(self, span: Span) -> None:
        """Note the awaited ones among rows that end."""
        names: list[bytes | int] = list(span.values(SEQUENCE))
        if span.has(KIND):
            names += map(
                KEY_HALVES.pack, span.values(TASK_HIGH), span.values(TASK_LOW), strict=True
            )
        self._awaited_ends.update(dict.fromkeys(filter(self.awaited.__contains__, names)))

    def take_ended(self) -> list[bytes | int]:
        """Return and clear the items of `awaited` whose messages have ended in any queue."""
        ended = list(self._awaited_ends)
        self._awaited_ends.clear()
        return ended

    def take_cancelled(self) -> list[tuple[str, int]]:
        """Return and clear `cancelled_later`."""
        cancelled, self.cancelled_later = self.cancelled_later, []
        return cancelled

    # --- workflows -----------------------------------------------------------------------

    def _add_entry(self, journal: Journal, entry_type: int, data: bytes) -> Entry:
        """Append to a journal that is being edited. As in `_close_page`, no send may call this."""
        now_ms = self.unix_clock.unix_ms(self._log_ms)
        return self._add_payload(journal, entry_type, TIME.pack(now_ms) + data)

    def _add_payload(self, journal: Journal, entry_type: int, payload: bytes) -> Entry:
        self._sequence += 1
        self.payloads.add((self._sequence,), (payload,))
        entry = Entry(self._sequence, len(payload), entry_type)
        journal.append(entry)
        return entry

    def _drop_entries(self, journal: Journal) -> None:
        self.payloads.drop([entry.sequence for entry in journal.entries_from()])
        self.effort += ROW_EFFORT + journal.entry_count

    def _store_outcomes(self) -> None:
        """Add the outcomes of the children that this log entry has ended to their links."""
        for link, page in self.workflows.take_pages():
            self._add_payload(link, OUTCOMES, page)

    def _finish_workflow_edits(self) -> None:
        self._store_outcomes()
        self.workflows.flush()

    def _mark_as_run(self, index: MessageIndex, record: Record) -> None:
        """Correct the kind of a run whose sender did not know that the task is a workflow."""
        if record.kind is not None and record.kind.framework == "worker":
            index.set_kind(record.sequence, record.kind._replace(framework=WORKFLOW))

    def _resume_run(self, sequence: int, run: Run) -> None:
        """End the delay of a run that is being edited, if it has one."""
        run.wakes = AWAKE
        queue = self._queues.get(run.queue)
        record = None if queue is None else queue.messages.get(sequence)
        if queue is not None and record is not None:
            self._drop_delay(queue, record)

    def _drop_delay(self, queue: Queue, record: Record) -> None:
        if record.state in (DELAYED, BEHIND):
            record.visible_at_ms = record.not_before_ms = 0
            if record.state == DELAYED:
                self._make_ready(queue, record)
            queue.messages.update(record)

    def run_of(self, queue: Queue, record: Record) -> Run:
        """Return a run for reading only. It has no stored state until its first write or event."""
        run = self.workflows.runs.get(record.sequence)
        if run is None:
            run = Run(queue.name, bytearray(), 0, queue.incarnation, record.task_key or b"")
            if (link := self.workflows.link_of(queue.name, run.key)) is not None:
                run.parent = link.parent.queue, link.parent.key
        return run

    def _cancel_run(self, queue: Queue, record: Record) -> bool:
        """Have a run clean up. Return False if it has been cancelled before."""
        run = self.workflows.writable(record.sequence, self.run_of(queue, record))
        if run.is_cancelled:
            return False
        run.is_cancelled = True
        run.events += 1
        self.workflows.cancel_gathers(record.sequence, run)
        self._resume_run(record.sequence, run)
        return True

    def _has_started_run(self, record: Record) -> bool:
        """Return True for a run that may need to clean up, so that only a worker can cancel it."""
        run = self.workflows.runs.get(record.sequence)
        if run is not None and (run.writes or run.is_cancelled):
            return not record.failure.moved
        # A leased run may still wait in its worker's buffer. The end of its lease shows that.
        return record.state != LEASED and _has_had_attempt(record)

    def _ends_with_lease(self, queue: Queue, record: Record) -> bool:
        """Return True if a cancelled lease ends its message. Otherwise have its run clean up."""
        if not _has_had_attempt(record):
            return True
        record.outcome = 0
        queue.messages.set_column(record.sequence, OUTCOME, 0)
        self._cancel_run(queue, record)
        return False

    def _end_runs(self, queue: Queue, index: MessageIndex, sequences: Sequence[int]) -> None:
        """End the runs among rows that leave all queues."""
        for sequence in filter(self.workflows.runs.items.__contains__, sequences):
            kind = index[sequence].kind
            keep_ms = retention_ms(
                max(kind.result_ttl_ms if kind else 0, queue.settings.history_ms or 0)
            )
            self.workflows.end_run(sequence, self.unix_clock.unix_ms(self._log_ms), keep_ms)

    # --- payloads ------------------------------------------------------------------------

    def _unkept(self, sequences: Sequence[int]) -> list[int]:
        """Return those sequence numbers whose payloads no record keeps."""
        return [sequence for sequence in sequences if sequence not in self.records.kept]

    def _pinned_indexes(self) -> list[Pinned]:
        return [index for mark in self.marks.values() for index in mark.pinned]

    def _drop_unpinned(self, sequences: Sequence[int]) -> None:
        """Forget the payloads of deleted rows, except those that a backup or a record needs."""
        if self.marks and sequences:
            oldest = max(self.payloads.spilled, min(sequences) - 1)
            pinned = sequences_after(oldest, self._pinned_indexes())
            sequences = [sequence for sequence in sequences if sequence not in pinned]
            self.effort += len(pinned)
        self.payloads.drop(self._unkept(sequences))

    def _history_of(self, queue: Queue) -> History:
        """Return a queue's history for writing."""
        if queue.history is NO_HISTORY:
            queue.history = History(queue.name, self.history_totals)
        return queue.history
