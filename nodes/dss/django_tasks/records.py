"""The state of an enqueued Django task, which the cache stores under the task's result id.

A record holds what Django reports beyond the outcome: the arguments, times and earlier errors. The
outcome itself is the `Worker`'s, which is stored before the acknowledgement, and also when a task
is killed. A record can therefore be written on a best-effort basis, so that a cache outage stops
neither `enqueue` nor the start of a task.

A record has two possible keys. The *shared key* has only the result id, and is the only key that
older sites and workers know. The *queue key* also has the queue's name, so that a token's scope can
keep projects apart. A process uses the queue key if its token does not allow the shared key.
"""

import logging
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from django.conf import settings
from django.tasks import base

from dss.base.errors import DssError, Forbidden
from dss.base.limits import CACHE_TTL_MS_MAX
from dss.base.names import fitting_key
from dss.base.task_formats import CANCELLED_REASON
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.queues.task_status import TaskStatus
from dss.client.sync import Client
from dss.client.worker.results import Outcome
from dss.client.worker.waiting import gone_reason

PREFIX: Final = "dss/django-tasks/"
UNFINISHED_TTL_S: Final = 86_400.0
"""The least time for which the record of a waiting or running task is kept."""

_log = logging.getLogger("dss.django")


class Submission(msgspec.Struct, frozen=True):
    """What `enqueue` knows about a call, besides the task's name and arguments."""

    id: str
    enqueued_s: float
    priority: int = 0
    run_after_s: float | None = None
    uses_queue_key: bool = False
    """True if the site cannot read the shared key, whatever the worker's token allows."""


class Record(msgspec.Struct):
    """The state of one call of a task."""

    submission: Submission
    path: str
    args: list[Any]
    kwargs: dict[str, Any]
    queue: str
    message_id: str
    status: str = "READY"
    """READY, RUNNING or FAILED. Only the outcome shows that a task has succeeded."""
    started_s: float | None = None
    last_attempted_s: float | None = None
    errors: list[tuple[str, str]] = []
    """The path of the exception's class, and the traceback, of the last failed attempts."""
    worker_ids: list[str] = []

    def apply_unfinished(self, status: TaskStatus) -> None:
        """Correct the record of a task that waits or runs, as after a redrive or a crash."""
        # A worker can write the record before the queue has recorded the task's start.
        if status.state == "waiting" and status.reason != "prefetched":
            self.status = "READY"
        elif self.status == "FAILED":
            self.status = "RUNNING"

    def apply_gone(self, status: TaskStatus) -> Outcome:
        """Mark a task that has ended without an outcome as failed, and return that failure."""
        reason = gone_reason(status)
        if self.status != "FAILED" or status.state in ("expired", "deleted"):
            self.status = "FAILED"
            self.errors = [*self.errors, ("dss.client.TaskGone", reason)]
        return Outcome(
            status.ended_at.timestamp() if status.ended_at else time.time(), error=reason
        )

    def to_result(self, task: Any, alias: str, outcome: Outcome | None = None) -> Any:
        """Return Django's TaskResult for this record and, if the task has ended, its outcome."""
        status, errors = self.status, self.errors
        if outcome is not None:
            has_raised = status == "FAILED" and outcome.error != CANCELLED_REASON
            if outcome.error is not None and not has_raised:
                errors = [*errors, ("dss.client.TaskFailed", outcome.error)]
            status = "SUCCESSFUL" if outcome.error is None else "FAILED"
        submission = self.submission
        result = base.TaskResult(
            task=task.using(
                priority=submission.priority,
                queue_name=self.queue,
                run_after=_datetime(submission.run_after_s),
                backend=alias,
            ),
            id=submission.id,
            status=base.TaskResultStatus(status),
            enqueued_at=_datetime(submission.enqueued_s),
            started_at=_datetime(self.started_s),
            last_attempted_at=_datetime(self.last_attempted_s),
            finished_at=_datetime(None if outcome is None else outcome.finished_s),
            args=self.args,
            kwargs=self.kwargs,
            backend=alias,
            errors=[base.TaskError(exception_class_path=at, traceback=text) for at, text in errors],
            worker_ids=list(self.worker_ids),
        )
        if outcome is not None:  # Django's own backends set the frozen field in the same way
            object.__setattr__(result, "_return_value", outcome.value)
        return result


class RecordStore:
    """Reads and writes records under the keys that one client's token allows."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._is_scoped: bool | None = None
        """True if a shared key was denied. It is remembered, because the nodes log each denial."""

    def needs_queue_keys(self) -> bool:
        """Return True if the token does not allow shared keys. The first call asks the cache."""
        if self._is_scoped is None:
            try:
                self.client.cache.touch(PREFIX + "access-check", None)  # no record has this id
            except DssError as error:
                self._is_scoped = isinstance(error, Forbidden)
            else:
                self._is_scoped = False
        return self._is_scoped

    def save(self, record: Record, ttl_s: float, *, ended: bool = False, new: bool = False) -> None:
        """Store the record, or log why that has failed.

        Args:
            ended: the task has ended, so the record expires with its outcome.
            new: keep an existing record, because a worker may have started the task already.
        """
        submission = record.submission
        if not ended:
            delay_s = max((submission.run_after_s or 0) - time.time(), 0)
            ttl_s = min(max(ttl_s, UNFINISHED_TTL_S) + delay_s, CACHE_TTL_MS_MAX / 1_000)
        write = self.client.cache.add if new else self.client.cache.set
        try:
            if not (submission.uses_queue_key or self._is_scoped):
                try:
                    write(PREFIX + submission.id, record, ttl=ttl_s)
                except Forbidden:
                    self._is_scoped = True
                else:
                    return
            write(_queue_key(record.queue, submission.id), record, ttl=ttl_s)
        except DssError as error:
            label = TaskLabel(record.path, submission.id, record.queue, record.message_id)
            text = "the status of %s was not stored: %s"
            log_task(_log, logging.WARNING, label, text, error.code)

    def load(self, result_id: str, queues: Iterable[str]) -> Record | None:
        """Return the record with this id, which belongs to one of `queues`, or None.

        Raises:
            Forbidden: the token allows none of the record's possible keys.
        """
        shared = PREFIX + result_id
        keys = [_queue_key(queue, result_id) for queue in queues]
        keys.insert(len(keys) if self._is_scoped else 0, shared)
        denials = []
        for key in keys:
            try:
                record = self._read(key)
            except Forbidden as error:
                denials.append(error)
                if key == shared:
                    self._is_scoped = True
                continue
            if record is not None:
                # A worker with a narrower token than the site's continues under the queue key.
                if key == shared and not record.worker_ids:
                    return self._read(_queue_key(record.queue, result_id)) or record
                return record
        if len(denials) == len(keys):
            raise denials[0]
        return None

    def _read(self, key: str) -> Record | None:
        entry = self.client.cache.entry(key, type=Record)
        return None if entry is None else entry.value


def _queue_key(queue: str, result_id: str) -> str:
    return fitting_key(f"{PREFIX}{queue}/{result_id}")


def _datetime(time_s: float | None) -> datetime | None:
    if time_s is None:
        return None
    return datetime.fromtimestamp(time_s, UTC if settings.USE_TZ else None)
