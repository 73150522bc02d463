"""Planted bugs in the queue state machine, which the queue simulation must detect."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

import msgspec

from dss.core.machine import Result
from dss.core.queueing import snapshots
from dss.core.queueing.commands import Ack, Nack, Release, Withdraw
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import LEASED, READY, DeadLetter, Queue, Record, RecordBatch


@contextlib.contextmanager
def release_counts_as_an_attempt() -> Iterator[None]:
    """Planted bug: count a message that a consumer returns unprocessed as a failed attempt."""

    def broken(self: QueueMachine, command: Release) -> Result:
        return self._nack(Nack(command.queue, command.deliveries))

    with mock.patch.object(QueueMachine, "_release", broken):
        yield


@contextlib.contextmanager
def tries_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore sets a message's attempt count to its delivery count.

    Deliveries that a consumer returned unprocessed then count as failed attempts.
    """
    original = snapshots._record

    def broken(item: snapshots.RecordState) -> Record:
        return original(msgspec.structs.replace(item, tries=None))

    with mock.patch.object(snapshots, "_record", broken):
        yield


@contextlib.contextmanager
def leased_message_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: drop leased messages when a snapshot is restored."""
    original = snapshots.restore_queue

    def broken(saved: snapshots.QueueState) -> Queue:
        kept = [row for row in saved.records if snapshots._decode_row(row).state != LEASED]
        return original(msgspec.structs.replace(saved, records=kept))

    with mock.patch("dss.core.queueing.machine.restore_queue", broken):
        yield


@contextlib.contextmanager
def batch_acknowledges_its_first() -> Iterator[None]:
    """Planted bug: acknowledge only the first message of a batch, so the rest are redelivered."""
    original = QueueMachine._ack

    def broken(self: QueueMachine, command: Ack) -> Result:
        return original(self, Ack(command.queue, command.deliveries[:1]))

    with mock.patch.object(QueueMachine, "_ack", broken):
        yield


@contextlib.contextmanager
def stale_receipt_is_accepted() -> Iterator[None]:
    """Planted bug: accept an ack for an earlier delivery, which ends another consumer's lease."""
    original = QueueMachine._ack

    def broken(self: QueueMachine, command: Ack) -> Result:
        queue = self._queues.get(command.queue)
        held = queue.records if queue is not None else {}
        newest = tuple(
            (at, held[at].deliveries if at in held else number) for at, number in command.deliveries
        )
        return original(self, Ack(command.queue, newest))

    with mock.patch.object(QueueMachine, "_ack", broken):
        yield


@contextlib.contextmanager
def one_attempt_too_few() -> Iterator[None]:
    """Planted bug: dead-letter a message one attempt too early."""
    original = QueueMachine._requeue

    def broken(self: QueueMachine, queue: Queue, record: Record, *args: Any) -> None:
        record.tries += 1
        original(self, queue, record, *args)
        record.tries -= 1

    with mock.patch.object(QueueMachine, "_requeue", broken):
        yield


@contextlib.contextmanager
def retry_unblocks_its_key() -> Iterator[None]:
    """Planted bug: a message that awaits a retry is overtaken by others with its ordering key."""
    original = QueueMachine._delay

    def broken(self: QueueMachine, queue: Queue, record: Record, until_ms: int) -> None:
        original(self, queue, record, until_ms)
        if (
            queue.key_queues is not None
            and record.tries
            and queue.key_queues.get(record.message.key or "")
        ):
            self._advance_key(queue, record.message.key or "")

    with mock.patch.object(QueueMachine, "_delay", broken):
        yield


@contextlib.contextmanager
def key_order_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore reverses the order of the messages of each ordering key."""
    original = Queue.rebuild_indexes

    def broken(self: Queue) -> None:
        original(self)
        for key_queue in (self.key_queues or {}).values():
            key_queue.reverse()

    with mock.patch.object(Queue, "rebuild_indexes", broken):
        yield


@contextlib.contextmanager
def extend_by_half() -> Iterator[None]:
    """Planted bug: extend a message's visibility timeout by only half the requested time."""
    original = QueueMachine._extend

    def broken(self: QueueMachine, command: Any) -> Result:
        half = max(1, command.visibility_ms // 2)
        return original(self, msgspec.structs.replace(command, visibility_ms=half))

    with mock.patch.object(QueueMachine, "_extend", broken):
        yield


@contextlib.contextmanager
def dedup_ids_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore loses the dedup ids, so a retried send is stored twice."""
    original = snapshots.restore_queue

    def broken(saved: snapshots.QueueState) -> Queue:
        return original(msgspec.structs.replace(saved, ids=[]))

    with mock.patch("dss.core.queueing.machine.restore_queue", broken):
        yield


@contextlib.contextmanager
def acked_message_frees_its_dedup_id() -> Iterator[None]:
    """Planted bug: forget an acknowledged message's dedup id, so a late retry is stored again."""
    original = QueueMachine._find_duplicate

    def broken(self: QueueMachine, queue: Queue, dedup_id: str) -> int | None:
        found = original(self, queue, dedup_id)
        return found if found in queue.records else None

    with mock.patch.object(QueueMachine, "_find_duplicate", broken):
        yield


@contextlib.contextmanager
def expired_message_is_delivered() -> Iterator[None]:
    """Planted bug: deliver a message although its TTL has expired."""

    def broken(self: QueueMachine, queue: Queue, record: Record, state: int) -> None:
        queue.counts[state] += 1
        record.state, record.due_ms = state, 0
        record.options = None

    with mock.patch.object(QueueMachine, "_set_state", broken):
        yield


@contextlib.contextmanager
def failed_message_expires_without_a_dead_letter() -> Iterator[None]:
    """Planted bug: a message that failed and then expires is deleted, not dead-lettered."""

    def broken(self: QueueMachine, queue: Queue, record: Record) -> None:
        self._delete(queue, record)

    with mock.patch.object(QueueMachine, "_expire_message", broken):
        yield


@contextlib.contextmanager
def leased_message_is_withdrawn() -> Iterator[None]:
    """Planted bug: let a producer withdraw a leased message, so its consumer's ack is refused."""
    original = QueueMachine._withdraw

    def broken(self: QueueMachine, command: Withdraw) -> Result:
        queue = self._queues.get(command.queue)
        for sequence in command.sequences if queue is not None else ():
            record = queue.records.get(sequence) if queue is not None else None
            if queue is not None and record is not None and record.state == LEASED:
                queue.counts[LEASED] -= 1
                queue.counts[READY] += 1
                queue.tombstones -= 1
                record.state = READY
        return original(self, command)

    with mock.patch.object(QueueMachine, "_withdraw", broken):
        yield


@contextlib.contextmanager
def redriven_message_keeps_its_tries() -> Iterator[None]:
    """Planted bug: a redriven message keeps its attempt count, so one failure dead-letters it."""
    original = QueueMachine._enqueue_letter

    def broken(
        self: QueueMachine, queue: Queue, letter: DeadLetter, message: Any, *, moved: bool
    ) -> None:
        original(self, queue, letter, message, moved=moved)
        self._single_record(queue, letter.sequence).tries = letter.tries

    with mock.patch.object(QueueMachine, "_enqueue_letter", broken):
        yield


@contextlib.contextmanager
def redriven_record_breaks_the_heap() -> Iterator[None]:
    """Planted bug: stored messages (`Record`) cannot be compared, so a tie in a heap raises.

    A tie can occur when a dead letter is requeued while one of the queue's heaps still has an old
    entry for that message.
    """

    def broken(self: Record, other: Record) -> Any:
        return NotImplemented

    with mock.patch.object(Record, "__lt__", broken):
        yield


@contextlib.contextmanager
def failure_cause_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore loses the cause and reason of dead letters."""
    original = snapshots._letter

    def broken(item: snapshots.RecordState) -> DeadLetter:
        return original(msgspec.structs.replace(item, cause=0, reason=""))

    with mock.patch.object(snapshots, "_letter", broken):
        yield


@contextlib.contextmanager
def delivery_token_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore resets the counter for deliveries' fencing tokens.

    An earlier consumer's token can then be larger than the current consumer's.
    """
    original = QueueMachine._load

    def broken(self: QueueMachine, data: bytes) -> None:
        original(self, data)
        self._token = 0

    with mock.patch.object(QueueMachine, "_load", broken):
        yield


@contextlib.contextmanager
def paused_queue_delivers() -> Iterator[None]:
    """Planted bug: deliver requeued messages even though the queue is paused."""
    original = QueueMachine._receive

    def broken(self: QueueMachine, command: Any) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or not queue.requeued:
            return original(self, command)
        settings = queue.settings
        queue.settings = msgspec.structs.replace(settings, paused=False)
        result = original(self, command)
        queue.settings = settings
        return result

    with mock.patch.object(QueueMachine, "_receive", broken):
        yield


@contextlib.contextmanager
def range_ack_starts_at_its_batch() -> Iterator[None]:
    """Planted bug: an ack for the middle of a stored batch deletes from the batch's start instead.

    Other consumers may still be processing the deleted messages.
    """
    original = QueueMachine._remove_range

    def broken(
        self: QueueMachine, queue: Queue, batch: RecordBatch, first: int, count: int
    ) -> RecordBatch:
        return original(self, queue, batch, batch.sequence, count)

    with mock.patch.object(QueueMachine, "_remove_range", broken):
        yield


@contextlib.contextmanager
def batch_attempt_is_not_counted() -> Iterator[None]:
    """Planted bug: reset the attempt count when a delivered batch is split into single messages.

    Each message can then be delivered once more than the queue's limit allows.
    """
    original = RecordBatch.record

    def broken(self: RecordBatch, sequence: int) -> Record:
        return msgspec.structs.replace(original(self, sequence), tries=0)

    with mock.patch.object(RecordBatch, "record", broken):
        yield


BUGS: Final[tuple[Callable[[], Any], ...]] = (
    release_counts_as_an_attempt,
    tries_lost_in_a_snapshot,
    leased_message_lost_in_a_snapshot,
    batch_acknowledges_its_first,
    stale_receipt_is_accepted,
    one_attempt_too_few,
    retry_unblocks_its_key,
    key_order_lost_in_a_snapshot,
    extend_by_half,
    dedup_ids_lost_in_a_snapshot,
    acked_message_frees_its_dedup_id,
    expired_message_is_delivered,
    failed_message_expires_without_a_dead_letter,
    leased_message_is_withdrawn,
    redriven_message_keeps_its_tries,
    redriven_record_breaks_the_heap,
    failure_cause_lost_in_a_snapshot,
    delivery_token_lost_in_a_snapshot,
    paused_queue_delivers,
    range_ack_starts_at_its_batch,
    batch_attempt_is_not_counted,
)
