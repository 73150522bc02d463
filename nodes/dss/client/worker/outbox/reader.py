"""Chooses the rows that a relay sends next, at a cost that does not depend on those that wait.

No index of the table has the queue, so each read would have to pass over the rows of a queue that
takes no messages. The relay therefore *parks* such a row once: it sets `due_ms` to a negative
number that stands for the queue. The index then has each queue's parked rows together, in their
order, and before all others.

Several relays may read the table. These rules keep the order of a queue's rows:

* Rows are parked in their order, and never unparked.
* A row that is not parked is sent only if its queue has no parked rows *after* the row was read.

Only the signals of one run have an order, which `signal_forwarding.py` keeps. A queue's parked
signals are read in a cycle, so that those for an unavailable partition do not block the others.
"""

from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final

from dss.client.clock import clock_s
from dss.client.worker.outbox.rows import Row
from dss.client.worker.outbox.signal_rows import is_signal
from dss.client.worker.outbox.table import BATCH_ROWS, Table

QUEUES_MAX: Final = 30_000
"""How many queues with parked rows a relay keeps track of."""
READ_QUEUES_MAX: Final = 4
"""The parked rows of that many queues are read at once. Each queue's can be a full batch."""
READ_QUEUES_S: Final = 1.0
"""After this time, no further queue is added to that read."""
DISCOVERY_S: Final = 5.0
"""While rows are parked, a relay looks this often for the queues that others have parked."""


class Reader:
    """Reads the due rows of one relay.

    Rows are sent only for a limited time after they were selected. Parked rows and others are thus
    read alternately, or the statements for both might use up that time on a slow database.

    Attributes:
        has_more: True if the last read has stopped early, so that the next should follow at once.
        selected_s: when the last read began to select its rows.
    """

    def __init__(self, table: Table) -> None:
        self.has_more = False
        self.selected_s = 0.0
        self._table = table
        self._parked: dict[str, None] = {}
        """The queues that may have parked rows, in the order in which they are read."""
        self._after_seq: dict[str, int] = {}
        """Where the next read of a queue's parked signals continues."""
        self._must_park = False
        self._is_parked_next = False
        self._discover_at_s = 0.0

    async def due(self, excluded: Collection[str]) -> list[Row]:
        """Return the next rows, except those of some queues. Each queue's are in their order."""
        if self._is_parked_next:
            self._is_parked_next = False
            self.has_more = True
            return await self._parked_rows(excluded)
        self.has_more = False
        self._must_park = False
        rows = await self._unparked_rows(excluded)
        has_ready = any(queue not in excluded for queue in self._parked)
        self._is_parked_next = self._must_park or has_ready
        self.has_more |= self._is_parked_next
        return rows

    async def _unparked_rows(self, excluded: Collection[str]) -> list[Row]:
        if self._parked and clock_s() >= self._discover_at_s:
            await self._discover()
        self.selected_s = clock_s()
        if not self._parked:  # Usually nothing is parked, and one statement shows that too.
            head = await self._table.first_due()
            if any(candidate.is_parked for candidate in head):
                await self._discover()
                self.has_more = True
                return []
        else:
            head = await self._table.first_unparked()
            unknown = {candidate.row.queue for candidate in head} - {*self._parked, *excluded}
            self._note(await self._table.having_parked(unknown))
        held = {*self._parked, *excluded}
        free = [candidate for candidate in head if candidate.row.queue not in held]
        self.has_more = len(head) == BATCH_ROWS
        self._must_park = len(free) < len(head)
        return await self._table.load(free)

    async def _parked_rows(self, excluded: Collection[str]) -> list[Row]:
        if self._must_park:
            self._note(await self._table.park({*self._parked, *excluded}))
        self.selected_s = clock_s()
        rows: list[Row] = []
        ready = (queue for queue in self._parked if queue not in excluded)
        for queue in list(islice(ready, READ_QUEUES_MAX)):
            after_seq = self._after_seq.pop(queue, 0)
            head = await self._table.first_parked(queue, after_seq)
            del self._parked[queue]
            if head or after_seq:
                self._parked[queue] = None  # The other queues come first next time.
            batch = await self._table.load(head)
            if (
                batch
                and is_signal(batch[0])
                and (len(head) == BATCH_ROWS or len(batch) < len(head))
            ):
                self._after_seq[queue] = batch[-1].seq
            rows += batch
            if clock_s() >= self.selected_s + READ_QUEUES_S:
                break
        return rows

    async def _discover(self) -> None:
        self._note(await self._table.parked_queues(QUEUES_MAX))
        self._discover_at_s = clock_s() + DISCOVERY_S

    def _note(self, queues: Iterable[str]) -> None:
        self._parked |= dict.fromkeys(queues)
