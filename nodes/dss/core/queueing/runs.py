"""Record batches: body-only messages that are sent, leased and acknowledged as one record.

A record batch is only a cheaper representation. Results, counts and snapshots are equivalent to
those of individual records. Send, receive and ack have fast paths that work on whole batches. Any
other operation first expands the affected part of a batch into individual records.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from heapq import heappush
from itertools import repeat
from typing import Final

from dss.core.queueing.partition import Partition
from dss.core.queueing.records import GONE, LEASED, READY, Queue, Record, Run

PIECE: Final = 16
"""The number of messages expanded at a time when one of them needs its own record.

Expanding whole batches would be slow for a command that names one message in each of many batches.
Expanding single messages would be slow for a command that names all messages of one batch, because
each split has to index the front part again.
"""


class Runs(Partition):
    """The operations that split record batches and expand them into individual records."""

    def _place(self, queue: Queue, run: Run) -> None:
        """Index `batch` under the sequence number of each of its messages."""
        queue.records.update(zip(run.sequences(), repeat(run)))

    def _cut_out(self, queue: Queue, run: Run, first: int, count: int) -> Run:
        """Split off up to `count` messages, starting at sequence number `first`, and return them.

        The messages before and after the range keep their state.
        """
        if first > run.sequence:
            head = run.behead(first - run.sequence)
            self._place(queue, head)
            self._stand(queue, [head])
        part = run.behead(count)
        if not run.bodies:
            queue.gone += run.state == READY
            run.state, run.due_ms = GONE, 0
        return part

    def _stand(self, queue: Queue, parts: Sequence[Record | Run]) -> None:
        """Restore the timer (if leased) or the index entries (if visible) of a batch's parts."""
        if parts[0].state == LEASED:
            self._wait(queue, parts, LEASED, parts[0].due_ms)
            return
        # Order a batch by its last sequence number, which does not change when the front is split
        # off.
        for part in parts:
            at = part.sequences()[-1] if isinstance(part, Run) else part.sequence
            heappush(queue.returned, (at, part))

    def _end_part(self, queue: Queue, run: Run, first: int, count: int) -> Run:
        """Remove up to `count` messages, starting at `first`, from the batch and the queue.

        Return them as a batch. The caller updates the counts.
        """
        part = self._cut_out(queue, run, first, count)
        deque(map(queue.records.pop, part.sequences()), maxlen=0)
        return part

    def _records_for(self, queue: Queue, run: Run) -> list[Record]:
        """Replace `batch` in `queue.records` with individual records. The caller schedules them."""
        records = list(map(run.record, run.sequences()))
        for record in records:
            queue.records[record.sequence] = record
        return records

    def _unfold(self, queue: Queue, run: Run, first: int, count: int) -> None:
        """Turn up to `count` messages of `batch`, starting at `first`, into individual records."""
        self._stand(queue, self._records_for(queue, self._cut_out(queue, run, first, count)))

    def _single(self, queue: Queue, sequence: int) -> Record:
        """Return the individual record of an existing message, expanding its batch if needed."""
        while isinstance(found := queue.records[sequence], Run):
            self._unfold(queue, found, sequence - (sequence - found.sequence) % PIECE, PIECE)
        return found

    def _held(
        self, queue: Queue, deliveries: tuple[tuple[int, int], ...]
    ) -> tuple[list[Record], tuple[int, ...]]:
        """Return the records leased under `deliveries`, and the positions of stale deliveries.

        A delivery that is listed twice is stale the second time.
        """
        held: dict[int, Record] = {}
        stale = []
        records = queue.records
        for position, (sequence, number) in enumerate(deliveries):
            record = records.get(sequence)
            if (
                record is None
                or record.state != LEASED
                or record.deliveries != number
                or sequence in held
            ):
                stale.append(position)
            else:
                held[sequence] = self._single(queue, sequence)
        return list(held.values()), tuple(stale)
