"""Runs one attempt of a task, and returns how it has ended. It settles no message."""

import asyncio
import logging
import signal
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final

from dss.base.errors import TooLarge
from dss.base.journals import PARENT_HEADER
from dss.base.limits import BODY_BYTES_MAX, CACHE_TTL_MS_MIN
from dss.base.task_ids import fitting_name
from dss.client.queues.consumer import reason_of
from dss.client.queues.error_groups import leaves_of
from dss.client.queues.requests import StoredResult
from dss.client.queues.snooze import pauses_in, snooze_in
from dss.client.queues.subscription import Subscription
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker.attempts import SHUTDOWN_GRACE_S, Attempt
from dss.client.worker.django_connections import django_has_databases, fresh_connections
from dss.client.worker.errors import Reject, is_rejection, retry_delay_s
from dss.client.worker.forced_stops import Shutdown
from dss.client.worker.hooks import Hooks, TaskCall
from dss.client.worker.results import outcome_of
from dss.client.worker.task_leases import TaskLeases
from dss.client.worker.tasks import TaskBase, timeout_reason
from dss.client.worker.threads import Threads
from dss.client.worker.verdicts import (
    Cancelled,
    Failed,
    Requeued,
    Retried,
    Snoozed,
    Succeeded,
    Verdict,
)

CLEANUP_S: Final = 5.0
"""How long a task gets to clean up after the shutdown or its timeout has cancelled it."""

type _Task = TaskBase[..., Any]

_log = logging.getLogger("dss.worker")


class Executor:
    """Runs the attempts of one queue.

    Args:
        slots: how many tasks this process runs at once.
    """

    def __init__(
        self,
        subscription: Subscription,
        leases: TaskLeases,
        hooks: Hooks,
        shutdown: Shutdown,
        slots: int,
    ) -> None:
        self.has_own_process = leases.has_parent and slots == 1
        """True if killing a task's process affects no other task."""
        self._subscription = subscription
        self._leases = leases
        self._hooks = hooks
        self._shutdown = shutdown
        self._threads = Threads()

    def close(self) -> None:
        self._threads.close()

    async def run(self, task: _Task, call: TaskCall, attempt: Attempt) -> Verdict:
        """Call the task's function inside its hooks and its time limit."""
        try:
            self._leases.publish_start(call.message)
            subprocesses = attempt.subprocesses
            subprocesses.track()
            with (
                self._time_limit(task, attempt),
                subprocesses.marking_all() if self.has_own_process else nullcontext(),
            ):
                try:
                    value = await self._hooks.run_task(task, call, attempt, self._threads)
                finally:
                    attempt.branches.end(attempt.is_foreign)
            if attempt.is_cancelled:
                attempt.raise_if_interrupted()
        except BaseException as error:  # PyO3's panics and gevent's Timeout are no Exception
            if asyncio._get_running_loop() is not attempt.loop:
                raise  # the loop has closed, and this coroutine is being garbage-collected
            if attempt.is_cancelled:
                return await self._stop_cancelled(attempt)
            attempt.is_ctrl_c = task.is_async and _has_ctrl_c(error)
            return await self._on_error(task, attempt, error)
        attempt.has_returned = True
        if task.retry_policy.result_ttl is None and PARENT_HEADER not in call.message.headers:
            return Succeeded()
        if attempt.is_unfinished:
            return Succeeded()
        return await self._with_result(task, attempt, value)

    async def in_thread[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function that runs validators or serializers, which may block or use Django."""

        def call() -> T:
            with fresh_connections() if django_has_databases() else nullcontext():
                return function(*args)

        return await self._threads.run(call)  # type: ignore[no-any-return]

    def _time_limit(self, task: _Task, attempt: Attempt) -> AbstractContextManager[None]:
        """Return the context that enforces the timeout of a `def` task.

        The timeout of an `async def` task excludes its hooks, so its `Attempt` gets the context.
        """
        policy = task.retry_policy
        if policy.timeout is None:
            return nullcontext()
        if not task.is_async:
            return self._leases.time_limit(attempt.message, task.name, policy)
        attempt.time_limit = self._leases.time_limit(attempt.message, task.name, policy, CLEANUP_S)
        return nullcontext()

    async def _with_result(self, task: _Task, attempt: Attempt, value: Any) -> Verdict:
        try:
            if task.is_async or not task.result_runs_user_code(value):
                return Succeeded(_result_of(task, attempt, value))
            encoding = self._subscription.spawn(self.in_thread(_result_of, task, attempt, value))
            await self._shutdown.confirmed(encoding)
            return Succeeded(encoding.result())
        except Exception as error:  # A retry would repeat the task's effects, and fail again.
            failure = Reject(f"the task ran, but its result was not stored: {reason_of(error)}")
            return Failed(reason_of(failure), failure.with_traceback(error.__traceback__))
        except asyncio.CancelledError:  # The grace period is over.
            return Requeued(self._shutdown.reason)

    async def _stop_cancelled(self, attempt: Attempt) -> Cancelled:
        """Wait until the code of a task that a user has cancelled has ended."""
        message = attempt.message
        log_task(_log, logging.WARNING, label_of(attempt.queue, message), "%s was cancelled")
        attempt.abandon()
        with suppress(asyncio.CancelledError):  # A shutdown must not requeue it.
            if attempt.has_threads and self.has_own_process:
                heartbeats = self._subscription.heartbeats
                heartbeats.finish(attempt.name, attempt.task_id, attempt.began_s, "cancelled")
                await heartbeats.end()
                if attempt.keep_run is not None:
                    await attempt.keep_run()
                is_run = attempt.keep_run is not None
                await self._leases.await_kill(message, attempt.name, is_run=is_run)
            await attempt.stop_threads()
        await attempt.stop_subprocesses()  # Its threads may have started further ones.
        return Cancelled()

    async def _on_error(self, task: _Task, attempt: Attempt, error: BaseException) -> Verdict:
        if self._shutdown.is_grace_over:
            attempt.abandon()
            await attempt.stop_subprocesses(SHUTDOWN_GRACE_S)
            if attempt.has_threads:
                attempt.is_left_running = True
                return self._verdict_of(task, attempt, asyncio.CancelledError())
        elif attempt.has_timed_out:
            await attempt.stop_subprocesses()
        snooze = snooze_in(error)
        for other in pauses_in(error):
            if other is not snooze:
                pausing = self._subscription.try_pause(attempt.message, other)
                with suppress(asyncio.CancelledError):  # The verdict stands without the pause.
                    await self._shutdown.confirmed(self._subscription.spawn(pausing))
        return Snoozed(snooze) if snooze else self._verdict_of(task, attempt, error)

    def _verdict_of(self, task: _Task, attempt: Attempt, error: BaseException) -> Verdict:
        """Decide between another attempt and a dead letter."""
        is_rejected = is_rejection(error)
        if attempt.is_requeued and not is_rejected:
            return Requeued(self._shutdown.reason)
        reason = self._reason_of(task, attempt, error)
        tries = attempt.tries
        attempts = 1 + task.retry_policy.retries
        if is_rejected or tries >= attempts:
            return Failed(reason, error, is_exhausted=not is_rejected)
        backoff_s = 0.0 if self._shutdown.is_grace_over else task.retry_policy.backoff_s(tries)
        return Retried(reason, error, retry_delay_s(error, backoff_s), tries, attempts)

    def _reason_of(self, task: _Task, attempt: Attempt, error: BaseException) -> str:
        if self._shutdown.is_grace_over:
            return self._shutdown.reason
        if attempt.has_timed_out and _is_timeout(error) and task.retry_policy.timeout:
            return timeout_reason(task.retry_policy.timeout)
        return reason_of(error) + task.advice_for(error)


def _result_of(task: _Task, attempt: Attempt, value: Any) -> StoredResult:
    """Encode a return value, or raise if an ack cannot store it."""
    text = bytes(outcome_of(task, value, attempt.result_fields))
    if len(text) > BODY_BYTES_MAX:
        raise TooLarge(
            f"the result has {len(text):,} bytes as JSON, and at most {BODY_BYTES_MAX:,} are "
            "allowed. Store the data elsewhere, and return a reference",
            limit=BODY_BYTES_MAX,
        )
    # The result of a workflow's child goes to its parent, even if the task keeps none.
    ttl_ms = round(1_000 * (task.retry_policy.result_ttl or 0)) or CACHE_TTL_MS_MIN
    return StoredResult(text, ttl_ms, fitting_name(task.name))


def _has_ctrl_c(error: BaseException) -> bool:
    """Return True for a KeyboardInterrupt that Python's SIGINT handler may have raised."""
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return has_default_handler and any(
        isinstance(leaf, KeyboardInterrupt) for leaf in leaves_of(error)
    )


def _is_timeout(error: BaseException) -> bool:
    """Return True if an expired timeout explains `error`. It converts no group's cancellation."""
    return any(isinstance(leaf, TimeoutError | asyncio.CancelledError) for leaf in leaves_of(error))
