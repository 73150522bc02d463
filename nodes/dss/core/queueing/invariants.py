"""Invariants that each queue of a partition must satisfy after every log entry."""

from __future__ import annotations

from collections.abc import Iterable

from dss.core.queueing.records import (
    BEHIND,
    DEAD,
    DELAYED,
    GONE,
    LEASED,
    READY,
    STATES,
    Queue,
    Record,
    RecordBatch,
    origin_of,
)


def check_queue(queue: Queue, newest: int) -> int:
    """Assert the invariants of `queue`, and return how many of its messages have a timer.

    `newest` is the partition's highest sequence number.
    """
    context = f"queue {queue.name!r}, incarnation {queue.incarnation}"
    assert queue.alive, context
    counts = [0] * len(STATES)
    size = due = 0
    for sequence, record in zip(queue.records, queue.expanded(), strict=True):
        assert 0 < sequence == record.sequence <= newest, (context, record)
        has_ttl = record.options is not None and record.options.expires_ms > 0
        assert (record.due_ms > 0) == (has_ttl or record.state in (LEASED, DELAYED)), (
            context,
            record,
        )
        assert record.state != LEASED or record.tries > 0, (context, record)
        assert 0 <= record.tries <= record.deliveries, (context, record)
        counts[record.state] += 1
        size += len(record.message.body)
        due += record.due_ms > 0
    assert (counts[DEAD], counts[GONE]) == (0, 0), context
    assert queue.counts == counts, f"{context}: counts are {queue.counts}, expected {counts}"
    moved: dict[str, list[Record]] = {}
    for one in queue.expanded():
        if one.options is not None and one.options.moved:
            moved.setdefault(origin_of(one.message), []).append(one)
    assert moved == {name: list(own.values()) for name, own in queue.moved.items()}, context
    died_ms = [letter.died_ms for letter in queue.dead.values()]
    assert died_ms == sorted(died_ms), context
    for sequence, letter in queue.dead.items():
        assert sequence == letter.sequence not in queue.records, f"{context}: {letter}"
        size += len(letter.message.body)
    assert queue.bytes == size, context
    _check_metadata(queue, context)
    sent_ms = [at_ms for _, at_ms in queue.dedup_ids.values()]
    assert sent_ms == sorted(sent_ms), context
    _check_batches(queue, context)
    _check_indexes(queue, context)
    return due


def sequences_of(record: Record | RecordBatch) -> Iterable[int]:
    """Return the sequence numbers of the messages in a record or record batch."""
    return record.sequences() if isinstance(record, RecordBatch) else (record.sequence,)


def _check_metadata(queue: Queue, context: str) -> None:
    """Assert that the queue's size totals for keys, headers and failure reasons match a recount."""
    counted = Queue(queue.name, queue.incarnation, queue.version, queue.settings)
    for record in queue.distinct():
        if isinstance(record, Record):
            counted.count_metadata(record, 1)
    for letter in queue.dead.values():
        counted.count_metadata(letter, 1)
    assert queue.metadata_bytes == counted.metadata_bytes, context
    assert queue.metadata_memory == counted.metadata_memory, context


def _check_batches(queue: Queue, context: str) -> None:
    """Assert that each `RecordBatch` (several messages stored together) is indexed correctly.

    `queue.records` must list the batch under exactly the sequence numbers of its messages.
    """
    for sequence, batch in queue.records.items():
        if isinstance(batch, RecordBatch):
            assert queue.key_queues is None, context
            assert sequence in batch.sequences(), context
            assert queue.records.get(batch.sequence) is batch, context
            if sequence == batch.sequence:
                assert all(queue.records.get(at) is batch for at in batch.sequences()), context
                assert batch.size == sum(map(len, batch.bodies)), context


def _check_indexes(queue: Queue, context: str) -> None:
    """Assert that the queue's indexes list each message that awaits delivery exactly once.

    This covers visible messages, and messages that wait behind an earlier one with the same key.
    Also check the queue's count of tombstones (removed messages that are still in an index).
    """
    fresh = [record.sequence for record in queue.fresh]
    assert fresh == sorted(fresh), context
    indexed = list(queue.fresh)
    indexed += [record for _, record in queue.requeued]
    indexed += [record for _, _, record in queue.by_priority]
    visible = [at for one in indexed if one.state == READY for at in sequences_of(one)]
    assert len(visible) == len(dict.fromkeys(visible)) == queue.counts[READY], context
    tombstones = sum(one.state != READY for one in indexed)
    if queue.key_queues is not None:
        heads = dict.fromkeys(queue.key_queues, 0)
        for record in queue.expanded():
            if record.message.key is not None and record.state != BEHIND:
                heads[record.message.key] += 1
                assert record is queue.key_heads[record.message.key], context
        assert all(count == 1 for count in heads.values()), f"{context}: heads per key: {heads}"
        assert len(queue.key_heads) == len(heads), context
        behind = [record for key_queue in queue.key_queues.values() for _, record in key_queue]
        alive = sum(record.state == BEHIND for record in behind)
        assert alive == queue.counts[BEHIND], context
        tombstones += len(behind) - alive
    assert tombstones == queue.tombstones, (
        f"{context}: {tombstones} tombstones, {queue.tombstones} counted"
    )
