"""Checks each task's lease when Celery's pool starts it, and fails the tasks that cannot start.

A transport sees a task only when the worker prefetches it. Celery has no hook before a task starts
that runs in the worker's main process, so worker.py guards the pool's `on_apply`. Tasks from other
brokers pass through unchanged.

A task without `acks_late` starts only once the nodes have recorded that, so that it is never
delivered again. No start is recorded before the task has a slot, or a crash would make dead letters
of prefetched tasks. The starts of a pool's slots overlap instead, and share their log writes.
"""

import logging
from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any
from weakref import ref

from celery import signals
from celery.app.task import Context
from celery.concurrency import prefork
from celery.concurrency.asynpool import AsynPool
from celery.concurrency.thread import TaskPool as ThreadPool
from celery.exceptions import NotRegistered, WorkerLostError
from celery.worker import state
from celery.worker.request import Request

from dss.celery import activity, keys, outcomes, reruns
from dss.celery.backlog import Backlog
from dss.celery.channel import Message
from dss.celery.own_results import DEAD_LETTER_START
from dss.client.queues.subscription import exhausted_reason
from dss.client.queues.task_logs import TaskLabel, log_task

_log = logging.getLogger("dss.client")


def install() -> None:
    """Observe the tasks that the workers of this process receive from DSS."""
    signals.task_received.connect(_on_task_received)
    signals.task_unknown.connect(_on_task_unknown)
    _observe_revocations()


@cache
def _observe_revocations() -> None:
    """Celery sends `task_revoked` only after the acknowledgement, which must state the outcome."""
    announce = Request._announce_revoked

    @wraps(announce)
    def announce_revoked(
        request: Any, reason: str, terminated: bool, signum: Any, expired: bool
    ) -> None:
        if isinstance(request.message, Message):
            has_succeeded = terminated and outcomes.has_stored_success(request)
            activity.finish_revoked(request, bool(expired), has_succeeded)
        try:
            announce(request, reason, terminated, signum, expired)
        finally:
            if isinstance(request.message, Message):
                outcomes.settle(request)

    Request._announce_revoked = announce_revoked


def _on_task_unknown(sender: Any, message: Any, name: str, **_: Any) -> None:
    """Fail the chain or chord of an unregistered task. Celery fails only the task itself."""
    if isinstance(message, Message) and message.delivery.envelope.task_id:
        match message.payload:
            case [_, _, dict(workflow)]:
                request = Context({**message.properties, **message.headers, **workflow})
                sender.app.backend.mark_as_failure(request.id, NotRegistered(name), request=request)


def _on_task_received(sender: Any, request: Any, **_: Any) -> None:
    if isinstance(request.message, Message):
        request.message.is_guarded = True
        subscription = request.message.delivery.subscription
        if subscription.limits and sender.task_buckets.get(request.task.name):
            # It waits for Celery's `rate_limit`. Releasing it for lack of a slot would starve it.
            subscription.mark_throttled(request.message.delivery.message)


class Guard:
    """Replaces a pool's `on_apply`, and skips the tasks that must not start."""

    def __init__(self, consumer: Any, apply: Callable[..., Any]) -> None:
        self._consumer = consumer
        self._apply = apply
        self._pool_waits = consumer.pool.is_green or isinstance(consumer.pool, ThreadPool)
        """True if tasks wait inside the pool. Other pools get a task once they have a free slot."""
        self._forks = isinstance(consumer.pool, prefork.TaskPool)
        self._is_async = self._forks and isinstance(consumer.pool._pool, AsynPool)

    def __call__(self, target: Callable[..., Any], args: Any, kwargs: Any, **options: Any) -> Any:
        request: Any = getattr(options.get("accept_callback"), "__self__", None)
        options["request"] = request  # Its id is ambiguous, because a retry has the same one.
        if not isinstance(getattr(request, "message", None), Message):
            return self._apply(target, args, kwargs, **options)
        delivery = request.message.delivery
        needs_keys = keys.is_needed(request.task.name, request.request_dict)
        args = (needs_keys, reruns.outdated_result(request), target, *args)
        target = outcomes.run_task
        options["callback"] = partial(outcomes.report, request)
        options["error_callback"] = partial(outcomes.report_error, request)
        options["timeout_callback"] = partial(outcomes.report_timeout, request)
        if not (self._forks or request.task.acks_late):
            request.message.channel._connection.keeper.start()
        if delivery.subscription.is_exhausted(delivery.message):
            _dead_letter(request)
        elif self._pool_waits:
            call = _GuardedCall(request, target)
            options.update(accept_callback=call.accept, callback=call.finish)
            return self._apply(call.run, args, kwargs, **options)
        elif _try_start(request):
            return self._apply(target, args, kwargs, **options)
        elif self._is_async and not request.acknowledged:
            apply = partial(self._apply, target, args, kwargs, **options)
            request.message.channel._inbox.start_soon(
                delivery, partial(self._continue_start, request, apply)
            )
            return None
        elif _enter_pool(request, request.message.start()):
            return self._apply(target, args, kwargs, **options)
        self._free_slot()
        return None

    def _continue_start(self, request: Any, apply: Callable[[], Any], may_run: bool) -> None:
        """Pass a task to the prefork pool, whose main loop has not waited for the nodes."""
        if (may_run and request.revoked()) or not _enter_pool(request, may_run):
            self._free_slot()
        elif (job := apply()) is not None:
            request._apply_result = weak_job = ref(job)
            request.message.delivery.is_dispatched = partial(_is_dispatched, weak_job)

    def _free_slot(self) -> None:
        if (slots := self._consumer.controller.semaphore) is not None:
            # The release starts the next task, so a direct call would recurse for each skipped one.
            self._consumer.call_soon(slots.release)


def _is_dispatched(weak_job: Callable[[], Any]) -> bool:
    """Return False for a job that the pool has not begun to write. A shutdown discards those."""
    job = weak_job()
    return job is None or job._scheduled_for is not None


class _GuardedCall:
    """The three steps in which a pool's thread or greenlet runs a task."""

    def __init__(self, request: Any, target: Callable[..., Any]) -> None:
        self._request = request
        self._target = target
        self._started = False

    def accept(self, *args: Any) -> None:
        request = self._request
        self._started = _try_start(request) or _enter_pool(request, request.message.start())
        if self._started:
            request.on_accepted(*args)

    def run(self, *args: Any, **kwargs: Any) -> Any:
        return self._target(*args, **kwargs) if self._started else None

    def finish(self, result: Any) -> None:
        if self._started:
            outcomes.report(self._request, result)


def _try_start(request: Any) -> bool:
    """Return True if the task may run without a request to the nodes."""
    delivery = request.message.delivery
    # The application may have acknowledged the task itself, which ends its lease.
    has_lease = delivery.consumer.runs_tasks and not request.acknowledged
    delivery.is_at_most_once = has_lease and not request.task.acks_late
    return bool(request.message.try_start())


def _enter_pool(request: Any, may_run: bool) -> bool:
    """Return True if the task runs, given the result of its start. Otherwise, release it."""
    message = request.message
    if may_run and message.is_unsettled:
        message.delivery.awaits_end = message.delivery.is_at_most_once
        return True
    if message._state == "ACK" and not message.delivery.is_at_most_once:
        return True  # The application has acknowledged the task, so it has no lease to check.
    message.channel._settle(message.delivery_tag, "release")
    text = "task %s is not started: it was cancelled or requeued, or its lease may have expired"
    log_task(_log, logging.WARNING, _label(request), text)
    _forget(request)
    return False


def _dead_letter(request: Any) -> None:
    """Fail a task that has no attempt left, with its chain and chord, and then reject it."""
    delivery = request.message.delivery
    delivery.reason = exhausted_reason(delivery.message)
    error = WorkerLostError(f"{DEAD_LETTER_START}{delivery.reason}")
    log_task(_log, logging.ERROR, _label(request), "%s: %s", error)
    try:
        request.task.backend.mark_as_failure(
            request.id, error, request=request._context, store_result=request.store_errors
        )
    except Exception as cause:  # Other backends and the application's errbacks can raise anything.
        text = "the failure of task %s was not reported"
        log_task(_log, logging.ERROR, _label(request), text, error=cause)
    request.send_event("task-failed", exception=repr(error), traceback=None)
    _forget(request)
    backlog = Backlog.current()
    if backlog is None or not backlog.hold(request.id, request.message.reject):
        request.message.reject()


def _label(request: Any) -> TaskLabel:
    queue = request.message.delivery.subscription.queue.name
    return TaskLabel(request.name, str(request.id), queue)


def _forget(request: Any) -> None:
    state.reserved_requests.discard(request)
    if state.requests.get(request.id) is request:  # A redelivery has the same id.
        state.requests.pop(request.id, None)
