"""The state of one task, as `Queue.status`, `watch`, `cancel` and `history` return it."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Literal

import msgspec

from dss.base.task_states import UNFINISHED, TaskState


@dataclass(frozen=True, slots=True, kw_only=True)
class RelatedTask:
    """The parent of a task, or a child of a workflow's run.

    Example:
        async def status_of(task: RelatedTask) -> TaskStatus:
            return await client.queue(task.queue).status(task.id)
    """

    queue: str
    """The task's queue."""
    id: str
    """The task's id."""
    index: int | None = None
    """A child's position in its gather."""
    state: str | None = None
    """`unfinished`, or how a child has ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Children:
    """How far the children of a gather have come.

    Example:
        def share_done(children: Children) -> float:
            return 1 - children.unfinished / children.total
    """

    total: int = 0
    """The number of children."""
    unfinished: int = 0
    """How many of them have not ended."""
    succeeded: int = 0
    """How many have succeeded."""
    failed: int = 0
    """How many have failed, expired or were deleted."""
    cancelled: int = 0
    """How many were cancelled."""
    sample: tuple[RelatedTask, ...] = ()
    """Some of the children."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStatus:
    """One step of a workflow's run, or a signal that it has received.

    Example:
        def pending(steps: list[StepStatus]) -> list[str]:
            return [step.name for step in steps if step.state == "waiting"]
    """

    name: str
    """The step's name."""
    type: Literal["step", "gather", "signal", "sleep"]
    """The method of `Run` that has recorded it."""
    state: Literal["waiting", "succeeded", "failed", "timed_out", "cancelled", "received"]
    """How the step has ended, or `waiting`. A signal that has arrived is `received`."""
    started_at: datetime | None = None
    """When the step has started."""
    ended_at: datetime | None = None
    """When it has ended."""
    due_at: datetime | None = None
    """The deadline of a wait."""
    error: str | None = None
    """Why the step has failed or was cancelled."""
    children: Children | None = None
    """The children of a gather."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskStatus:
    """The state of a task. A field is None if it does not apply, or is not known.

    A bearer token needs `queue.peek` for the name, arguments, key, progress, steps and error.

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
    """Why the task waits, such as `delay`, `retry`, `no_worker`, or `workflow` for a run."""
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
    """True if the task has been cancelled, and its worker has not given it up or cleaned up yet."""
    uninterruptible: str | None = None
    """Why the worker cannot interrupt the running task."""
    location: str | None = None
    """The queue that has the dead letter of a `failed` task, or the message of a `moved` one."""
    steps: tuple[StepStatus, ...] = ()
    """The latest 1,000 steps of a workflow's run, oldest first."""
    earlier_steps: int = 0
    """How many steps precede those."""
    parent: RelatedTask | None = None
    """The run that has sent this task as its child."""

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
        sent_at=datetime_of(body.get("sent_at_ms")),
        due_at=datetime_of(body.get("due_at_ms")),
        started_at=datetime_of(body.get("started_at_ms")),
        ended_at=datetime_of(body.get("ended_at_ms")),
        worker=body.get("worker"),
        progress=body.get("progress"),
        error=error.get("message"),
        error_type=error.get("type"),
        traceback=error.get("traceback"),
        cancelling=body.get("cancelling", False),
        uninterruptible=body.get("uninterruptible"),
        location=body.get("location"),
        steps=tuple(map(_step_of, body.get("steps") or ())),
        earlier_steps=body.get("earlier_steps") or 0,
        parent=_related(body["parent"]) if body.get("parent") else None,
    )


def _step_of(body: Mapping[str, Any]) -> StepStatus:
    return StepStatus(
        name=body["name"],
        type=body["type"],
        state=body["state"],
        started_at=datetime_of(body.get("started_at_ms")),
        ended_at=datetime_of(body.get("ended_at_ms")),
        due_at=datetime_of(body.get("due_at_ms")),
        error=body.get("error"),
        children=_children_of(body["children"]) if body.get("children") else None,
    )


def _children_of(body: Mapping[str, Any]) -> Children:
    counts = ("total", "unfinished", "succeeded", "failed", "cancelled")
    sample = tuple(map(_related, body.get("sample") or ()))
    return Children(**{name: body.get(name, 0) for name in counts}, sample=sample)


def _related(body: Mapping[str, Any]) -> RelatedTask:
    return RelatedTask(
        queue=body["queue"], id=body["id"], index=body.get("index"), state=body.get("state")
    )


def datetime_of(unix_ms: int | None) -> datetime | None:
    return None if unix_ms is None else datetime.fromtimestamp(unix_ms / 1_000, UTC)
