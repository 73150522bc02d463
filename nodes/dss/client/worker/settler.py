"""Reports how an attempt has ended: to the log, to the heartbeats, and to the message's queue."""

import logging
from asyncio import CancelledError
from typing import assert_never

from dss.base.heartbeats import Outcome
from dss.client.queues.messages import Message
from dss.client.queues.requests import Ending
from dss.client.queues.subscription import Request, Subscription
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker.attempts import Attempt
from dss.client.worker.errors import is_retry_request
from dss.client.worker.forced_stops import Shutdown
from dss.client.worker.reports import Failure, Reporter, failure_listeners
from dss.client.worker.verdicts import (
    Cancelled,
    Deferred,
    Failed,
    Requeued,
    Retried,
    Snoozed,
    Succeeded,
    Suspended,
    Verdict,
)

_log = logging.getLogger("dss.worker")


class Settler:
    """Settles the messages of one queue."""

    def __init__(self, subscription: Subscription, reporter: Reporter, shutdown: Shutdown) -> None:
        self.done = 0
        self.failed = 0
        """How many attempts have failed."""
        self._subscription = subscription
        self._leases = subscription.leases
        self._leases.usual_ending = Ending("succeeded")
        self._queue = subscription.queue.name
        self._reporter = reporter
        self._shutdown = shutdown

    async def settle(self, message: Message, verdict: Verdict, attempt: Attempt | None) -> None:
        """Report a verdict, and wait for the nodes. `attempt` is None if the task has not run."""
        outcome: Outcome
        reason = ""
        request: Request | None = None
        match verdict:
            case Succeeded():
                outcome = "succeeded"
                self.done += 1
                if verdict.result is not None:
                    self._leases.set_result(message, verdict.result)
                request = self._subscription.ack(message)
            case Retried():
                outcome, reason = "retried", verdict.reason
                self.failed += 1
                request = self._nack(message, verdict)
            case Snoozed():
                outcome, reason = "snoozed", str(verdict.snooze)
                request = self._subscription.snooze(message, verdict.snooze)
            case Failed():
                outcome, reason = "failed", verdict.reason
                self.failed += attempt is not None
                request = self._reject(message, verdict)
            case Cancelled():
                outcome = "cancelled"
                self._leases.end_as(message, Ending("cancelled"))
                request = self._subscription.ack(message)
            case Requeued():
                outcome, reason = "retried", verdict.reason
                text = "%s is requeued without using up an attempt: %s"
                log_task(_log, logging.WARNING, label_of(self._queue, message), text, reason)
                request = self._subscription.fail("release", message, reason=reason)
            case Suspended():
                outcome, reason = "snoozed", "its workflow is waiting"
                self._leases.drop(message)
            case Deferred():
                outcome, reason = "snoozed", verdict.reason
                level = logging.WARNING if verdict.is_first else logging.DEBUG
                text = "%s of queue %r is left for another worker: %s"
                log_task(_log, level, label_of(self._queue, message), text, self._queue, reason)
                delay_ms = round(1_000 * verdict.delay_s)
                request = self._subscription.fail(
                    "release", message, delay_ms=delay_ms, reason=reason
                )
            case _:
                assert_never(verdict)
        if attempt is not None:
            heartbeats = self._subscription.heartbeats
            heartbeats.finish(attempt.name, attempt.task_id, attempt.began_s, outcome, reason)
        if request is not None:
            await self._shutdown.confirmed(request)

    def _nack(self, message: Message, retry: Retried) -> Request:
        is_requested = is_retry_request(retry.error)
        # Logging a traceback for each task would delay a shutdown. The task's status has it.
        is_cut_off = self._shutdown.is_grace_over and isinstance(retry.error, CancelledError)
        log_task(
            _log, logging.INFO if is_requested else logging.WARNING, label_of(self._queue, message),
            "%s failed, attempt %d of %d, retry in %.1f s: %s",
            retry.tries, retry.attempts, retry.delay_s, retry.reason,
            error=None if is_requested or is_cut_off else retry.error,
        )  # fmt: skip
        for listener in failure_listeners:
            listener(Failure(self._queue, message.id, retry.reason, retry.error, is_final=False))
        report = self._reporter.report(retry.error)
        return self._subscription.fail(
            "nack", message, delay=retry.delay_s, reason=retry.reason, report=report
        )

    def _reject(self, message: Message, failure: Failed) -> Request:
        reason, error = failure.reason, failure.error
        log_task(
            _log, logging.ERROR, label_of(self._queue, message),
            "%s is a dead letter of queue %r now: %s", self._queue, reason, error=error,
        )  # fmt: skip
        for listener in failure_listeners:
            listener(Failure(self._queue, message.id, reason, error, is_final=True))
        if error is None and failure.is_exhausted:
            report = {"exhausted": True}  # The last attempt has failed in another process.
        else:
            report = self._reporter.report(error, exhausted=failure.is_exhausted)
        return self._subscription.fail("reject", message, reason=reason, report=report)
