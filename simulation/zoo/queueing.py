"""Planted bugs in the queue state machine, which the queue simulation must detect."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

import msgspec

from dss.server.core.machine import Result
from dss.server.core.queues import blocks, settlements
from dss.server.core.queues.blocks import Block
from dss.server.core.queues.commands import Ack, Delivery, Nack, Release, Withdraw
from dss.server.core.queues.endings import TTL_EXPIRED, Ending
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import LEASED, NO_FAILURE, READY, Record
from dss.server.core.queues.settlements import AnyAck
from dss.server.core.queues.timers import TimerHeap


def after_restore(
    damage: Callable[[QueueMachine, Queue], None],
) -> contextlib.AbstractContextManager[Any]:
    """Return a patch that applies `damage` to each queue of a restored snapshot."""
    original = QueueMachine._load

    def broken(self: QueueMachine, *arguments: Any) -> None:
        original(self, *arguments)
        for queue in self._queues.values():
            damage(self, queue)

    return mock.patch.object(QueueMachine, "_load", broken)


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

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for record in list(queue.messages.records()):
            queue.messages.update(
                msgspec.structs.replace(record, tries=record.deliveries, uncounted=0)
            )

    with after_restore(damage):
        yield


@contextlib.contextmanager
def leased_message_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: drop leased messages when a snapshot is restored."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for record in [each for each in queue.messages.records() if each.state == LEASED]:
            machine._dequeue(queue, queue.messages.row(record.sequence))

    with after_restore(damage):
        yield


@contextlib.contextmanager
def batch_acknowledges_its_first() -> Iterator[None]:
    """Planted bug: acknowledge only the first message of a batch, so the rest are redelivered."""
    original = QueueMachine._ack

    def broken(self: QueueMachine, command: AnyAck) -> Result:
        command = command if isinstance(command, Ack) else command.expand()
        return original(self, Ack(command.queue, command.deliveries[:1]))

    with mock.patch.object(QueueMachine, "_ack", broken):
        yield


@contextlib.contextmanager
def stale_receipt_is_accepted() -> Iterator[None]:
    """Planted bug: accept an ack for an earlier delivery, which ends another consumer's lease."""
    original = QueueMachine._ack

    def broken(self: QueueMachine, command: AnyAck) -> Result:
        command = command if isinstance(command, Ack) else command.expand()
        queue = self._queues.get(command.queue)
        held = {one.sequence: one for one in queue.messages.records()} if queue else {}
        newest = tuple(
            (at, held[at].receipt_number if at in held else number)
            for at, number in command.deliveries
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
def unstarted_lease_uses_an_attempt() -> Iterator[None]:
    """Planted bug: count the expiry of a provisional lease as a failed attempt."""
    with mock.patch("dss.server.core.queues.settlements.LOST_LEASES_MAX", 0):
        yield


@contextlib.contextmanager
def lease_kind_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore forgets which leases are provisional."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for block in queue.messages.blocks:
            block.fill(blocks.LEASE_KIND, 0, len(block), 0)

    with after_restore(damage):
        yield


@contextlib.contextmanager
def retry_unblocks_its_key() -> Iterator[None]:
    """Planted bug: a message that awaits a retry is overtaken by others with its ordering key."""
    original = QueueMachine._requeue

    def broken(self: QueueMachine, queue: Queue, record: Record, delay_ms: int, *args: Any) -> None:
        original(self, queue, record, delay_ms, *args)
        following = next(queue.keys.blocked(record.key), None) if queue.keys else None
        if delay_ms and following is not None:
            overtaking = queue.messages[following]
            self._activate(queue, overtaking)
            queue.messages.update(overtaking)

    with mock.patch.object(QueueMachine, "_requeue", broken):
        yield


@contextlib.contextmanager
def key_order_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore reverses the order of the messages of each ordering key."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for chunks in queue.keys._blocked.values() if queue.keys else ():
            chunks[0].reverse()

    with after_restore(damage):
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

    def damage(machine: QueueMachine, queue: Queue) -> None:
        queue.dedup_ids.clear()

    with after_restore(damage):
        yield


@contextlib.contextmanager
def acked_message_frees_its_dedup_id() -> Iterator[None]:
    """Planted bug: forget an acknowledged message's dedup id, so a late retry is stored again."""
    original = QueueMachine._find_duplicate

    def broken(self: QueueMachine, queue: Queue, dedup_id: str) -> int | None:
        found = original(self, queue, dedup_id)
        return found if found is not None and queue.messages.find(found) else None

    with mock.patch.object(QueueMachine, "_find_duplicate", broken):
        yield


@contextlib.contextmanager
def expired_message_is_delivered() -> Iterator[None]:
    """Planted bug: deliver a message although its TTL has expired."""
    original = QueueMachine._make_ready

    def broken(self: QueueMachine, queue: Queue, record: Record) -> None:
        original(self, queue, record)
        record.due_ms = 0

    with mock.patch.object(QueueMachine, "_make_ready", broken):
        yield


@contextlib.contextmanager
def failed_message_expires_without_a_dead_letter() -> Iterator[None]:
    """Planted bug: a message that failed and then expires is deleted, not dead-lettered."""

    def broken(self: QueueMachine, queue: Queue, record: Record) -> None:
        self._end(queue, queue.messages.row(record.sequence), Ending(TTL_EXPIRED))

    with mock.patch.object(QueueMachine, "_expire_message", broken):
        yield


@contextlib.contextmanager
def leased_message_is_withdrawn() -> Iterator[None]:
    """Planted bug: let a producer withdraw a leased message, so its consumer's ack is refused."""
    original = QueueMachine._withdraw

    def broken(self: QueueMachine, command: Withdraw) -> Result:
        queue = self._queues.get(command.queue)
        for sequence in command.sequences if queue is not None else ():
            record = queue.messages.get(sequence) if queue is not None else None
            if queue is not None and record is not None and record.state == LEASED:
                queue.messages.update(msgspec.structs.replace(record, state=READY))
        return original(self, command)

    with mock.patch.object(QueueMachine, "_withdraw", broken):
        yield


@contextlib.contextmanager
def redriven_message_keeps_its_tries() -> Iterator[None]:
    """Planted bug: a redriven message keeps its attempt count, so one failure dead-letters it."""
    original = QueueMachine._enqueue_letter

    def broken(self: QueueMachine, queue: Queue, record: Record, failure: Any) -> None:
        tries = record.tries
        original(self, queue, record, failure)
        record.discount_tries(-tries)
        queue.messages.update(record)

    with mock.patch.object(QueueMachine, "_enqueue_letter", broken):
        yield


@contextlib.contextmanager
def failure_cause_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore loses the cause and reason of dead letters."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for letter in list(queue.dead.in_order()):
            queue.dead.remove(queue.dead.row(letter.sequence))
            queue.dead.add(msgspec.structs.replace(letter, failure=NO_FAILURE))

    with after_restore(damage):
        yield


@contextlib.contextmanager
def delivery_token_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a snapshot restore resets the counter for deliveries' fencing tokens.

    An earlier consumer's token can then be larger than the current consumer's.
    """
    original = QueueMachine._load

    def broken(self: QueueMachine, *arguments: Any) -> None:
        original(self, *arguments)
        self._token = 0

    with mock.patch.object(QueueMachine, "_load", broken):
        yield


@contextlib.contextmanager
def paused_queue_delivers() -> Iterator[None]:
    """Planted bug: deliver requeued messages even though the queue is paused."""
    original = QueueMachine._receive

    def broken(self: QueueMachine, command: Any) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or not any(record.tries for record in queue.messages.records()):
            return original(self, command)
        settings = queue.settings
        queue.settings = msgspec.structs.replace(settings, paused=False)
        result = original(self, command)
        queue.settings = settings
        return result

    with mock.patch.object(QueueMachine, "_receive", broken):
        yield


@contextlib.contextmanager
def range_ack_skips_the_lease_check() -> Iterator[None]:
    """Planted bug: acknowledge a whole range of messages if only its first one is leased."""
    original = settlements._leased_span

    def broken(queue: Queue, first: int, numbers: list[int]) -> Span | None:
        return original(queue, first, numbers) and queue.messages.find(first, len(numbers))

    with mock.patch.object(settlements, "_leased_span", broken):
        yield


@contextlib.contextmanager
def timer_lost_when_rows_move() -> Iterator[None]:
    """Planted bug: a block that gets rows in a split or merge does not get their timers."""

    def broken(self: MessageIndex, source: Block, start: int, target: Block) -> None:
        target.take_rows(source, start)

    with mock.patch.object(MessageIndex, "_move_rows", broken):
        yield


@contextlib.contextmanager
def snapshot_reuses_a_changed_block() -> Iterator[None]:
    """Planted bug: keep a block's packed form after a deadline has changed, as in an extend."""
    original = MessageIndex.update

    def broken(self: MessageIndex, record: Record) -> None:
        span = self.row(record.sequence)
        packed, states = span.block._packed, bytes(span.block.states)
        original(self, record)
        if states == span.block.states and span.has(blocks.DUE):
            span.block._packed = packed

    with mock.patch.object(MessageIndex, "update", broken):
        yield


@contextlib.contextmanager
def simultaneous_timers_exceed_the_limit() -> Iterator[None]:
    """Planted bug: fire all timers of one millisecond in one entry."""
    original = TimerHeap.first_due

    def broken(self: TimerHeap, now_ms: int, limit: int | None) -> Any:
        return original(self, now_ms, None)

    with mock.patch.object(TimerHeap, "first_due", broken):
        yield


@contextlib.contextmanager
def delivery_count_replaces_the_secret() -> Iterator[None]:
    """Planted bug: a nack, reject, release or extend accepts the guessable form of any receipt."""
    original = QueueMachine._leased_records

    def broken(self: QueueMachine, queue: Queue, deliveries: tuple[Delivery, ...]) -> Any:
        known = {(one.sequence, one.deliveries): one for one in queue.messages.records()}
        deliveries = tuple(
            (each[0], known[each].receipt_number) if each in known else each for each in deliveries
        )
        return original(self, queue, deliveries)

    with mock.patch.object(QueueMachine, "_leased_records", broken):
        yield


@contextlib.contextmanager
def secret_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: after a snapshot restore, a lease's receipt number is its delivery count."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for record in [each for each in queue.messages.records() if each.state == LEASED]:
            span = queue.messages.row(record.sequence)
            span.block.set(blocks.RECEIPT, span.start, record.deliveries)

    with after_restore(damage):
        yield


@contextlib.contextmanager
def restore_position_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a replica forgets how far a restore has come, so a retry adds duplicates."""
    with after_restore(lambda machine, queue: queue.restores.clear()):
        yield


@contextlib.contextmanager
def new_incarnation_deletes_messages() -> Iterator[None]:
    """Planted bug: `Configure` replaces a queue that holds messages."""
    with mock.patch("dss.server.core.queues.machine.INSTALLATION_LEVEL", 2**31):
        yield


BUGS: Final[tuple[Callable[[], Any], ...]] = (
    release_counts_as_an_attempt,
    tries_lost_in_a_snapshot,
    leased_message_lost_in_a_snapshot,
    batch_acknowledges_its_first,
    stale_receipt_is_accepted,
    one_attempt_too_few,
    unstarted_lease_uses_an_attempt,
    lease_kind_lost_in_a_snapshot,
    retry_unblocks_its_key,
    key_order_lost_in_a_snapshot,
    extend_by_half,
    dedup_ids_lost_in_a_snapshot,
    acked_message_frees_its_dedup_id,
    expired_message_is_delivered,
    failed_message_expires_without_a_dead_letter,
    leased_message_is_withdrawn,
    redriven_message_keeps_its_tries,
    failure_cause_lost_in_a_snapshot,
    delivery_token_lost_in_a_snapshot,
    paused_queue_delivers,
    range_ack_skips_the_lease_check,
    timer_lost_when_rows_move,
    snapshot_reuses_a_changed_block,
    simultaneous_timers_exceed_the_limit,
    delivery_count_replaces_the_secret,
    secret_lost_in_a_snapshot,
    restore_position_lost_in_a_snapshot,
    new_incarnation_deletes_messages,
)
