"""Creates, changes, pauses and deletes stored schedules. Every operation is safe to retry."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import msgspec

from dss.base.errors import Conflict, Invalid, RemoteError, Unavailable
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.flow import needs_one_partition
from dss.server.core.queues.schedule_commands import (
    DeleteSchedule,
    PauseSchedule,
    PutSchedule,
    ResumeSchedule,
    Schedule,
    StoredSchedule,
)
from dss.server.core.queues.schedules import unknown_schedule
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.reconcile import submit_configure
from dss.server.services.queues.schedules.reads import Held, ScheduleReader
from dss.server.services.queues.schedules.run_times import RunTimes
from dss.server.services.queues.types import as_kind


class ScheduleManagement:
    """Executes the requests about one schedule.

    Args:
        before_send: raises if a queue must stay empty for a change of its definition.
        sends_in_progress: the queue of each unfinished send. Such a change waits for those.
    """

    def __init__(
        self,
        partitions: Partitions,
        reader: ScheduleReader,
        run_times: RunTimes,
        before_send: Callable[[QueueEntry], None],
        sends_in_progress: dict[object, str],
    ) -> None:
        self.reader = reader
        self.run_times = run_times
        self._partitions = partitions
        self._before_send = before_send
        self._sends_in_progress = sends_in_progress

    async def get(self, entry: QueueEntry, name: str) -> Schedule:
        return (await self._holders(entry, name))[0].schedule

    async def put(
        self,
        entry: QueueEntry,
        schedule: Schedule,
        *,
        keeps_paused: bool = False,
        if_absent: bool = False,
    ) -> StoredSchedule:
        """Create a schedule, or replace its definition. See `PutSchedule`."""
        self._partitions.require_task_records()  # Schedules have the same feature level.
        command = PutSchedule(entry.name, entry.incarnation, schedule, keeps_paused, if_absent)
        layout = self._partitions.layout(entry)
        with self._as_send(entry):
            if len(layout) == 1:
                return await self._store(entry, layout[0], command)
            partition = await self._partition_for(entry, command)
            stored = await self._store(entry, partition, command)
            # Concurrent creations may have chosen different partitions. At least one of them sees
            # both copies now.
            for extra in (await self.reader.find(entry, schedule.name))[1:]:
                await self._delete(entry, extra)
            return stored

    async def restore(self, entry: QueueEntry, schedules: Sequence[Schedule]) -> int:
        """Add those of a backup's schedules that the queue lacks, and return their number."""
        puts = [self.put(entry, schedule, if_absent=True) for schedule in schedules]
        added = 0
        for result in await asyncio.gather(*puts, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            added += result.created
        return added

    def check_options(self, entry: QueueEntry, schedule: Schedule) -> None:
        """Raise Invalid for an option that the queue would refuse in a send."""
        if entry.settings.ordered and schedule.template.priority:
            text = f"queue {entry.name!r} is ordered, so its messages cannot have priorities"
            raise Invalid(f"field 'priority': {text}", field="priority")
        if schedule.template.unique_id and len(entry.layout) != 1:
            raise Invalid(needs_one_partition(entry.name, "unique messages"), field="unique_id")

    async def pause(self, entry: QueueEntry, name: str) -> Schedule:
        held = (await self._holders(entry, name))[0]
        command = PauseSchedule(entry.name, name)
        return (await self._store(entry, held.partition, command)).schedule

    async def resume(self, entry: QueueEntry, name: str) -> Schedule:
        held = (await self._holders(entry, name))[0]
        timing = held.schedule.timing
        position = await self.run_times.first_position(timing, self._partitions.unix_ms())
        command = ResumeSchedule(entry.name, name, timing, position)
        return (await self._store(entry, held.partition, command)).schedule

    async def delete(self, entry: QueueEntry, name: str) -> None:
        for held in await self._holders(entry, name):
            await self._delete(entry, held)

    async def _holders(self, entry: QueueEntry, name: str) -> list[Held]:
        if holders := await self.reader.find(entry, name):
            return holders
        raise RemoteError(*unknown_schedule(entry.name, name))

    async def _partition_for(self, entry: QueueEntry, command: PutSchedule) -> int:
        """Choose among a queue's partitions. A schedule never leaves its partition."""
        name, key = command.schedule.name, command.schedule.template.message.key
        wanted = self._partitions.partition_for(entry, name if key is None else key)
        holders = await self.reader.find(entry, name)
        partition = holders[0].partition if holders else wanted
        needs_wanted = entry.settings.ordered and key is not None and not command.if_absent
        if needs_wanted and partition != wanted:
            raise Conflict(
                "key_fixed",
                f"schedule {name!r} cannot get another key, because queue {entry.name!r} is "
                "ordered and has several partitions. Delete the schedule, and create it again",
            )
        return partition

    @contextmanager
    def _as_send(self, entry: QueueEntry) -> Iterator[None]:
        self._before_send(entry)
        send = object()
        self._sends_in_progress[send] = entry.name
        try:
            yield
        finally:
            del self._sends_in_progress[send]

    async def _store(
        self, entry: QueueEntry, partition: int, command: msgspec.Struct
    ) -> StoredSchedule:
        status, body = await self._partitions.submit(partition, command)
        if status < 400:
            return as_kind(StoredSchedule, body)
        if body.get("code") == "not_configured":
            await submit_configure(self._partitions, partition, entry)
        elif body.get("code") == "unknown_queue":  # This node's metadata is about to catch up.
            raise Unavailable(f"{body['message']}: retry", retry_after_ms=100)
        raise RemoteError(status, body)

    async def _delete(self, entry: QueueEntry, held: Held) -> None:
        command = DeleteSchedule(entry.name, held.schedule.name)
        status, body = await self._partitions.submit(held.partition, command)
        if status >= 400 and body.get("code") != "unknown_schedule":
            raise RemoteError(status, body)
