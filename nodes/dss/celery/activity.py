"""Describes a Celery worker's tasks in its heartbeats, and interrupts the one that a user cancels.

Celery's `revoke(terminate=True)` can hit the next task of a prefork child. Here, the kill and the
handling of a task's outcome exclude each other, and a child gets its next task only after that.
A task whose function has ended is not interrupted, because Celery may have stored its outcome.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from celery.concurrency import asynpool, prefork
from celery.exceptions import Ignore, Reject, Retry, Terminated, WorkerLostError
from celery.worker import state

from dss.base.client_identity import default_name
from dss.base.heartbeats import Outcome
from dss.celery import subprocesses
from dss.celery.backlog import Backlog
from dss.client.clock import clock_s
from dss.client.queues.consumer import reason_of
from dss.client.queues.heartbeat import Running, Sample
from dss.client.queues.requests import Ending
from dss.client.queues.snooze import Snooze
from dss.client.queues.subscription import Subscription
from dss.client.worker.reports import Reporter

_IN_THREAD: Final = "this Celery pool cannot stop a task. The prefork and gevent pools can"
_SHARED_CHILD: Final = "without `-O fair`, killing its process could hit the next task"
_REPLACED: Final = "Replaced by new task"
"""The text of the `Ignore` that ends a task in `Task.replace`."""

_SUCCEEDED: Final = Ending("succeeded")
_KILLED: Final = (KeyboardInterrupt, SystemExit, Terminated, WorkerLostError)

_mutex: Final = threading.RLock()


def sample(worker: Backlog, subscription: Subscription) -> Sample:
    """Describe the worker and its tasks of one queue, in the I/O thread."""
    pool = worker.pool
    requests = list(filter(None, [weak() for weak in state.active_requests.data.copy()]))
    running = [
        Running(
            delivery.message, _began_s(one), _interrupter(pool, one), name=one.name,
            task_id=one.id, cancelling=delivery.is_cancelled,
            pid=one.worker_pid if isinstance(pool, prefork.TaskPool) else 0,
            progress_json=_progress_json(one), request_stop=partial(_request_stop, one),
        )
        for one in requests
        if (delivery := getattr(one.message, "delivery", None))
        and delivery.subscription is subscription
    ]  # fmt: skip
    return Sample("celery", worker.pool_size(), len(requests), worker.is_stopping(), running)


def _began_s(request: Any) -> float:
    elapsed_s = time.time() - request.time_start if request.time_start else 0.0
    return clock_s() - max(0.0, elapsed_s)


def _progress_json(request: Any) -> str:
    """Return a task's progress. A child cannot wake the worker, so a change speeds up the reads."""
    delivery = request.message.delivery
    if (slot := delivery.find_slot(request.worker_pid)) is not None:
        if delivery.is_cancelled:  # A late cancellation of the child's last task can overwrite it.
            slot.cancel()
        if (text := slot.progress_json()) and text != delivery.progress_json:
            delivery.report(text)
    return str(delivery.progress_json)


def _request_stop(request: Any) -> None:
    """Cancel a task that cannot be interrupted. It stops at its next progress report or retry."""
    delivery = request.message.delivery
    with _mutex:
        delivery.is_cancelled = not delivery.has_ended
        if (slot := delivery.find_slot(request.worker_pid)) is not None:
            slot.cancel()


def _interrupter(pool: Any, request: Any) -> Callable[[], bool] | str:
    if isinstance(pool, prefork.TaskPool):
        is_fair = getattr(pool._pool, "sched_strategy", None) == asynpool.SCHED_STRATEGY_FAIR
        return partial(_kill_child, pool, request) if is_fair else _SHARED_CHILD
    greenlet = getattr(pool, "_pool_map", {}).get(request.worker_pid)
    return _IN_THREAD if greenlet is None else partial(_kill_greenlet, greenlet, request)


def _kill_child(pool: Any, request: Any) -> bool:
    delivery, pid = request.message.delivery, request.worker_pid
    slot = delivery.find_slot(pid)
    with _mutex:
        if delivery.has_ended or not subprocesses.suspend(pid, lambda: slot and slot.has_returned):
            return False
        delivery.is_cancelled = True
        subprocesses.kill_child(pool._pool, request)
        return True


def _kill_greenlet(greenlet: Any, request: Any) -> bool:
    delivery = request.message.delivery

    def is_over() -> bool:
        return bool(delivery.has_returned or delivery.has_ended)

    if is_over():
        return False
    delivery.is_cancelled = True
    greenlet.loop.run_callback_threadsafe(lambda: is_over() or greenlet.throw())
    return True


def finish(request: Any, failure: Any) -> bool:
    """Count an attempt, set the outcome of its ack, and return True if it was cancelled.

    Args:
        failure: an exception or its `ExceptionInfo`, or None after a success.
    """
    delivery = request.message.delivery
    with _mutex:
        had_ended, delivery.has_ended = delivery.has_ended, True
    if had_ended:
        return False
    outcome: Outcome = "succeeded"
    error = subprocesses.error_of(failure)
    if isinstance(error, Terminated) and not request._already_cancelled:
        outcome = "cancelled"  # Celery marks it as revoked.
    elif delivery.is_cancelled and error is not None and not isinstance(error, Retry):
        outcome = "cancelled"
    elif isinstance(error, Snooze):
        outcome, delivery.reason = "snoozed", str(error)
    elif isinstance(error, Ignore) and str(error) == _REPLACED:
        outcome = "retried"  # Its replacement has the same id.
    elif error is not None and not isinstance(error, Ignore):
        outcome = "retried" if _runs_again(request, error) else "failed"
        cause = error.exc if isinstance(error, Retry) and error.exc is not None else error
        delivery.reason, delivery.traceback = reason_of(cause), getattr(failure, "traceback", "")
    delivery.subscription.heartbeats.finish(
        request.name, request.id, _began_s(request), outcome, delivery.reason
    )
    # A cold shutdown kills a task without storing a result. Without an outcome, it counts as lost.
    is_lost = request._already_cancelled and outcome == "failed" and isinstance(error, _KILLED)
    if not is_lost:
        delivery.ending = _ending(outcome, delivery.reason, delivery.traceback)
    return outcome == "cancelled" and bool(delivery.is_cancelled)


def _ending(outcome: Outcome, reason: str, traceback: str) -> Ending:
    if outcome == "succeeded":
        return _SUCCEEDED
    if outcome == "cancelled":
        return Ending("cancelled")
    if outcome == "snoozed":  # Its message is acknowledged only if the snooze fails.
        return Ending("failed", "its snooze has failed")
    report = Reporter(default_name()).report(traceback) if traceback else {}
    return Ending(outcome, reason, tuple(report.items()))


def finish_revoked(request: Any, has_expired: bool, has_succeeded: bool) -> None:
    """Record that Celery has discarded or terminated a task, before it acknowledges the task."""
    delivery = request.message.delivery
    with _mutex:
        had_ended, delivery.has_ended = delivery.has_ended, True
    outcome: Final = "succeeded" if has_succeeded else "cancelled"
    if not had_ended or has_succeeded:
        delivery.ending = Ending("expired" if has_expired else outcome)
    if not (had_ended or has_expired):
        heartbeats = delivery.subscription.heartbeats
        heartbeats.finish(request.name, request.id, _began_s(request), outcome)


def _runs_again(request: Any, error: BaseException) -> bool:
    if isinstance(error, WorkerLostError):
        task = request.task
        if getattr(task, "retry_on_worker_lost", False):
            return task.max_retries is None or bool(request._context.retries < task.max_retries)
        return bool(request.task.acks_late and request.task.reject_on_worker_lost)
    if isinstance(error, Reject):
        return bool(error.requeue and not request.acknowledged)
    return isinstance(error, Retry)
