"""Decides whether a failed request is retried, and when.

A request that certainly had no effect can always be retried. A request with an unknown outcome is
retried only if it is idempotent. Once one attempt has had an unknown outcome, the whole request's
outcome counts as unknown until a retry succeeds.
"""

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Indeterminate, NotFound
from dss.client.clock import clock_s
from dss.client.transport.base import Response
from dss.client.transport.operations import Operation
from dss.client_common.thread_contexts import uninherited

RETRY_S: Final = 5.0
"""How long a request is retried by default. It is long enough for several leader elections."""
BACKOFF: Final = Backoff(0.01, 0.5)

retries_full_queue: Final = uninherited(ContextVar("dss_retries_full_queue", default=True))
"""False while the caller wants a `queue_full` error at once, for example to shed load."""

ShouldRetry = Callable[[DssError, float, float], bool]
"""A callback `should_retry(error, started_s, retry_at_s)` that returns True to retry a request.

If the callback returns False, `error` is raised to the caller. `started_s` is when the first
attempt started, and `retry_at_s` is when the next attempt would start, both on `clock_s()`. If the
request cannot be retried, `retry_at_s` is infinite, and the callback is called only to inform it of
the failure. If the first attempt's response was lost, `started_s` is when the client noticed, so
that detecting a hung node does not use up the time for retries.
"""


class Retries:
    """The retry state of one request, created when its first attempt fails.

    Args:
        started_s: when the first attempt started, on `clock_s()`.
        should_retry: decides whether to retry. By default, retries continue for RETRY_S, or until
            the request's `wait_ms` has passed if that is later.
    """

    def __init__(
        self,
        operation: Operation,
        args: dict[str, Any],
        started_s: float,
        should_retry: ShouldRetry | None,
    ) -> None:
        self._operation = operation
        self._args = args
        self._started_s = self._budget_from_s = started_s
        self._first_failure_s = clock_s()
        self._should_retry = should_retry or self._is_within_default_limit
        self._count = 0
        self._unknown_outcome: Indeterminate | None = None

    def delay_after(self, error: DssError) -> float:
        """Return the delay before the next attempt, or raise the error that ends the request."""
        if isinstance(error, Indeterminate):
            if not self._operation.is_idempotent(self._args):
                if self._count:  # a circuit breaker must learn that the retries have failed
                    self._should_retry(error, self._started_s, math.inf)
                raise error
            self._unknown_outcome = error
            # The nodes remember a `request_id` only for a limited time after the first attempt.
            if not self._count and "request_id" not in self._args:
                self._budget_from_s = self._first_failure_s
        delay_s = BACKOFF.delay_s(self._count, error)
        self._count += 1
        final = self._unknown_outcome or error
        if not self._should_retry(final, self._budget_from_s, clock_s() + delay_s):
            raise final from None
        return delay_s

    def check_refusal(self) -> None:
        """Raise Indeterminate if a refused request has a `request_id` and may have been executed.

        The refusal applies only to the latest attempt.
        """
        if self._unknown_outcome is not None and "request_id" in self._args:
            raise self._unknown_outcome from None

    def arguments(self) -> dict[str, Any]:
        """Return the next attempt's arguments. A long poll waits only for its remaining time."""
        if not (self._operation.idempotent and "wait_ms" in self._args):
            return self._args
        elapsed_ms = round(1_000 * (clock_s() - self._started_s))
        return {**self._args, "wait_ms": max(0, self._args["wait_ms"] - elapsed_ms)}

    def adjusted(self, response: Response) -> Response:
        """Turn a retry's error into a success if an earlier attempt may have caused the error.

        For example, a 404 for a retried queue deletion becomes a success.
        """
        if self._unknown_outcome is None:
            return response
        status, body = response
        if status == NotFound.status and self._operation.deletes:
            return 200, {}
        if status < 400 and self._operation.adjust_retried is not None:
            return status, self._operation.adjust_retried(body)
        return response

    def _is_within_default_limit(self, error: DssError, _: float, retry_at_s: float) -> bool:
        if error.code in ("queue_full", "results_full") and not retries_full_queue.get():
            return False
        wait_s: float = self._args.get("wait_ms", 0) / 1_000
        return retry_at_s <= max(self._first_failure_s + RETRY_S, self._started_s + wait_s)
