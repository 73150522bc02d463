"""Dead letters: storing failed messages, moving them to a dead-letter queue, redrive and drop.

By default a dead letter stays in its queue and partition, separate from the deliverable messages.

If the queue has a `dead_letter_queue`, the message moves there instead. Every partition holds a
part of every queue, so the message stays in its partition. The move is therefore atomic with the
final failure, and the message keeps its sequence number. In the dead-letter queue it is an ordinary
message, and a redrive returns it to its original queue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import Final

import msgspec

from dss.base.limits import SWEEP_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.commands import BulkResult, DropDead, Message, Redrive
from dss.core.queueing.partition import Partition, problem, unknown_queue
from dss.core.queueing.records import (
    BACKLOG_LEVEL,
    CAUSES,
    DEAD_QUEUE,
    LEASED,
    QUEUES_LEVEL,
    TTL,
    DeadLetter,
    DeliveryOptions,
    Queue,
    Record,
    options_for,
    origin_of,
)

DEAD_CAUSE: Final = "dss-dead-cause"
DEAD_REASON: Final = "dss-dead-reason"
DEAD_TRIES: Final = "dss-dead-tries"
DEAD_LETTER_HEADERS: Final = (DEAD_QUEUE, DEAD_CAUSE, DEAD_REASON, DEAD_TRIES)
"""The headers added to a message when it moves to a dead-letter queue. Their number must equal
limits.DEAD_LETTER_HEADERS_ADDED.
"""
TTL_REASON: Final = "expired after a failed attempt"


class DeadLetters(Partition):
    """Dead-lettering, and the handlers for redriving and dropping dead letters."""

    def _dead_letter(self, queue: Queue, record: Record, cause: int, reason: str) -> None:
        """Dead-letter a message after its final failure.

        In an ordered queue, this unblocks the next message with the same key.
        """
        queue.counters.dead_lettered += 1
        now_ms = self._log_ms
        if self.level < QUEUES_LEVEL:
            now_ms, cause, reason = 0, 0, ""
        letter = self._to_dead_letter(queue, record, now_ms, cause, reason)
        target = self._queues.get(queue.settings.dead_letter_queue or "")
        # A message is moved at most once, so dead-letter queues cannot form a loop.
        if (
            target is not None
            and target is not queue
            and target.key_queues is None
            and not letter.moved
        ):
            self._enqueue_letter(target, letter, _with_dead_headers(letter, queue.name), moved=True)
        else:
            queue.dead[letter.sequence] = letter
            queue.bytes += len(letter.message.body)
            self._metadata_memory += queue.count_metadata(letter, 1)

    def _expire_message(self, queue: Queue, record: Record) -> None:
        """Remove a message whose TTL has expired while it was not leased.

        The message is normally deleted. If a consumer has already failed to process it, it becomes
        a dead letter instead, so that the failure is not lost. State machine versions below
        BACKLOG_LEVEL always delete it.
        """
        if record.tries and self.level >= BACKLOG_LEVEL:
            self._dead_letter(queue, record, TTL, TTL_REASON)
        else:
            queue.counters.lapsed += 1
            self._delete(queue, record)

    def _enqueue_letter(
        self, queue: Queue, letter: DeadLetter, message: Message, *, moved: bool
    ) -> None:
        """Add a dead letter to `queue` as an ordinary message, with its attempt count reset."""
        options = options_for(letter.priority if queue.key_queues is None else 0, moved)
        sequence, sent_ms, deliveries = letter.sequence, letter.sent_ms, letter.deliveries
        self._enqueue(
            queue, Record(sequence, message, sent_ms, deliveries=deliveries, options=options)
        )

    def _redrive(self, command: Redrive) -> Result:
        queue = self._queues.get(command.queue)
        target = self._queues.get(command.to) if command.to is not None else None
        if queue is None or (target is None and command.to is not None):
            return unknown_queue(command.queue if queue is None else str(command.to))
        if target is not None and target is not queue and target.key_queues is not None:
            return problem(
                409,
                "ordered_target",
                f"queue {target.name!r} is ordered and cannot take the dead letters of other "
                "queues. Receive them and send them to it instead",
            )
        letters, result = self._select_letters(queue, command)
        slots_left = max(0, SWEEP_ITEMS_MAX - len(letters))
        moved = list(islice(self._redrivable_records(queue, command, target), slots_left + 1))
        more = result.more or len(moved) > slots_left
        for letter in letters:
            self._remove_letter(queue, letter)
        letters += [self._to_dead_letter(queue, record) for record in moved[:slots_left]]
        # In sequence order, to keep each key's messages in FIFO order.
        for letter in sorted(letters, key=lambda one: one.sequence):
            origin = self._queues.get(origin_of(letter.message)) if letter.moved else None
            to = target or origin or queue
            message = letter.message if to is queue else _without_dead_headers(letter.message)
            self._enqueue_letter(to, letter, message, moved=letter.moved and to is queue)
        queue.counters.redriven += len(letters)
        return 200, BulkResult(len(letters), more, result.until)

    def _redrivable_records(
        self, queue: Queue, command: Redrive, target: Queue | None
    ) -> Iterator[Record]:
        """Yield the messages that `command` can move out of the dead-letter queue `queue`.

        Leased messages are skipped. If `target` is None, each message returns to its original
        queue, so a message is also skipped if that queue has been deleted.
        """
        if target is queue:
            return iter(())
        # Sort by name, because the dict's insertion order can differ between replicas.
        origins = [
            name
            for name in sorted(queue.moved)
            if (target or self._queues.get(name, queue)) is not queue
        ]
        return (
            record
            for name in origins
            for record in _select_records(queue.moved[name], command.sequences)
            if record.state != LEASED
        )

    def _to_dead_letter(
        self, queue: Queue, record: Record, died_ms: int = 0, cause: int = 0, reason: str = ""
    ) -> DeadLetter:
        """Remove `record` from the queue and return it as a dead letter."""
        options = record.options or DeliveryOptions()
        return DeadLetter(
            record.sequence,
            self._dequeue(queue, record),
            record.sent_ms,
            record.deliveries,
            record.tries,
            options.priority,
            died_ms,
            cause,
            reason,
            options.moved,
        )

    def _drop_dead(self, command: DropDead) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        letters, result = self._select_letters(queue, command)
        for letter in letters:
            self._remove_letter(queue, letter)
            self._messages -= 1
            self._bytes -= len(letter.message.body)
        queue.counters.dropped += len(letters)
        return 200, result

    def _remove_letter(self, queue: Queue, letter: DeadLetter) -> None:
        del queue.dead[letter.sequence]
        queue.bytes -= len(letter.message.body)
        self._metadata_memory += queue.count_metadata(letter, -1)

    def _select_letters(
        self, queue: Queue, command: Redrive | DropDead
    ) -> tuple[list[DeadLetter], BulkResult]:
        """Return the dead letters to redrive or drop, and the response that reports their count."""
        if command.sequences:
            sequences = dict.fromkeys(command.sequences)
            letters = [queue.dead[each] for each in sequences if each in queue.dead]
            return letters, BulkResult(len(letters))
        until_ms = self._log_ms if command.until_ms is None else command.until_ms
        due = takewhile(lambda letter: letter.died_ms <= until_ms, queue.dead.values())
        found = list(islice(due, SWEEP_ITEMS_MAX + 1))
        letters = found[:SWEEP_ITEMS_MAX]
        return letters, BulkResult(len(letters), len(found) > len(letters), until_ms)


def _select_records(records: dict[int, Record], sequences: tuple[int, ...]) -> Iterable[Record]:
    """Return the records with the given sequence numbers, or all if `sequences` is empty."""
    if not sequences:
        return records.values()
    return [records[each] for each in dict.fromkeys(sequences) if each in records]


def _with_dead_headers(letter: DeadLetter, queue: str) -> Message:
    """Return the message with headers that record where and why it was dead-lettered."""
    details = {
        DEAD_QUEUE: queue,
        DEAD_CAUSE: CAUSES[letter.cause] or "",
        DEAD_REASON: letter.reason,
        DEAD_TRIES: str(letter.tries),
    }
    message = letter.message
    return msgspec.structs.replace(message, headers={**(message.headers or {}), **details})


def _without_dead_headers(message: Message) -> Message:
    """Return the message without the headers that dead-lettering added."""
    if DEAD_QUEUE not in (message.headers or ()):
        return message
    headers = {
        name: text
        for name, text in (message.headers or {}).items()
        if name not in DEAD_LETTER_HEADERS
    }
    return msgspec.structs.replace(message, headers=headers or None)
