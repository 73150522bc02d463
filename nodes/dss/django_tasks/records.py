"""The state of an enqueued Django task, which the cache stores under the task's result id.

A record holds what Django reports beyond the outcome: the arguments, times and earlier errors. The
outcome itself is the `Worker`'s, which is stored before the acknowledgement, and also when a task
is killed. A record can therefore be written on a best-effort basis, so that a cache outage stops
neither `enqueue` nor the start of a task.
"""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from django.conf import settings

from dss.base.errors import DssError
from dss.base.limits import CACHE_TTL_MS_MAX
from dss.client.sync import Cache
from dss.client.worker.results import Outcome
from dss.django_tasks.framework import base

PREFIX: Final = "dss/django-tasks/"
HEADER: Final = "django-task"
"""The message header that holds the `Submission`."""
UNFINISHED_TTL_S: Final = 86_400.0
"""The least time for which the record of a waiting or running task is kept."""

_log = logging.getLogger("dss.django")


class Submission(msgspec.Struct, frozen=True):
    """What `enqueue` knows about a call, besides the task's name and arguments."""

    id: str
    enqueued_s: float
    priority: int = 0
    run_after_s: float | None = None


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

    def save(self, cache: Cache, ttl_s: float, *, ended: bool = False, new: bool = False) -> None:
        """Store the record, or log why that has failed.

        Args:
            ended: the task has ended, so the record expires with its outcome.
            new: keep an existing record, because a worker may have started the task already.
        """
        if not ended:
            delay_s = max((self.submission.run_after_s or 0) - time.time(), 0)
            ttl_s = min(max(ttl_s, UNFINISHED_TTL_S) + delay_s, CACHE_TTL_MS_MAX / 1_000)
        try:
            (cache.add if new else cache.set)(PREFIX + self.submission.id, self, ttl=ttl_s)
        except DssError as error:
            _log.warning("the status of a call of %s was not stored: %s", self.path, error.code)

    def to_result(self, task: Any, alias: str, outcome: Outcome | None = None) -> Any:
        """Return Django's TaskResult for this record and, if the task has ended, its outcome."""
        status, errors = self.status, self.errors
        if outcome is not None:
            if outcome.error is not None and status != "FAILED":  # the function did not raise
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


def load_record(cache: Cache, result_id: str) -> Record | None:
    """Return the record with this id, or None."""
    entry = cache.entry(PREFIX + result_id, type=Record)
    return None if entry is None else entry.value


def _datetime(time_s: float | None) -> datetime | None:
    if time_s is None:
        return None
    return datetime.fromtimestamp(time_s, UTC if settings.USE_TZ else None)
