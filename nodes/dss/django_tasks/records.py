"""Builds Django's `TaskResult` from a task's message and from what its queue says about it."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from django.conf import settings
from django.tasks import base

from dss.base.task_formats import CANCELLED_REASON, DJANGO_HEADER
from dss.base.task_states import TaskState
from dss.client.worker.lookups import failure_reason, gone_reason

TASK_FAILED: Final = "dss.client.TaskFailed"
"""The class of a failure that no exception has caused, such as a crash or a cancellation."""
TASK_GONE: Final = "dss.client.TaskGone"

_STATUSES: Final[Mapping[str, str]] = {
    TaskState.WAITING: "READY",
    TaskState.RETRIED: "READY",
    TaskState.RUNNING: "RUNNING",
    TaskState.SUCCEEDED: "SUCCESSFUL",
}
"""Django's status for each state. All others are FAILED."""


class Submission(msgspec.Struct, frozen=True):
    """What `enqueue` knows about a call, besides the task's name and arguments."""

    id: str
    enqueued_s: float | None
    """None in the worker, for a task that a schedule or another program has sent."""
    priority: int | None = 0
    """None if the task's own priority applies."""
    run_after_s: float | None = None
    uses_queue_key: bool = True
    """Makes a worker of 0.4.0 cache its `Record` under a key that every token allows."""


class Call(msgspec.Struct, frozen=True):
    """One call of a task. Its message has it, and after a success its result."""

    submission: Submission
    path: str
    args: list[Any]
    kwargs: dict[str, Any]


def submission_of(headers: Mapping[str, str], task_id: str) -> Submission:
    """Return what a message's sender has stated about its call."""
    try:
        submission = msgspec.json.decode(headers[DJANGO_HEADER], type=Submission)
    except KeyError, msgspec.DecodeError:
        return Submission(task_id, None, None)
    return submission


def call_in(body: Any, headers: Mapping[str, str], task_id: str) -> Call | None:
    """Return the call in a message, or None if the message is no task."""
    if not isinstance(body, dict):
        return None
    path, args, kwargs = body.get("task"), body.get("args", []), body.get("kwargs", {})
    if not (isinstance(path, str) and isinstance(args, list) and isinstance(kwargs, dict)):
        return None
    return Call(submission_of(headers, task_id), path, args, kwargs)


class Record(msgspec.Struct):
    """The state of one call. Workers of 0.4.0 cache it in this form (cached_records.py)."""

    submission: Submission
    path: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str
    message_id: str
    status: str = "READY"
    started_s: float | None = None
    """When the first attempt has started."""
    last_attempted_s: float | None = None
    errors: list[tuple[str, str]] = []
    """The path of the exception's class, and the traceback, of failed attempts."""
    worker_ids: list[str] = []
    finished_s: float | None = None
    value: Any = None

    @classmethod
    def of(cls, call: Call, queue: str, message_id: str = "") -> Record:
        return cls(call.submission, call.path, call.args, call.kwargs, queue, message_id)

    def set_attempts(
        self, count: int, worker: str, started_s: float | None, response: Mapping[str, Any]
    ) -> None:
        """Describe the attempts, once `status` is set.

        Args:
            worker, started_s: those of the last attempt.
            response: a response to `task.result`, which has the earlier attempts and the errors.
        """
        # After a late ack, the attempt whose lease had expired has not failed after all.
        failed_count = count - 1 if self.status == "SUCCESSFUL" else count
        retries = [one for one in response.get("retries") or () if one["attempt"] <= failed_count]
        workers = {retry["attempt"]: retry.get("worker") or "" for retry in retries}
        if worker:
            workers[count] = worker
        # Django counts attempts by worker ids, so an unknown worker gets an empty one.
        self.worker_ids = [workers.get(number, "") for number in range(1, count + 1)]
        self.last_attempted_s = started_s if count else None
        first_s = _seconds(retries[0].get("started_at_ms")) if retries else None
        self.started_s = first_s or self.last_attempted_s
        self.errors = [error for retry in retries for error in _errors_of(retry)]
        if not response.get("retries") or response["state"] == TaskState.FAILED:
            self.errors += _errors_of(response)

    def apply(self, response: Mapping[str, Any]) -> None:
        """Take the state, the times and the errors from a response to `task.result`."""
        state = response["state"]
        self.message_id = response.get("id") or self.message_id
        self.status = _STATUSES.get(state, "FAILED")
        # The earlier time keeps a sender's fast clock from enqueueing a task after its start.
        times_s = filter(None, [self.submission.enqueued_s, _seconds(response.get("sent_at_ms"))])
        enqueued_s = min(times_s, default=None)
        self.submission = msgspec.structs.replace(self.submission, enqueued_s=enqueued_s)
        started_s = _seconds(response.get("started_at_ms"))
        worker = response.get("worker") or ""
        self.set_attempts(response.get("attempts") or 0, worker, started_s, response)
        if self.status not in ("READY", "RUNNING"):
            self.finished_s = _seconds(response.get("ended_at_ms"))
        if state == TaskState.CANCELLED:
            self.errors.append((TASK_FAILED, CANCELLED_REASON))
        elif state == TaskState.FAILED:
            self.errors = self.errors or [(TASK_FAILED, failure_reason(response))]
        elif self.status == "FAILED":
            self.errors.append((TASK_GONE, gone_reason(response)))

    def to_result(self, task: Any, alias: str) -> Any:
        """Return Django's TaskResult."""
        submission = self.submission
        result = base.TaskResult(
            task=task.using(
                priority=submission.priority,
                queue_name=self.queue,
                run_after=_datetime(submission.run_after_s),
                backend=alias,
            ),
            id=submission.id,
            status=base.TaskResultStatus(self.status),
            enqueued_at=_datetime(submission.enqueued_s),
            started_at=_datetime(self.started_s),
            last_attempted_at=_datetime(self.last_attempted_s),
            finished_at=_datetime(self.finished_s),
            args=self.args,
            kwargs=self.kwargs,
            backend=alias,
            errors=[
                base.TaskError(exception_class_path=path, traceback=text)
                for path, text in self.errors
            ],
            worker_ids=list(self.worker_ids),
        )
        # Django's own backends set the frozen field in the same way.
        object.__setattr__(result, "_return_value", self.value)
        return result


def _errors_of(response: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the `error` of a node's response or of one of its `retries`, if there is one."""
    if not (error := response.get("error")):
        return []
    text = "\n".join(filter(None, [error.get("traceback"), failure_reason(response)]))
    if path := error.get("exception"):
        return [(path, f"{text}\n")]  # Python ends a traceback with a line break.
    return [(TASK_FAILED, text)]


def _seconds(unix_ms: int | None) -> float | None:
    return None if unix_ms is None else unix_ms / 1_000


def _datetime(time_s: float | None) -> datetime | None:
    if time_s is None:
        return None
    return datetime.fromtimestamp(time_s, UTC if settings.USE_TZ else None)
