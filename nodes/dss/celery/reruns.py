"""Lets a task that a user has rerun or redriven start without the remains of its earlier run."""

import logging
from contextlib import suppress
from typing import Any, Final, Literal

from celery import current_app
from celery.exceptions import BackendError
from celery.worker import state

from dss.base.task_formats import RERUN_HEADER, rerun_time_s
from dss.celery.backlog import Backlog
from dss.celery.envelope import Envelope
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import TaskLabel, log_task

_RERUN_AT: Final = "dss_rerun_at"
"""The task header with the Unix time of the rerun. Celery copies headers to a retry."""

Outdated = Literal["any", "failure"]
"""Which stored result belongs to an earlier run of a task."""

_log = logging.getLogger("dss.client")


def reset(envelope: Envelope, message: Message) -> None:
    """If the message is a rerun, give its task all its retries, and no ETA or expiry."""
    if envelope.task_id and (rerun_at := rerun_time_s(message.headers)) is not None:
        envelope.headers.update({_RERUN_AT: rerun_at, "retries": 0, "eta": None, "expires": None})


def rerun_at(envelope: Envelope) -> float:
    """Return the Unix time before which revocations do not apply to a task, or 0."""
    moment = envelope.headers.get(_RERUN_AT)
    return moment if isinstance(moment, float) else 0.0


def apply_revocation(envelope: Envelope, is_revoked: bool) -> None:
    """Add a revoked task to the worker's own set of revoked ids, or remove a rerun from it.

    Celery also puts expired tasks in that set.
    """
    if is_revoked:  # The worker then discards the task, as after the broadcast.
        state.revoked.add(envelope.task_id)
    else:
        state.revoked.discard(envelope.task_id)


def outdated_result(request: Any) -> Outdated | None:
    """Return which result must be deleted before a task starts."""
    message = request.message.delivery.message
    if not request.store_errors:
        return None
    if RERUN_HEADER in message.headers and rerun_time_s(message.headers) is not None:
        return "any"
    return "failure" if message.deliveries > message.tries + (message.lost_leases or 0) else None


def forget_result(task: TaskLabel, outdated: Outdated) -> None:
    """Delete an earlier run's result. Celery's backends never overwrite a success.

    Raises:
        BackendError: the earlier result could pass for that of the rerun, so the task must not run.
    """
    worker = Backlog.current()
    try:
        backend = (worker.app if worker else current_app).tasks[task.task].backend
        if outdated == "any":
            with suppress(NotImplementedError):  # rpc:// stores nothing.
                backend.forget(task.task_id)
        elif forget_failure := getattr(backend, "_forget_failure", None):
            forget_failure(task.task_id)
    except Exception as error:  # A backend can raise anything.
        if outdated == "any":
            raise BackendError(
                f"the rerun was not started, because its earlier result was not deleted: "
                f"{error!r}. Rerun the task once the result backend works"
            ) from None
        text = "%s shows the failure of its earlier run until it ends: %r"
        log_task(_log, logging.WARNING, task, text, error)
