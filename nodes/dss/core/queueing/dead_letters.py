"""Dead letters: storing failed messages, moving them to a dead-letter queue, redrive and drop.

By default a dead letter stays in its queue and partition, separate from the deliverable messages.

If the queue has a `dead_letter_queue`, the message moves there instead. All queues share the same
partitions, so the move is atomic with the final failure, and the message keeps its sequence number.
It is an ordinary message in that queue, and redriving that queue returns it to its original queue.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import Final

import msgspec

from dss.base.limits import SWEEP_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.commands import Counted, DropDead, Message, Redrive
from dss.core.queueing.partition import Partition, problem, unknown_queue
from dss.core.queueing.records import (
    BACKLOG_LEVEL,
    CAUSES,
    DEAD_QUEUE,
    LEASED,
    QUEUES_LEVEL,
    TTL,
    Letter,
    Plan,
    Queue,
    Record,
    origin_of,
    plan_of,
)

DEAD_CAUSE: Final = "dss-dead-cause"
DEAD_REASON: Final = "dss-dead-reason"
DEAD_TRIES: Final = "dss-dead-tries"
DEATH_STORY: Final = (DEAD_QUEUE, DEAD_CAUSE, DEAD_REASON, DEAD_TRIES)
"""The headers added to a message in a dead-letter queue. limits.DEATH_HEADERS is their number."""
TTL_REASON: Final = "expired after a failed attempt"


class DeadLetters(Partition):
    """Dead-lettering, and the handlers for redriving and dropping dead letters."""

    def _die(self, queue: Queue, record: Record, cause: int, reason: str) -> None:
        """Dead-letter a message after its final failure, and unblock its key."""
        queue.counters.dead_lettered += 1
        now_ms = self._log_ms
        if self.level < QUEUES_LEVEL:
            now_ms, cause, reason = 0, 0, ""
        letter = self._letter_of(queue, record, now_ms, cause, reason)
        target = self._queues.get(queue.settings.dead_letter_queue or "")
        # A message is moved at most once, so dead-letter queues cannot form a loop.
        if target is not None and target is not queue and target.lines is None and not letter.moved:
            self._revive(target, letter, _headed(letter, queue.name), moved=True)
        else:
            queue.dead[letter.sequence] = letter
            queue.bytes += len(letter.message.body)
            self._metadata_memory += queue.count_metadata(letter, 1)

    def _lapse(self, queue: Queue, record: Record) -> None:
        """Remove a message whose TTL has expired while it was not leased.

        After a failed attempt it becomes a dead letter, so that the failure is not lost.
        """
        if record.tries and self.level >= BACKLOG_LEVEL:
            self._die(queue, record, TTL, TTL_REASON)
        else:
            queue.counters.lapsed += 1
            self._finish(queue, record)

    def _revive(self, queue: Queue, letter: Letter, message: Message, *, moved: bool) -> None:
        """Add a dead letter to `queue` as an ordinary message, with its attempt count reset."""
        plan = plan_of(letter.priority if queue.lines is None else 0, moved)
        sequence, sent_ms, deliveries = letter.sequence, letter.sent_ms, letter.deliveries
        self._enter(queue, Record(sequence, message, sent_ms, deliveries=deliveries, plan=plan))

    def _redrive(self, command: Redrive) -> Result:
        queue = self._queues.get(command.queue)
        target = self._queues.get(command.to) if command.to is not None else None
        if queue is None or (target is None and command.to is not None):
            return unknown_queue(command.queue if queue is None else str(command.to))
        if target is not None and target is not queue and target.lines is not None:
            return problem(
                409,
                "ordered_target",
                f"queue {target.name!r} is ordered: dead letters of other queues have no place in "
                "it. Receive them and send them there",
            )
        letters, answer = self._named(queue, command)
        room = max(0, SWEEP_ITEMS_MAX - len(letters))
        moved = list(islice(self._moved_here(queue, command, target), room + 1))
        more = answer.more or len(moved) > room
        for letter in letters:
            self._take_out(queue, letter)
        letters += [self._letter_of(queue, record) for record in moved[:room]]
        # In sequence order, to keep each key's messages in FIFO order.
        for letter in sorted(letters, key=lambda one: one.sequence):
            origin = self._queues.get(origin_of(letter.message)) if letter.moved else None
            to = target or origin or queue
            message = letter.message if to is queue else _as_sent(letter.message)
            self._revive(to, letter, message, moved=letter.moved and to is queue)
        queue.counters.redriven += len(letters)
        return 200, Counted(len(letters), more, answer.until)

    def _moved_here(self, queue: Queue, command: Redrive, target: Queue | None) -> Iterator[Record]:
        """Yield the unleased messages of a dead-letter queue that have a redrive destination."""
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
            for record in _named_of(queue.moved[name], command.sequences)
            if record.state != LEASED
        )

    def _letter_of(
        self, queue: Queue, record: Record, died_ms: int = 0, cause: int = 0, reason: str = ""
    ) -> Letter:
        """Remove `record` from the queue and return it as a dead letter."""
        plan = record.plan or Plan()
        return Letter(
            record.sequence,
            self._leave(queue, record),
            record.sent_ms,
            record.deliveries,
            record.tries,
            plan.priority,
            died_ms,
            cause,
            reason,
            plan.moved,
        )

    def _drop_dead(self, command: DropDead) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        letters, answer = self._named(queue, command)
        for letter in letters:
            self._take_out(queue, letter)
            self._messages -= 1
            self._bytes -= len(letter.message.body)
        queue.counters.dropped += len(letters)
        return 200, answer

    def _take_out(self, queue: Queue, letter: Letter) -> None:
        del queue.dead[letter.sequence]
        queue.bytes -= len(letter.message.body)
        self._metadata_memory += queue.count_metadata(letter, -1)

    def _named(self, queue: Queue, command: Redrive | DropDead) -> tuple[list[Letter], Counted]:
        """Return the dead letters that `command` selects, and the command's result."""
        if command.sequences:
            sequences = dict.fromkeys(command.sequences)
            letters = [queue.dead[each] for each in sequences if each in queue.dead]
            return letters, Counted(len(letters))
        until_ms = self._log_ms if command.until_ms is None else command.until_ms
        due = takewhile(lambda letter: letter.died_ms <= until_ms, queue.dead.values())
        found = list(islice(due, SWEEP_ITEMS_MAX + 1))
        letters = found[:SWEEP_ITEMS_MAX]
        return letters, Counted(len(letters), len(found) > len(letters), until_ms)


def _named_of(records: dict[int, Record], sequences: tuple[int, ...]) -> Iterable[Record]:
    """Return the records with the given sequence numbers, or all if `sequences` is empty."""
    if not sequences:
        return records.values()
    return [records[each] for each in dict.fromkeys(sequences) if each in records]


def _headed(letter: Letter, queue: str) -> Message:
    """Return the message with headers that record where and why it was dead-lettered."""
    story = {
        DEAD_QUEUE: queue,
        DEAD_CAUSE: CAUSES[letter.cause] or "",
        DEAD_REASON: letter.reason,
        DEAD_TRIES: str(letter.tries),
    }
    message = letter.message
    return msgspec.structs.replace(message, headers={**(message.headers or {}), **story})


def _as_sent(message: Message) -> Message:
    """Return the message without the headers that dead-lettering added."""
    if DEAD_QUEUE not in (message.headers or ()):
        return message
    headers = {
        name: text for name, text in (message.headers or {}).items() if name not in DEATH_STORY
    }
    return msgspec.structs.replace(message, headers=headers or None)
