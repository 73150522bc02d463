"""Routes the messages of `dss queue restore` to partitions.

A partition recognizes only the messages that it has seen itself (core/queues/restores.py). A
message's partition therefore depends on nothing that can change while the queue exists.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Annotated

import msgspec
from msgspec.structs import replace

from dss.base.errors import Conflict, RemoteError
from dss.base.limits import BATCH_ITEMS_MAX, DELAY_MS_MAX, SCHEDULES_PAGE_MAX
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    Counter,
    DedupId,
    Restore,
    Restored,
    RestoredEntry,
    RestoredMessage,
    RestoredRecord,
    RestoreRecords,
)
from dss.server.core.queues.flow import limited_target
from dss.server.core.queues.records import DEAD_QUEUE
from dss.server.core.queues.schedule_commands import Schedule
from dss.server.core.queues.task_rows import task_of
from dss.server.core.queues.workflows.restores import check_fragment
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.admin.cancelled_tasks import CancelledTasks, Subject
from dss.server.services.queues.admin.maintenance import Maintenance
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.reconcile import submit_configure
from dss.server.services.queues.types import as_kind


class SavedMessage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message or dead letter, as it was read from a backup."""

    item: RestoredMessage
    partition: Counter
    visible_at_ms: Counter
    """The Unix time at which the message's delay ends. If it is 0, `item.delay_ms` applies."""
    sent_at_ms: Counter = 0
    """The Unix time of the message's send. If it is 0, no cancellation applies to the message."""


class SavedEntry(SavedMessage, frozen=True, array_like=True, gc=False):
    """An entry of a queue's history, as it was read from a backup."""

    item: RestoredEntry


class SavedRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An ended record, as it was read from a backup."""

    item: RestoredRecord
    partition: Counter


class RestoreRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The next messages of a restore. A request without any only reads the status."""

    id: DedupId
    incarnation: Counter = 0
    messages: Annotated[list[SavedMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = []
    history: Annotated[list[SavedEntry], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = []
    records: Annotated[list[SavedRecord], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = []
    """The ended records, which follow all messages in requests of their own."""
    schedules: Annotated[list[Schedule], msgspec.Meta(max_length=SCHEDULES_PAGE_MAX)] = []
    """The stored schedules, which come last in requests of their own."""

    def __post_init__(self) -> None:
        if self.records and (self.messages or self.history):
            raise ValueError("a request cannot have both records and messages")
        if self.schedules and (self.messages or self.history or self.records):
            raise ValueError("a request with schedules can have nothing else")


class RestoreStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of a restore in the request's partitions, or in all if it had no messages."""

    incarnation: int
    """Distinguishes the queue from deleted queues of the same name."""
    added: int
    """The number of messages and dead letters that this request has added."""
    position: int
    """The highest position that the restore has reached, or 0 if it has not started."""
    messages: int
    """The number of messages that the queue holds."""
    dead: int
    """The number of dead letters that the queue holds."""
    history_added: int = 0
    """The number of entries that this request has added to the queue's history."""
    records_added: int = 0
    """The number of ended records that this request has added."""
    cancelled: int = 0
    """The number of messages that this request has skipped because their tasks were cancelled."""
    schedules_added: int = 0
    """The number of stored schedules that this request has added."""


class Restorer:
    """Executes restore requests, which are idempotent."""

    def __init__(
        self,
        partitions: Partitions,
        view: MetadataView,
        registry: Registry,
        maintenance: Maintenance,
        cancelled_tasks: CancelledTasks,
        unix_ms: Callable[[], int],
    ) -> None:
        self._partitions = partitions
        self._view = view
        self._registry = registry
        self._maintenance = maintenance
        self._cancelled_tasks = cancelled_tasks
        self._unix_ms = unix_ms

    async def restore(self, queue: str, request: RestoreRequest) -> RestoreStatus:
        """Store a batch. After an error, the client must retry it before sending the next one."""
        entry = await self._entry(queue, request)
        self._maintenance.before_send(entry)
        for saved in (*request.messages, *request.history):
            if saved.item.fragment is not None:
                self._partitions.require_task_records()
                check_fragment(saved.item.fragment)
        if request.messages and self._partitions.has_task_records:
            request = replace(request, messages=await self._mark_cancelled(entry, request.messages))
        commands = self._record_commands(entry, request) or self._message_commands(entry, request)
        results = await asyncio.gather(
            *(self._submit(entry, partition, command) for partition, command in commands.items())
        )
        return RestoreStatus(
            entry.incarnation,
            sum(result.added for result in results),
            max(result.position for result in results),
            sum(result.messages for result in results),
            sum(result.dead for result in results),
            sum(result.history_added for result in results),
            sum(result.records_added for result in results),
            sum(result.cancelled for result in results),
        )

    async def _mark_cancelled(
        self, entry: QueueEntry, messages: list[SavedMessage]
    ) -> list[SavedMessage]:
        """Mark the messages whose tasks were cancelled. A partition cannot read its own records."""
        names = [self._name_of(saved) for saved in messages]
        subjects = defaultdict[int, list[Subject]](list)
        for name in filter(None, names):
            if isinstance(name, bytes):  # A task's retry may have gone to any partition.
                for partition in (*self._partitions.layout(entry), *entry.former_partitions):
                    subjects[partition].append(name)
            else:
                partition, sequence = name
                subjects[partition].append(sequence)
        cancelled_at_ms = await self._cancelled_tasks.among(entry.name, subjects)
        return [
            # An older cancellation, as in a restored history, belongs to an earlier run of the id.
            replace(saved, item=replace(saved.item, is_cancelled=True))
            if name is not None and cancelled_at_ms.get(name, 0) > saved.sent_at_ms
            else saved
            for saved, name in zip(messages, names, strict=True)
        ]

    def _name_of(self, saved: SavedMessage) -> tuple[int, int] | bytes | None:
        """Return a task's key, or else its message's id. A dead letter needs no lookup."""
        item = saved.item
        if item.dead or not saved.sent_at_ms:
            return None
        if (task := task_of(item.message)) is not None:
            return task[0]
        if item.original is None or saved.partition >= self._partitions.count:
            return None
        return saved.partition, item.original[0]

    def _message_commands(self, entry: QueueEntry, request: RestoreRequest) -> dict[int, Restore]:
        groups: dict[int, list[RestoredMessage]] = {}
        for saved in (*request.messages, *request.history):
            partition = self._partition_for(entry, saved)
            groups.setdefault(partition, []).append(self._adapted(saved, partition))
        commands = {}
        for partition in groups or range(self._partitions.count):
            items = groups.get(partition, [])
            messages = tuple(item for item in items if not isinstance(item, RestoredEntry))
            history = tuple(item for item in items if isinstance(item, RestoredEntry))
            commands[partition] = Restore(
                entry.name, entry.incarnation, request.id, messages, history
            )
        return commands

    def _record_commands(
        self, entry: QueueEntry, request: RestoreRequest
    ) -> dict[int, RestoreRecords]:
        groups: dict[int, list[RestoredRecord]] = {}
        for saved in request.records:
            item, partition = saved.item, self._nearest_partition(entry, saved.partition)
            if partition != saved.partition:  # Its sequence number means another message there.
                item = replace(item, record=replace(item.record, sequence=0))
            groups.setdefault(partition, []).append(item)
        return {
            partition: RestoreRecords(entry.name, entry.incarnation, request.id, tuple(items))
            for partition, items in groups.items()
        }

    async def _entry(self, queue: str, request: RestoreRequest) -> QueueEntry:
        entry = self._view.queues.get(queue)
        if entry is not None and entry.incarnation == request.incarnation:
            return entry
        entry = await self._registry.get_fresh(queue)
        has_items = request.messages or request.history or request.records or request.schedules
        if has_items and entry.incarnation != request.incarnation:
            raise Conflict("queue_changed", f"queue {queue!r} was deleted and recreated")
        return entry

    def _partition_for(self, entry: QueueEntry, saved: SavedMessage) -> int:
        layout, key = self._partitions.layout(entry), saved.item.message.key
        can_be_redriven = saved.item.moved_from is not None and not isinstance(saved, SavedEntry)
        if can_be_redriven and not entry.settings.ordered:
            # A redrive can return the message to its original queue only within a partition.
            partition = saved.partition % self._partitions.count
            if entry.settings.has_flow_control and partition not in layout:
                raise Conflict("limited_target", limited_target(entry.name))
            return partition
        if key is not None:
            return self._partitions.partition_for(entry, key)
        return self._nearest_partition(entry, saved.partition)

    def _nearest_partition(self, entry: QueueEntry, saved: int) -> int:
        """Return the backup's partition if the queue still uses it, or else another one."""
        layout = self._partitions.layout(entry)
        return saved if saved in layout else layout[saved % len(layout)]

    def _adapted(self, saved: SavedMessage, partition: int) -> RestoredMessage:
        """Express a message's delay and origin in the terms of this cluster."""
        item = saved.item
        if saved.visible_at_ms:
            delay_ms = max(0, min(saved.visible_at_ms - self._unix_ms(), DELAY_MS_MAX))
            item = replace(item, delay_ms=delay_ms)
        if item.original is not None and partition != saved.partition:
            item = replace(item, original=None)
        if item.moved_from is not None:
            key, headers = item.message.key, item.message.headers or {}
            origin = self._view.queues.get(headers.get(DEAD_QUEUE, ""))
            if origin and (key is None or self._partitions.partition_for(origin, key) == partition):
                return replace(item, moved_from=origin.incarnation)
            return replace(item, moved_from=0)
        return item

    async def _submit(
        self, entry: QueueEntry, partition: int, command: Restore | RestoreRecords
    ) -> Restored:
        status, body = await self._partitions.submit(partition, command)
        if status >= 400:
            if body.get("code") == "not_configured":
                await submit_configure(self._partitions, partition, entry)
            raise RemoteError(status, body)
        return as_kind(Restored, body)
