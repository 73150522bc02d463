"""Planted bugs in the task record. A `TaskRun` must detect `BUGS`, and a whole seed the others."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from dss.server.core.machine import Result
from dss.server.core.queues import (
    page_groups,
    record_store,
    task_lookup,
    task_records,
    task_snapshots,
)
from dss.server.core.queues.blocks import LATE_RECEIPT, LEASE_KIND
from dss.server.core.queues.commands import Redrive, Start, TrimRecords
from dss.server.core.queues.endings import SUCCEEDED, Ending
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.page_groups import PageGroup
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RecordStore, Series
from dss.server.core.queues.records import AT_MOST_ONCE, Record
from dss.server.core.queues.task_records import decode_record
from dss.server.core.queues.task_tables import TaskTables
from simulation.zoo.queueing import after_restore

# --- ids ---


@contextlib.contextmanager
def fingerprint_stands_for_the_key() -> Iterator[None]:
    """Planted bug: a lookup takes any record of a candidate page, and does not compare its key."""
    original = task_records.records_in

    def broken(page: list[bytes], wanted: bytes | int) -> Any:
        return list(original(page, wanted)) or list(map(decode_record, page[:1]))

    with mock.patch.object(task_lookup, "records_in", broken):
        yield


@contextlib.contextmanager
def lookup_reads_only_one_page() -> Iterator[None]:
    """Planted bug: a lookup gives up if the newest candidate page is a collision."""
    original = page_groups.candidate_pages

    def broken(*arguments: Any) -> list[int]:
        return list(original(*arguments))[:1]

    with mock.patch.object(task_lookup, "candidate_pages", broken):
        yield


@contextlib.contextmanager
def dropped_page_shifts_the_fingerprints() -> Iterator[None]:
    """Planted bug: after a trim, the fingerprints of a group lead to the wrong pages."""
    original = PageGroup.without_first

    def broken(self: PageGroup) -> tuple[PageGroup, bytes]:
        rest, kept = original(self)
        return replace(rest, dropped=0), kept

    with mock.patch.object(PageGroup, "without_first", broken):
        yield


@contextlib.contextmanager
def first_run_stands_for_a_repeated_id() -> Iterator[None]:
    """Planted bug: a lookup reports the oldest record of an id, and so hides a rerun's outcome."""
    original = page_groups.candidate_pages

    def broken(*arguments: Any) -> list[int]:
        return sorted(original(*arguments))

    with mock.patch.object(task_lookup, "candidate_pages", broken):
        yield


@contextlib.contextmanager
def merged_send_leaves_no_alias() -> Iterator[None]:
    """Planted bug: the id of a merged send is unknown."""
    with mock.patch.object(QueueMachine, "_add_alias"):
        yield


@contextlib.contextmanager
def alias_ends_with_its_message() -> Iterator[None]:
    """Planted bug: an alias does not become a record, so its caller never gets the result."""
    with mock.patch.object(QueueMachine, "_record_alias"):
        yield


@contextlib.contextmanager
def aliases_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a restored replica does not know the ids of merged sends."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for key in list(queue.tasks.aliases):
            queue.tasks.remove_alias(key)

    with after_restore(damage):
        yield


@contextlib.contextmanager
def redrive_to_another_queue_leaves_no_record() -> Iterator[None]:
    """Planted bug: a task that has been redriven elsewhere still appears to have failed."""
    original = QueueMachine._note_move

    def broken(self: QueueMachine, *arguments: Any) -> None:
        with mock.patch.object(QueueMachine, "_write_records"):
            original(self, *arguments)

    with mock.patch.object(QueueMachine, "_note_move", broken):
        yield


@contextlib.contextmanager
def dead_letter_wakes_no_caller() -> Iterator[None]:
    """Planted bug: a caller keeps waiting for a task that has failed."""
    original = QueueMachine._dead_letter

    def broken(self: QueueMachine, *arguments: Any, **options: Any) -> None:
        with mock.patch.object(QueueMachine, "_wake"):
            original(self, *arguments, **options)

    with mock.patch.object(QueueMachine, "_dead_letter", broken):
        yield


# --- retention ---


@contextlib.contextmanager
def result_is_kept_for_the_shortest_time() -> Iterator[None]:
    """Planted bug: a record ignores its result's TTL."""
    original = record_store.retention_ms

    def broken(result_ttl_ms: int) -> int:
        return original(0)

    with mock.patch.object(record_store, "retention_ms", broken):
        yield


@contextlib.contextmanager
def page_expires_with_its_first_record() -> Iterator[None]:
    """Planted bug: a trim drops a page whose later records have not expired."""
    original = PageGroup.with_page

    def broken(self: PageGroup, page: Any, heads: Any) -> PageGroup:
        return original(self, page._replace(expires_at_ms=heads[0].expires_at_ms), heads)

    with mock.patch.object(PageGroup, "with_page", broken):
        yield


@contextlib.contextmanager
def results_count_as_optional() -> Iterator[None]:
    """Planted bug: the leader drops results early to make room."""
    with mock.patch.object(record_store, "class_of", return_value=record_store.OPTIONAL):
        yield


@contextlib.contextmanager
def expired_pages_stay() -> Iterator[None]:
    """Planted bug: a trim closes old pages, but drops only the optional ones that it is told to."""

    def broken(self: Series) -> int:
        return self.opened_at_ms + record_store.PAGE_AGE_MS if self.open else 2**62

    with mock.patch.object(Series, "due_ms", broken):
        yield


@contextlib.contextmanager
def trim_keeps_the_arguments() -> Iterator[None]:
    """Planted bug: the payload of a Django task outlives its record."""
    original = QueueMachine._trim_records

    def broken(self: QueueMachine, command: TrimRecords) -> Result:
        with mock.patch.object(QueueMachine, "_drop_released"):
            return original(self, command)

    with mock.patch.object(QueueMachine, "_trim_records", broken):
        yield


@contextlib.contextmanager
def full_budget_drops_the_outcome() -> Iterator[None]:
    """Planted bug: a task whose result is refused gets no record at all."""
    original = RecordStore.add_rows

    def broken(self: RecordStore, *arguments: Any) -> None:
        if not self.refuses_results:
            original(self, *arguments)

    with mock.patch.object(RecordStore, "add_rows", broken):
        yield


# --- cancellation ---


@contextlib.contextmanager
def marked_task_starts() -> Iterator[None]:
    """Planted bug: `before_start` does not stop a cancelled task."""
    original = QueueMachine._start

    def broken(self: QueueMachine, command: Start) -> Result:
        return original(self, replace(command, before_start=False))

    with mock.patch.object(QueueMachine, "_start", broken):
        yield


@contextlib.contextmanager
def retry_outruns_its_cancellation() -> Iterator[None]:
    """Planted bug: a send ignores the tombstones."""
    with mock.patch.object(QueueMachine, "_apply_tombstones"):
        yield


@contextlib.contextmanager
def tombstone_survives_a_rerun() -> Iterator[None]:
    """Planted bug: the retries of a task that was run again are still cancelled."""
    original = QueueMachine._apply_tombstones

    def broken(self: QueueMachine, *arguments: Any) -> None:
        with mock.patch.object(TaskTables, "remove_tombstone"):
            original(self, *arguments)

    with mock.patch.object(QueueMachine, "_apply_tombstones", broken):
        yield


@contextlib.contextmanager
def tombstone_ends_during_the_lease() -> Iterator[None]:
    """Planted bug: a tombstone's time counts from the cancellation, not from the lease's end."""
    with (
        mock.patch.object(QueueMachine, "_has_marked_lease", return_value=False),
        mock.patch.object(QueueMachine, "_renew_tombstones"),
    ):
        yield


@contextlib.contextmanager
def hold_has_no_timer() -> Iterator[None]:
    """Planted bug: a queue stands still after its holder's node has failed."""
    original = QueueMachine._hold_deliveries

    def broken(self: QueueMachine, command: Any) -> Result:
        with mock.patch.object(QueueMachine, "_schedule_refill"):
            return original(self, command)

    with mock.patch.object(QueueMachine, "_hold_deliveries", broken):
        yield


# --- leases ---


@contextlib.contextmanager
def at_most_once_lost_in_a_snapshot() -> Iterator[None]:
    """Planted bug: a restored replica delivers a started Celery task again."""

    def damage(machine: QueueMachine, queue: Queue) -> None:
        for record in [each for each in queue.messages.records() if each.must_not_rerun]:
            lease_kind = record.lease_kind & ~AT_MOST_ONCE
            queue.messages.set_column(record.sequence, LEASE_KIND, lease_kind)

    with after_restore(damage):
        yield


@contextlib.contextmanager
def lost_task_moves_to_the_dead_letter_queue() -> Iterator[None]:
    """Planted bug: the consumers of a dead-letter queue run an `at_most_once` task again."""
    original = QueueMachine._dead_letter

    def broken(self: QueueMachine, *arguments: Any, may_move: bool = True) -> None:
        original(self, *arguments)

    with mock.patch.object(QueueMachine, "_dead_letter", broken):
        yield


@contextlib.contextmanager
def late_ack_is_stale() -> Iterator[None]:
    """Planted bug: a worker that has only stalled loses its success."""
    with mock.patch.object(QueueMachine, "_ack_late", return_value=False):
        yield


@contextlib.contextmanager
def late_ack_needs_no_outcome() -> Iterator[None]:
    """Planted bug: the ack of an ordinary consumer counts after its lease has expired."""
    original = QueueMachine._ack_late

    def broken(self: QueueMachine, queue: Queue, delivery: Any, ending: Ending, *rest: Any) -> bool:
        stated = replace(ending, outcome=ending.outcome or SUCCEEDED)
        return original(self, queue, delivery, stated, *rest)

    with mock.patch.object(QueueMachine, "_ack_late", broken):
        yield


@contextlib.contextmanager
def late_ack_undoes_a_redrive() -> Iterator[None]:
    """Planted bug: a stalled worker's ack ends a task that an administrator has redriven."""
    original = QueueMachine._redrive

    def broken(self: QueueMachine, command: Redrive) -> Result:
        queue = self.queue(command.queue)
        letters: list[Record] = list(queue.dead.records()) if queue else []
        result = original(self, command)
        for letter in letters:
            if queue is not None and queue.messages.find(letter.sequence):
                queue.messages.set_column(letter.sequence, LATE_RECEIPT, letter.late_receipt)
        return result

    with mock.patch.object(QueueMachine, "_redrive", broken):
        yield


# --- files ---


@contextlib.contextmanager
def files_do_not_keep_pages() -> Iterator[None]:
    """Planted bug: the files keep only the payloads that rows need."""
    with mock.patch.object(task_snapshots, "saved_payloads", return_value=()):
        yield


@contextlib.contextmanager
def files_do_not_keep_arguments() -> Iterator[None]:
    """Planted bug: the files keep the pages, but not the payloads of their Django tasks."""
    original = task_snapshots.saved_payloads

    def broken(saved: Any) -> Iterator[task_snapshots.RecordPayloads]:
        return (replace(payloads, kept=b"") for payloads in original(saved))

    with mock.patch.object(task_snapshots, "saved_payloads", broken):
        yield


BUGS: Final[tuple[Callable[[], Any], ...]] = (
    fingerprint_stands_for_the_key,
    lookup_reads_only_one_page,
    dropped_page_shifts_the_fingerprints,
    first_run_stands_for_a_repeated_id,
    merged_send_leaves_no_alias,
    alias_ends_with_its_message,
    aliases_lost_in_a_snapshot,
    redrive_to_another_queue_leaves_no_record,
    dead_letter_wakes_no_caller,
    result_is_kept_for_the_shortest_time,
    page_expires_with_its_first_record,
    results_count_as_optional,
    expired_pages_stay,
    trim_keeps_the_arguments,
    full_budget_drops_the_outcome,
    marked_task_starts,
    retry_outruns_its_cancellation,
    tombstone_survives_a_rerun,
    tombstone_ends_during_the_lease,
    hold_has_no_timer,
    at_most_once_lost_in_a_snapshot,
    lost_task_moves_to_the_dead_letter_queue,
    late_ack_is_stale,
    late_ack_needs_no_outcome,
    late_ack_undoes_a_redrive,
)
ENGINE_BUGS: Final = (files_do_not_keep_pages, files_do_not_keep_arguments)
