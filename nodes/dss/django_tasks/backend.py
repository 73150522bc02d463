"""The backend class: its settings, enqueueing a task, and reading its result."""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, Self

import msgspec
from django.conf import settings as django_settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import base, exceptions, signals
from django.tasks.backends.base import BaseTaskBackend
from django.utils.json import normalize_json

from dss.base.errors import Invalid
from dss.base.redaction import conceal, scrubbed
from dss.base.task_formats import DJANGO_HEADER
from dss.base.task_ids import TaskKind, fitting_name, new_task_id, queue_tag
from dss.client.checks import Duration
from dss.client.json_text import json_text
from dss.client.queues.settings import check_queue_settings
from dss.client.sync import Client, Worker, connect
from dss.client.worker import sending
from dss.client.worker.attempts import current_attempt
from dss.client.worker.options import WorkerOptions
from dss.client.worker.outbox import rows
from dss.client.worker.outbox.base import KEEP_S
from dss.client.worker.prepared_calls import task_message
from dss.client.worker.tasks import RetryPolicy
from dss.django_tasks.discovery import check_discoverable, import_task_modules, imported_task
from dss.django_tasks.lookups import ROW_ID_CHARS, find, is_result_id, record_of_row
from dss.django_tasks.outbox import TaskOutbox
from dss.django_tasks.records import Record, Submission

CONNECT_OPTIONS: Final = ("endpoints", "token", "name", "headers", "ca_file")
WORKER_OPTIONS: Final = tuple(name for name in WorkerOptions._fields if name != "queues")
TASK_OPTIONS: Final = ("retries", "pause", "pause_max", "timeout", "result_ttl")
_OPTIONS: Final = (
    *CONNECT_OPTIONS,
    *WORKER_OPTIONS,
    *TASK_OPTIONS,
    "imports",
    "schedules",
    "outbox",
    "outbox_schema",
)
_TASK_DEFAULTS: Final = {"retries": 0, "result_ttl": 86_400.0}
"""Django's own backends do not retry a task, and its API expects results to be stored."""
_SEND_OPTIONS: Final = ("key", "unique_id")

_clients: Final[dict[str, Client]] = {}
"""One client for each set of connection options, because Django creates a backend per thread."""
_outboxes: Final[dict[str, TaskOutbox | None]] = {}
"""One outbox for each set of its options. Under ASGI, each request has a backend of its own."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DssTask(base.Task):  # type: ignore[misc] # Django has no types
    """A task that has options of DSS, as in `@task(retries=3)` or `using(key="tenant-7")`."""

    retries: int | None = None
    timeout: Duration | None = None
    key: str | None = None
    unique_id: str | None = None

    def using(self, **options: Any) -> Self:
        """Return a copy with other options: those of Django, `key` and `unique_id`."""
        own = {name: options.pop(name) for name in _SEND_OPTIONS if name in options}
        task: Self = base.Task.using(self, **options)
        return replace(task, **own) if own else task


class DssBackend(BaseTaskBackend):  # type: ignore[misc] # Django has no types
    """A backend for Django's tasks framework. The manual describes its settings."""

    task_class = DssTask
    supports_defer = True
    supports_async_task = True
    supports_priority = True

    @scrubbed
    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        try:
            super().__init__(alias, params)
            self._configure(alias)
        except Exception:
            params.update(conceal(params))  # Django's own frame shows them, too
            raise

    def _configure(self, alias: str) -> None:
        if unknown := self.options.keys() - _OPTIONS:
            raise ImproperlyConfigured(
                f"TASKS: DssBackend has no option {min(unknown)!r}; it has: {', '.join(_OPTIONS)}"
            )
        if isinstance(self.options.get("imports"), str):
            raise ImproperlyConfigured('TASKS: "imports" is a list of modules, not one string')
        try:
            self.result_ttl_s = RetryPolicy.of(alias, **self.task_options(None)).result_ttl
            self._queue_settings = check_queue_settings(self.options.get("queue_settings"))
        except Invalid as error:
            raise ImproperlyConfigured(f"TASKS: {error.message}") from None
        if self.queues and (unknown := self._queue_settings.keys() - self.queues):
            raise ImproperlyConfigured(
                f"TASKS: queue_settings names {min(unknown)!r}: correct it, or add it to QUEUES"
            )
        self.supports_get_result = self.result_ttl_s is not None
        key = repr(self.options_named(("outbox", "outbox_schema")))
        if key not in _outboxes:
            _outboxes.setdefault(key, self.outbox_for(Worker()))
        self._outbox = _outboxes[key]

    def outbox_for(self, worker: Worker) -> TaskOutbox | None:
        """Give a worker the outbox of the option "outbox", if that is set."""
        database = self.options.get("outbox")
        schema = self.options.get("outbox_schema")
        if database is None:
            if schema is not None:
                raise ImproperlyConfigured('TASKS: "outbox_schema" needs the option "outbox"')
            return None
        if not isinstance(database, str) or database not in django_settings.DATABASES:
            raise ImproperlyConfigured(
                f'TASKS: "outbox" is a key of DATABASES, such as "default", not {database!r:.60}'
            )
        try:
            return TaskOutbox(worker, using=database, schema=schema)
        except Invalid as error:
            raise ImproperlyConfigured(f"TASKS: {error.message}") from None

    def options_named(self, names: Sequence[str]) -> dict[str, Any]:
        """Return those of these OPTIONS that are set."""
        return {name: self.options[name] for name in names if name in self.options}

    def task_options(self, task: Any) -> dict[str, Any]:
        """Return the arguments of `Worker.task` for a task."""
        own = {name: getattr(task, name, None) for name in ("retries", "timeout")}
        given = {name: value for name, value in own.items() if value is not None}
        return _TASK_DEFAULTS | self.options_named(TASK_OPTIONS) | given

    @property
    @scrubbed
    def client(self) -> Client:
        """The blocking client, which all threads share."""
        options = self.options_named(CONNECT_OPTIONS)
        key = repr(options)
        if key not in _clients:
            made = connect(**options)
            if _clients.setdefault(key, made) is not made:  # another thread was faster
                made.close()
        return _clients[key]

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        self.validate_task(task)
        check_discoverable(task)  # `validate_task` also runs before @task has bound the name
        path, queue = task.module_path, task.queue_name
        plain_args, plain_kwargs = normalize_json(args), normalize_json(kwargs)
        run_after_s = None if task.run_after is None else task.run_after.timestamp()
        own_id = new_task_id() if self._outbox is None else rows.new_id()
        tag = queue_tag(queue)
        submission = Submission(own_id + tag, time.time(), int(task.priority), run_after_s)
        body = json_text({"task": path, "args": plain_args, "kwargs": plain_kwargs})
        options = {
            **send_options(task),
            "at": run_after_s,
            "headers": {DJANGO_HEADER: msgspec.json.encode(submission).decode()},
        }
        kind = TaskKind(
            "django", round(1_000 * (self.result_ttl_s or 0)), fitting_name(path)
        ).header
        settings = self._queue_settings.get(queue)
        if self._outbox is not None:
            call = rows.Call(path, queue, body, options, kind, settings, tag)
            self._outbox._insert([rows.new_row(own_id, call, KEEP_S + (self.result_ttl_s or 0))])
        else:
            message = task_message(body, submission.id, kind, options)
            self.client.run(lambda aio: sending.send_task(aio, queue, path, message, settings))
        record = Record(submission, path, plain_args, plain_kwargs, queue, "")
        result = record.to_result(task, self.alias)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def message_id(self, result_id: str) -> str:
        """Return the id of a result's message. `Queue.status` and its like take either id.

        Raises:
            TaskResultDoesNotExist: the id is wrong, or the result has expired.
            Unavailable: the task is still in the outbox after ten seconds.
        """
        if self._outbox is not None and is_result_id(result_id):
            self._outbox.wait_for_relay(result_id[:ROW_ID_CHARS])
        if not (message_id := self._record(result_id).message_id):
            raise exceptions.TaskResultDoesNotExist(f"{result_id} has never reached its queue")
        return message_id

    def _record(self, result_id: str) -> Record:
        if not self.supports_get_result:
            raise NotImplementedError('this backend stores no results: its "result_ttl" is None')
        record = self._find(result_id) if is_result_id(result_id) else None
        if record is None or record.submission.id != result_id:
            raise exceptions.TaskResultDoesNotExist(result_id)
        # A failure expires like a return value, although its dead letter or its record remains.
        age_s = time.time() - (record.finished_s or math.inf)
        if record.status == "FAILED" and age_s > (self.result_ttl_s or 0):
            raise exceptions.TaskResultDoesNotExist(f"{result_id} has failed, and has expired")
        attempt = current_attempt.get()
        is_own = attempt is not None and attempt.task_id == result_id
        if is_own and record.status == "READY":  # The queue has not recorded its start yet.
            record.status = "RUNNING"
        return record

    def _find(self, result_id: str) -> Record | None:
        row = None
        if self._outbox is not None:  # The row may be in this thread's own transaction.
            row = self._outbox._visible_row(result_id[:ROW_ID_CHARS])
        if row is not None and row.state == rows.PENDING:
            return record_of_row(row)
        record = self.client.run(lambda aio: find(aio, result_id, self.queues, row))
        if record is None and row is not None and row.state != rows.SENT:
            return record_of_row(row)
        return record

    def get_result(self, result_id: str) -> Any:
        record = self._record(result_id)
        if imported_task(record.path) is None:
            import_task_modules(self.options.get("imports", ()))
        if (task := imported_task(record.path)) is None:
            raise exceptions.TaskResultDoesNotExist(
                f"{result_id} belongs to the task {record.path!r:.200}, which this program lacks"
            )
        return record.to_result(task, self.alias)


def send_options(task: Any) -> dict[str, Any]:
    """Return the options of `Queue.send` that a task determines."""
    own = {name: getattr(task, name, None) for name in _SEND_OPTIONS}
    return {"priority": queue_priority(int(task.priority)), **own}


def queue_priority(priority: int) -> int:
    """Map Django's -100 to 100 to a queue's 0 to 9. Only the default of 0 becomes 4."""
    if priority < 0:
        return 4 + priority // 25
    return 4 + (priority + 19) // 20
