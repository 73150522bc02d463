"""Reads the ended records of one queue from a partition of a backup, for `dss queue restore`."""

from collections.abc import Callable, Iterator
from itertools import chain, islice

from msgspec.structs import replace

from dss.base.limits import BATCH_ITEMS_MAX, DELAY_MS_MAX
from dss.server.core.queues.blocks import OUTCOME
from dss.server.core.queues.endings import CANCELLED, FAILED
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.page_groups import unpack_pages
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import retention_ms
from dss.server.core.queues.records import PROVISIONAL
from dss.server.core.queues.task_lookup import Unread, look_up
from dss.server.core.queues.task_records import (
    ALIAS,
    TaskRecord,
    alias_record,
    decode_page,
    decode_record,
)

type Reader = Callable[[int], bytes]
"""Returns the payload with a sequence number."""


def ended_records(
    machine: QueueMachine, queue: Queue, log_ms: int, read: Reader
) -> Iterator[TaskRecord]:
    """Yield a queue's records as of log time `log_ms`, and those that the restore implies."""
    now_ms = machine.unix_clock.unix_ms(log_ms)
    stored = _with_ordered_ends(_stored(machine, queue, read))
    for record in chain(stored, _cancelled_leases(machine, queue, now_ms), _aliases(queue, now_ms)):
        if record.expires_at_ms <= now_ms:
            continue
        if record.outcome != ALIAS or record.survivor:
            yield record
        # The survivor gets another sequence number, so the alias needs its key.
        elif survivor := _key_of(machine, queue, record.sequence, now_ms, read):
            yield replace(record, survivor=survivor)


def _stored(machine: QueueMachine, queue: Queue, read: Reader) -> Iterator[TaskRecord]:
    for _, series in sorted(machine.records.queues.get(queue.name, {}).items()):
        for group in series.groups:
            for page in unpack_pages(group.pages):
                yield from map(decode_record, decode_page(read(page.sequence)))
        yield from map(decode_record, series.open)


def _with_ordered_ends(records: Iterator[TaskRecord]) -> Iterator[TaskRecord]:
    """Give a redriven message's ending a later time than its failure.

    A lookup orders restored records by their times, and a new leader's clock can be behind.
    """
    failures: dict[int, tuple[int, int]] = {}
    for record in records:
        number, failed_at_ms = failures.get(record.sequence, (0, 0))
        if number < record.number and record.ended_at_ms <= failed_at_ms:
            yield replace(record, ended_at_ms=failed_at_ms + 1)
        else:
            yield record
        if record.outcome == FAILED:
            failures[record.sequence] = record.number, max(record.ended_at_ms, failed_at_ms + 1)


def _cancelled_leases(machine: QueueMachine, queue: Queue, now_ms: int) -> Iterator[TaskRecord]:
    """Yield a record for each marked lease, whose message is not restored."""
    blocks = [block for block in queue.messages.blocks if block.has(OUTCOME)]
    for row in queue.messages.matching(OUTCOME, bool, blocks):
        if row.kind is None:
            continue
        row.discount_tries(row.lease_kind == PROVISIONAL)
        yield TaskRecord(
            row.task_high, row.task_low, row.sequence, row.kind.framework, CANCELLED,
            expires_at_ms=now_ms + retention_ms(row.kind.result_ttl_ms),
            payload_bytes=int(row.kind.framework == "django"),
            number=0,
            name=row.kind.name,
            attempts=row.tries,
            uncounted=row.uncounted,
            sent_at_ms=machine.unix_clock.unix_ms(row.sent_ms, row.sequence),
            started_at_ms=row.started_at_ms,
            ended_at_ms=now_ms,
            ttl_ms=row.kind.result_ttl_ms,
        )  # fmt: skip


def _aliases(queue: Queue, now_ms: int) -> Iterator[TaskRecord]:
    """Yield the aliases that are neither records yet, nor restored along with their messages."""
    for sequence, keys in queue.tasks.merged.items():
        row = queue.messages.get(sequence) or queue.dead.get(sequence)
        if row is None:
            survivor, expires_at_ms = queue.tasks.ended[sequence]
        else:
            survivor, expires_at_ms = row.task_key or b"", now_ms + DELAY_MS_MAX
        is_restored = row is not None and not row.outcome
        for key in islice(keys, BATCH_ITEMS_MAX if is_restored else 0, None):
            yield alias_record(key, sequence, survivor, now_ms, expires_at_ms)


def _key_of(
    machine: QueueMachine, queue: Queue, sequence: int, now_ms: int, read: Reader
) -> bytes | None:
    pages: dict[int, bytes] = {}
    while isinstance(found := look_up(machine, queue.name, sequence, now_ms, pages), Unread):
        pages |= {page: read(page) for page in found.sequences}
    return None if found is None else found.key
