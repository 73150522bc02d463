"""The state of one task, as `Queue.status`, `watch`, `cancel` and `history` return it."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import msgspec

from dss.base.task_states import UNFINISHED, TaskState


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskStatus:
    """The state of a task. A field is None if it does not apply, or is not known.

    A bearer token needs `queue.peek` for the task's name, arguments, key, progress and error.

    Example:
        def summary(status: TaskStatus) -> str:
            return status.detail or status.error or status.state
    """

    state: TaskState
    """`waiting`, `running`, or how the task has ended: `succeeded`, `failed`, `cancelled`,
    `expired`, `deleted`, `retried`, `moved` or `acknowledged`. It is `unknown` if DSS has never
    seen the id, or no longer remembers the task.
    """
    id: str | None = None
    """The id of the task's message."""
    task_id: str | None = None
    """The id that the task's sender got."""
    name: str | None = None
    """The task's name."""
    args: str | None = None
    """The positional arguments as text, cut to 1,024 characters."""
    kwargs: str | None = None
    """The keyword arguments, in the same form."""
    key: str | None = None
    """The message's key."""
    reason: str | None = None
    """Why the task waits, such as `delay`, `retry` or `no_worker`."""
    detail: str | None = None
    """That reason as a phrase for people."""
    attempts: int | None = None
    """How many attempts have started."""
    sent_at: datetime | None = None
    """When the message was sent. All times are in UTC."""
    due_at: datetime | None = None
    """When the task's delay ends."""
    started_at: datetime | None = None
    """When the last attempt has started."""
    ended_at: datetime | None = None
    """When the task has ended."""
    worker: str | None = None
    """The `host:pid` of the process that has the task, or that ran it last."""
    progress: Any = None
    """The value that the running task has last passed to `report_progress`."""
    error: str | None = None
    """The text of the last failure, even if a later attempt has succeeded."""
    error_type: str | None = None
    """The name of that exception's class."""
    traceback: str | None = None
    """The stack of that exception."""
    cancelling: bool = False
    """True if the task has been cancelled, and its worker has not given it up yet."""
    uninterruptible: str | None = None
    """Why the worker cannot interrupt the running task."""
    location: str | None = None
    """The queue that has the dead letter of a `failed` task, or the message of a `moved` one."""

    @property
    def is_final(self) -> bool:
        """False while the task waits or runs."""
        return self.state not in UNFINISHED

    def to_json(self) -> str:
        """Return the fields as one line of JSON, with times in ISO 8601."""
        return msgspec.json.encode(self).decode()


@dataclass(frozen=True, slots=True, kw_only=True)
class Cancellations:
    """What a cancellation of many tasks has done.

    Example:
        def have_all_stopped(counts: Cancellations) -> bool:
            return counts.cancelling == 0
    """

    cancelled: int = 0
    """How many tasks have ended as `cancelled`."""
    cancelling: int = 0
    """How many are marked as cancelled, but were still running at the end of the wait."""
    finished: int = 0
    """How many have ended in another way before their workers could stop them."""


def status_of(body: Mapping[str, Any]) -> TaskStatus:
    """Convert a status of the HTTP API."""
    task, waiting, error = (body.get(part) or {} for part in ("task", "waiting", "error"))
    return TaskStatus(
        state=TaskState(body["state"]),
        id=body.get("id"),
        task_id=body.get("task_id") or task.get("id"),
        name=task.get("name") or body.get("name"),
        args=task.get("args"),
        kwargs=task.get("kwargs"),
        key=body.get("key"),
        reason=waiting.get("reason"),
        detail=waiting.get("detail"),
        attempts=body.get("attempts"),
        sent_at=_time(body.get("sent_at_ms")),
        due_at=_time(body.get("due_at_ms")),
        started_at=_time(body.get("started_at_ms")),
        ended_at=_time(body.get("ended_at_ms")),
        worker=body.get("worker"),
        progress=body.get("progress"),
        error=error.get("message"),
        error_type=error.get("type"),
        traceback=error.get("traceback"),
        cancelling=body.get("cancelling", False),
        uninterruptible=body.get("uninterruptible"),
        location=body.get("location"),
    )


def _time(unix_ms: int | None) -> datetime | None:
    return None if unix_ms is None else datetime.fromtimestamp(unix_ms / 1_000, UTC)
