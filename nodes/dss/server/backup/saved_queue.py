"""Reads one queue from a backup, with one partition's index and one payload file in memory."""

from collections.abc import Callable, Iterator
from difflib import get_close_matches
from functools import partial
from heapq import merge
from itertools import count, islice
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from dss.base.errors import ConfigProblem, CorruptData, NotFound
from dss.base.ids import FIRST_PARTITION_GROUP, META_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import BATCH_ITEMS_MAX
from dss.server.backup.archive import read_manifest, read_part
from dss.server.backup.locations import Location
from dss.server.backup.saved_records import ended_records
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import (
    KeySettings,
    Message,
    RestoredEntry,
    RestoredMessage,
    RestoredRecord,
    decode_payload,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import (
    DEAD,
    DELAYED,
    ENDED,
    EXPIRED,
    LEASED,
    PROVISIONAL,
    WORKER_LOST_REASON,
    Record,
    with_dead_headers,
)
from dss.server.core.queues.schedule_commands import Schedule
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.queues.workflows.restores import fragments_of
from dss.server.core.restoring import loaded
from dss.server.services.queues.admin.restore import SavedEntry, SavedMessage, SavedRecord
from dss.server.storage.manifest import Part
from dss.server.storage.payloads import decode_file

NAMES_LISTED_MAX: Final = 50
CHILD_HOLD_MS: Final = 24 * 3_600_000
"""How long a restored child waits for its parent, before it runs without one."""


class SavedQueue:
    """A queue in a backup. Raises NotFound if the backup has no queue of that name.

    Iterating yields the messages, the dead letters and the entries of the history, always in the
    same order, with positions from 1. It verifies each file that it needs, and raises CorruptData
    if one is damaged.

    Args:
        holds_children: delay the children of workflows until their parents have found them. A child
            that ended earlier could report to no parent, which would then send it again.
    """

    def __init__(self, folder: Location, name: str, *, holds_children: bool = True) -> None:
        self._holds_children = holds_children
        self.held_children = 0
        """How many children the last iteration has delayed."""
        self.folder = folder
        self.manifest = manifest = read_manifest(folder)
        if manifest.feature_level > FEATURE_LEVEL:
            raise ConfigProblem(
                f"the backup is at feature level {manifest.feature_level}, but this dss supports "
                f"up to {FEATURE_LEVEL}: use release {manifest.release} or later"
            )
        [part] = [part for part in manifest.parts if part.group == META_GROUP]
        metadata = MetaMachine()
        metadata.restore(read_part(folder, part))
        if name not in metadata.queues:
            names = get_close_matches(name, metadata.queues, NAMES_LISTED_MAX, cutoff=0)
            more = len(metadata.queues) - len(names)
            raise NotFound(
                f"backup {manifest.name} has no queue {name!r}. Its queues are: "
                + (", ".join(map(repr, names)) or "none")
                + (f" and {more:,} more" if more else "")
            )
        self.entry = metadata.queues[name]
        self.key_settings: dict[str, KeySettings] = {}
        """The settings of single keys, which are known after an iteration."""

    def __iter__(self) -> Iterator[SavedMessage]:
        self.held_children = 0
        return self._read_partitions(partial(self._messages, positions=count(1)))

    def records(self, after: int) -> Iterator[SavedRecord]:
        """Yield the ended records, always in the same order, with positions above `after`."""
        return self._read_partitions(partial(self._records, positions=count(after + 1)))

    def schedules(self) -> Iterator[Schedule]:
        """Yield the stored schedules."""
        return self._read_partitions(
            lambda _, machine, queue: iter(machine.schedules.tables.get(queue.name, ()))
        )

    def _read_partitions[Item](
        self, read: Callable[[Part, QueueMachine, Queue], Iterator[Item]]
    ) -> Iterator[Item]:
        for part in self.manifest.parts:
            if part.group < FIRST_PARTITION_GROUP:
                continue
            try:
                with loaded(part.group, read_part(self.folder, part)) as machine:
                    assert isinstance(machine, QueueMachine)
                    queue = machine.queue(self.entry.name)
                    if queue is not None and queue.incarnation == self.entry.incarnation:
                        yield from read(part, machine, queue)
            except (msgspec.MsgspecError, ValueError) as error:
                where = f"{self.folder.address}/{part.file}"
                raise CorruptData(f"{where}: {error}: use another backup") from error

    def _records(
        self, part: Part, machine: QueueMachine, queue: Queue, positions: Iterator[int]
    ) -> Iterator[SavedRecord]:
        # A kept payload is often in an earlier file than its record's page.
        read_page, read_message = self._reader(part, machine), self._reader(part, machine)
        for record in ended_records(machine, queue, part.log_ms, read_page):
            message = (
                decode_payload(read_message(record.sequence)) if record.payload_bytes else None
            )
            yield SavedRecord(RestoredRecord(record, next(positions), message), machine.partition)

    def _reader(self, part: Part, machine: QueueMachine) -> Callable[[int], bytes]:
        """Return a function that reads a partition's payloads, and keeps one file in memory."""
        file: Payloads = {}

        def read(sequence: int) -> bytes:
            [payload] = machine.payloads.get((sequence,))
            if payload is None and sequence not in file:
                file.clear()
                file.update(self._read_file(part, sequence))
            return payload or file[sequence]

        return read

    def _messages(
        self, part: Part, machine: QueueMachine, queue: Queue, positions: Iterator[int]
    ) -> Iterator[SavedMessage]:
        if (fair := queue.messages.fair) is not None:
            overrides = map(fair.overrides.__getitem__, fair.overrides.configured)
            self.key_settings |= {one.name: one.settings for one in overrides}
        hashes = dict(queue.unique_ids.save())
        read, read_entry = self._reader(part, machine), self._reader(part, machine)
        # Dead letters keep their place among the messages, to which a redrive returns them.
        rows = merge(*(index.records() for index in queue.indexes), key=attrgetter("sequence"))
        for row in rows:
            if row.state == LEASED and row.outcome:
                _end_cancelled(row, part.log_ms, machine.unix_clock)
            elif row.must_not_rerun:
                _end_lost(row)
            if row.state == ENDED and self.entry.settings.history_ms is None:
                continue
            item = _item(row, read(row.sequence), part.log_ms, 0, hashes.get(row.sequence))
            run = None if row.state == ENDED else machine.workflows.runs.get(row.sequence)
            if run is not None:
                # These fields choose the partition, which must be that of the message.
                message = Message(b"", key=item.message.key)
                for fragment in fragments_of(run, read_entry):
                    carrier = RestoredMessage(
                        message, next(positions), moved_from=item.moved_from, fragment=fragment
                    )
                    yield SavedMessage(carrier, machine.partition, 0)
                if run.wakes:  # Its worker must record the unfinished children again.
                    item, row.visible_at_ms = replace(item, delay_ms=0), 0
            if self._holds_children and _must_await_parent(machine, queue, row, item.delay_ms):
                item, row.visible_at_ms = replace(item, delay_ms=CHILD_HOLD_MS), 0
                self.held_children += 1
            item = replace(item, position=next(positions))
            aliases = islice(queue.tasks.merged.get(row.sequence, ()), BATCH_ITEMS_MAX)
            item = replace(item, aliases=tuple(aliases))
            if row.state == ENDED:
                yield SavedEntry(_entry(row, item), machine.partition, 0)
            else:
                sent_at_ms = max(1, machine.unix_clock.unix_ms(row.sent_ms, row.sequence))
                yield SavedMessage(item, machine.partition, row.visible_at_ms, sent_at_ms)

    def _read_file(self, part: Part, sequence: int) -> Payloads:
        """Return the payloads of the file that holds a message."""
        for file in part.payloads:
            _, after, through, _ = file.file.split("-")
            if int(after) < sequence <= int(through):
                payloads = decode_file(part.group, read_part(self.folder, file))[2]
                if sequence in payloads:
                    return payloads
        raise ValueError(f"message {sequence} has no payload")


def _must_await_parent(machine: QueueMachine, queue: Queue, row: Record, delay_ms: int) -> bool:
    """Return True for a child that its parent will look for, unless it has its own first delay."""
    if row.state in (DEAD, ENDED) or ((delay_ms or row.visible_at_ms) and not row.deliveries):
        return False
    run = machine.workflows.runs.get(row.sequence)
    link = machine.workflows.link_of(queue.name, row.task_key)
    return link is not None and not (run is not None and run.is_cancelled)


def _end_cancelled(row: Record, log_ms: int, clock: UnixClock) -> None:
    """Turn a cancelled lease into an entry of the history, because it must never run again."""
    row.state = ENDED
    row.sent_ms = clock.unix_ms(row.sent_ms, row.sequence)
    row.due_ms = clock.unix_ms(log_ms)
    if row.lease_kind == PROVISIONAL:
        row.discount_tries(1)


def _end_lost(row: Record) -> None:
    """Turn a lease with `at_most_once` into a dead letter, because its task has started."""
    row.state = DEAD
    row.failure = replace(row.failure, cause=EXPIRED, reason=WORKER_LOST_REASON, report=None)


def _entry(row: Record, item: RestoredMessage) -> RestoredEntry:
    return RestoredEntry(
        **asdict(replace(item, delay_ms=0, ttl_ms=None)),
        outcome=row.outcome,
        sent_at_ms=row.sent_ms,
        started_at_ms=row.started_at_ms,
        ended_at_ms=row.due_ms,
    )


def _item(
    row: Record, payload: bytes, log_ms: int, position: int, unique_hash: bytes | None
) -> RestoredMessage:
    """Describe a message as of log time `log_ms`. A lease ends without counting as an attempt."""
    if row.state == LEASED:
        row.discount_tries(1)
    failure = row.failure
    hidden_until_ms = row.due_ms if row.state == DELAYED else row.not_before_ms
    return RestoredMessage(
        with_dead_headers(decode_payload(payload), failure.headers),
        position,
        original=(row.sequence, row.sent_ms),
        delay_ms=0 if row.visible_at_ms else max(0, hidden_until_ms - log_ms),
        ttl_ms=max(1, row.expires_ms - log_ms) if row.expires_ms else None,
        priority=row.priority,
        unique_hash=unique_hash,
        tries=row.tries,
        uncounted=row.uncounted,
        dead=row.state == DEAD,
        cause=failure.cause,
        reason=failure.reason,
        report=failure.report,
        moved_from=failure.incarnation if failure.moved else None,
    )
