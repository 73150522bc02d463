"""The backend class: its settings, enqueueing a task, and reading its result."""

import asyncio
import secrets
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

from dss.base.errors import DssError, Invalid
from dss.base.redaction import conceal, scrubbed
from dss.base.task_formats import DJANGO_HEADER, worker_result_key
from dss.client.checks import Duration
from dss.client.json_text import json_text
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import check_queue_settings
from dss.client.queues.task_lookups import stored_status
from dss.client.queues.task_status import TaskStatus
from dss.client.sync import Client, Worker, connect
from dss.client.worker import sending
from dss.client.worker.attempts import current_attempt
from dss.client.worker.options import WorkerOptions
from dss.client.worker.outbox.base import KEEP_S
from dss.client.worker.outbox.rows import PENDING, Call, is_row_id, new_id, new_row
from dss.client.worker.results import Outcome
from dss.client.worker.tasks import RetryPolicy
from dss.client.worker.waiting import Sighting, current_end
from dss.client_common.task_tracker import BLOCKING_LOOKUP_S
from dss.django_tasks.discovery import check_discoverable, import_task_modules, imported_task
from dss.django_tasks.outbox import TaskOutbox, record_of
from dss.django_tasks.records import Record, RecordStore, Submission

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
)
_TASK_DEFAULTS: Final = {"retries": 0, "result_ttl": 86_400.0}
"""Django's own backends do not retry a task, and its API expects results to be stored."""
_SEND_OPTIONS: Final = ("key", "unique_id")

_stores: Final[dict[str, RecordStore]] = {}
"""One client for each set of connection options, because Django creates a backend per thread."""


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
        self._outbox = self.outbox_for(Worker())

    def outbox_for(self, worker: Worker) -> TaskOutbox | None:
        """Give a worker the outbox of the option "outbox", if that is set."""
        database = self.options.get("outbox")
        if database is None:
            return None
        if not isinstance(database, str) or database not in django_settings.DATABASES:
            raise ImproperlyConfigured(
                f'TASKS: "outbox" is a key of DATABASES, such as "default", not {database!r:.60}'
            )
        return TaskOutbox(worker, using=database)

    def options_named(self, names: Sequence[str]) -> dict[str, Any]:
        """Return those of these OPTIONS that are set."""
        return {name: self.options[name] for name in names if name in self.options}

    def task_options(self, task: Any) -> dict[str, Any]:
        """Return the arguments of `Worker.task` for a task."""
        own = {name: getattr(task, name, None) for name in ("retries", "timeout")}
        given = {name: value for name, value in own.items() if value is not None}
        return _TASK_DEFAULTS | self.options_named(TASK_OPTIONS) | given

    @property
    def client(self) -> Client:
        """The blocking client, which all threads share."""
        return self._records.client

    @property
    @scrubbed
    def _records(self) -> RecordStore:
        options = self.options_named(CONNECT_OPTIONS)
        key = repr(options)
        if key not in _stores:
            made = RecordStore(connect(**options))
            if _stores.setdefault(key, made) is not made:  # another thread was faster
                made.client.close()
        return _stores[key]

    def enqueue(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        self.validate_task(task)
        check_discoverable(task)  # `validate_task` also runs before @task has bound the name
        plain_args, plain_kwargs = normalize_json(args), normalize_json(kwargs)
        run_after_s = None if task.run_after is None else task.run_after.timestamp()
        if self._outbox is None:
            result_id = secrets.token_hex(16)
            is_scoped = self.supports_get_result and self._records.needs_queue_keys()
        else:  # Every token allows the queue's key, so the send need not contact DSS.
            result_id, is_scoped = new_id(), True
        submission = Submission(result_id, time.time(), int(task.priority), run_after_s, is_scoped)
        body = {"task": task.module_path, "args": plain_args, "kwargs": plain_kwargs}
        options = {
            **send_options(task),
            "at": run_after_s,
            "dedup_id": submission.id,  # it lets the SDK retry a send whose outcome is unknown
            "headers": {DJANGO_HEADER: msgspec.json.encode(submission).decode()},
        }
        queue = task.queue_name
        record = Record(submission, task.module_path, plain_args, plain_kwargs, queue, "")
        if self._outbox is not None:
            keep_s = KEEP_S + (self.result_ttl_s or 0)
            call = Call(task.module_path, queue, json_text(body), options)
            self._outbox._insert([new_row(result_id, call, keep_s)])
        else:
            settings = self._queue_settings.get(queue)
            record.message_id = self.client.run(
                lambda aio: sending.send_task(queue, body, options, aio, settings)
            )
            if self.result_ttl_s is not None:
                self._records.save(record, self.result_ttl_s, new=True)
        result = record.to_result(task, self.alias)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def message_id(self, result_id: str) -> str:
        """Return the id of a result's message, for `Queue.status`, `watch` and `cancel`.

        They also take the result's own id. That needs a search, and does not find a task that
        `unique_id` has merged into another.

        Raises:
            TaskResultDoesNotExist: the id is wrong, or the result has expired.
            Unavailable: the task is still in the outbox after ten seconds.
        """
        if self._outbox is not None and is_row_id(result_id):
            self._outbox.wait_for_relay(result_id)
        return self._locate(result_id)[0].message_id

    def _record(self, result_id: str) -> Record:
        if not self.supports_get_result:
            raise NotImplementedError('this backend stores no results: its "result_ttl" is None')
        # A result's id has the form of a row's, with or without an outbox.
        record = self._load(result_id) if is_row_id(result_id) else None
        if record is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return record

    def _load(self, result_id: str) -> Record | None:
        row = None if self._outbox is None else self._outbox._visible_row(result_id)
        if row is None:
            return self._records.load(result_id, sorted(self.queues))
        if row.state == PENDING:
            return record_of(row)
        if row.message_id is None:
            return None
        if (record := self._records.load(result_id, [row.queue])) is not None:
            return record
        # Either no worker has started the task, or its record and its result have expired.
        seen, is_stored = self._sight(row.queue, row.message_id)
        has_run = seen.status and seen.status.state in ("succeeded", "failed", "unknown")
        is_young = row.age_ms() < 1_000 * (self.result_ttl_s or 0)
        return record_of(row) if is_stored or is_young or not has_run else None

    def _locate(self, result_id: str) -> tuple[Record, Sighting]:
        """Return a task's record and sighting. Follow the task if it has a newer message."""
        record = self._record(result_id)
        attempt = current_attempt.get()
        if not record.message_id or (attempt and attempt.message.id == record.message_id):
            return record, Sighting(record.queue)  # The outbox, the task or a signal is ahead.
        seen, is_stored = self._sight(record.queue, record.message_id)
        status = seen.status
        # A rerun deletes the stored outcome, unless it redrives a dead letter, which keeps its id.
        if is_stored or status is None or not status.is_final or status.state == "failed":
            return record, seen
        if status.state == "unknown" and record.status == "FAILED":
            return record, seen
        # A rerun and `dss queue restore` give a task a new message, which only a search finds.
        task_id = status.task_id or result_id
        # The search delays a known end only briefly. Without it, the task would seem to be lost.
        timeout_s = None if status.state in ("unknown", "succeeded") else BLOCKING_LOOKUP_S

        async def search(aio: Any) -> TaskStatus:
            async with asyncio.timeout(timeout_s):
                return await stored_status(requests_of(aio.queue(seen.queue)), task_id)

        try:
            newest = self.client.run(search)
        except DssError, TimeoutError:
            return record, Sighting(seen.queue) if status.state == "unknown" else seen
        if newest.id in (None, record.message_id):
            return record, seen
        if status.state != "unknown":  # A rerun starts without the earlier run's attempts.
            record = Record(record.submission, record.path, record.args, record.kwargs, "", "")
        record.queue, record.message_id = seen.queue, newest.id
        return record, self._sight(record.queue, record.message_id)[0]

    def _sight(self, queue: str, message_id: str) -> tuple[Sighting, bool]:
        """Return a message's sighting, and whether the cache has an outcome for it."""
        entry = self.client.cache.entry(worker_result_key(queue, message_id), type=Outcome)
        stored = None if entry is None else entry.value
        seen = self.client.run(lambda aio: current_end(aio, queue, message_id, stored))
        return seen, stored is not None

    def _current(self, result_id: str) -> tuple[Record, Outcome | None]:
        """Return a task's record, corrected by its queue, and its outcome if it has ended."""
        record, seen = self._locate(result_id)
        outcome, status = seen.outcome, seen.status
        if outcome is not None or seen.is_gone:  # The task may have ended since the first read.
            latest = self._records.load(result_id, [seen.queue, record.queue])
            if latest is not None and latest.message_id == record.message_id:
                record = latest
        if outcome is not None or status is None:
            return record, outcome
        if not status.is_final:
            record.apply_unfinished(status)
            return record, None
        is_undecided = status.state in ("unknown", "acknowledged") and record.status == "RUNNING"
        if status.state == "succeeded" or is_undecided:
            raise exceptions.TaskResultDoesNotExist(
                f"{result_id} has ended, but its result is not in the cache"
            )
        return record, record.apply_gone(status)

    def get_result(self, result_id: str) -> Any:
        record, outcome = self._current(result_id)
        if imported_task(record.path) is None:
            import_task_modules(self.options.get("imports", ()))
        if (task := imported_task(record.path)) is None:
            raise exceptions.TaskResultDoesNotExist(
                f"{result_id} belongs to the task {record.path!r:.200}, which this program lacks"
            )
        return record.to_result(task, self.alias, outcome)


def send_options(task: Any) -> dict[str, Any]:
    """Return the options of `Queue.send` that a task determines."""
    own = {name: getattr(task, name, None) for name in _SEND_OPTIONS}
    return {"priority": queue_priority(int(task.priority)), **own}


def queue_priority(priority: int) -> int:
    """Map Django's -100 to 100 to a queue's 0 to 9. Only the default of 0 becomes 4."""
    if priority < 0:
        return 4 + priority // 25
    return 4 + (priority + 19) // 20
