"""Handles the end of a task in Celery's pool: its snooze, its outcome and its settlement."""

from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.exceptions import BackendError, TimeLimitExceeded, WorkerLostError
from celery.utils.serialization import get_pickleable_exception
from celery.worker import state

from dss.celery import activity, cancellations, keys, reruns, running, subprocesses
from dss.celery.backlog import Backlog
from dss.celery.envelope import SNOOZED
from dss.celery.outages import ACKNOWLEDGED_GRACE_S, Abandoned, Waiter, bound, waiter
from dss.client.queues.snooze import Snooze, snooze_in
from dss.client.queues.task_logs import TaskLabel


def run_task(
    needs_keys: bool,
    outdated: reruns.Outdated | None,
    target: Callable[..., Any],
    /,
    *args: Any,
    **options: Any,
) -> Any:
    """Run a task, possibly in a child process. Return Celery's outcome, or the task's snooze."""
    if needs_keys:
        keys.install()
    if outdated is not None and (attempt := running.current.get()) is not None:
        try:
            reruns.forget_result(attempt.task, outdated)
        except BackendError:
            return ExceptionInfo()
    try:
        return target(*args, **options)
    except BaseException as error:
        if snooze := snooze_in(error):
            return Snooze(snooze.delay, pause=snooze.pause)  # A subclass may not survive pickling.
        if (failure := _failure_beside_snooze(error)) is None:
            raise
        return ExceptionInfo(
            (type(failure), get_pickleable_exception(failure), error.__traceback__)
        )


def _failure_beside_snooze(error: BaseException) -> Exception | None:
    """Return the rest of a group that has both snoozes and errors.

    Such a group is no `Exception`, so Celery does not handle it, and it would end a child process.
    """
    if not isinstance(error, BaseExceptionGroup):
        return None
    snoozes, rest = error.split(Snooze)
    return rest if snoozes is not None and isinstance(rest, Exception) else None


def report(request: Any, outcome: Any) -> None:
    """Pass the result of `run_task` to Celery, in the worker's main process."""
    message = request.message
    subscription = message.delivery.subscription
    try:
        if activity.finish(request, _failure_of(outcome)):
            cancellations.revoke_running(request)
        elif isinstance(outcome, Snooze):
            _snooze(request, outcome)
        elif isinstance(outcome, ExceptionInfo):
            request.on_failure(outcome)
        else:
            if not request.acknowledged and (subscription.limits or _is_stopping()):
                # Celery leaves this to its main loop, which does not run during a shutdown.
                request._on_ack = message.ack_log_error
                request._on_reject = message.reject_log_error
            request.on_success(outcome)
    finally:
        settle(request)
    subscription.wake()


def settle(request: Any) -> None:
    """Settle a task that Celery has acknowledged at its start, now that it has ended.

    Like a late acknowledgement, this waits until the task's subprocesses have ended and its state
    is stored. The nodes make a dead letter of a task without an outcome.
    """
    message = request.message
    if not message.delivery.awaits_end:
        return
    end = partial(message.end, "release" if message.delivery.ending is None else "ack")
    after_stop = partial(subprocesses.after_stop, request, end)
    if (backlog := Backlog.current()) is None or not backlog.hold(request.id, after_stop):
        after_stop()


def _failure_of(outcome: Any) -> Any:
    if not isinstance(outcome, tuple):
        return outcome
    has_failed, value, runtime_s = outcome
    if has_failed:
        return value
    return SystemExit("its greenlet was killed") if runtime_s is None else None


def report_error(request: Any, failure: Any) -> None:
    """Handle the loss of a task's child process, also at its hard time limit."""
    error = subprocesses.error_of(failure)
    is_stopped = request._already_cancelled or request._already_revoked
    if isinstance(error, SystemExit | KeyboardInterrupt) and not is_stopped:
        failure = request._worker_lost_info(error)  # This is the error that Celery stores.
        error = subprocesses.error_of(failure)
    is_killed = isinstance(error, WorkerLostError | TimeLimitExceeded)
    has_succeeded = is_killed and has_stored_success(request)
    request._retry_worker_lost = partial(
        _retry_or_fail, request.message, request._retry_worker_lost
    )
    try:
        if activity.finish(request, None if has_succeeded else failure):
            cancellations.revoke_running(request)
        else:
            request.on_failure(failure)
    finally:
        settle(request)


def _retry_or_fail(message: Any, retry: Callable[..., bool], *args: Any) -> bool:
    """Send the retry of `retry_on_worker_lost`. If that fails, Celery stores the task's failure."""
    is_sent = retry(*args)
    if not is_sent and (ending := message.delivery.ending) is not None:
        message.delivery.ending = ending._replace(outcome="failed")
    return is_sent


def report_timeout(request: Any, soft: bool, timeout: float) -> None:
    """Handle a task that has reached a time limit."""
    if soft:
        request.on_timeout(soft, timeout)
        return
    activity.finish(request, None if has_stored_success(request) else TimeLimitExceeded(timeout))
    try:
        request.on_timeout(soft, timeout)
    finally:
        settle(request)


def has_stored_success(request: Any) -> bool:
    """Return True if a task was killed only after it had stored its result, as in `on_success`.

    No backend overwrites that result, so the task's status must be `succeeded` too.
    """
    stored = request._success_was_stored()
    request._success_was_stored = lambda: stored  # Celery must come to the same conclusion.
    return bool(stored)


def _snooze(request: Any, snooze: Snooze) -> None:
    """Requeue a task with its count of retries unchanged."""
    try:
        if not request.message.snooze(snooze, request.acknowledged):
            again = request.task.signature_from_request(request._context, countdown=snooze.delay)
            task = TaskLabel(request.name, request.id, "")
            with bound(waiter, Waiter(_is_stopping, ACKNOWLEDGED_GRACE_S, task=task)):
                again.apply_async(**{SNOOZED: True})
        request.send_event("task-retried", exception=str(snooze), traceback=None)
    except Exception, Abandoned:  # As in `Task.retry`, a task that cannot be sent again fails.
        request.on_failure(ExceptionInfo())
    finally:
        state.task_ready(request)


def _is_stopping() -> bool:
    backlog = Backlog.current()
    return backlog is None or backlog.is_stopping()
