"""Completes the stop of a task in Celery's gevent pool, which only raises an exception in it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any, Final

from celery import signals

from dss.celery.outages import bound
from dss.client_common.processes.tasks import Subprocesses

_request: Final[ContextVar[Any]] = ContextVar("dss_celery_request", default=None)


def run_task(request: Any, limit_s: float | None, task: Callable[[], Any]) -> Any:
    """Return a task's outcome. If the task is stopped, first stop its subprocesses."""
    gevent = import_module("gevent")

    def before_kill() -> None:
        error = sys.exception()
        is_overdue = isinstance(error, gevent.Timeout) and error.seconds == limit_s
        if is_overdue or isinstance(error, gevent.GreenletExit):
            _stop(subprocesses)

    _refuse_retries_of_cancelled_tasks()
    subprocesses = Subprocesses(before_kill)
    is_stopped = True
    try:
        with subprocesses.tracking(), bound(_request, request):
            outcome = task()
        # Celery turns the task's own exceptions into an outcome, also those of a failed cleanup.
        is_stopped = _is_cancelled(request) and isinstance(outcome, tuple) and outcome[0]
        return outcome
    finally:
        if is_stopped and subprocesses.may_exist:
            _stop(subprocesses)


def _stop(subprocesses: Subprocesses) -> None:
    """Stop them in another greenlet, which neither a time limit nor a cancellation can hit."""
    gevent = import_module("gevent")
    stopper = gevent.spawn(subprocesses.stop)
    while not stopper.dead:
        with suppress(gevent.GreenletExit, gevent.Timeout):
            stopper.join()


def _is_cancelled(request: Any) -> bool:
    delivery = request and getattr(request.message, "delivery", None)
    return bool(delivery and delivery.is_cancelled)


@cache
def _refuse_retries_of_cancelled_tasks() -> None:
    signals.before_task_publish.connect(_before_publish)


def _before_publish(headers: Any = None, body: Any = None, **_: Any) -> None:
    """Interrupt a cancelled task again if it sends its retry, as after an error in its cleanup."""
    request = _request.get()
    if _is_cancelled(request):
        task_id = body.get("id") if isinstance(body, dict) else headers.get("id")  # protocol 1, 2
        if task_id == request.id:
            raise import_module("gevent").GreenletExit  # Celery would ignore an `Exception`.
