"""Finds what has become of a task in one partition, by its key or its message's sequence number.

A state machine cannot read files, so a lookup may name pages that it needs. The caller reads them,
and repeats the lookup. Each answer thus describes one state of the partition.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import MappingProxyType
from typing import Final

import msgspec

from dss.base.task_ids import WORKFLOW
from dss.server.core.queues.endings import FAILED, RETRIED
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.page_groups import candidate_pages
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RESTORED, Series
from dss.server.core.queues.records import DEAD, ENDED, Record
from dss.server.core.queues.task_records import ALIAS, TIMELINE, TaskRecord, decode_page, records_in
from dss.server.core.queues.whereabouts import dead_letter_queue, find_message
from dss.server.core.queues.workflows.runs import timeline_key

RESTORED_RECORDS_MAX: Final = 256
"""How many restored records of one id a lookup compares."""
_RUNS_AS: Final = {WORKFLOW: "worker"}
_NO_PAGES: Final[Mapping[int, bytes]] = MappingProxyType({})


class Unread(msgspec.Struct, frozen=True):
    """The payloads that a lookup needs, and that are in files."""

    sequences: tuple[int, ...]


class Found(msgspec.Struct, frozen=True):
    """One message of a task. Times are Unix times."""

    sequence: int
    outcome: int | None
    """A code of endings.py, or None if the message is still in its queue."""
    sent_at_ms: int = 0
    ended_at_ms: int = 0
    key: bytes | None = None
    framework: str = ""
    """Empty if the message has no task id."""
    name: str = ""
    row: Record | None = None
    """The message, its dead letter or its entry of the history."""
    holder: str = ""
    """The queue that has `row`, which may be the dead-letter queue."""
    record: TaskRecord | None = None
    moved_to: str = ""
    is_alias: bool = False
    """True if the wanted key is that of a send that was merged into this message."""
    is_run: bool = False
    """True for a run of a workflow. Its `framework` is that of any `Worker` task."""

    @property
    def rank(self) -> tuple[int, int, int, int]:
        """Of several messages with one id, the one with the highest rank stands for the task."""
        # A quick retry can end before the message that has sent it is acknowledged.
        at_ms = self.sent_at_ms if self.outcome in (None, RETRIED) else self.ended_at_ms
        number = self.record.number if self.record else 0
        return int(self.outcome is None), at_ms, self.sequence, number


class _PageNeeded(Exception):
    pass


def look_up(
    machine: QueueMachine,
    queue: str,
    wanted: bytes | int,
    now_ms: int,
    pages: Mapping[int, bytes] = _NO_PAGES,
) -> Found | Unread | None:
    """Return the message that stands for a key or a sequence number, or None if there is none.

    Args:
        now_ms: the Unix time. A record may be stored for a while after it has expired.
        pages: the payloads that earlier calls have named as `Unread`.
    """
    state = machine.queue(queue)
    if state is None:
        return None
    lookup = _Lookup(machine, state, now_ms, pages)
    try:
        return lookup.by_sequence(wanted) if isinstance(wanted, int) else lookup.by_key(wanted)
    except _PageNeeded as needed:
        return Unread(needed.args)


def look_up_timeline(
    machine: QueueMachine, queue: str, key: bytes, now_ms: int, pages: Mapping[int, bytes]
) -> bytes | Unread | None:
    """Do as `look_up` for the timeline of the last ended run with a key."""
    if (state := machine.queue(queue)) is None:
        return None
    try:
        return _Lookup(machine, state, now_ms, pages).timeline(timeline_key(key))
    except _PageNeeded as needed:
        return Unread(needed.args)


def _best(candidates: Iterable[Found | None]) -> Found | None:
    return max(filter(None, candidates), key=lambda found: found.rank, default=None)


class _Lookup:
    def __init__(
        self, machine: QueueMachine, queue: Queue, now_ms: int, pages: Mapping[int, bytes]
    ) -> None:
        self._machine = machine
        self._queue = queue
        self._now_ms = now_ms
        self._pages = pages

    def by_sequence(self, sequence: int) -> Found | None:
        queue = self._queue
        held = find_message(self._machine, queue, sequence)
        row = None if held is None else self._of_row(*held)
        if row is not None and row.outcome is None:
            return row
        records = self._newest_records(sequence, with_aliases=False)
        record = max(records, key=_position, default=None)
        if record is not None and record.expires_at_ms <= self._now_ms:
            record = None
        if row is not None and row.key is not None and record is None:
            # `dss queue restore` gives a message and its record different sequence numbers.
            records = self._newest_records(row.key, with_aliases=False)
            return self._with_record(row, records)
        if row is not None:
            return self._with_record(row, [record] if record else [])
        if record is not None:
            return _of_record(record)
        ending = self._machine.recent_endings.find(queue.name, queue.incarnation, sequence)
        if ending is None:
            return None
        ended_at_ms = self._machine.unix_clock.unix_ms(ending.log_ms)
        return Found(sequence, ending.outcome, ended_at_ms=ended_at_ms, moved_to=ending.moved_to)

    def by_key(self, key: bytes, *, with_aliases: bool = True) -> Found | None:
        queue = self._queue
        for message in queue.messages.with_key(key, reverse=True):
            return self._of_row(queue, message)
        records = self._newest_records(key, with_aliases=with_aliases)
        rows = [self._with_record(row, records) for row in self._ended_rows(key)]
        sequences = {row.sequence for row in rows}
        candidates: list[Found | None] = [*rows]
        aliases = [(queue.tasks.aliases[key], b"")] if key in queue.tasks.aliases else []
        for record in records:
            if record.expires_at_ms <= self._now_ms:
                continue
            if record.outcome == ALIAS:
                aliases.append((record.sequence, record.survivor))
            elif record.sequence not in sequences and not any(r.record is record for r in rows):
                candidates.append(_of_record(record))
        for sequence, survivor in aliases if with_aliases else ():
            candidates.append(self._survivor(key, sequence, survivor))
        return _best(candidates)

    def timeline(self, key: bytes) -> bytes | None:
        all_series = self._machine.records.queues.get(self._queue.name, {}).values()
        records = filter(
            None, [next(self._records(one, key, timelines=True), None) for one in all_series]
        )
        newest = max(records, key=lambda record: record.ended_at_ms, default=None)
        return newest.result if newest and newest.expires_at_ms > self._now_ms else None

    def _survivor(self, key: bytes, sequence: int, survivor: bytes) -> Found | None:
        """Follow an alias to the surviving message, and then to that task's newest message."""
        found = None if survivor else self.by_sequence(sequence)
        if found is not None and found.outcome is not None:
            survivor = found.key or b""
        if survivor:
            found = self.by_key(survivor, with_aliases=False)
        return found and msgspec.structs.replace(found, is_alias=found.key != key)

    def _ended_rows(self, key: bytes) -> Iterator[Found]:
        """Yield the newest row with `key` of each place that a message can reach from its queue."""
        queue = self._queue
        for index in (queue.dead, queue.history):
            if (row := next(index.with_key(key, reverse=True), None)) is not None:
                yield self._of_row(queue, row)
        target = dead_letter_queue(self._machine, queue)
        for index in () if target is None else target.indexes:
            for row in index.with_key(key, reverse=True):
                if target is not None and row.failure.moved and row.failure.origin[0] == queue.name:
                    yield self._of_row(target, row)
                    break

    def _of_row(self, holder: Queue, row: Record) -> Found:
        clock = self._machine.unix_clock
        outcome: int | None = None
        ended_at_ms = 0
        # The history has Unix times, and the other indexes have log times.
        sent_at_ms = row.sent_ms if row.state == ENDED else clock.unix_ms(row.sent_ms, row.sequence)
        if holder is not self._queue:
            outcome, ended_at_ms = FAILED, sent_at_ms  # A moved message has no time of failure.
        elif row.state == DEAD:
            outcome, ended_at_ms = FAILED, clock.unix_ms(row.died_ms, row.sequence)
        elif row.state == ENDED:
            outcome, ended_at_ms = row.outcome, row.due_ms
        framework, name = (row.kind.framework, row.kind.name) if row.kind else ("", "")
        return Found(
            row.sequence, outcome, sent_at_ms, ended_at_ms, row.task_key,
            _RUNS_AS.get(framework, framework), name, row, holder.name,
            is_run=framework == WORKFLOW,
        )  # fmt: skip

    def _with_record(self, found: Found, records: Iterable[TaskRecord]) -> Found:
        """Add the record of the same ending to an ended row. Any other one is outdated."""
        assert found.row is not None
        is_moved = found.holder != self._queue.name
        for record in records:
            if record.outcome == ALIAS or record.expires_at_ms <= self._now_ms:
                continue
            is_same = (record.outcome, record.deliveries) == (found.outcome, found.row.deliveries)
            # The deliveries of a moved message keep growing in its dead-letter queue.
            if (
                (is_same or is_moved)
                if record.sequence == found.sequence
                else (is_same and record.is_restored)
            ):
                return msgspec.structs.replace(
                    _of_record(record), sequence=found.sequence, row=found.row, holder=found.holder
                )
        return found

    def _newest_records(self, wanted: bytes | int, *, with_aliases: bool) -> list[TaskRecord]:
        """Return the last record of each series, and the retries that have overtaken it."""
        found: list[TaskRecord] = []
        for number, series in self._machine.records.queues.get(self._queue.name, {}).items():
            if number >= RESTORED:  # Its records come from several partitions, in no order.
                records = islice(self._records(series, wanted), RESTORED_RECORDS_MAX)
                found += [one for one in records if with_aliases or one.outcome != ALIAS]
                continue
            retried_at_ms = 0
            retried: set[int] = set()
            for record in self._records(series, wanted):
                if record.outcome == ALIAS and not with_aliases:
                    continue
                if record.ended_at_ms < retried_at_ms:
                    break
                if record.sequence in retried and record.outcome != ALIAS:
                    continue  # A late ack has replaced this failure.
                found.append(record)
                if record.outcome != RETRIED or isinstance(wanted, int):
                    break
                retried_at_ms = max(retried_at_ms, record.sent_at_ms)
                retried.add(record.sequence)
        return _without_replaced(found) if len(found) > 1 else found

    def _records(
        self, series: Series, wanted: bytes | int, *, timelines: bool = False
    ) -> Iterator[TaskRecord]:
        """Yield the matching records of tasks in a series, or of timelines, newest first."""
        for page in self._pages_of(series, wanted):
            for record in records_in(page, wanted):
                if (record.framework == TIMELINE) == timelines:
                    yield record

    def _pages_of(self, series: Series, wanted: bytes | int) -> Iterator[list[bytes]]:
        yield series.open
        for sequence in candidate_pages(series.groups, wanted):
            payload = self._machine.payloads.get((sequence,))[0] or self._pages.get(sequence)
            if payload is None:
                raise _PageNeeded(sequence)
            yield decode_page(payload)


def _position(record: TaskRecord) -> tuple[bool, int, int]:
    """Order the endings of one message. A new leader's clock can be behind, so the log decides.

    Restored records are older than the others, and have only their times.
    """
    return not record.is_restored, record.ended_at_ms * record.is_restored, record.number


def _without_replaced(records: list[TaskRecord]) -> list[TaskRecord]:
    """Keep only the last ending of each message."""
    last: dict[tuple[bool, int], TaskRecord] = {}
    for record in sorted(records, key=_position):
        if record.outcome != ALIAS:
            # Each restored record has got a sequence number of its own.
            message = record.sent_at_ms if record.is_restored else record.sequence
            last[record.is_restored, message] = record
    return [*last.values(), *[record for record in records if record.outcome == ALIAS]]


def _of_record(record: TaskRecord) -> Found:
    return Found(
        record.sequence, record.outcome, record.sent_at_ms, record.ended_at_ms, record.key,
        _RUNS_AS.get(record.framework, record.framework), record.name, record=record,
        moved_to=record.moved_to, is_run=record.framework == WORKFLOW,
    )  # fmt: skip
