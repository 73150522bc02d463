"""The commands and results for stored schedules. See docs/internals/tasks.md.

All times are Unix times in ms, which the proposer supplies. No command evaluates a cron expression.
"""

from typing import Annotated, ClassVar

import msgspec

from dss.base.levels import SCHEDULES_LEVEL
from dss.base.limits import BATCH_ITEMS_MAX, CRON_CHARS_MAX, TIMEZONE_CHARS_MAX
from dss.server.core.queues.commands import (
    Counter,
    DedupId,
    LongDelayMs,
    MessageWithOptions,
    Name,
    SendUnique,
)

CronText = Annotated[str, msgspec.Meta(min_length=1, max_length=CRON_CHARS_MAX)]
ZoneName = Annotated[str, msgspec.Meta(min_length=1, max_length=TIMEZONE_CHARS_MAX)]


class Timing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When a schedule runs."""

    cron: CronText
    timezone: ZoneName


class Position(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far a schedule has come."""

    handled_ms: Counter
    """The schedule owes no run at or before this time."""
    next_ms: Counter
    """When the leader must look at the schedule again, or 0 if it has no further run."""


class LastRun(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The last run that a schedule has sent."""

    run_ms: Counter
    task_id: DedupId
    """The id of the task. If the message is no task, this is its message id."""
    sequence: Counter
    """The message's sequence number, or 0 if the schedule has started afresh since then."""


class Schedule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stored schedule. A new field must go last and have a default."""

    name: Name
    timing: Timing
    position: Position
    template: MessageWithOptions
    """The message of each run, without a task id."""
    catch_up_ms: LongDelayMs | None = None
    paused: bool = False
    version: Counter = 0
    """Changes with every change or run. A partition never uses a version twice."""
    last_run: LastRun | None = None


class PutSchedule(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Create a schedule, or replace its definition. The result is a `StoredSchedule`.

    A schedule that keeps its timing also keeps its position, so that a repeated command neither
    loses nor repeats a run.
    """

    since_level: ClassVar[int] = SCHEDULES_LEVEL

    queue: Name
    incarnation: Counter
    schedule: Schedule
    keeps_paused: bool = False
    """If True, an existing schedule stays paused or active, whatever `schedule` says."""
    if_absent: bool = False
    """If True, an existing schedule stays as it is."""


class PauseSchedule(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Stop the runs of a schedule. The result is a `StoredSchedule`."""

    since_level: ClassVar[int] = SCHEDULES_LEVEL

    queue: Name
    name: Name


class ResumeSchedule(PauseSchedule, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Continue a paused schedule at `position`. It is refused if `timing` is outdated."""

    timing: Timing
    position: Position


class DeleteSchedule(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Delete a schedule. The runs that it has sent stay in the queue."""

    since_level: ClassVar[int] = SCHEDULES_LEVEL

    queue: Name
    name: Name


class Advance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Moves a schedule to a new position, if it still has `version`."""

    name: Name
    version: Counter
    position: Position
    run_ms: Counter = 0
    """The time of the run to send, or 0 to send none."""


class RunSchedules(SendUnique, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Advance schedules and send their runs, atomically. The result is a `BulkResult`.

    It is a send, so that the leader's admission control applies to it. A run whose schedule has
    changed or run since the proposal is dropped, which makes a late or repeated command harmless.
    """

    since_level: ClassVar[int] = SCHEDULES_LEVEL

    messages: Annotated[tuple[MessageWithOptions, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
    """One message for each advance that has a `run_ms`, in the same order."""
    advances: Annotated[tuple[Advance, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]

    def __post_init__(self) -> None:
        if sum([advance.run_ms > 0 for advance in self.advances]) != len(self.messages):
            raise ValueError("each run needs one message")
        if len({advance.name for advance in self.advances}) < len(self.advances):
            raise ValueError("a schedule can advance only once")


class StoredSchedule(msgspec.Struct, frozen=True, gc=False):
    """A schedule as a command has left it."""

    schedule: Schedule
    created: bool = False


SCHEDULE_OPS: dict[str, type[msgspec.Struct]] = {
    "put_schedule": PutSchedule,
    "pause_schedule": PauseSchedule,
    "resume_schedule": ResumeSchedule,
    "delete_schedule": DeleteSchedule,
    "run_schedules": RunSchedules,
}
