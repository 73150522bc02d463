"""Dead letters: storing failed messages, moving them to a dead-letter queue, redrive and drop.

By default a dead letter stays in its queue and partition, separate from the deliverable messages.

If the queue has a `dead_letter_queue`, the message moves there instead. Every partition holds a
part of every queue, so the message stays in its partition. The move is therefore atomic with the
final failure, and the message keeps its sequence number. In the dead-letter queue it is an ordinary
message, and a redrive returns it to its original queue.

A redrive takes the child of a workflow only by its id. The parent may have handled the failure, and
otherwise redrives the child when it is redriven itself.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Final

from msgspec.structs import replace

from dss.base.levels import PAYLOAD_FILES_LEVEL, QUEUES_LEVEL, RETRY_REASONS_LEVEL
from dss.server.common.internal_limits import SWEEP_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues.blocks import DUE, FAILURE, KIND, SEQUENCE, TASK_HIGH, Block
from dss.server.core.queues.commands import BulkResult, DropDead, Redrive, TaskResult
from dss.server.core.queues.endings import FAILED, MOVED, TTL_EXPIRED, Ending
from dss.server.core.queues.flow import limited_target
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.partition import ROW_EFFORT, Partition, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import (
    CAUSES,
    DEAD,
    DEAD_HEADERS,
    DEAD_QUEUE,
    LEASED,
    TTL,
    UNKNOWN_MS,
    Failure,
    Origin,
    Record,
)
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.sizes import headers_size
from dss.server.core.queues.workflows.runs import is_child

TTL_REASON: Final = "expired after a failed attempt"
_FAILED: Final = Ending(FAILED)
_MOVED: Final = Ending(MOVED)


class DeadLetters(Partition):
    """Dead-lettering, and the handlers for redriving and dropping dead letters."""

    def _dead_letter(
        self,
        queue: Queue,
        record: Record,
        cause: int,
        reason: str,
        report: FailureReport | None = None,
        results: Sequence[TaskResult | None] = (),
        *,
        may_move: bool = True,
    ) -> None:
        """Dead-letter a message after its final failure.

        In an ordered queue, this unblocks the next message with the same key.

        Args:
            may_move: if False, the dead letter stays in its queue even with a `dead_letter_queue`.
        """
        queue.counters.dead_lettered += 1
        self.effort += ROW_EFFORT
        span = queue.messages.row(record.sequence)
        if record.kind is not None or results:
            queue.messages.update(record)  # The ended record copies the row's attempt count.
            death = Failure(cause, reason, report=report)
            self._write_records(queue, queue.messages, span, _FAILED, results, death)
        target = self._queues.get(queue.settings.dead_letter_queue or "") if may_move else None
        # A message is moved at most once, so dead-letter queues cannot form a loop.
        if target is queue or record.failure.moved or not (target and _accepts_letters(target)):
            target = None
            self._renew_tombstones(queue, queue.messages, span)
            if self.awaited:
                self._wake(span)
        else:
            self._note_ends(queue, queue.messages, span, (record.sequence,), FAILED, self._log_ms)
        self._dequeue(queue, span)
        record.outcome = 0  # It has failed before its cancellation took effect.
        now_ms, failure = self._log_ms, record.failure
        if self.level < QUEUES_LEVEL:
            now_ms, cause, reason = 0, 0, ""
        if self.level < RETRY_REASONS_LEVEL:
            report = None
        if target is not None:
            details = (queue.name, CAUSES[cause] or "", reason, str(record.tries))
            headers = tuple(zip(DEAD_HEADERS, details, strict=True))
            incarnation = _ordered_incarnation(queue)
            moved = Failure(moved=True, headers=headers, incarnation=incarnation, report=report)
            self._enqueue_letter(target, record, moved)
            self.recent_endings.forget(target.name, target.incarnation, record.sequence)
            return
        record.state, record.due_ms = DEAD, now_ms or UNKNOWN_MS
        record.not_before_ms = record.expires_ms = record.visible_at_ms = 0
        record.failure = replace(failure, cause=cause, reason=reason, report=report)
        queue.dead.add(record)

    def _expire_message(self, queue: Queue, record: Record) -> None:
        """Remove a message whose TTL has expired while it was not leased.

        The message is normally deleted. If a consumer has already failed to process it, it becomes
        a dead letter instead, so that the failure is not lost. State machine versions below
        PAYLOAD_FILES_LEVEL always delete it.
        """
        if record.tries and self.level >= PAYLOAD_FILES_LEVEL:
            self._dead_letter(queue, record, TTL, TTL_REASON)
        else:
            queue.counters.lapsed += 1
            self._end(queue, queue.messages.row(record.sequence), Ending(TTL_EXPIRED))

    def _note_move(self, queue: Queue, index: MessageIndex, span: Span, to: Queue) -> None:
        """Record that a row of `index` is redriven to `to`, and so has ended for `queue`."""
        self._write_records(queue, index, span, _MOVED, moved_to=to.name)
        self._note_ends(queue, index, span, span.values(SEQUENCE), MOVED, self._log_ms, to.name)

    def _enqueue_letter(self, queue: Queue, record: Record, failure: Failure) -> None:
        """Add a failed message to `queue` as an ordinary one, with its attempt count reset."""
        record.metadata_size += headers_size(failure.headers) - headers_size(record.failure.headers)
        record.failure = failure
        record.discount_tries(record.tries)
        record.lost_leases = record.interruptions = 0
        record.not_before_ms = record.expires_ms = record.visible_at_ms = 0
        if queue.keys is not None:
            record.priority = 0
        if record.sequence in self.workflows.runs.items:
            run = self.workflows.edit_run(record.sequence)
            run.queue, run.incarnation = queue.name, queue.incarnation
            run.redrives += not failure.moved
        self._enqueue(queue, record)

    def _redrive(self, command: Redrive) -> Result:
        queue = self._queues.get(command.queue)
        target = self._queues.get(command.to) if command.to is not None else None
        if queue is None or (target is None and command.to is not None):
            return unknown_queue(command.queue if queue is None else str(command.to))
        if target is not None and target is not queue and target.keys is not None:
            return problem(
                409,
                "ordered_target",
                f"queue {target.name!r} is ordered and cannot take the dead letters of other "
                "queues. Receive them and send them to it instead",
            )
        if target is not None and target is not queue and target.flow is not None:
            return problem(409, "limited_target", limited_target(target.name))
        letters, result = self._select_letters(queue, command)
        for letter in letters:
            self._before_redrive(queue, queue.dead, letter, target)
            queue.dead.remove(queue.dead.row(letter.sequence))
        slots_left = max(0, SWEEP_ITEMS_MAX - len(letters))
        moved = list(islice(self._redrivable_records(queue, command, target), slots_left + 1))
        more = result.more or len(moved) > slots_left
        for record in moved[:slots_left]:
            self._before_redrive(queue, queue.messages, record, target)
            self._dequeue(queue, queue.messages.row(record.sequence))
            letters.append(record)
        # In sequence order, to keep each key's messages in FIFO order.
        for letter in sorted(letters, key=lambda one: one.sequence):
            failure = letter.failure
            origin = self._original_queue(failure.origin) if failure.moved else None
            to = target or origin or queue
            if to is queue:
                failure = replace(failure, cause=0, reason="", report=None)
            else:
                self.recent_endings.forget(to.name, to.incarnation, letter.sequence)
                was_moved = DEAD_QUEUE in dict(failure.headers or ())
                failure = Failure(headers=() if was_moved else failure.headers)
            letter.started_at_ms = letter.late_receipt = 0
            if to.tasks.tombstones and (key := letter.task_key) is not None:
                self._lift_tombstone(to, key)
            self._enqueue_letter(to, letter, failure)
        queue.counters.redriven += len(letters)
        self.effort += ROW_EFFORT * len(letters)
        return 200, BulkResult(len(letters), more, result.until)

    def _before_redrive(
        self, queue: Queue, index: MessageIndex, letter: Record, target: Queue | None
    ) -> None:
        """Record the end of a row in the queues that its redrive takes it from."""
        origin = self._original_queue(letter.failure.origin) if letter.failure.moved else None
        to = target or origin or queue
        if to is not queue:
            span = index.row(letter.sequence)
            self._note_move(queue, index, span, to)
            if origin is not None and origin is not to:
                self._note_move(origin, index, span, to)

    def _original_queue(self, origin: Origin) -> Queue | None:
        """Return the queue to which a moved message may return, or None if it has been deleted."""
        name, incarnation = origin
        queue = self._queues.get(name)
        if queue is None or (queue.flow is not None and not queue.flow.is_home):
            return None
        return queue if _ordered_incarnation(queue) in (0, incarnation) else None

    def can_leave(self, queue: Queue, origin: Origin, target: Queue | None) -> bool:
        """Return True if a redrive has another queue for the messages moved here from `origin`."""
        return (target or self._original_queue(origin) or queue) is not queue

    def _redrivable_records(
        self, queue: Queue, command: Redrive, target: Queue | None
    ) -> Iterator[Record]:
        """Yield the messages that `command` can move out of the dead-letter queue `queue`.

        Leased messages are skipped. If `target` is None, each message returns to its original
        queue, so a message is also skipped if that queue has been deleted.
        """
        named = _select(queue.messages, command.sequences)
        # Sort by name, because the dict's insertion order can differ between replicas.
        for origin in sorted(queue.messages.failures.origins):
            if not self.can_leave(queue, origin, target):
                continue
            for record in named if command.sequences else _moved_from(queue.messages, origin):
                if record.state != LEASED and _is_from(record.failure, origin):
                    yield record

    def _drop_dead(self, command: DropDead) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        letters, result = self._select_letters(queue, command)
        for letter in letters:
            row = queue.dead.row(letter.sequence)
            self._retire(queue, queue.dead, row, _FAILED, letter.died_ms)
            queue.dead.remove(row)
        queue.counters.dropped += len(letters)
        return 200, result

    def _select_letters(
        self, queue: Queue, command: Redrive | DropDead
    ) -> tuple[list[Record], BulkResult]:
        """Return the dead letters that `command` selects, and the command's result."""
        if command.sequences:
            letters = _select(queue.dead, command.sequences)
            result = BulkResult(len(letters))
        else:
            until_ms = self._log_ms if command.until_ms is None else command.until_ms
            died = _died_by(queue.dead, until_ms, skips_children=isinstance(command, Redrive))
            found = list(islice(died, SWEEP_ITEMS_MAX + 1))
            letters = found[:SWEEP_ITEMS_MAX]
            result = BulkResult(len(letters), len(found) > len(letters), until_ms)
        self.effort += ROW_EFFORT * len(letters)
        return letters, result


def _accepts_letters(queue: Queue) -> bool:
    """Return True if a failed message may move to `queue`. Otherwise it stays where it failed."""
    settings = queue.settings
    # A namespace's quota relies on a declared size. Only this partition's share of it is known.
    is_full = settings.is_enforced and 0 < (settings.max_bytes or 0) <= queue.size
    return not (queue.keys or queue.flow or is_full)


def _ordered_incarnation(queue: Queue) -> int:
    """Return the `Failure.incarnation` of the messages that fail in `queue`."""
    return queue.incarnation if queue.settings.ordered and queue.settings.partitions else 0


def _select(index: MessageIndex, sequences: Iterable[int]) -> list[Record]:
    """Return the records of those `sequences` that are in the index, each only once."""
    return [record for record in map(index.get, dict.fromkeys(sequences)) if record is not None]


def _is_from(failure: Failure, origin: Origin) -> bool:
    return failure.moved and failure.origin == origin


def _children_in(index: MessageIndex, block: Block) -> set[int]:
    if not block.has(KIND):
        return set()
    rows = zip(*(block.values(column, 0, len(block)) for column in (KIND, TASK_HIGH)), strict=True)
    kinds = index.tasks.kinds
    return {
        at
        for at, (kind, high) in enumerate(rows)
        if kind and is_child(kinds[kind], high.to_bytes(8))
    }


def _moved_from(index: MessageIndex, origin: Origin) -> Iterator[Record]:
    """Yield the messages that were moved here from queue `origin`, except for children."""
    failures = index.failures
    in_sequence = index.arrival is None
    if in_sequence:
        found = index.matching(
            FAILURE,
            lambda failure_id: failure_id > 0 and _is_from(failures[failure_id], origin),
            (each for each in index.blocks_after(failures.moved_from[origin]) if each.has(FAILURE)),
            _children_in,
        )
    else:
        found = (one for one in index.in_order() if _is_from(one.failure, origin))
    for number, record in enumerate(islice(found, failures.origins[origin])):
        if in_sequence and not number:
            failures.moved_from[origin] = record.sequence  # The next search starts here.
        yield record


def _died_by(dead: MessageIndex, until_ms: int, *, skips_children: bool) -> Iterator[Record]:
    """Yield the dead letters that were dead-lettered at or before `until_ms`."""
    if dead.arrival is not None:
        return takewhile(lambda letter: letter.died_ms <= until_ms, dead.in_order())
    blocks = (block for block in dead.blocks if (block.earliest() or (0, 0))[0] <= until_ms)
    return dead.matching(
        DUE, lambda died_ms: died_ms <= until_ms, blocks, _children_in if skips_children else None
    )
