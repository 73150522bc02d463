"""Completes the stop of a task in Celery's gevent pool, which only raises an exception in it."""

import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

from dss.client_common.processes.tasks import Subprocesses


def run_task(request: Any, limit_s: float | None, task: Callable[[], Any]) -> Any:
    """Return a task's outcome. If the task is stopped, first stop its subprocesses."""
    gevent = import_module("gevent")

    def before_kill() -> None:
        error = sys.exception()
        is_overdue = isinstance(error, gevent.Timeout) and error.seconds == limit_s
        if is_overdue or isinstance(error, gevent.GreenletExit):
            _stop(subprocesses)

    subprocesses = Subprocesses(before_kill=before_kill)
    is_stopped = True
    try:
        outcome = subprocesses.call(task)
        # Celery turns the task's own exceptions into an outcome, also those of a failed cleanup.
        is_stopped = _is_cancelled(request) and (not isinstance(outcome, tuple) or outcome[0])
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
