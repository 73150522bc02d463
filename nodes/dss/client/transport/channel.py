"""The retry loop that every request passes through.

It has the rules that all services share. A `RoutingPolicy` (routing.py) supplies those of one
service, such as the transport for a first attempt and the one after a failure.

Requests go over a WebSocket (the stream). If a server responds but refuses the WebSocket upgrade,
as some proxies do, the channel falls back to HTTP for a while. Callers get the same responses
either way.

In a direct call of the blocking client (see affinity.py), the first attempt uses a blocking
connection in the calling thread. Unless that attempt succeeds, the call moves to the event loop,
which handles the outcome like that of any other first attempt.
"""

import asyncio
import math
from collections.abc import Callable, Container, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from dss.base import error_text
from dss.base.errors import Conflict, DssError, Indeterminate, Unavailable
from dss.base.overload import MEMORY_REASON
from dss.base.redaction import scrub
from dss.base.tasks import TaskSet
from dss.client.affinity import Affinity, in_direct_call, to_io_thread
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, error_of
from dss.client.transport.base import LateResponseHandler, Response, Transport, is_shed
from dss.client.transport.http import HttpTransport
from dss.client.transport.operations import OPERATIONS
from dss.client.transport.retries import RETRY_S, Retries, ShouldRetry
from dss.client.transport.routing import RoutingPolicy
from dss.client.transport.stream import Stream
from dss.client.transport.throttle import EXEMPT_OPS, Throttle

HTTP_FALLBACK_S: Final = 5.0
"""How long the channel falls back to HTTP before it tries to open a WebSocket again."""


class CallTimeoutError(TimeoutError):
    """A request's `timeout_s` has passed. The request may have been executed."""


class DirectTransport(Protocol):
    """Sends a request once over a blocking connection, in the calling thread."""

    def request(
        self,
        stream: Stream,
        op: str,
        args: dict[str, Any],
        deadline_s: float,
        should_stop: Callable[[], bool] | None,
    ) -> Response | Indeterminate | None:
        """Send the request to the node of `stream`, and wait for the response until `deadline_s`.

        The wait also ends if `should_stop`, which is polled, returns True.

        Returns the response, Indeterminate if none arrived, or None if the request was certainly
        not executed, for example because no connection is free.
        """


class FirstAttempt(NamedTuple):
    """An attempt that was made outside the retry loop. As a `Transport`, it repeats the outcome."""

    outcome: Response | DssError
    started_s: float

    @staticmethod
    def interruption() -> Indeterminate:
        """Return the outcome of an attempt whose caller stopped waiting for the response."""
        return Indeterminate("the call was interrupted")

    async def request(self, *_: Any, **__: Any) -> Response:
        if isinstance(self.outcome, DssError):
            raise self.outcome
        return self.outcome


def _is_throttled(op: str, transport: Transport, retries: Retries | None) -> bool:
    """Return True for a new first attempt. Retries have their own backoff and time limits."""
    return retries is None and op not in EXEMPT_OPS and not isinstance(transport, FirstAttempt)


class Channel:
    """Sends requests to the nodes of one service, and retries them.

    Args:
        policy: the service's rules for choosing a transport.
        http: the transport for the HTTP fallback.
        direct: the blocking client's transport for direct calls, or None.
    """

    def __init__(
        self,
        policy: RoutingPolicy,
        http: Transport,
        affinity: Affinity,
        direct: DirectTransport | None = None,
    ) -> None:
        self.policy = policy
        self.stream = policy.stream
        self.direct = direct
        self.throttle = Throttle()
        self.stream.count_throttled = self.throttle.backlog
        self._bulk_throttle = Throttle(MEMORY_REASON)
        """It limits only the calls that were refused for their size, so small ones continue."""
        if isinstance(http, HttpTransport):
            http.on_congested = self.throttle.suspect_overload
        self._http = http
        self._affinity = affinity
        self.post = affinity.post
        self._http_until_s = 0.0
        self._background_tasks = TaskSet()
        self.last_requests: list[Callable[[], Coroutine[Any, Any, None]]] = []
        """The work that `close` starts in the background, and waits for."""

    def call(
        self,
        op: str,
        args: dict[str, Any],
        *,
        should_retry: ShouldRetry | None = None,
        accept: Container[int] = (),
        on_late_response: LateResponseHandler | None = None,
        timeout_s: float = math.inf,
    ) -> Coroutine[Any, Any, Response]:
        """Send a request, retry it as far as that is safe, and return the response.

        Args:
            should_retry: limits the retries; `Retries` describes the default.
            accept: error statuses to return instead of raising, such as 404 for a cache miss.
            timeout_s: the time limit for all attempts together.

        Raises:
            Closed: the client is closed, or this is not its event loop.
            NoQuorum, Unavailable, Overloaded: the request had no effect.
            Indeterminate: the request may have been executed.
            CallTimeoutError: `timeout_s` has passed.
            Conflict: with the code `feature_level`, the node is too old for the request.
            DssError: any other error that the node returned.
        """
        if self._affinity.is_direct_call() or timeout_s < math.inf:
            return self._call(op, args, should_retry, accept, on_late_response, timeout_s)
        return self.call_unchecked(op, args, should_retry, accept, on_late_response)

    async def _call(
        self,
        op: str,
        args: dict[str, Any],
        should_retry: ShouldRetry | None,
        accept: Container[int],
        on_late_response: LateResponseHandler | None,
        timeout_s: float,
    ) -> Response:
        """Send a request that has a time limit, or that belongs to a direct call."""
        started_s = clock_s()
        deadline_s = started_s + timeout_s
        first = None
        # Only the stream can deliver a late response. A direct receive is undone by its tag.
        if (on_late_response is None or op == "receive") and in_direct_call():
            outcome = self.request_directly(op, args, deadline_s)
            match outcome:  # A call here could run a signal handler, and lose the response.
                case (status, _) if status < 400 or status in accept:
                    return outcome
            if isinstance(outcome, Indeterminate):
                if clock_s() >= deadline_s:
                    raise CallTimeoutError
                if not OPERATIONS[self.policy.role][op].is_idempotent(args):
                    raise outcome  # the caller must learn this even if the client is closing
            first = None if outcome is None else FirstAttempt(outcome, started_s)
        await to_io_thread()
        if timeout_s == math.inf:
            return await self.call_unchecked(
                op, args, should_retry, accept, on_late_response, first
            )
        left_s = deadline_s - clock_s()
        if left_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    return await self.call_unchecked(
                        op, args, should_retry, accept, on_late_response, first, deadline_s
                    )
        raise CallTimeoutError

    def request_directly(
        self,
        op: str,
        args: dict[str, Any],
        deadline_s: float,
        should_stop: Callable[[], bool] | None = None,
    ) -> Response | Indeterminate | None:
        """Make one attempt in the calling thread, if possible. See `DirectTransport.request`."""
        policy = self.policy
        stream = policy.interceptor.stream_for(op, args)
        if stream is None or self.direct is None:
            return None
        if self.throttle.is_active and op not in EXEMPT_OPS:
            return None
        if policy.routes and policy.has_route(op, args):
            return None
        try:
            return self.direct.request(stream, op, args, deadline_s, should_stop)
        except BaseException as error:  # a signal handler has interrupted the request
            scrub(error)
            raise

    async def call_unchecked(
        self,
        op: str,
        args: dict[str, Any],
        should_retry: ShouldRetry | None = None,
        accept: Container[int] = (),
        on_late_response: LateResponseHandler | None = None,
        first: FirstAttempt | None = None,
        deadline_s: float = math.inf,
    ) -> Response:
        """Send a request like `call`, without checking that this is the client's event loop.

        Args:
            first: the request's first attempt, if it has already been made.
            deadline_s: when the caller's timeout cancels this call.
        """
        policy = self.policy
        transport: Transport
        if first is None:
            started_s = clock_s()
            transport = policy.interceptor
            # Both conditions begin with a test that spares most requests a method call.
            if self._http_until_s and self._uses_http():
                transport = self._http
            if op in policy.overtaking_ops and policy.must_overtake(op, args):
                transport = self._http
        else:
            started_s = first.started_s
            transport = first
        attempt_s = started_s
        throttle = self.throttle
        retries = None
        try:
            while True:
                # `first` only repeats the outcome of an attempt that has already been made.
                if policy.routes and transport is not first and policy.has_route(op, args):
                    transport = policy.reroute(transport, self._default(), attempt_s)
                is_throttled = throttle.is_active and _is_throttled(op, transport, retries)
                if is_throttled and policy.may_wait(args):
                    await throttle.wait(started_s, deadline_s)
                try:
                    if is_throttled:
                        attempt = partial(transport.request, op, args, on_late_response)
                        is_sample = deadline_s < math.inf and not args.get("wait_ms")
                        response = await throttle.send(attempt, is_sample)
                    else:
                        response = await transport.request(op, args, on_late_response)
                        if throttle.is_active or self._bulk_throttle.is_active:
                            throttle.note_unthrottled(started_s, response)
                            self._bulk_throttle.note_unthrottled(started_s, response)
                    if retries is not None:
                        response = retries.adjusted(response)
                        if response[0] < 400:
                            policy.note_retry_success(transport, args)
                    if response[0] < 400 or response[0] in accept:
                        return response
                    if (
                        retries is None
                        and op not in EXEMPT_OPS
                        and (limit := self._activated_by(response))
                    ):
                        # The node has shed the request. Its wait for the congestion window
                        # replaces the backoff, and the next attempt counts as the first again.
                        throttle = limit
                        if policy.may_wait(args):
                            transport = self._http if self._uses_http() else policy.interceptor
                            continue
                    raise error_of(*response)
                except (Indeterminate, *RETRYABLE) as error:
                    if other := self._continuation(transport, error, attempt_s):
                        transport = other
                        continue
                    policy.note_failure(error, args)
                    if retries is None:
                        operation = OPERATIONS[policy.role][op]
                        retries = Retries(operation, args, started_s, should_retry)
                    delay_s = retries.delay_after(error)
                    error_code = error.code
                except DssError as error:
                    if retries is not None:
                        retries.check_refusal()
                    _add_upgrade_advice(error)
                    raise
                await asyncio.sleep(delay_s)
                transport = await policy.retry_transport(
                    transport, error_code, self._default(), clock_s() - started_s
                )
                args = retries.arguments()
                attempt_s = clock_s()
        except BaseException as error:
            scrub(error)
            raise

    def _activated_by(self, response: Response) -> Throttle | None:
        """Activate and return the throttle for a refusal by a node's admission control, if any."""
        for throttle in (self.throttle, self._bulk_throttle):
            if is_shed(response, throttle.reason):
                throttle.activate()
                return throttle
        return None

    def check_caller(self) -> None:
        """Raise Closed unless the caller runs on the client's event loop."""
        self._affinity.check()

    def submit_to_stream(self, op: str, args: dict[str, Any]) -> asyncio.Future[Response] | None:
        """Send a WebSocket-only request without retries. Return None if HTTP is in use instead."""
        self._affinity.check()
        return None if self._uses_http() else self.stream.submit(op, args)

    def _uses_http(self) -> bool:
        """Return True while requests use HTTP because a WebSocket upgrade was recently refused."""
        if self._http_until_s and (clock_s() >= self._http_until_s or self.stream.closed):
            self._http_until_s = 0.0
        return self._http_until_s > 0.0

    def _default(self) -> Transport:
        return self._http if self._uses_http() else self.stream

    def _continuation(
        self, failed: Transport, error: DssError, attempt_s: float
    ) -> Transport | None:
        """Return the transport that continues a failed attempt at once: the policy's, or HTTP."""
        if self.policy.ends_attempt(failed):
            return None
        if other := self.policy.continuation(error, self._default(), attempt_s):
            return other
        is_upgrade_refused = self.stream.no_websockets and isinstance(error, Unavailable)
        if failed is self._http or not is_upgrade_refused:
            return None
        self._http_until_s = clock_s() + HTTP_FALLBACK_S
        return self._http

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a background task, which `close` waits for before it disconnects."""
        self._background_tasks.spawn(work)

    async def close(self) -> None:
        """Wait briefly for the background tasks, then fail pending requests and disconnect."""
        while self.last_requests:
            self.run_in_background(self.last_requests.pop()())
        await self._background_tasks.wait(RETRY_S)
        self.throttle.close()
        self._bulk_throttle.close()
        await self.stream.close()
        await self.policy.close()


def _add_upgrade_advice(error: DssError) -> None:
    """Add the remedy to the error of a node that is older than this client.

    Raises:
        Conflict: the node lacks the operation. Its own error could pass for a missing key or queue.
    """
    message = error_text.with_upgrade_advice(error.code, error.message)
    if error_text.is_unknown_request(error.code, error.message):
        raise Conflict("feature_level", message) from None
    error.message = message
    error.args = (message,)
