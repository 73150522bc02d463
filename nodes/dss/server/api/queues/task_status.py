"""The description of a task's state, which the status, a cancellation and the history share."""

import re
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.error_text import TIMEOUT_REASON_START
from dss.base.journals import PARENT_HEADER
from dss.base.task_formats import (
    Notifications,
)
from dss.base.task_ids import is_own_id
from dss.base.task_states import UNFINISHED
from dss.server.api.queues.waiting import RELEASES, Waiting, prefetched_by, reason_of
from dss.server.core.queues.endings import CANCELLED, STARTED
from dss.server.core.queues.records import CAUSE_REASONS, CAUSES
from dss.server.core.queues.reports import FailureReport, RetriedAttempt
from dss.server.core.queues.task_records import TaskRecord
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.task_views import TaskView
from dss.server.services.queues.tasks.situations import Situation
from dss.server.services.queues.workflows.timelines import StepView, TaskLink, Timeline

_TYPED_REASON: Final = re.compile(r"([A-Za-z_][\w.]{0,199})(?:: (.*))?", re.DOTALL)
"""Matches a reason as the SDK formats an exception."""


class TaskError(msgspec.Struct, frozen=True, omit_defaults=True):
    """The error of a task's last failed attempt."""

    message: str
    """The error's text."""
    type: str | None = None
    """The name of the exception's class. Absent if no exception has caused the failure."""
    traceback: str | None = None
    """The stack of the error, if the worker has reported one."""
    exception: str | None = None
    """The dotted path of the exception's class, if the worker has reported one."""
    reason: str | None = None
    """The whole text that the worker has reported. Only a task's result has this field."""


class Retry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A failed attempt after which its task was requeued."""

    attempt: int
    """The number of the attempt, from 1."""
    error: TaskError
    """Why the attempt has failed."""
    started_at_ms: int | None = None
    """The Unix time at which the attempt has started, in ms."""
    worker: str | None = None
    """The `host:pid` of the process that has reported the failure."""


class TaskStatus(msgspec.Struct, omit_defaults=True, kw_only=True):
    """A task's state. A field is absent if it does not apply, or is not known."""

    state: str
    """`waiting`, `running`, or how the task has ended: `succeeded`, `failed`, `cancelled`,
    `expired`, `deleted` (withdrawn or purged), `retried` (sent again as a new message), `moved`
    (redriven to another queue), or `acknowledged` if its consumer has stated no outcome. It is
    `unknown` if the id was never issued, or the task's end is no longer remembered.
    """
    id: str | None = None
    """The id of the task's message."""
    task_id: str | None = None
    """The id that the task's sender has chosen. For a merged send, that of the surviving task.
    An id that DSS has not generated needs `queue.peek`.
    """
    name: str | None = None
    """The name of the task. It needs `queue.peek`."""
    task: TaskView | None = None
    """The task's name and arguments, while the queue has its message. It needs `queue.peek`."""
    key: str | None = None
    """The message's key. It needs `queue.peek`."""
    waiting: Waiting | None = None
    """Why the task is not running."""
    attempts: int | None = None
    """How many attempts have started, including a running one."""
    sent_at_ms: int | None = None
    """The Unix time at which the message was sent, in ms."""
    due_at_ms: int | None = None
    """The Unix time at which the task's delay ends, in ms."""
    started_at_ms: int | None = None
    """The Unix time at which the last attempt has started, in ms."""
    ended_at_ms: int | None = None
    """The Unix time at which the task has ended, in ms. For `acknowledged`, that of the ack."""
    worker: str | None = None
    """The `host:pid` of the process that holds or runs the task, or that ran it last."""
    progress: Any = None
    """What the running task has last reported. It needs `queue.peek`."""
    error: TaskError | None = None
    """The last failure, even if a later attempt has succeeded. It needs `queue.peek`."""
    cancelling: bool = False
    """True if the task has been cancelled, and its worker has not given it up yet."""
    uninterruptible: str | None = None
    """Why the worker cannot interrupt the running task."""
    location: str | None = None
    """The queue that has the message of a `failed` task as a dead letter, or of a `moved` one."""
    steps: list[StepView] | None = None
    """The last 1,000 steps of a workflow's run, oldest first. It needs `queue.peek`."""
    earlier_steps: int = 0
    """How many further steps precede those."""
    parent: TaskLink | None = None
    """The run that has sent this task. It needs `queue.peek`."""
    ends_workflow: bool = False
    """True after the cancellation of a Celery task with later steps, which do not run."""
    not_notified: str | None = None
    """Why a cancellation could not store the task's result in the cache. Repeat the request."""
    notifications: Notifications | None = None
    """For clients of 0.4.0, which notify the callers of a cancelled task themselves. It needs
    `queue.peek`.
    """
    result_key: str | None = None
    """For clients of 0.4.0, which delete a task's result after a rerun. It needs `queue.peek`."""


def without_contents(status: TaskStatus) -> TaskStatus:
    """Return what a token that may not peek at the queue can see of a status."""
    # An id that an application has chosen may contain its data.
    is_generated = is_own_id((status.task_id or "")[:32])
    waiting = status.waiting
    if waiting is not None and waiting.reason in ("released", *RELEASES):
        waiting = Waiting(waiting.reason, "a consumer has requeued it")
    return msgspec.structs.replace(
        status, task=None, key=None, progress=None, error=None, notifications=None, result_key=None,
        waiting=waiting, name=None, task_id=status.task_id if is_generated else None, steps=None,
        earlier_steps=0, parent=None,
    )  # fmt: skip


async def describe(service: QueueService, queue: str, situation: Situation) -> TaskStatus:
    """Describe a task's situation, with the reason why it waits."""
    status = describe_known(queue, situation, service.unix_ms())
    item, attempt = situation.item, situation.attempt
    if situation.state == "waiting" and item is not None:
        is_leased = item.state == "leased"
        status.waiting = (
            prefetched_by(status.worker) if is_leased else await reason_of(service, queue, item)
        )
    if situation.state in UNFINISHED:
        is_marked = item is not None and item.life.outcome == CANCELLED
        status.cancelling = is_marked or (
            attempt is not None
            and (attempt.cancelling or service.workers.is_cancelled(queue, attempt))
        )
    if situation.stored.is_run:
        timeline = await service.timelines.of(queue, situation.stored) or Timeline()
        status.steps, status.earlier_steps = timeline.steps, timeline.earlier_steps
        status.parent = status.parent or timeline.parent
    return status


def describe_known(queue: str, situation: Situation, now_ms: int) -> TaskStatus:
    """Describe a task's situation as far as that needs no request."""
    status = TaskStatus(state=situation.state.value)
    if situation.state == "unknown":
        return status
    stored, worker, attempt = situation.stored, situation.worker, situation.attempt
    status.id = situation.id or None
    status.task_id = situation.task_id or None
    status.name = situation.name or None
    status.ended_at_ms = stored.ended_at_ms or None
    status.location = stored.moved_to or None
    if stored.item is not None:
        _add_message(status, stored.item, now_ms)
        if stored.item.state == "dead" or stored.holder != queue:
            status.location = stored.holder
    else:
        if stored.kept is not None:
            status.task, status.key = stored.kept.task, stored.kept.key
        elif stored.framework and stored.name:
            status.task = TaskView(stored.framework, stored.name, status.task_id)  # type: ignore[arg-type]
        if stored.record is not None:
            add_record(status, stored.record)
    if situation.outcome == STARTED:
        status.started_at_ms = status.ended_at_ms
    if (last := situation.last) is not None:
        has_traceback = status.error is not None and status.error.traceback is not None
        if last.reason and last.outcome != "snoozed" and not has_traceback:
            status.error = _error(last.reason, "")
        if situation.state not in UNFINISHED:
            status.ended_at_ms = now_ms - last.ago_ms
            if last.process:
                status.started_at_ms = status.ended_at_ms - round(last.duration_ms)
                status.worker = last.process
    if situation.state in UNFINISHED:
        status.ended_at_ms = None
        status.worker = worker.process if worker else status.worker if situation.outcome else None
    if worker is not None and attempt is not None:
        status.worker = worker.process_of(attempt)
        status.uninterruptible = attempt.uninterruptible or None
        estimate_ms = now_ms - attempt.running_ms - worker.silent_ms
        status.started_at_ms = status.started_at_ms or estimate_ms
        with suppress(msgspec.DecodeError, RecursionError):
            status.progress = msgspec.json.decode(attempt.progress_json)
    return status


def _add_message(status: TaskStatus, item: PeekedItem, now_ms: int) -> None:
    life, report = item.life, item.report
    status.task, status.key = item.task, item.key
    parent_id, _, parent_queue = (item.headers or {}).get(PARENT_HEADER, "").partition(" ")
    if parent_queue:
        status.parent = TaskLink(parent_queue, parent_id)
    # A lease counts as an attempt before its task has started.
    is_prefetched = item.state == "leased" and status.state == "waiting"
    status.attempts = item.tries - is_prefetched + (item.task.retries if item.task else 0)
    if item.source and status.state == "failed":
        tries = (item.headers or {}).get("dss-dead-tries", "")
        status.attempts = int(tries) if tries.isdecimal() else None
    status.sent_at_ms = life.sent_at_ms
    status.started_at_ms = None if life.is_provisional else life.started_at_ms or None
    status.ended_at_ms = life.ended_at_ms or None
    if item.state == "delayed" and item.due_ms is not None:
        status.due_at_ms = now_ms + item.due_ms
    status.worker = _process(report)
    cause, reason = item.retried or (item.cause, item.reason)
    if cause or reason:
        status.error = _failure(cause, reason, report)
    elif item.task is not None and item.task.error:
        status.error = _error(item.task.error, "")


def add_record(response: Any, record: TaskRecord) -> None:
    """Copy an ended record's fields to a `TaskStatus` or a `TaskResult`."""
    response.attempts = record.attempts
    response.sent_at_ms = record.sent_at_ms
    response.started_at_ms = record.started_at_ms or None
    response.ended_at_ms = record.ended_at_ms
    response.worker = _process(record.report)
    if record.cause or record.reason:
        response.error = _failure(CAUSES[record.cause], record.reason, record.report)


def describe_retry(attempt: RetriedAttempt) -> Retry:
    error = _failure(CAUSES[attempt.cause], attempt.reason, attempt)
    return Retry(attempt.number, error, attempt.started_at_ms or None, _process(attempt))


def _process(report: FailureReport | RetriedAttempt | None) -> str | None:
    if report is None or not report.host:
        return None
    return f"{report.host}:{report.pid}" if report.pid else report.host


def _failure(
    cause: str | None, reason: str | None, report: FailureReport | RetriedAttempt | None
) -> TaskError:
    text = reason or CAUSE_REASONS.get(cause or "", cause or "")
    if report is None or cause == "expired":
        return _error(text, "")
    return msgspec.structs.replace(
        _error(text, report.traceback), exception=report.exception or None
    )


def _error(reason: str, traceback: str) -> TaskError:
    if reason.startswith(TIMEOUT_REASON_START):
        return TaskError(reason, "TimeoutError", traceback or None)
    found = _TYPED_REASON.fullmatch(reason)
    # Without a traceback, a word before a colon is a type only if it is spelled like a class.
    if found is not None and (traceback or found[1].rpartition(".")[2][:1].isupper()):
        return TaskError(found[2] or "", found[1], traceback or None)
    return TaskError(reason, None, traceback or None)
