"""Selects the transport for each request to the lock, queue or cache nodes, and retries it.

Requests go over a WebSocket (the stream). If a server responds but refuses the WebSocket upgrade,
as some proxies do, the channel falls back to HTTP for a while. Callers get the same responses
either way.

In a direct call of the blocking client (see affinity.py), the first attempt uses a blocking
connection in the calling thread. Unless that attempt succeeds, the call moves to the event loop,
which handles the outcome like that of any other first attempt.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Container, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from dss.base.errors import DssError, Indeterminate, NoQuorum, Unavailable
from dss.base.overload import MEMORY_REASON, is_shed
from dss.base.redaction import scrub
from dss.base.tasks import TaskSet
from dss.client.affinity import Affinity, in_direct_call, to_io_thread
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, error_of
from dss.client.transport import older_nodes
from dss.client.transport.base import LateResponseHandler, Response, Transport
from dss.client.transport.detours import REFUSALS, Detour, Detours
from dss.client.transport.http import HttpTransport
from dss.client.transport.node_streams import NodeStreams
from dss.client.transport.operations import OPERATIONS
from dss.client.transport.retries import RETRY_S, Retries, ShouldRetry
from dss.client.transport.stream import Stream
from dss.client.transport.throttle import EXEMPT_OPS, Throttle

HTTP_FALLBACK_S: Final = 5.0
"""How long the channel falls back to HTTP before it tries to open a WebSocket again."""
UPLOAD_BYTES_MIN: Final = 131_072
"""On a slow link, a lease could expire while its extension waits behind more bytes than this."""
ROTATE_AFTER_S: Final = 1.0
"""A queue request that has failed for longer than an election takes is retried at other nodes."""


class CallTimeoutError(TimeoutError):
    """A request's `timeout_s` has passed. The request may have been executed."""


class Interceptor(Transport, Protocol):
    """The transport for each request's first attempt: a `Stream`, or a wrapper around streams."""

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream to whose node a direct call may send the request. Thread-safe.

        Return None if the request must go through `request`.
        """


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
    """Sends requests to the nodes of one role (lock, queue or cache), and retries them.

    Attributes:
        interceptor: the transport for each request's first attempt: the WebSocket `stream`, or a
            wrapper around it such as `SendBatcher`. Retries and the HTTP fallback bypass it.
        direct: the blocking client's transport for direct calls, or None.
        detours: the routes around a cut link between cache nodes, or None for the other roles.
        spares: the streams for retries at other queue nodes, or None for the other roles.
    """

    def __init__(self, role: str, stream: Stream, http: Transport, affinity: Affinity) -> None:
        self.stream = stream
        self.interceptor: Interceptor = stream
        self.direct: DirectTransport | None = None
        self.detours: Detours | None = None
        self.spares: NodeStreams | None = None
        self.throttle = Throttle()
        stream.count_throttled = self.throttle.backlog
        self._bulk_throttle = Throttle(MEMORY_REASON)
        """It limits only the calls that were refused for their size, so small ones continue."""
        if isinstance(http, HttpTransport):
            http.on_congested = self.throttle.suspect_overload
        self._role = role
        self._http = http
        self._affinity = affinity
        self._http_until_s = 0.0
        self._background_tasks = TaskSet()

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
            OlderNode: the node does not support the request.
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
        # Only the stream can cancel a request and deliver its late response.
        if on_late_response is None and in_direct_call():
            outcome = self.request_directly(op, args, deadline_s)
            if isinstance(outcome, tuple) and (outcome[0] < 400 or outcome[0] in accept):
                return outcome
            if isinstance(outcome, Indeterminate):
                if clock_s() >= deadline_s:
                    raise CallTimeoutError
                if not OPERATIONS[self._role][op].is_idempotent(args):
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
        stream = self.interceptor.stream_for(op, args)
        if stream is None or self.direct is None:
            return None
        if self.throttle.is_active and op not in EXEMPT_OPS:
            return None
        if self.detours and self.detours.routes and self.detours.remembered(op, args):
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
        transport: Transport
        if first is None:
            started_s = clock_s()
            transport = self._http if self._http_until_s and self._uses_http() else self.interceptor
            if op == "extend" and self._is_behind_upload(args):
                transport = self._http
        else:
            started_s, transport = first.started_s, first
        retries, detours, attempt_s, throttle = None, self.detours, started_s, self.throttle
        try:
            while True:
                if detours and detours.routes:
                    transport = self._rerouted(transport, op, args, attempt_s)
                is_throttled = throttle.is_active and _is_throttled(op, transport, retries)
                # A lock session waits before it numbers a command, which would hold up later ones.
                if is_throttled and "seq" not in args:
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
                        if self.spares and response[0] < 400:
                            self.spares.note_success(transport, args)
                    if response[0] < 400 or response[0] in accept:
                        return response
                    if (
                        retries is None
                        and op not in EXEMPT_OPS
                        and (limit := self._activated_by(response))
                    ):
                        throttle = limit
                        if "seq" not in args:
                            transport = self._http if self._uses_http() else self.interceptor
                            continue
                    raise error_of(*response)
                except (Indeterminate, *RETRYABLE) as error:
                    if other := self._alternative(transport, error, attempt_s):
                        transport = other
                        continue
                    is_refused = self._note_refusal(error, args)
                    operation = OPERATIONS[self._role][op]
                    retries = retries or Retries(operation, args, started_s, should_retry)
                    delay_s = retries.delay_after(error)
                except DssError as error:
                    if retries is not None:
                        retries.check_refusal()
                    older_nodes.raise_if_unsupported(error, op, self._role)
                    raise
                await asyncio.sleep(delay_s)
                rotates = is_refused and clock_s() - started_s >= ROTATE_AFTER_S
                transport = await self._next_node(transport) if rotates else self._default()
                args, attempt_s = retries.arguments(), clock_s()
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

    def _is_behind_upload(self, args: dict[str, Any]) -> bool:
        """Return True if an extension needs its own connection. Starts must stay in order."""
        stream = None if args.get("started") else self.interceptor.stream_for("extend", args)
        return stream is not None and stream.backlog_bytes > UPLOAD_BYTES_MIN

    def _uses_http(self) -> bool:
        """Return True while requests use HTTP because a WebSocket upgrade was recently refused."""
        if self._http_until_s and (clock_s() >= self._http_until_s or self.stream.closed):
            self._http_until_s = 0.0
        return self._http_until_s > 0.0

    def _default(self) -> Transport:
        return self._http if self._uses_http() else self.stream

    def _note_refusal(self, error: DssError, args: dict[str, Any]) -> bool:
        """Return True if the node may be cut off from a leader that other nodes reach."""
        # Lock requests must share one stream, which carries the pushes, so the stream itself moves.
        if self._role == "lock" and isinstance(error, NoQuorum) and self.stream.link is not None:
            self.stream.link.watchdog.on_no_quorum(args)
        return error.code in (NoQuorum.code, Unavailable.code)

    async def _next_node(self, failed: Transport) -> Transport:
        if self.spares is None or self._uses_http() or self.stream.link is None:
            return self._default()
        return await self.spares.next_after(failed, self.stream)

    def _rerouted(
        self, transport: Transport, op: str, args: dict[str, Any], attempt_s: float
    ) -> Transport:
        """Replace the transport of a new attempt, if a similar request has needed a detour."""
        is_new = not isinstance(transport, Detour | FirstAttempt)
        if is_new and self.detours and self.detours.remembered(op, args):
            return Detour(self.detours, self._default(), attempt_s)
        return transport

    def _alternative(
        self, transport: Transport, error: DssError, attempt_s: float
    ) -> Transport | None:
        """Return the transport that continues a failed attempt at once: a detour, HTTP or none."""
        if isinstance(transport, Detour):
            return None
        if self.detours and error.code in REFUSALS:
            return Detour(self.detours, self._default(), attempt_s, error)
        refused = self.stream.no_websockets and isinstance(error, Unavailable)
        if transport is self._http or not refused:
            return None
        self._http_until_s = clock_s() + HTTP_FALLBACK_S
        return self._http

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a background task, which `close` waits for before it disconnects."""
        self._background_tasks.spawn(work)

    async def close(self) -> None:
        """Wait briefly for the background tasks, then fail pending requests and disconnect."""
        await self._background_tasks.wait(RETRY_S)
        self.throttle.close()
        self._bulk_throttle.close()
        await self.stream.close()
        if self.spares:
            await self.spares.close()
        if self.detours:
            await self.detours.streams.close()
