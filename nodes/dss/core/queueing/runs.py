"""Runs: the mere bodies of a batch are sent, leased and acknowledged under one record.

A run is a cheaper way to hold its messages and no state of its own: answers, counts and snapshots
are those of single records. So no other rule knows runs. Before it touches a message of one, it has
a piece of the run unfolded into records.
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
"""Unfolded at once. One command may name a message of every run; or all of one run, of which each
cut has to place the beginning anew."""


class Runs(Partition):
    """See the module."""

    def _place(self, queue: Queue, run: Run) -> None:
        """It is found under the sequence of each of its messages."""
        queue.records.update(zip(run.sequences(), repeat(run)))

    def _cut_out(self, queue: Queue, run: Run, first: int, count: int) -> Run:
        """Up to `count` messages from the sequence `first` on leave a run. Those before and behind
        them stay as they were."""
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
        """What was cut from one run is visible or due, as that was."""
        if parts[0].state == LEASED:
            self._wait(queue, parts, LEASED, parts[0].due_ms)
            return
        for part in parts:  # a run stands by its last sequence, which never changes
            at = part.sequences()[-1] if isinstance(part, Run) else part.sequence
            heappush(queue.returned, (at, part))

    def _end_part(self, queue: Queue, run: Run, first: int, count: int) -> Run:
        """As `_cut_out`, and they leave the queue. The caller counts them."""
        part = self._cut_out(queue, run, first, count)
        deque(map(queue.records.pop, part.sequences()), maxlen=0)
        return part

    def _records_for(self, queue: Queue, run: Run) -> list[Record]:
        """Of a run that stands nowhere: a record for each message, in its place."""
        records = list(map(run.record, run.sequences()))
        for record in records:
            queue.records[record.sequence] = record
        return records

    def _unfold(self, queue: Queue, run: Run, first: int, count: int) -> None:
        """As `_cut_out`, and they stay, each by itself."""
        self._stand(queue, self._records_for(queue, self._cut_out(queue, run, first, count)))

    def _single(self, queue: Queue, sequence: int) -> Record:
        """The record of a message that is there."""
        while isinstance(found := queue.records[sequence], Run):
            self._unfold(queue, found, sequence - (sequence - found.sequence) % PIECE, PIECE)
        return found

    def _held(
        self, queue: Queue, deliveries: tuple[tuple[int, int], ...]
    ) -> tuple[list[Record], tuple[int, ...]]:
        """The leased records of `deliveries`, each once, and the positions of the stale ones."""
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
