"""The ended records of one partition. See docs/internals/tasks.md.

Each queue has a *series* of pages for each class of retention. Records are appended to the series'
open page. A closed page is a payload, which page_groups.py indexes. The constants here are
replicated rules of feature level 8.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, repeat
from typing import Final

import msgspec

from dss.base.limits import KIB
from dss.base.task_ids import TaskKind
from dss.server.core.queues import blocks, page_groups, sizes, task_records
from dss.server.core.queues.commands import TaskResult
from dss.server.core.queues.endings import CANCELLED, INTERRUPTED, MOVED, Ending
from dss.server.core.queues.history import last_failure
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.page_groups import Page, PageGroup, pack_kept, unpack_kept
from dss.server.core.queues.records import NO_FAILURE, PROVISIONAL, Failure
from dss.server.core.queues.retries import with_retries_of
from dss.server.core.queues.task_records import RecordHead, TaskRecord, decode_head, encode
from dss.server.core.queues.unix_clock import UnixClock

PAGE_RECORDS: Final = 256
PAGE_BYTES: Final = 64 * KIB
"""A page is full once it has reached either size."""
PAGE_AGE_MS: Final = 60_000
"""`TrimRecords` closes a page of this age, so that a quiet queue's records leave memory too."""
OPTIONAL: Final = 0
"""The class of the records that have no result TTL. The leader may drop those early."""
RETENTION_CLASSES_MS: Final = tuple(
    minutes * 60_000 for minutes in (0, 10, 60, 6 * 60, 24 * 60, 7 * 24 * 60, 30 * 24 * 60)
)
"""The longest TTL of each class but the last. A page waits for the earlier ones of its class."""
RESTORED: Final = 16
"""Added to the class of restored records, which are older than those before them in the log."""

_NO_KIND: Final = TaskKind("", 0, "")  # type: ignore[arg-type]
_MAY_KEEP_PAYLOAD: Final = ("celery", "django")
_ZEROS: Final = repeat(0)
_COLUMNS: Final = (
    blocks.SEQUENCE, blocks.TASK_HIGH, blocks.TASK_LOW, blocks.KIND, blocks.TRIES, blocks.UNCOUNTED,
    blocks.SENT, blocks.STARTED_AT, blocks.LEASE_KIND, blocks.FAILURE,
)  # fmt: skip


class RecordTotals(msgspec.Struct, gc=False):
    records: int = 0
    memory: int = 0
    """The estimated memory of the open pages, and of the index of the closed ones."""
    disk: int = 0
    """The size of the closed pages, and of the messages' payloads that records keep."""


def retention_ms(result_ttl_ms: int) -> int:
    return max(result_ttl_ms, task_records.RETENTION_MS_MIN)


def class_of(result_ttl_ms: int) -> int:
    return bisect_left(RETENTION_CLASSES_MS, result_ttl_ms)


class Series:
    """The pages of one queue and one class of retention, oldest first.

    Attributes:
        open: the encoded records that are in no closed page yet.
        opened_at_ms: the Unix time since which `open` has had records.
        highs: `Page.high` of the last RANGE_PAGES pages.
    """

    __slots__ = ("_sums", "groups", "highs", "open", "open_bytes", "opened_at_ms", "totals")

    def __init__(self, sums: Sequence[RecordTotals]) -> None:
        self.open: list[bytes] = []
        self.open_bytes = self.opened_at_ms = 0
        self.groups: list[PageGroup] = []
        self.highs = [0] * page_groups.RANGE_PAGES
        self.totals = RecordTotals()
        self._sums = (self.totals, *sums)
        self.count(0, sizes.SERIES_BYTES, 0)

    def count(self, records: int, memory: int, disk: int) -> None:
        for totals in self._sums:
            totals.records += records
            totals.memory += memory
            totals.disk += disk

    @property
    def is_full(self) -> bool:
        return len(self.open) >= PAGE_RECORDS or self.open_bytes >= PAGE_BYTES

    def open_heads(self) -> list[RecordHead]:
        return list(map(decode_head, self.open))

    def append(self, encoded: Sequence[bytes], kept_bytes: int, now_ms: int) -> None:
        if not self.open:
            self.opened_at_ms = now_ms
        size = sum(map(len, encoded))
        self.open += encoded
        self.open_bytes += size
        self.count(len(encoded), sizes.open_records_memory(len(encoded), size), kept_bytes)

    def close_page(self, sequence: int) -> bytes:
        """Turn the first open records into a page, and return its payload."""
        ends = list(accumulate(map(len, self.open[:PAGE_RECORDS])))
        count = min(len(ends), bisect_left(ends, PAGE_BYTES) + 1)
        # The copy frees the encoder's spare capacity.
        payload = bytes(memoryview(encode(self.open[:count])))
        heads = list(map(decode_head, self.open[:count]))
        del self.open[:count]
        self.open_bytes -= ends[count - 1]
        low, high = page_groups.sequence_range(heads, self.highs)
        self.highs = [*self.highs[1:], high]
        expires_at_ms = max([head.expires_at_ms for head in heads])
        kept = len([head for head in heads if head.payload_bytes])
        page = Page(sequence, expires_at_ms, low, high, len(payload), count, kept)
        if not self.groups or self.groups[-1].is_full:
            self.groups.append(PageGroup())
        self._replace_group(-1, self.groups[-1].with_page(page, heads))
        self.count(0, -sizes.open_records_memory(count, ends[count - 1]), page.size)
        return payload

    def drop_page(self, *, newest: bool = False) -> tuple[Page, list[int]]:
        """Remove the oldest closed page. Return it, and the payloads that it has kept."""
        position = -1 if newest else 0
        group = self.groups[position]
        page = group.page(position)
        rest, packed = group.without_last() if newest else group.without_first()
        self._replace_group(position, rest)
        kept = list(unpack_kept(packed))
        self.count(-page.records, 0, -page.size - sum([size for _, size in kept]))
        return page, [sequence for sequence, _ in kept]

    def drop_open(self) -> list[int]:
        """Remove the open records, and return the payloads that they have kept."""
        kept = [head for head in self.open_heads() if head.payload_bytes]
        memory = sizes.open_records_memory(len(self.open), self.open_bytes)
        self.count(-len(self.open), -memory, -sum([head.payload_bytes for head in kept]))
        self.open = []
        self.open_bytes = 0
        return [head.sequence for head in kept]

    def load_group(self, group: PageGroup) -> None:
        self.groups.append(group)
        pages = list(page_groups.unpack_pages(group.pages))
        disk = sum([page.size for page in pages]) + sum(size for _, size in unpack_kept(group.kept))
        self.count(sum([page.records for page in pages]), _group_memory(group), disk)

    def _replace_group(self, position: int, group: PageGroup) -> None:
        self.count(0, _group_memory(group) - _group_memory(self.groups[position]), 0)
        if group.pages:
            self.groups[position] = group
        else:
            del self.groups[position]

    def due_ms(self) -> int:
        """Return the Unix time from which `TrimRecords` closes or drops a page."""
        times_ms = [self.groups[0].page(0).expires_at_ms] if self.groups else []
        return min(times_ms + [self.opened_at_ms + PAGE_AGE_MS] * bool(self.open))

    def pages_after(self, sequence: int) -> Iterator[int]:
        """Yield the sequence numbers of the closed pages above `sequence`."""
        for group in reversed(self.groups):
            if group.page(-1).sequence <= sequence:
                return
            pages = page_groups.unpack_pages(group.pages)
            yield from [page.sequence for page in pages if page.sequence > sequence]

    def kept_payloads(self) -> Iterator[int]:
        """Yield the sequence number of each payload that a record keeps, once for each record."""
        for packed in [group.kept for group in self.groups] + [pack_kept(self.open_heads())]:
            yield from (sequence for sequence, _ in unpack_kept(packed))


def _group_memory(group: PageGroup) -> int:
    if not group.pages:
        return 0
    return sizes.GROUP_BYTES + group.size + group.page_count * sizes.FILE_PAGE_BYTES


class RecordStore:
    """The series of all queues.

    Attributes:
        queues: each queue's series, by class. No series is empty.
        newest: the `TaskRecord.number` of the last record.
        full: the series that have a full page, which the current log entry has yet to close.
        kept: for each buffered payload of a message, how many records keep it. It may still list
            payloads that have been spilled.
    """

    def __init__(self) -> None:
        self.queues: dict[str, dict[int, Series]] = {}
        self.totals = RecordTotals()
        self.optional_totals = RecordTotals()
        self.newest = 0
        self.refuses_results = False
        self.full: dict[Series, None] = {}
        self.kept: dict[int, int] = {}

    def series(self, queue: str, number: int) -> Series:
        """Return a series for writing. The caller must add a record."""
        classes = self.queues.setdefault(queue, {})
        if number not in classes:
            is_optional = number % RESTORED == OPTIONAL
            classes[number] = Series([self.totals] + [self.optional_totals] * is_optional)
        return classes[number]

    def in_order(self) -> list[tuple[str, int, Series]]:
        """Return (queue, class, series) of all series, in an order that all replicas share."""
        return [
            (queue, number, classes[number])
            for queue, classes in sorted(self.queues.items())
            for number in sorted(classes)
        ]

    def remove(self, queue: str, number: int) -> None:
        """Remove a series. The caller releases its payloads."""
        series = self.queues[queue].pop(number)
        totals = series.totals
        series.count(-totals.records, -totals.memory, -totals.disk)
        self.full.pop(series, None)
        if not self.queues[queue]:
            del self.queues[queue]

    def keep(self, sequence: int) -> None:
        self.kept[sequence] = self.kept.get(sequence, 0) + 1

    def release(self, sequence: int) -> bool:
        """Count a dropped record that has kept a payload. Return True if it was the last one."""
        count = self.kept.pop(sequence, 0)
        if count > 1:
            self.kept[sequence] = count - 1
        return count == 1

    def add(self, queue: str, record: TaskRecord, number: int, now_ms: int) -> None:
        """Append a complete record to the series of class `number`, under the next `number`."""
        self.newest += 1
        if record.payload_bytes:
            self.keep(record.sequence)
        encoded = encode(msgspec.structs.replace(record, number=self.newest))
        self._append(queue, number, [encoded], record.payload_bytes, now_ms)

    def _append(
        self, queue: str, number: int, encoded: list[bytes], kept_bytes: int, now_ms: int
    ) -> None:
        series = self.series(queue, number)
        series.append(encoded, kept_bytes, now_ms)
        if series.is_full:
            self.full[series] = None

    def add_rows(
        self,
        queue: str,
        index: MessageIndex,
        span: Span,
        ending: Ending,
        results: Sequence[TaskResult | None],
        clock: UnixClock,
        log_ms: int,
        death: Failure | None = None,
        moved_to: str = "",
    ) -> None:
        """Append the records of those ending rows that have a task id, a result or a cancellation.

        Args:
            results: the result of each row. Missing items count as None.
            death: the failure of a row that becomes a dead letter.
        """
        now_ms = clock.unix_ms(log_ms)
        since_ms, offset_ms, _ = clock.offsets[-1] if clock.offsets else (0, 0, 0)
        outcome, kinds, columns = ending.outcome, index.tasks.kinds, span.block.columns
        is_cancelled = outcome in (INTERRUPTED, CANCELLED)
        # A consumer does not report the start of a short attempt, so its ack implies the start.
        is_ack = outcome <= INTERRUPTED and death is None
        usual = death or last_failure(NO_FAILURE, ending)
        start, end = span.start, span.end
        values = [columns[column][start:end] or _ZEROS for column in _COLUMNS]
        padded = [*results, *[None] * (end - start - len(results))]
        batch: list[tuple[object, ...]] = []
        batch_ttl_ms = kept_bytes = 0
        # This loop runs for every task, so it builds the fields of `TaskRecord` as a plain tuple.
        for row in zip(range(start, end), padded, *values, strict=False):
            (
                position, result, sequence, high, low, kind_number, tries, uncounted, sent_ms,
                started_at_ms, lease_kind, failure_id,
            ) = row  # fmt: skip
            if not (kind_number or result or is_cancelled):
                continue
            framework, ttl_ms, name = kinds[kind_number] if kind_number else _NO_KIND
            value, result_ttl_ms, payload_bytes = None, 0, 0
            if result is not None:
                name = name or result.name
                result_ttl_ms = result.ttl_ms
                if not self.refuses_results:
                    value = result.value
                    # All records of a kind stay equally long, or an outdated one could outlive the
                    # one that has replaced it.
                    ttl_ms = ttl_ms if ttl_ms > result_ttl_ms else result_ttl_ms
            elif framework in _MAY_KEEP_PAYLOAD and self._keeps_payload(framework, outcome, ttl_ms):
                payload_bytes = _payload_bytes(span, position)
                self.keep(sequence)
            if ttl_ms != batch_ttl_ms or not batch:
                if batch:
                    self._append_fields(queue, batch_ttl_ms, batch, kept_bytes, now_ms)
                batch, batch_ttl_ms, kept_bytes = [], ttl_ms, 0
                expires_at_ms = now_ms + retention_ms(ttl_ms)
            failure = usual
            if failure_id:
                earlier = index.failures[failure_id]
                failure = with_retries_of(earlier, death or last_failure(earlier, ending))
            self.newest += 1
            kept_bytes += payload_bytes
            batch += ((
                high, low, sequence, framework, outcome, expires_at_ms, payload_bytes, self.newest,
                name, tries, uncounted,
                sent_ms + offset_ms if sent_ms > since_ms else clock.unix_ms(sent_ms, sequence),
                now_ms if is_ack and lease_kind == PROVISIONAL else started_at_ms, now_ms,
                failure.cause, failure.reason, failure.report, value, result_ttl_ms, moved_to,
            ),)  # fmt: skip
        self._append_fields(queue, batch_ttl_ms, batch, kept_bytes, now_ms)

    def _keeps_payload(self, framework: str, outcome: int, ttl_ms: int) -> bool:
        """Return True if a record without a result keeps its message's payload.

        Django shows a task's arguments. The nodes notify the chord of a cancelled Celery task.
        """
        if framework == "django":
            return outcome != MOVED and not (ttl_ms and self.refuses_results)
        return framework == "celery" and outcome == CANCELLED

    def _append_fields(
        self, queue: str, ttl_ms: int, batch: list[tuple[object, ...]], kept_bytes: int, now_ms: int
    ) -> None:
        if batch:
            self._append(queue, class_of(ttl_ms), list(map(encode, batch)), kept_bytes, now_ms)

    def close_pages(self, close: Callable[[Series], None]) -> None:
        """Call `close` for each full page."""
        # Replicas may append the same records in different batches, and so fill pages in another
        # order. The sequence numbers of the pages must not depend on that.
        full = [series for series in self.full if series.is_full]  # A command may have closed some.
        if len(full) > 1:
            full.sort(key=lambda series: task_records.decode_record(series.open[0]).number)
        self.full = {}
        for series in full:
            while series.is_full:
                close(series)


def _payload_bytes(span: Span, position: int) -> int:
    record = span.block.record(position)
    return record.size + record.metadata_size + blocks.ROW_OVERHEAD_BYTES
