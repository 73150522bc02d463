"""Builds the `Worker` that runs a project's Django tasks, and runs one attempt of a task."""

import os
import secrets
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import base, signals, task_backends
from django.utils.json import normalize_json

from dss.base.errors import DssError, Invalid
from dss.base.task_formats import CANCELLED_REASON, DJANGO_HEADER
from dss.client.json_text import json_text
from dss.client.queues.error_groups import leaves_of
from dss.client.queues.snooze import snooze_in
from dss.client.sync import Task, Worker
from dss.client.worker.attempts import Attempt, current_attempt
from dss.client.worker.errors import is_rejection
from dss.client.worker.results import Outcome
from dss.client.worker.tracebacks import format_traceback
from dss.django_tasks.backend import WORKER_OPTIONS, DssBackend, send_options
from dss.django_tasks.discovery import import_task_modules, imported_tasks
from dss.django_tasks.records import Record, Submission

ERRORS_KEPT: Final = 10
TRACEBACK_CHARS_MAX: Final = 8_192
"""With ERRORS_KEPT, this keeps a record's errors well below the size limit of a cached value."""
_SCHEDULE_KEYS: Final = ("task", "cron", "timezone", "args", "kwargs", "catch_up")


def worker(alias: str = "default") -> Worker:
    """Return a blocking `Worker` with the project's tasks and schedules. Set up Django first.

    Args:
        alias: the key of a `DssBackend` in the TASKS setting.
    """
    backend = task_backends[alias]
    if not isinstance(backend, DssBackend):
        raise ImproperlyConfigured(
            f'TASKS: set the BACKEND of {alias!r} to "dss.django_tasks.DssBackend"'
        )
    import_task_modules(backend.options.get("imports", ()))
    made = Worker(
        backend.client,
        queue=base.DEFAULT_TASK_QUEUE_NAME,
        queues=sorted(backend.queues) or None,
        **backend.options_named(WORKER_OPTIONS),
    )
    made._framework = "django"
    backend.outbox_for(made)
    registered = {}
    for path, task in imported_tasks().items():
        options = backend.task_options(task)
        add: Any = made.task(path, queue=task.queue_name, convert=False, **options)
        execution = _Execution(backend, task, options["retries"])
        registered[path] = add(execution.run).with_options(**send_options(task))
    for name, entry in backend.options.get("schedules", {}).items():
        _add_schedule(made, registered, name, entry)
    return made


def _add_schedule(
    made: Worker, registered: Mapping[str, Task[..., Any]], name: str, entry: Mapping[str, Any]
) -> None:
    if not (isinstance(entry, Mapping) and {"task", "cron"} <= entry.keys() <= {*_SCHEDULE_KEYS}):
        raise ImproperlyConfigured(
            f'TASKS: the schedule {name!r} is a dict with "task" and "cron", and optionally: '
            f"{', '.join(_SCHEDULE_KEYS[2:])}"
        )
    options = {"timezone": settings.TIME_ZONE, **entry}
    path = options.pop("task")
    if path not in registered:
        raise ImproperlyConfigured(
            f"TASKS: the schedule {name!r} names {path!r}, which is not a known task: check the "
            'path, or add its module to "imports"'
        )
    try:
        made.schedule(registered[path], name=name, **options)
    except Invalid as error:
        raise ImproperlyConfigured(f"TASKS: the schedule {name!r}: {error.message}") from None


class _Execution:
    """Runs the attempts of one Django task, keeps their records, and sends Django's signals."""

    def __init__(self, backend: DssBackend, task: Any, retries: int) -> None:
        self._backend = backend
        self._task = task
        self._retries = retries

    def run(self, /, *args: Any, **kwargs: Any) -> Any:
        attempt = current_attempt.get()
        assert attempt is not None
        record = self._begin(attempt, list(args), kwargs)
        result = record.to_result(self._task, self._backend.alias)
        signals.task_started.send_robust(type(self._backend), task_result=result)
        context = [base.TaskContext(task_result=result)] if self._task.takes_context else []
        try:
            value = normalize_json(self._task.call(*context, *args, **kwargs))
            json_text(value, "the return value")  # Django accepts NaN, which JSON does not have
            attempt.raise_if_interrupted()
        except BaseException as error:
            if attempt.is_cancelled:
                self._end(record, Outcome(time.time(), error=CANCELLED_REASON))
                raise
            if attempt.is_requeued or snooze_in(error):
                record.status, record.worker_ids = "READY", record.worker_ids[:-1]
                self._save(record)
                raise
            record.errors = [*record.errors, _describe(error)][-ERRORS_KEPT:]
            if len(record.worker_ids) > self._retries or is_rejection(error):
                record.status = "FAILED"
                self._end(record, Outcome(time.time(), error=type(leaves_of(error)[0]).__name__))
            else:
                record.status = "READY"
                self._save(record)
            raise
        self._end(record, Outcome(time.time(), value))
        return value

    def _begin(self, attempt: Attempt, args: list[Any], kwargs: dict[str, Any]) -> Record:
        message, now_s = attempt.message, time.time()
        try:
            submission = msgspec.json.decode(message.headers[DJANGO_HEADER], type=Submission)
        except KeyError, msgspec.DecodeError:  # a schedule or another program has sent it
            submission = Submission(secrets.token_hex(16), now_s, int(self._task.priority))
        record = Record(submission, attempt.name, args, kwargs, attempt.queue, message.id)
        earlier = None
        if message.tries > 1 and self._backend.result_ttl_s is not None:
            with suppress(DssError):
                earlier = self._backend._records.load(submission.id, [attempt.queue])
        if earlier is not None:
            record.errors, record.worker_ids = earlier.errors, earlier.worker_ids
        # Django counts attempts by worker ids, so those that left no record get an empty one.
        before = (record.worker_ids + [""] * message.tries)[: message.tries - 1]
        record.worker_ids = [*before, f"{socket.gethostname()[:48]}:{os.getpid()}"]
        record.status, record.last_attempted_s = "RUNNING", now_s
        record.started_s = (earlier.started_s if earlier else None) or now_s
        self._save(record)
        return record

    def _end(self, record: Record, outcome: Outcome) -> None:
        self._save(record, ended=True)
        result = record.to_result(self._task, self._backend.alias, outcome)
        signals.task_finished.send_robust(type(self._backend), task_result=result)

    def _save(self, record: Record, *, ended: bool = False) -> None:
        if (ttl_s := self._backend.result_ttl_s) is not None:
            self._backend._records.save(record, ttl_s, ended=ended)


def _describe(error: BaseException) -> tuple[str, str]:
    """Return the path of an exception's class, and its traceback. A member stands for a group."""
    text = format_traceback(error, TRACEBACK_CHARS_MAX, with_text=True)
    kind = type(leaves_of(error)[0])
    return f"{kind.__module__}.{kind.__qualname__}", text
