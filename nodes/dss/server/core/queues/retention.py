"""The commands with which the leader keeps the ended records within their TTLs and their budget."""

from itertools import islice, takewhile
from typing import Final

from dss.server.common.internal_limits import SWEEP_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues import record_store, task_tables
from dss.server.core.queues.commands import BulkResult, RefuseResults, TrimRecords
from dss.server.core.queues.marks import sequences_after
from dss.server.core.queues.partition import DONE, ROW_EFFORT, Partition
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import OPTIONAL, RESTORED, RecordTotals, Series

TRIM_PAGES_MAX: Final = 64
"""How many pages one `TrimRecords` closes or drops. It is a replicated rule of feature level 8."""


class Retention(Partition):
    """The handlers of `TrimRecords` and `RefuseResults`, and the reads that they are based on."""

    @property
    def record_totals(self) -> RecordTotals:
        return self.records.totals

    @property
    def optional_record_totals(self) -> RecordTotals:
        """The part of `record_totals` that `TrimRecords.optional` can drop."""
        return self.records.optional_totals

    @property
    def refuses_results(self) -> bool:
        return self.records.refuses_results

    def records_of(self, queue: str) -> RecordTotals:
        parts = [series.totals for series in self.records.queues.get(queue, {}).values()]
        return RecordTotals(
            sum([part.records for part in parts]),
            sum([part.memory for part in parts]),
            sum([part.disk for part in parts]),
        )

    def records_due_ms(self) -> int | None:
        """Return the Unix time from which `TrimRecords` has work, or None if it never will."""
        queues = self.records.queues.values()
        times_ms = [series.due_ms() for classes in queues for series in classes.values()]
        for queue in self._in_use.values():
            if queue.tasks.ended and not self.marks:
                return 0
            if queue.tasks.tombstones:
                expiry_ms = next(iter(queue.tasks.tombstones.values()))
                times_ms.append(self.unix_clock.unix_ms(expiry_ms + task_tables.LINGER_MS))
        return min(times_ms, default=None)

    def _refuse_results(self, command: RefuseResults) -> Result:
        self.records.refuses_results = command.refuse
        return DONE

    def _trim_records(self, command: TrimRecords) -> Result:
        now_ms = self.unix_clock.unix_ms(self._log_ms)
        left = SWEEP_ITEMS_MAX
        for name in sorted([name for name, queue in self._in_use.items() if queue.tasks.memory]):
            left -= self._expire_tombstones(self._queues[name], left)
            # A backup may requeue an ended message, which then needs its aliases again.
            left -= 0 if self.marks else self._store_aliases(self._queues[name], left)
        self.effort += ROW_EFFORT * (SWEEP_ITEMS_MAX - left)
        all_series = self.records.in_order()
        self.records.forget_outlasted(now_ms)
        before = self.records.totals.records
        released: list[int] = []
        steps = 0
        for _, _, series in all_series:
            while steps < TRIM_PAGES_MAX and series.totals.records and series.due_ms() <= now_ms:
                steps += 1
                if series.open and series.opened_at_ms + record_store.PAGE_AGE_MS <= now_ms:
                    self._close_page(series)
                else:
                    self._drop_page(series, released)
        wanted = command.optional
        optional = [series for _, number, series in all_series if number % RESTORED == OPTIONAL]
        while wanted > 0 and steps < TRIM_PAGES_MAX and self.records.optional_totals.records:
            steps += 1
            series = min([series for series in optional if series.totals.records], key=_age_rank)
            if not series.groups:
                self._close_page(series)
            wanted -= self._drop_page(series, released)
        self._remove_empty_series()
        self._drop_released(released)
        self.effort += len(all_series)
        more = steps == TRIM_PAGES_MAX or not left
        return 200, BulkResult(before - self.records.totals.records, more, max(0, wanted))

    def _expire_tombstones(self, queue: Queue, limit: int) -> int:
        tombstones = queue.tasks.tombstones
        until_ms = self._log_ms - task_tables.LINGER_MS
        expired = takewhile(lambda key: tombstones[key] <= until_ms, tombstones)
        keys = list(islice(expired, limit))
        for key in keys:
            if self._has_marked_lease(queue, key):
                queue.tasks.set_tombstones((key,), self._log_ms)
            else:
                queue.tasks.remove_tombstone(key)
        return len(keys)

    def _store_aliases(self, queue: Queue, limit: int) -> int:
        """Turn up to `limit` aliases of ended messages into records, and return their number."""
        tables = queue.tasks
        count = 0
        while tables.ended and count < limit:
            sequence, (survivor, expires_at_ms) = next(iter(tables.ended.items()))
            if queue.messages.find(sequence) or queue.dead.find(sequence):  # It has returned.
                del tables.ended[sequence]
                count += 1
                continue
            for key in list(islice(tables.merged[sequence], limit - count)):
                tables.remove_alias(key)
                self._record_alias(queue, key, sequence, survivor, expires_at_ms)
                count += 1
        return count

    def _drop_page(self, series: Series, released: list[int], *, newest: bool = False) -> int:
        """Drop a closed page, and return the number of its records.

        Args:
            released: receives the buffered payloads that no record keeps any longer.
        """
        page, kept = series.drop_page(newest=newest)
        self.payloads.drop((page.sequence,))
        released += filter(self.records.release, kept)
        self.effort += ROW_EFFORT + len(kept)
        return page.records

    def _remove_empty_series(self) -> None:
        for queue, number, series in self.records.in_order():
            if not series.totals.records:
                self.records.remove(queue, number)

    def _delete_records(self, queue: str) -> None:
        released: list[int] = []
        for number, series in list(self.records.queues.get(queue, {}).items()):
            self.payloads.drop(list(series.pages_after(self.payloads.spilled)))
            if self.records.kept:
                released += filter(self.records.release, series.kept_payloads())
            self.records.remove(queue, number)
        self._drop_released(released)

    def _drop_released(self, sequences: list[int]) -> None:
        """Forget the payloads that records no longer keep, unless their messages have rows."""
        sequences = [sequence for sequence in sequences if sequence > self.payloads.spilled]
        if sequences:
            indexes = [index for queue in self._in_use.values() for index in queue.indexes]
            with_rows = sequences_after(min(sequences) - 1, indexes)
            self.effort += len(with_rows) // ROW_EFFORT
            self._drop_unpinned([sequence for sequence in sequences if sequence not in with_rows])


def _age_rank(series: Series) -> tuple[bool, int]:
    """Order series by the age of their first pages. Closed pages go first."""
    if series.groups:
        return False, series.groups[0].page(0).expires_at_ms
    return True, series.opened_at_ms
