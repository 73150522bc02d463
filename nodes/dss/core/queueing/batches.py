"""Record batches: many messages that are sent, leased and acknowledged as one stored record.

Only messages that consist of a body alone, with no key, headers or options, can be batched. A
record batch is only a cheaper representation. Results, counts and snapshots are equivalent to those
of individual records. Send, receive and ack have fast paths that work on whole batches. Any other
operation first expands the affected part of a batch into individual records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from heapq import heappush
from itertools import repeat
from typing import Final

from dss.core.queueing.partition import Partition
from dss.core.queueing.records import GONE, LEASED, READY, Queue, Record, RecordBatch

EXPAND_CHUNK: Final = 16
"""When one message of a record batch (many messages stored as one record) needs a record of its
own, this many messages are split off together.

The value is a compromise. Splitting up the whole batch would be slow for a command that names one
message in each of many batches. Splitting off single messages would be slow for a command that
names all messages of one batch, because each split re-indexes the messages before the split point.
"""


class RecordBatches(Partition):
    """Splits record batches into smaller batches or single-message records.

    A record batch stores many messages as one record.
    """

    def _index_batch(self, queue: Queue, batch: RecordBatch) -> None:
        """Map the sequence number of each message in `batch` to `batch`, in `queue.records`."""
        queue.records.update(zip(batch.sequences(), repeat(batch)))

    def _extract(self, queue: Queue, batch: RecordBatch, first: int, count: int) -> RecordBatch:
        """Split up to `count` messages off `batch`, and return them as a batch of their own.

        `first` is the sequence number of the first of them. The other messages of `batch` stay
        leased or ready for delivery, as they were.
        """
        if first > batch.sequence:
            head = batch.split_front(first - batch.sequence)
            self._index_batch(queue, head)
            self._reinsert(queue, [head])
        part = batch.split_front(count)
        if not batch.bodies:
            queue.tombstones += batch.state == READY
            batch.state, batch.due_ms = GONE, 0
        return part

    def _reinsert(self, queue: Queue, parts: Sequence[Record | RecordBatch]) -> None:
        """Reschedule messages that were split off a `RecordBatch`.

        Leased messages keep their visibility deadline. The others are queued for delivery.
        """
        if parts[0].state == LEASED:
            self._set_timer(queue, parts, LEASED, parts[0].due_ms)
            return
        # Order a batch by its last sequence number, which does not change when the front is split
        # off.
        for part in parts:
            at = part.sequences()[-1] if isinstance(part, RecordBatch) else part.sequence
            heappush(queue.requeued, (at, part))

    def _remove_range(
        self, queue: Queue, batch: RecordBatch, first: int, count: int
    ) -> RecordBatch:
        """Remove up to `count` messages, starting at sequence number `first`, and return them.

        They are removed from both `batch` and `queue`. The caller updates the queue's message
        counts.
        """
        part = self._extract(queue, batch, first, count)
        deque(map(queue.records.pop, part.sequences()), maxlen=0)
        return part

    def _to_records(self, queue: Queue, batch: RecordBatch) -> list[Record]:
        """Replace `batch` in `queue.records` with one record per message, and return the records.

        The caller must set the records' visibility timeouts or queue them for delivery.
        """
        records = list(map(batch.record, batch.sequences()))
        for record in records:
            queue.records[record.sequence] = record
        return records

    def _expand_range(self, queue: Queue, batch: RecordBatch, first: int, count: int) -> None:
        """Split up to `count` messages off `batch`, and store each one as a separate record.

        `first` is the sequence number of the first of those messages.
        """
        self._reinsert(queue, self._to_records(queue, self._extract(queue, batch, first, count)))

    def _single_record(self, queue: Queue, sequence: int) -> Record:
        """Return the record of one existing message.

        If the message is stored in a multi-message `RecordBatch`, split it off first.
        """
        while isinstance(found := queue.records[sequence], RecordBatch):
            self._expand_range(
                queue, found, sequence - (sequence - found.sequence) % EXPAND_CHUNK, EXPAND_CHUNK
            )
        return found

    def _leased_records(
        self, queue: Queue, deliveries: tuple[tuple[int, int], ...]
    ) -> tuple[list[Record], tuple[int, ...]]:
        """Look up the leased messages for (sequence number, delivery count) pairs.

        Return the messages' records, and the positions in `deliveries` of the stale pairs. A pair
        is stale if its lease has already ended, or if the same pair appears earlier in the list.
        """
        leased: dict[int, Record] = {}
        stale = []
        records = queue.records
        for position, (sequence, number) in enumerate(deliveries):
            record = records.get(sequence)
            if (
                record is None
                or record.state != LEASED
                or record.deliveries != number
                or sequence in leased
            ):
                stale.append(position)
            else:
                leased[sequence] = self._single_record(queue, sequence)
        return list(leased.values()), tuple(stale)
