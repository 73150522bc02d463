"""Describes a Celery worker's tasks in its heartbeats, and interrupts the one that a user cancels.

Celery's `revoke(terminate=True)` can hit the next task of a prefork child. Here, the kill and the
handling of a task's outcome exclude each other, and a child gets its next task only after that.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from billiard.einfo import ExceptionWithTraceback
from celery.concurrency import asynpool, prefork
from celery.exceptions import Ignore, Reject, Retry, WorkerLostError
from celery.worker import state

from dss.base.heartbeats import Outcome
from dss.celery import subprocesses
from dss.celery.backlog import Backlog
from dss.client.clock import clock_s
from dss.client.queues.consumer import reason_of
from dss.client.queues.heartbeat import Running, Sample
from dss.client.queues.snooze import Snooze
from dss.client.queues.subscription import Subscription

_IN_THREAD: Final = "this Celery pool cannot stop a task. The prefork and gevent pools can"
_SHARED_CHILD: Final = "without `-O fair`, killing its process could hit the next task"

_mutex: Final = threading.RLock()


def sample(worker: Backlog, subscription: Subscription) -> Sample:
    """Describe the worker and its tasks of one queue, in the I/O thread."""
    pool = worker.pool
    requests = list(filter(None, [weak() for weak in state.active_requests.data.copy()]))
    running = [
        Running(
            delivery.message, _began_s(one), _interrupter(pool, one), one.name, one.id,
            delivery.is_cancelled, one.worker_pid if isinstance(pool, prefork.TaskPool) else 0,
            one.acknowledged,
        )
        for one in requests
        if (delivery := getattr(one.message, "delivery", None))
        and delivery.subscription is subscription
    ]  # fmt: skip
    return Sample("celery", worker.pool_size(), len(requests), worker.is_stopping(), running)


def _began_s(request: Any) -> float:
    return float(clock_s() - max(0.0, time.time() - request.time_start))


def _interrupter(pool: Any, request: Any) -> Callable[[], bool] | str:
    if isinstance(pool, prefork.TaskPool):
        is_fair = getattr(pool._pool, "sched_strategy", None) == asynpool.SCHED_STRATEGY_FAIR
        return partial(_kill_child, pool, request) if is_fair else _SHARED_CHILD
    greenlet = getattr(pool, "_pool_map", {}).get(request.worker_pid)
    return _IN_THREAD if greenlet is None else partial(_kill_greenlet, greenlet, request)


def _kill_child(pool: Any, request: Any) -> bool:
    with _mutex:
        if request.message.delivery.has_ended:
            return False
        request.message.delivery.is_cancelled = True
        subprocesses.kill_child(pool._pool, request)
        return True


def _kill_greenlet(greenlet: Any, request: Any) -> bool:
    delivery = request.message.delivery
    delivery.is_cancelled = is_running = not delivery.has_ended
    greenlet.loop.run_callback_threadsafe(lambda: delivery.has_ended or greenlet.throw())
    return is_running


def finish(request: Any, failure: Any) -> bool:
    """Count an attempt, and return True if a cancellation has ended it.

    Args:
        failure: an exception or its `ExceptionInfo`, or None after a success.
    """
    delivery = request.message.delivery
    with _mutex:
        had_ended, delivery.has_ended = delivery.has_ended, True
    if had_ended or not request.time_start:
        return False
    outcome: Outcome = "succeeded"
    error = getattr(failure, "exception", failure)
    error = error.exc if isinstance(error, ExceptionWithTraceback) else error
    if delivery.is_cancelled and error is not None and not isinstance(error, Retry):
        outcome = "cancelled"
    elif isinstance(error, Snooze):
        outcome, delivery.reason = "snoozed", str(error)
    elif error is not None and not isinstance(error, Ignore):
        outcome = "retried" if _runs_again(request, error) else "failed"
        delivery.reason, delivery.traceback = reason_of(error), getattr(failure, "traceback", "")
    delivery.subscription.heartbeats.finish(
        request.name, request.id, _began_s(request), outcome, delivery.reason
    )
    return outcome == "cancelled"


def _runs_again(request: Any, error: BaseException) -> bool:
    if isinstance(error, WorkerLostError):
        return bool(request.task.acks_late and request.task.reject_on_worker_lost)
    if isinstance(error, Reject):
        return bool(error.requeue and not request.acknowledged)
    return isinstance(error, Retry)
