"""Builds the `Worker` that runs a project's Django tasks, and runs one attempt of a task."""

import os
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
from dss.base.task_formats import CANCELLED_REASON
from dss.base.task_ids import ID_HEADER
from dss.client.json_text import json_text
from dss.client.queues.error_groups import leaves_of
from dss.client.queues.queue import requests_of
from dss.client.queues.snooze import snooze_in
from dss.client.queues.task_waiting import wait_for_end
from dss.client.sync import Task, Worker
from dss.client.worker.attempts import Attempt, current_attempt
from dss.client.worker.errors import is_rejection
from dss.client.worker.tracebacks import format_traceback
from dss.django_tasks.backend import WORKER_OPTIONS, DssBackend, send_options
from dss.django_tasks.discovery import import_task_modules, imported_tasks
from dss.django_tasks.records import TASK_FAILED, Call, Record, submission_of

TRACEBACK_CHARS_MAX: Final = 8_192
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
    """Runs the attempts of one Django task, and sends Django's signals."""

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
                record.errors.append((TASK_FAILED, CANCELLED_REASON))
                self._end(record, "FAILED")
            elif not (attempt.is_requeued or snooze_in(error)):
                record.errors.append(_describe(error))
                if attempt.message.tries > self._retries or is_rejection(error):
                    self._end(record, "FAILED")
            raise
        record.value = value
        self._end(record, "SUCCESSFUL")
        return value

    def _begin(self, attempt: Attempt, args: list[Any], kwargs: dict[str, Any]) -> Record:
        message = attempt.message
        call = Call(submission_of(message.headers, attempt.task_id), attempt.name, args, kwargs)
        # Without a task id, the nodes would show the arguments to a token for plain results.
        if self._backend.result_ttl_s is not None and ID_HEADER in message.headers:
            # The call is encoded now, because the task may change its arguments.
            attempt.result_fields = {"call": msgspec.Raw(msgspec.json.encode(call))}
        record = Record.of(call, attempt.queue, message.id)
        record.status = "RUNNING"
        earlier = self._look_up(attempt) if message.tries > 1 else {}
        process = f"{socket.gethostname()}:{os.getpid()}"
        record.set_attempts(message.tries, process, time.time(), earlier)
        return record

    def _look_up(self, attempt: Attempt) -> Mapping[str, Any]:
        """Return what the nodes know about the earlier attempts, if they are available."""
        task = {"id": attempt.message.id, "by": "message"}
        with suppress(DssError):
            found = self._backend.client.run(
                lambda aio: wait_for_end(
                    requests_of(aio.queue(attempt.queue)), task, 0, "task.result"
                )
            )
            return found.body
        return {}

    def _end(self, record: Record, status: str) -> None:
        record.status = status
        record.finished_s = time.time()
        result = record.to_result(self._task, self._backend.alias)
        signals.task_finished.send_robust(type(self._backend), task_result=result)


def _describe(error: BaseException) -> tuple[str, str]:
    """Return the path of an exception's class, and its traceback. A member stands for a group."""
    text = format_traceback(error, TRACEBACK_CHARS_MAX, with_text=True)
    kind = type(leaves_of(error)[0])
    return f"{kind.__module__}.{kind.__qualname__}", text
