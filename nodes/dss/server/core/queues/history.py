"""A queue's history: the messages that have ended, with their outcomes.

An entry is a row like a dead letter's, and keeps its payload, so ending a message costs no further
log entry. Its times are Unix times, and its DUE column is the time of its end. Its `failure` has
the last error, with a report that names the worker of the last attempt.

The history never refuses an entry. The leader trims it with `TrimHistory`, because the limits
include the free memory and disk of the replicas, which a state machine cannot know.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heapreplace
from typing import Final

from msgspec.structs import replace

from dss.server.core.queues.blocks import (
    DUE,
    FAILURE,
    KEY,
    KIND,
    METADATA_SIZE,
    OUTCOME,
    PRIORITY,
    SENT,
    SEQUENCE,
    SIZE,
    STARTED_AT,
    TASK_HIGH,
    TASK_LOW,
    TRIES,
    UNCOUNTED,
    Block,
)
from dss.server.core.queues.endings import Ending
from dss.server.core.queues.failures import Failures
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.records import ENDED, NACKED, NO_FAILURE, Failure
from dss.server.core.queues.reports import NO_REPORT
from dss.server.core.queues.retries import without_retries
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.unix_clock import UnixClock

ENTRY_BYTES: Final = 64
"""What an entry adds to the history's size, besides its body, key and headers. This is a replicated
rule of feature level 7.
"""
TRIM_RANGES_MAX: Final = 64
RANGE_SEQUENCES: Final = 512
"""One trim deletes entries from at most that many ranges of this many sequence numbers. Messages
can end in any order, and each range may need another block to be unpacked and sorted. The rule is
replicated, so it cannot count the blocks themselves.
"""
_COPIED: Final = (
    SEQUENCE,
    SIZE,
    METADATA_SIZE,
    TRIES,
    PRIORITY,
    KEY,
    UNCOUNTED,
    STARTED_AT,
    TASK_HIGH,
    TASK_LOW,
)


class History(MessageIndex):
    """The index of a queue's history."""

    def __init__(self, queue: str, partition: Totals) -> None:
        super().__init__(queue, partition, None, track_arrival=False)
        self.failures = Failures(dead=False)

    @property
    def size(self) -> int:
        """The bytes that `history_max_bytes` limits. No command may depend on this estimate."""
        return self.entries_size + self.failures.memory

    @property
    def entries_size(self) -> int:
        """The size without the errors."""
        return self.totals.bytes + self.totals.metadata_bytes + len(self) * ENTRY_BYTES

    def keep(
        self, source: MessageIndex, span: Span, ending: Ending, ended_ms: int, clock: UnixClock
    ) -> None:
        """Copy rows of `source`, which the caller then removes. `ended_ms` is a Unix time."""
        for run in span.consecutive():
            self._keep_run(source, run, ending, ended_ms, clock)

    def _keep_run(
        self, source: MessageIndex, span: Span, ending: Ending, ended_ms: int, clock: UnixClock
    ) -> None:
        columns, start, end = span.block.columns, span.start, span.end
        count = end - start
        values = {number: list(columns[number][start:end]) for number in _COPIED if columns[number]}
        values[SENT] = clock.sent_times(span.values(SENT), values[SEQUENCE])
        values[DUE] = [ended_ms] * count
        if ending.outcome:
            values[OUTCOME] = [ending.outcome] * count
        if columns[KIND]:
            values[KIND] = self.tasks.renumbered(source.tasks, span.values(KIND))
        first = values[SEQUENCE][0]
        if columns[FAILURE]:
            earlier = [source.failures[at] if at else NO_FAILURE for at in span.values(FAILURE)]
            values[FAILURE] = [
                self.failures.add(last_failure(one, ending), first) for one in earlier
            ]
        elif ending.reason or ending.report:
            values[FAILURE] = [
                self.failures.add(last_failure(NO_FAILURE, ending), first, count)
            ] * count
        self.insert(bytes((ENDED,)) * count, values)

    def oldest_end_ms(self) -> int | None:
        """Return the Unix time at which the oldest entry has ended, or None."""
        return min([_earliest(block)[0] for block in self.blocks], default=None)

    def oldest(self, until_ms: int, size: int, limit: int) -> tuple[list[int], int, bool]:
        """Select the entries that have ended by `until_ms`, and enough others to free `size` bytes.

        Return up to `limit` sequence numbers, their size, and whether more entries qualify.
        """
        sequences: list[int] = []
        ranges: set[int] = set()
        freed = 0
        for ended_ms, sequence, entry_size in self._by_end():
            if ended_ms > until_ms and freed >= size:
                break
            ranges.add(sequence // RANGE_SEQUENCES)
            if len(sequences) == limit or len(ranges) > TRIM_RANGES_MAX:
                return sequences, freed, True
            sequences.append(sequence)
            freed += entry_size + ENTRY_BYTES
        return sequences, freed, False

    def _by_end(self) -> Iterator[tuple[int, int, int]]:
        """Yield (end, sequence number, size) in that order. Unpack only the blocks that it reaches.

        The order does not depend on how rows form blocks, which can differ between replicas.
        """
        heap = [(_earliest(block), number) for number, block in enumerate(self.blocks)]
        heapify(heap)
        remaining: dict[int, list[tuple[int, int, int]]] = {}
        while heap:
            number = heap[0][1]
            if number not in remaining:
                remaining[number] = sorted(_rows(self.blocks[number]), reverse=True)
            rows = remaining[number]
            yield rows.pop()
            if rows:
                heapreplace(heap, (rows[-1][:2], number))
            else:
                heappop(heap)

    def remove_all(self, sequences: list[int]) -> None:
        """Remove the entries with these sequence numbers."""
        wanted = sorted(sequences)
        done = 0
        while done < len(wanted):
            span = self.find(wanted[done], len(wanted) - done)
            assert span is not None
            adjacent = span.values(SEQUENCE)
            count = 1
            while count < len(adjacent) and adjacent[count] == wanted[done + count]:
                count += 1
            self.remove(span.head(count))
            done += count


def _earliest(block: Block) -> tuple[int, int]:
    return block.earliest() or (0, 0)


def _rows(block: Block) -> Iterator[tuple[int, int, int]]:
    ends, sequences, sizes, metadata_sizes = (
        block.values(column, 0, len(block)) for column in (DUE, SEQUENCE, SIZE, METADATA_SIZE)
    )
    return zip(ends, sequences, map(int.__add__, sizes, metadata_sizes, strict=False), strict=True)


def last_failure(failure: Failure, ending: Ending) -> Failure:
    """Combine a message's last failure with the ending of its last attempt."""
    if ending.reason:
        return replace(failure, cause=NACKED, reason=ending.reason, report=ending.report)
    if failure.reason and not failure.cause:  # That is why the message has waited, not an error.
        failure = replace(failure, reason="")
    if failure.report is not None and failure.report.retries:
        failure = replace(failure, report=without_retries(failure.report))
    if ending.report is None:
        return failure
    report, earlier = ending.report, failure.report or NO_REPORT
    if report.traceback != earlier.traceback or report.exception != earlier.exception:
        report = replace(report, traceback=earlier.traceback, exception=earlier.exception)
    return replace(failure, report=report)
