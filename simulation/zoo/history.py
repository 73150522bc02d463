"""Planted bugs in histories and cancellation, which the queue simulation must detect."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from dss.server.core.machine import Result
from dss.server.core.payloads import LivePayloads
from dss.server.core.queues import snapshots, task_snapshots
from dss.server.core.queues.blocks import OUTCOME
from dss.server.core.queues.commands import Cancel, TrimHistory
from dss.server.core.queues.endings import DELETED, FAILED, TTL_EXPIRED, Ending, RecentEndings
from dss.server.core.queues.history import History
from dss.server.core.queues.index import MessageIndex, Span
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import LEASED, Record
from dss.server.core.queues.unix_clock import UnixClock
from simulation.zoo.queueing import after_restore


@contextlib.contextmanager
def cancelled_message_is_released() -> Iterator[None]:
    """Planted bug: requeue a cancelled message if its consumer has not started it."""
    original = QueueMachine._redeliver

    def broken(self: QueueMachine, queue: Queue, record: Record, delay_ms: int) -> None:
        queue.messages.set_column(record.sequence, OUTCOME, 0)
        original(self, queue, replace(record, outcome=0), delay_ms)

    with mock.patch.object(QueueMachine, "_redeliver", broken):
        yield


@contextlib.contextmanager
def cancelled_message_becomes_a_dead_letter() -> Iterator[None]:
    """Planted bug: ignore a cancellation when the message's last attempt fails."""
    original = QueueMachine._requeue

    def broken(self: QueueMachine, queue: Queue, record: Record, *rest: Any) -> None:
        if record.tries >= queue.settings.max_deliveries and not record.lease_kind:
            record.outcome = 0
        original(self, queue, record, *rest)

    with mock.patch.object(QueueMachine, "_requeue", broken):
        yield


@contextlib.contextmanager
def cancel_ends_a_lease_at_once() -> Iterator[None]:
    """Planted bug: free the key and the slot of a cancelled message that may still be running."""
    original = QueueMachine._cancel

    def broken(self: QueueMachine, command: Cancel) -> Result:
        result, queue = original(self, command), self.queue(command.queue)
        if queue and (record := queue.messages.get(command.sequence)) and record.outcome:
            self._end_cancelled(queue, record)
        return result

    with mock.patch.object(QueueMachine, "_cancel", broken):
        yield


@contextlib.contextmanager
def cancelled_message_keeps_its_key() -> Iterator[None]:
    """Planted bug: a cancellation does not unblock the next message with the same key."""
    original = QueueMachine._end_cancelled

    def broken(
        self: QueueMachine, queue: Queue, record: Record, *rest: Any, **options: Any
    ) -> None:
        with mock.patch.object(QueueMachine, "_activate"):
            original(self, queue, record, *rest, **options)

    with mock.patch.object(QueueMachine, "_end_cancelled", broken):
        yield


@contextlib.contextmanager
def cancelled_lease_wakes_nobody() -> Iterator[None]:
    """Planted bug: the end of a cancelled lease frees its slot, but wakes no consumer."""
    original = QueueMachine._end_cancelled

    def broken(
        self: QueueMachine, queue: Queue, record: Record, *rest: Any, **options: Any
    ) -> None:
        before = dict(self._became_ready)
        original(self, queue, record, *rest, **options)
        if record.state == LEASED:
            self._became_ready = before

    with mock.patch.object(QueueMachine, "_end_cancelled", broken):
        yield


@contextlib.contextmanager
def cancellation_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a restored replica delivers a cancelled message again."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for record in [each for each in queue.messages.records() if each.outcome]:
            queue.messages.set_column(record.sequence, OUTCOME, 0)

    with after_restore(damage):
        yield


@contextlib.contextmanager
def restored_cancellation_is_not_announced() -> Iterator[None]:
    """Planted bug: a restored replica does not list its cancelled leases for their workers."""
    with after_restore(lambda machine, queue: machine._cancelling.clear()):
        yield


@contextlib.contextmanager
def cancellation_counts_an_attempt() -> Iterator[None]:
    """Planted bug: the history shows an attempt for a cancelled message that never started."""
    original = MessageIndex.update

    def broken(self: MessageIndex, record: Record) -> None:
        if not (record.outcome and record.tries < self[record.sequence].tries):
            original(self, record)

    with mock.patch.object(MessageIndex, "update", broken):
        yield


def _with_outcome(wrong: Callable[[int], int | None]) -> contextlib.AbstractContextManager[Any]:
    """Return a patch that replaces the outcome of history entries, or omits them for None."""
    original = History.keep

    def broken(self: History, index: MessageIndex, span: Span, ending: Ending, *rest: Any) -> None:
        if (outcome := wrong(ending.outcome)) is not None:
            original(self, index, span, replace(ending, outcome=outcome), *rest)

    return mock.patch.object(History, "keep", broken)


@contextlib.contextmanager
def expired_message_counts_as_deleted() -> Iterator[None]:
    """Planted bug: the history does not tell a TTL's expiry from a withdrawal."""
    with _with_outcome(lambda outcome: DELETED if outcome == TTL_EXPIRED else outcome):
        yield


@contextlib.contextmanager
def deleted_message_leaves_no_entry() -> Iterator[None]:
    """Planted bug: a withdrawn or purged message does not enter the history."""
    with _with_outcome(lambda outcome: None if outcome == DELETED else outcome):
        yield


@contextlib.contextmanager
def dead_letter_is_also_in_the_history() -> Iterator[None]:
    """Planted bug: a message that fails has two states, and three after a redrive."""
    original = QueueMachine._dead_letter

    def broken(
        self: QueueMachine, queue: Queue, record: Record, *rest: Any, **options: Any
    ) -> None:
        if queue.settings.history_ms and not queue.history.find(record.sequence):
            row = queue.messages.row(record.sequence)
            self._retire(queue, queue.messages, row, Ending(FAILED), self._log_ms)
        original(self, queue, record, *rest, **options)

    with mock.patch.object(QueueMachine, "_dead_letter", broken):
        yield


@contextlib.contextmanager
def history_cannot_be_turned_off() -> Iterator[None]:
    """Planted bug: a queue that has a history keeps adding to it after the setting is removed."""
    original = QueueMachine._retire

    def broken(self: QueueMachine, queue: Queue, *rest: Any) -> None:
        settings = queue.settings
        if queue.history:
            queue.settings = replace(settings, history_ms=1_000)
        original(self, queue, *rest)
        queue.settings = settings

    with mock.patch.object(QueueMachine, "_retire", broken):
        yield


@contextlib.contextmanager
def history_counts_towards_max_bytes() -> Iterator[None]:
    """Planted bug: a large history makes its queue refuse sends."""
    original = QueueMachine.size

    def broken(self: QueueMachine, queue: str) -> int:
        found = self.queue(queue)
        return original(self, queue) + (found.history.totals.bytes if found else 0)

    with mock.patch.object(QueueMachine, "size", broken):
        yield


@contextlib.contextmanager
def history_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a restored replica has no history."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        while queue.history:
            machine._trim_history(TrimHistory(queue.name, size=2**40))

    with after_restore(damage):
        yield


@contextlib.contextmanager
def history_loses_its_payloads() -> Iterator[None]:
    """Planted bug: the files keep only the payloads of messages and dead letters."""
    original = snapshots.LiveBlocks.of_snapshot

    def broken(data: bytes) -> LivePayloads:
        if snapshots._format_of(data) != snapshots.FORMAT:
            return original(data)
        state = snapshots._decode(data)
        indexes = [index for queue in state.queues for index in (queue.messages, queue.dead)]
        blocks = (block for index in indexes for block in index.blocks)
        records = task_snapshots.saved_payloads(state.tasks) if state.tasks else ()
        return snapshots.LiveBlocks(state.spilled, blocks, records)

    with mock.patch.object(snapshots.LiveBlocks, "of_snapshot", broken):
        yield


@contextlib.contextmanager
def trim_keeps_the_payloads() -> Iterator[None]:
    """Planted bug: the payloads of deleted entries stay in the buffer."""
    original = QueueMachine._trim_history

    def broken(self: QueueMachine, command: TrimHistory) -> Result:
        with mock.patch.object(type(self.payloads), "drop"):
            return original(self, command)

    with mock.patch.object(QueueMachine, "_trim_history", broken):
        yield


@contextlib.contextmanager
def trim_follows_the_order_of_sends() -> Iterator[None]:
    """Planted bug: delete the entries that were sent first, although they have ended last."""
    original = History._by_end

    def broken(self: History) -> Iterator[tuple[int, int, int]]:
        return iter(sorted(original(self), key=lambda row: row[1]))

    with mock.patch.object(History, "_by_end", broken):
        yield


@contextlib.contextmanager
def outages_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a restored replica dates old messages with the latest offset of the clock."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        machine.unix_clock = UnixClock(machine.unix_clock.offsets[-1:])

    with after_restore(damage):
        yield


@contextlib.contextmanager
def last_send_is_dated_after_the_outage() -> Iterator[None]:
    """Planted bug: a new leader's clock applies to all messages with the same log time."""
    original = UnixClock.unix_ms

    def broken(self: UnixClock, log_ms: int, sequence: int = 0) -> int:
        return original(self, log_ms)

    with mock.patch.object(UnixClock, "unix_ms", broken):
        yield


@contextlib.contextmanager
def outdated_ending_is_reported() -> Iterator[None]:
    """Planted bug: a redriven message shows its earlier failure once its real end is forgotten."""
    with mock.patch.object(RecentEndings, "forget"):
        yield


BUGS: Final[tuple[Callable[[], Any], ...]] = (
    cancelled_message_is_released,
    cancelled_message_becomes_a_dead_letter,
    cancel_ends_a_lease_at_once,
    cancelled_message_keeps_its_key,
    cancelled_lease_wakes_nobody,
    cancellation_lost_in_a_snapshot,
    restored_cancellation_is_not_announced,
    cancellation_counts_an_attempt,
    expired_message_counts_as_deleted,
    deleted_message_leaves_no_entry,
    dead_letter_is_also_in_the_history,
    history_cannot_be_turned_off,
    history_counts_towards_max_bytes,
    history_lost_in_a_snapshot,
    history_loses_its_payloads,
    trim_keeps_the_payloads,
    trim_follows_the_order_of_sends,
    outages_lost_in_a_snapshot,
    last_send_is_dated_after_the_outage,
    outdated_ending_is_reported,
)
