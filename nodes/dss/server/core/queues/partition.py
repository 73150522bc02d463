"""The state of a partition, and the message state transitions that all commands share.

The command handlers are mixins on top of `Partition`, in sends.py, restores.py, receives.py,
settlements.py, controls.py, backups.py and dead_letters.py.
"""

from collections.abc import Sequence
from typing import Any, Final

from dss.base.levels import BASE_LEVEL
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.payloads import PayloadBuffer
from dss.server.core.queues.blocks import KEY, SEQUENCE
from dss.server.core.queues.commands import Delivered, QueueSettings, Settled
from dss.server.core.queues.endings import Ending, RecentEndings
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.history import History
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.keys import KeyOrder
from dss.server.core.queues.marks import Mark, Pinned, sequences_after
from dss.server.core.queues.queue import NO_HISTORY, NO_KEYS, NO_MESSAGES, Queue
from dss.server.core.queues.records import BEHIND, DELAYED, LEASED, READY, Record
from dss.server.core.queues.sizes import QUEUE_TABLES_BYTES, Totals
from dss.server.core.queues.timers import NEVER_MS, Timers
from dss.server.core.queues.unix_clock import UnixClock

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
        self._totals.overhead += queue.overhead
        return queue

    def _allocate(self, queue: Queue) -> None:
        """Make a queue writable. Call this before anything is added to it."""
        if queue.messages is NO_MESSAGES:
            queue.allocate(self._totals, self._timers, self.level, self._log_ms)
            self._totals.overhead += QUEUE_TABLES_BYTES

    # --- token buckets -------------------------------------------------------------------

    def _schedule_refill(self, name: str) -> None:
        """Update the timer of a queue whose buckets have changed, or that was deleted."""
        queue = self._queues.get(name)
        due_ms = queue.flow.due_ms(self._log_ms) if queue and queue.flow else NEVER_MS
        if queue is not None and queue.paused_until_ms:
            due_ms = min(due_ms, queue.paused_until_ms)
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

    def _end(self, queue: Queue, span: Span, ending: Ending) -> None:
        """End messages that are all in the same state: delete them, or move them to the history."""
        self._retire(queue, queue.messages, span, ending, self._log_ms)
        self._dequeue(queue, span)

    def _retire(
        self, queue: Queue, index: MessageIndex, span: Span, ending: Ending, ended_ms: int
    ) -> None:
        """Record the end of rows at log time `ended_ms`. The caller removes them from `index`."""
        sequences = span.values(SEQUENCE)
        self.recent_endings.add(queue.name, queue.incarnation, sequences, ending.outcome, ended_ms)
        pinned = 0
        for mark in self.marks.values() if self.marks else ():
            pinned = max(pinned, mark.pin(queue, index, span))
            self.effort += ROW_EFFORT + pinned
        if queue.settings.history_ms is None:
            self.payloads.drop(sequences[pinned:] if pinned else sequences)
            return
        clock = self.unix_clock
        is_letter = index is queue.dead
        unix_ms = clock.unix_ms(ended_ms, sequences[0]) if is_letter else clock.unix_ms(ended_ms)
        self._history_of(queue).keep(index, span, ending, unix_ms, clock)
        self.effort += ROW_EFFORT + len(sequences)

    def _pinned_indexes(self) -> list[Pinned]:
        return [index for mark in self.marks.values() for index in mark.pinned]

    def _drop_unpinned(self, sequences: Sequence[int]) -> None:
        """Forget the payloads of deleted rows, except those that a backup needs."""
        if self.marks and sequences:
            oldest = max(self.payloads.spilled, min(sequences) - 1)
            pinned = sequences_after(oldest, self._pinned_indexes())
            sequences = [sequence for sequence in sequences if sequence not in pinned]
            self.effort += len(pinned)
        self.payloads.drop(sequences)

    def _history_of(self, queue: Queue) -> History:
        """Return a queue's history for writing."""
        if queue.history is NO_HISTORY:
            queue.history = History(queue.name, self.history_totals)
        return queue.history
