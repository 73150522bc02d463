"""A running backup's mark on a partition, and the messages that the mark pins.

A backup exports the partitions one after another. Meanwhile a consumer may send a message's
successor to a partition that is already saved, and acknowledge the message in one that is not. Both
would then be missing. A backup therefore takes three steps, each in all partitions before the next:

1. **Begin.** The partition pins every message that ends from now on: it keeps the row and payload.
2. **Seal.** The partition records its newest sequence number, after closing its pages of ended
   records. Newer messages are not pinned, so the pinned ones cannot outgrow the backlog.
3. **Export.** The backup removes newer messages and pages, and requeues the pinned ones.

At any moment between the first two steps, each unfinished job has a message in some partition. That
message is older than the seal, and it has either not ended or is pinned, so the backup has it.

Marks are replicated, so they survive a failover. A mark expires unless its backup renews it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from dss.server.core.queues.blocks import FAILURE, KIND, SEQUENCE
from dss.server.core.queues.commands import Configure
from dss.server.core.queues.failures import Failures
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.sizes import Totals

UNSEALED: Final = 2**63 - 1
"""The `through` of a mark that pins all messages."""


class Pinned(MessageIndex):
    """Rows that have left one queue, as they were just before that."""

    def __init__(self, definition: Configure, partition: Totals) -> None:
        super().__init__(definition.queue, partition, None, track_arrival=False)
        self.failures = Failures(dead=False)
        self.definition = definition
        """The command that creates the queue again, in case it is deleted during the backup."""

    def _hash_keys(self) -> None:
        """Do nothing, because no lookup reads pinned rows."""

    def keep(self, source: MessageIndex, span: Span) -> None:
        """Copy rows of `source`, which the caller then removes."""
        columns = span.block.columns
        for run in span.consecutive():
            rows = slice(run.start, run.end)
            values: dict[int, Sequence[int]] = {
                number: column[rows] for number, column in enumerate(columns) if column
            }
            if KIND in values:
                values[KIND] = self.tasks.renumbered(source.tasks, values[KIND])
            for failure_id in filter(None, values.get(FAILURE, ())):
                self.failures.add(source.failures[failure_id], values[SEQUENCE][0])
            self.insert(bytes(span.block.states[rows]), values)

    def keep_all(self, source: MessageIndex) -> None:
        """Fill this empty index with all rows of `source`. The blocks stay compressed."""
        for failure, count in source.failures.counted():
            self.failures.add(failure, 1, count)
        self.tasks.load(source.tasks.save())
        for block in source.blocks:
            self.load(block.pack())


class Mark:
    """One backup's claim on the messages of a partition. Times are in log time.

    Attributes:
        through: the highest sequence number that belongs to the backup.
        before_seal: how many items of `pinned` have the rows that ended before the seal. The backup
            has the records of only those.
    """

    def __init__(self, totals: Totals, began_ms: int, until_ms: int, through: int) -> None:
        self.began_ms = began_ms
        self.until_ms = until_ms
        self.through = through
        self.pinned: list[Pinned] = []
        self.before_seal = 0
        self._totals = totals
        self._newest: dict[tuple[str, int], Pinned] = {}
        """The last item of `pinned` for each queue's name and incarnation."""

    def seal(self, through: int) -> None:
        self.through = through
        self.before_seal = len(self.pinned)
        self._newest = {}

    def add_index(self, definition: Configure) -> Pinned:
        index = Pinned(definition, self._totals)
        self.pinned.append(index)
        self._newest[definition.queue, definition.incarnation] = index
        return index

    def pin(self, queue: Queue, source: MessageIndex, span: Span) -> int:
        """Pin those of the ending rows that belong to the backup, and return their number."""
        count = bisect_right(span.values(SEQUENCE), self.through)
        if count:
            index = self._newest.get((queue.name, queue.incarnation))
            if index is None:
                index = self.add_index(_definition(queue))
            index.keep(source, span.head(count))
        return count

    def pin_queue(self, queue: Queue) -> None:
        """Pin the messages and dead letters of a queue that is about to be deleted."""
        for source in (queue.messages, queue.dead):
            if source and source.blocks[0].first <= self.through:
                self.add_index(_definition(queue)).keep_all(source)


def _definition(queue: Queue) -> Configure:
    return Configure(queue.name, queue.incarnation, queue.version, queue.settings)


def sequences_after(sequence: int, indexes: Iterable[MessageIndex]) -> set[int]:
    """Return the sequence numbers above `sequence` that any of the indexes has."""
    found: set[int] = set()
    for index in indexes:
        for block in index.blocks_after(sequence):
            found.update(block.columns[SEQUENCE][block.position(sequence + 1) :])
    return found
