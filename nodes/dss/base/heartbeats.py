"""The heartbeat in which a worker describes its work on one queue to a queue node."""

from typing import Annotated, Final, Literal
from zlib import crc32

import msgspec
from msgspec import Meta

from dss.base.limits import (
    HEARTBEAT_CHARS_MAX,
    HEARTBEAT_ITEMS_MAX,
    KNOWN_TASKS_MAX,
    PROGRESS_BYTES_MAX,
    RECENT_TASKS_MAX,
)

IDLE_INTERVAL_S: Final = 10.0
"""The longest time between two heartbeats."""
HEARTBEAT_PARTS_MAX: Final = 2**16
"""Bounds a part's number. It allows for 16 million tasks, which is more than a process can hold."""
UNKNOWN_TASK: Final = "unknown task "
SNOOZED_REASON: Final = "snoozed"
"""The reason of a snoozed task's release. It is constant, because a queue stores few reasons."""
SNOOZED_HEADER: Final = "dss-snoozed"
"""Marks the new message of a task that has snoozed after its acknowledgement."""

Outcome = Literal["succeeded", "retried", "snoozed", "failed", "cancelled"]
_Id = Annotated[str, Meta(max_length=64)]
_Text = Annotated[str, Meta(max_length=HEARTBEAT_CHARS_MAX)]
_Number = Annotated[int, Meta(ge=0, le=2**40)]
_Millis = Annotated[float, Meta(ge=0, le=2**50)]
_Hash = Annotated[int, Meta(ge=0, lt=2**32)]
_BOUNDED: Final = Meta(max_length=HEARTBEAT_ITEMS_MAX)


def unknown_task_reason(name: str) -> str:
    """Return the reason with which a worker releases a task that it does not know."""
    return f"{UNKNOWN_TASK}{name!r:.100}"


def task_hash(reason: str) -> int:
    """Return the number that identifies the task in an `unknown_task_reason`."""
    return crc32(reason.encode())


class DeliveryId(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Identifies one delivery of a message. Unlike a receipt, it cannot settle the message."""

    id: _Id
    """The message's id."""
    deliveries: _Number
    """The number of this delivery, starting at 1."""


class Interruption(DeliveryId, frozen=True, omit_defaults=True):
    """A request to a worker to give up one delivery."""

    prefetched: bool = False
    """If true, a running task is left alone. The worker instead releases a message that it has not
    started, with a delay of 30 seconds in which the caller can withdraw it.
    """


class RunningAttempt(DeliveryId, frozen=True, omit_defaults=True):
    """An attempt that is in progress."""

    running_ms: _Number
    """The time since the attempt started, in ms."""
    name: _Text = ""
    """The task's name. Absent for a message of `consume()`."""
    task_id: _Text = ""
    """The id that the task's sender got. Absent if that is the message's id."""
    pid: _Number = 0
    """The process that runs the task."""
    uninterruptible: _Text = ""
    """Why the task cannot be cancelled. Absent if it can."""
    cancelling: bool = False
    """True if the task has been interrupted, and has not ended yet."""
    progress_json: Annotated[str, Meta(max_length=PROGRESS_BYTES_MAX)] = ""
    """What the task has last reported as its progress, as JSON text. Absent if it has not."""


class FinishedAttempt(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """An attempt that has ended."""

    name: _Text
    """The task's name."""
    task_id: _Text
    """The id that the task's sender got."""
    outcome: Outcome
    """How the attempt ended. Only a `retried` or `snoozed` task runs again."""
    duration_ms: _Millis
    """How long the attempt took, in ms."""
    ago_ms: _Number
    """The time since the attempt ended, in ms."""
    reason: _Text
    """Why the attempt did not succeed, or an empty text."""


class AttemptCount(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The attempts of one task that have ended in the same way."""

    name: _Text
    """The task's name."""
    outcome: Outcome
    """How the attempts ended."""
    count: Annotated[int, Meta(ge=1, le=2**32)]
    """The number of attempts."""
    total_ms: _Millis
    """The sum of their durations, in ms."""
    max_ms: _Millis
    """The longest duration, in ms."""


class OutboxLag(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """How far the relay of a worker's outboxes is behind."""

    lag_ms: _Number
    """The age of the oldest row that waits to be relayed, in ms."""
    refused: _Number
    """How many rows their queues have refused. They do not count for `lag_ms`."""


class Heartbeat(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A worker's current state, and what it has finished since its previous heartbeat."""

    worker: _Id
    """An id that the worker uses for all its queues."""
    framework: _Id
    """`worker`, `django`, `celery`, `dramatiq`, `consume`, or the name of another library."""
    slots: _Number
    """How many tasks the worker can run at once."""
    used: _Number = 0
    """How many tasks it is running, from any queue."""
    state: Literal["running", "blocked", "stopping", "ended"] = "running"
    """`blocked` means that its event loop is blocked. `ended` removes it from the list."""
    running: Annotated[list[RunningAttempt], _BOUNDED] = []
    """The attempts in progress, oldest first."""
    prefetched: Annotated[list[DeliveryId], _BOUNDED] = []
    """The messages that the worker has received and not started."""
    interrupted: Annotated[list[Interruption], _BOUNDED] = []
    """The attempts that it has interrupted because of the previous response."""
    counts: Annotated[list[AttemptCount], _BOUNDED] = []
    """The finished attempts, by task and outcome."""
    recent: Annotated[list[FinishedAttempt], Meta(max_length=2 * RECENT_TASKS_MAX)] = []
    """The last finished attempts, oldest first."""
    known: Annotated[list[_Hash], Meta(max_length=KNOWN_TASKS_MAX)] = []
    """The CRC-32 of `unknown task 'NAME'` for each task that the worker can run. The client's
    receives get the messages that were released with these reasons before their delay ends.
    """
    outbox: OutboxLag | None = None
    """The state of the worker's relay. Absent if the worker has no outbox."""
    part: Annotated[int, Meta(ge=0, lt=HEARTBEAT_PARTS_MAX)] = 0
    """A worker with more tasks than fit into one heartbeat sends several parts, in order from 0."""
    has_more: bool = False
    """True if another part follows."""


class Interruptions(msgspec.Struct):
    """The response to a heartbeat."""

    interrupt: list[Interruption]
    """The attempts that the worker is to cancel."""
    now_ms: int
    """The Unix time by which the queue nodes end delays, in ms."""
