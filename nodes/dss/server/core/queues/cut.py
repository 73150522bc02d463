"""Turns a marked partition's exported state into the state that a backup stores. See marks.py.

This runs in `dss backup`, so the stored state has no marks, and a restore needs no further rule.
"""

from collections.abc import Mapping
from itertools import chain

from dss.base.errors import Unavailable
from dss.server.core.queues.backups import MARK_LOST
from dss.server.core.queues.blocks import OUTCOME
from dss.server.core.queues.endings import CANCELLED, Ending
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.marks import UNSEALED, Mark, Pinned, sequences_after
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import (
    DEAD,
    DELAYED,
    EXPIRED,
    LEASED,
    PROVISIONAL,
    WORKER_LOST_REASON,
    Record,
)
from dss.server.core.queues.workflows.cut import WorkflowCut


def recreated(queue: str) -> Unavailable:
    return Unavailable(
        f"no backup was created: queue {queue!r} was deleted and created again during the backup, "
        "and both have messages. Try again"
    )


class ExportedPartition(QueueMachine, WorkflowCut):
    """A copy of a partition that applies no log entries."""

    def cut(
        self, backup: str, began_ms: int, log_ms: int, incarnations: Mapping[str, int], version: int
    ) -> None:
        """Turn an exported copy of this partition into the state that a backup stores.

        Args:
            began_ms: the time at which the backup has marked the partition.
            log_ms: the time of the export.
            incarnations: the queues in the metadata, just before the partitions were sealed.
            version: the version of that metadata.

        Raises:
            Unavailable: the backup cannot be completed.
        """
        mark = self.marks.get(backup)
        # A delayed request may have created the mark again after it had expired.
        if mark is None or mark.began_ms != began_ms or mark.through == UNSEALED:
            raise Unavailable(f"no backup was created: partition {self.partition}: {MARK_LOST}")
        self._log_ms = log_ms
        self._remove_newer_records(mark.through)
        self._rewind_schedules(mark.through)
        images = self.workflows.images[backup]
        self._rewind_workflows(images, mark.through)
        for queue in list(self._queues.values()):
            if self._sequence > mark.through and queue.is_allocated:
                self._remove_newer(queue, mark.through)
            # A newer queue may have replaced one that the backup needs. If it has not, the restored
            # cluster configures it again.
            if queue.incarnation > version and not queue.held:
                self._delete_queue(queue)
        for number, index in enumerate(mark.pinned):
            name, incarnation = index.definition.queue, index.definition.incarnation
            # Any other queue was deleted before the backup had marked all partitions.
            if incarnation > version or incarnations.get(name) == incarnation:
                self._revive(index, mark)
                if number >= mark.before_seal:
                    self._record_cancelled(index, mark)
        self._reconcile_workflows(images)
        self.records.close_pages(self._close_page)
        for index in self._pinned_indexes():
            index.clear()
        self.marks = {}
        indexes = (index for queue in self._queues.values() for index in queue.indexes)
        needed = sequences_after(self.payloads.spilled, indexes) | self.records.kept.keys()
        needed |= self.workflows.sequences_after(self.payloads.spilled)
        for _, _, series in self.records.in_order():
            needed.update(series.pages_after(self.payloads.spilled))
        self.payloads.drop([number for number, _ in self.payloads.items() if number not in needed])

    def _remove_newer_records(self, through: int) -> None:
        """Remove the records from after the seal, whose tasks' successors the backup may lack."""
        for _, _, series in self.records.in_order():
            for sequence in series.drop_open():
                self.records.release(sequence)
            while series.groups and series.groups[-1].page(-1).sequence > through:
                self._drop_page(series, [], newest=True)
        self._remove_empty_series()

    def _record_cancelled(self, index: Pinned, mark: Mark) -> None:
        """Replace the removed records of cancelled leases, which `_revive` does not requeue."""
        queue = self._queues.get(index.definition.queue)
        if queue is None or queue.incarnation != index.definition.incarnation:
            return
        for row in list(index.matching(OUTCOME, bool, index.blocks)):
            if row.sequence <= mark.through:
                if row.lease_kind == PROVISIONAL and row.tries:
                    row.discount_tries(1)
                    index.update(row)
                if (entry := queue.history.get(row.sequence)) and entry.outcome != CANCELLED:
                    queue.history.set_column(row.sequence, OUTCOME, CANCELLED)
                self._write_records(queue, index, index.row(row.sequence), Ending(CANCELLED))

    def _remove_newer(self, queue: Queue, through: int) -> None:
        """Remove all traces of the messages that were sent after the seal."""
        for index in queue.indexes:
            for sequence in sorted(sequences_after(through, [index]), reverse=True):
                if index is queue.messages:
                    self._dequeue(queue, index.row(sequence))
                else:
                    index.remove(index.row(sequence))
        # A message that is delivered again sends its successor again, which must not be dropped as
        # a duplicate of a removed one. The same applies to a repeated `dss queue restore`.
        older_ids = [entry for entry in queue.dedup_ids.entries(-1) if entry[1] <= through]
        queue.dedup_ids.clear()
        queue.dedup_ids.add(older_ids)
        queue.restores = {}
        for key in [key for key, sequence in queue.tasks.aliases.items() if sequence > through]:
            queue.tasks.remove_alias(key)

    def _revive(self, index: Pinned, mark: Mark) -> None:
        """Return pinned rows to their queue."""
        # A message that was cancelled while it was leased must never run again.
        rows = (row for row in index.records() if row.sequence <= mark.through and not row.outcome)
        first = next(rows, None)
        if first is None:
            return
        self._configure(index.definition)
        queue = self._queues.get(index.definition.queue)
        if queue is None or queue.incarnation != index.definition.incarnation:
            raise recreated(index.definition.queue)
        self._allocate(queue)
        self._in_use[queue.name] = queue
        for record in chain([first], rows):
            # A late ack puts a moved message into the history of its original queue.
            origin = self._queues.get(record.failure.origin[0]) if record.failure.moved else None
            for history in (queue.history, (origin or queue).history):
                if (entry := history.find(record.sequence)) is not None:
                    history.remove(entry)
            if record.state == DEAD:
                queue.dead.add(record)
            elif record.must_not_rerun:
                self._enqueue(queue, record)
                requeued = queue.messages[record.sequence]
                self._dead_letter(queue, requeued, EXPIRED, WORKER_LOST_REASON, may_move=False)
            else:
                self._requeue_pinned(queue, record, mark)

    def _requeue_pinned(self, queue: Queue, record: Record, mark: Mark) -> None:
        record.late_receipt = 0
        if record.state == LEASED:
            record.discount_tries(1)
        elif record.state == DELAYED and not record.visible_at_ms:
            record.not_before_ms = record.due_ms
        if record.expires_ms:
            # The message stands for its successors, so the duration of the backup must not use up
            # its TTL.
            record.expires_ms += self._log_ms - max(mark.began_ms, record.sent_ms)
        if queue.keys is not None:
            record.priority = 0
        self._enqueue(queue, record)
