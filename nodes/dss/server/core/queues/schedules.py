"""The handlers of the commands for stored schedules. See docs/internals/tasks.md."""

from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from dss.base.limits import SCHEDULES_MAX
from dss.base.task_ids import ID_HEADER
from dss.server.core.machine import Result
from dss.server.core.queues.commands import BulkResult, MessageWithOptions, SendUnique
from dss.server.core.queues.partition import DONE, ROW_EFFORT, problem
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.schedule_commands import (
    DeleteSchedule,
    LastRun,
    PauseSchedule,
    Position,
    PutSchedule,
    ResumeSchedule,
    RunSchedules,
    Schedule,
    StoredSchedule,
)
from dss.server.core.queues.schedule_store import ScheduleStore
from dss.server.core.queues.sends import Sends

CLOCK_SKEW_MS: Final = 60_000
"""How far a command's time may lag behind a schedule's, before that counts as a clock that was set
back. This is a replicated rule of feature level 8.
"""


def unknown_schedule(queue: str, name: str) -> Result:
    return problem(404, "unknown_schedule", f"queue {queue!r} has no stored schedule {name!r}")


class Schedules(Sends):
    """Stores schedules, and sends the runs that the leader has found due."""

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self.schedules = ScheduleStore()

    def _schedule_handlers(self) -> dict[type, Callable[[Any], Result]]:
        return {
            PutSchedule: self._put_schedule,
            PauseSchedule: self._pause_schedule,
            ResumeSchedule: self._resume_schedule,
            DeleteSchedule: self._delete_schedule,
            RunSchedules: self._run_schedules,
        }

    def _put_schedule(self, command: PutSchedule) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self.effort += ROW_EFFORT
        new = command.schedule
        old = self.schedules.get(queue.name, new.name)
        if old is None:
            if self.schedules.count(queue.name) >= SCHEDULES_MAX:
                return problem(
                    409,
                    "too_many_schedules",
                    f"queue {queue.name!r} has {SCHEDULES_MAX:,} schedules in one partition, the "
                    "limit. Delete some, or use another queue",
                )
            new = replace(new, last_run=_detached(new.last_run))
            return 200, StoredSchedule(self.schedules.put(queue.name, new), created=True)
        if command.if_absent:
            return 200, StoredSchedule(old)
        paused = old.paused if command.keeps_paused else new.paused
        changed = replace(new, paused=paused, position=old.position, last_run=old.last_run)
        if new.timing != old.timing or (old.paused and not paused):
            changed = _started_afresh(changed, new.position)
        return 200, StoredSchedule(self.schedules.put(queue.name, changed))

    def _pause_schedule(self, command: PauseSchedule) -> Result:
        if (old := self.schedules.get(command.queue, command.name)) is None:
            return unknown_schedule(command.queue, command.name)
        self.effort += ROW_EFFORT
        return 200, StoredSchedule(self.schedules.put(command.queue, replace(old, paused=True)))

    def _resume_schedule(self, command: ResumeSchedule) -> Result:
        if (old := self.schedules.get(command.queue, command.name)) is None:
            return unknown_schedule(command.queue, command.name)
        if not old.paused:
            return 200, StoredSchedule(old)
        if old.timing != command.timing:
            text = f"schedule {command.name!r} has just been changed: retry"
            return problem(503, "unavailable", text, retry_after_ms=10)
        self.effort += ROW_EFFORT
        resumed = _started_afresh(replace(old, paused=False), command.position)
        return 200, StoredSchedule(self.schedules.put(command.queue, resumed))

    def _delete_schedule(self, command: DeleteSchedule) -> Result:
        if self.schedules.get(command.queue, command.name) is None:
            return unknown_schedule(command.queue, command.name)
        self.effort += ROW_EFFORT
        self.schedules.remove(command.queue, command.name)
        return DONE

    def _run_schedules(self, command: RunSchedules) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self.effort += ROW_EFFORT * len(command.advances)
        messages = iter(command.messages)
        skipped: list[Schedule] = []
        runs: list[tuple[Schedule, int, MessageWithOptions]] = []
        for advance in command.advances:
            item = next(messages) if advance.run_ms else None
            schedule = self.schedules.get(queue.name, advance.name)
            if schedule is None or schedule.version != advance.version:
                continue
            schedule = replace(schedule, position=advance.position)
            if item is None:
                skipped.append(schedule)
            else:
                # The queue may have become ordered, which allows no priorities.
                item = replace(item, priority=0) if queue.settings.ordered else item
                runs.append((schedule, advance.run_ms, item))
        if runs:
            send = SendUnique(queue.name, queue.incarnation, tuple([item for _, _, item in runs]))
            status, sent = self._send_with_options(send)
            if status >= 400:
                return status, sent
            for (schedule, run_ms, item), sequence in zip(runs, sent.sequences, strict=True):
                task_id = (item.message.headers or {}).get(ID_HEADER)
                last = LastRun(run_ms, task_id or message_id(self.partition, sequence), sequence)
                self.schedules.put(queue.name, replace(schedule, last_run=last))
        for schedule in skipped:
            self.schedules.put(queue.name, schedule)
        return 200, BulkResult(len(runs))

    def _rewind_schedules(self, through: int) -> None:
        """Make the runs after sequence number `through` due again, because a backup omits them."""
        for queue, table in self.schedules.tables.items():
            late = [
                (schedule, last.run_ms)
                for schedule in table
                if (last := schedule.last_run) and last.sequence > through
            ]
            for schedule, run_ms in late:
                position = Position(run_ms - 1, run_ms)
                self.schedules.put(queue, replace(schedule, position=position, last_run=None))

    def _check_schedules(self) -> None:
        tables = self.schedules.tables
        assert tables.keys() <= self._queues.keys()
        assert self.schedules.memory == sum([table.memory for table in tables.values()])
        for table in tables.values():
            table.check()


def _started_afresh(schedule: Schedule, position: Position) -> Schedule:
    """Return a changed or resumed schedule, which has missed nothing."""
    handled_ms = schedule.position.handled_ms
    # The command may have been prepared just before a run that was sent meanwhile.
    if position.handled_ms < handled_ms <= position.handled_ms + CLOCK_SKEW_MS:
        position = replace(position, handled_ms=handled_ms)
    return replace(schedule, position=position, last_run=_detached(schedule.last_run))


def _detached(last_run: LastRun | None) -> LastRun | None:
    """Return a last run that no backup rewinds."""
    return last_run and replace(last_run, sequence=0)
