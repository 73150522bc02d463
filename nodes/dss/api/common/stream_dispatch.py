"""Request dispatch for the queue and cache WebSockets: decoding, backpressure and batching.

The requests of one connection run concurrently, in no guaranteed order. Responses that are
available immediately are sent before the next message is read. All other responses that become
ready in the same event loop iteration are sent as one message, which the last pending response
sends immediately.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cache, partial
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from dss.api.common.permissions import Permission
from dss.api.common.problem import add_home_url
from dss.api.common.request_memory import REQUEST_MEMORY
from dss.api.common.requests import field_error
from dss.api.common.stream import StreamConnection
from dss.base.errors import DssError, Forbidden, Invalid, Overloaded, Unauthenticated
from dss.base.limits import STREAM_IN_FLIGHT_BYTES_MAX, STREAM_IN_FLIGHT_MAX
from dss.core.machine import DECODE_ERRORS
from dss.observe.logs import log_unexpected

Value = TypeVar("Value")
OpHandler = Callable[[int, Any, int], bool]
"""The type of the function that handles one WebSocket operation: `handle(request_id, args, size)`.

It returns False if it has responded, or True if it will respond later through
`StreamDispatcher.finish`. `size` is the length of the encoded args in bytes.
"""
Op = tuple[Any, OpHandler]
"""One operation of the WebSocket protocol: the schema of its arguments, and its handler."""

_decode_requests = msgspec.msgpack.Decoder(list[tuple[int, str, msgspec.Raw]]).decode
_log = logging.getLogger("dss.http")

_TOO_MANY: Final = (
    f"more than {STREAM_IN_FLIGHT_MAX} requests in flight on this stream: wait for responses"
)
_TOO_LARGE: Final = (
    f"more than {STREAM_IN_FLIGHT_BYTES_MAX} bytes of requests in flight on this stream: "
    "wait for responses"
)
RETRY_MS: Final = 100


class StreamDispatcher:
    """Dispatches each request of a WebSocket connection to the handler of its operation.

    It implements StreamSession. Subclasses list their operations in `ops`.
    """

    waiting_ops: tuple[str, ...] = ()
    """The operations whose requests can wait for other clients, and are therefore not timed."""
    permissions: ClassVar[Mapping[str, Permission]] = {}
    """What each operation requires of a scoped token. The other operations are denied to it."""

    def __init__(self, connection: StreamConnection) -> None:
        self.connection = connection
        # A token that gains a scope loses its connections, so other tokens never need the check.
        is_scoped = connection.caller.scope is not None
        self._ops = {
            op: (_decoder(schema), partial(self._authorized, op, handle) if is_scoped else handle)
            for op, (schema, handle) in self.ops().items()
        }
        self._loop = asyncio.get_running_loop()
        self._sizes: dict[int, int] = {}
        """The encoded size of each request that is waiting for its response, by request id."""
        self._in_flight_bytes = 0
        self._memory = connection.app.get(REQUEST_MEMORY)
        self._flush_scheduled = False
        self._tasks: dict[asyncio.Task[None], Sequence[int] | None] = {}
        """The running tasks. Those that a disconnect should cancel map to their request ids."""

    def ops(self) -> Mapping[str, Op]:
        """Return the operations that this connection accepts, by name."""
        raise NotImplementedError

    def after_message(self) -> None:
        """Let subclasses act once all requests of an incoming message have been dispatched."""

    def submit(self, payload: bytes) -> None:
        """Decode a message, dispatch its requests and flush the immediate responses."""
        try:
            requests = _decode_requests(payload)
        except DECODE_ERRORS as error:
            raise Invalid(f"a message must be [[request_id, op, args], …]: {error}") from error
        connection = self.connection
        admitted = connection.take([request[0] for request in requests])
        if requests and requests[0][1] in self.waiting_ops:
            connection.skip_timing()
        for request_id, op, raw in requests[:admitted]:
            try:
                deferred = self._handle(request_id, op, raw)
            except Exception as exception:
                connection.respond(request_id, *_error_response(exception, connection))
                continue
            if deferred:
                size = self._sizes[request_id] = len(raw)
                self._count(size)
        if admitted < len(requests):
            body = Overloaded(_TOO_MANY, retry_after_ms=RETRY_MS).body()
            for request_id, _, _ in requests[admitted:]:
                connection.respond(request_id, Overloaded.status, body)
        self.after_message()
        connection.flush()

    def _handle(self, request_id: int, op: str, raw: msgspec.Raw) -> bool:
        entry = self._ops.get(op)
        if entry is None:
            raise Invalid(f"unknown op {op!r}; known: {', '.join(sorted(self._ops))}")
        if self._in_flight_bytes > STREAM_IN_FLIGHT_BYTES_MAX:
            raise Overloaded(_TOO_LARGE, retry_after_ms=RETRY_MS)
        if self._memory is not None:
            self._memory.check(len(raw))
        decoder, handle = entry
        try:
            args = decoder.decode(raw)
        except msgspec.ValidationError as error:
            raise field_error(str(error), f"the args of {op}") from error
        except DECODE_ERRORS as error:
            raise Invalid(f"the args of {op}: {error}") from error
        return handle(request_id, args, len(raw))

    def _count(self, size: int) -> None:
        self._in_flight_bytes += size
        if self._memory is not None:
            self._memory.used += size

    def _authorized(
        self, op: str, handle: OpHandler, request_id: int, args: Any, size: int
    ) -> bool:
        caller = self.connection.caller
        try:
            caller.authorize(self.permissions.get(op), args)
        except (Forbidden, Unauthenticated) as error:
            caller.audit_denial(op, error)
            raise
        return handle(request_id, args, size)

    def finish(self, request_id: int, status: int, body: Any) -> None:
        """Respond to a request that finished after its handler had returned.

        All such responses of one event loop iteration are sent together. The last pending response
        is sent immediately.
        """
        self._count(-self._sizes.pop(request_id, 0))
        self.connection.respond(request_id, status, body)
        if self._flush_scheduled:
            return
        if not self._sizes:  # no other response can join this one
            self._flush()
        else:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        self.connection.flush()

    def end(self) -> None:
        """Handle the client's disconnect: cancel the tasks that only wait, such as long polls.

        Writes run to completion.
        """
        for task, request_ids in list(self._tasks.items()):
            if request_ids is not None:
                task.cancel()
                self._count(-sum(self._sizes.pop(request_id, 0) for request_id in request_ids))

    # --- deferred responses -------------------------------------------------------------------

    def finish_when_done(
        self,
        request_id: int,
        future: asyncio.Future[Value],
        render: Callable[[Value], tuple[int, Any]],
    ) -> bool:
        """Respond with `render(result)`, or with the error, once `future` completes.

        This method uses a callback instead of a task. It always returns True, so that an
        operation's handler can return that value to signal that the response comes later.
        """
        future.add_done_callback(partial(self._on_done, request_id, render))
        return True

    def _on_done(
        self,
        request_id: int,
        render: Callable[[Value], tuple[int, Any]],
        future: asyncio.Future[Value],
    ) -> None:
        if future.cancelled():  # the event loop is shutting down
            return
        try:
            status, body = render(future.result())
        except Exception as exception:
            status, body = _error_response(exception, self.connection)
        self.finish(request_id, status, body)

    def spawn(
        self,
        request_ids: Sequence[int],
        work: Coroutine[Any, Any, None],
        *,
        cancel_on_disconnect: bool = False,
    ) -> asyncio.Task[None]:
        """Run `work` in a task. If it raises, respond with the error to pending `request_ids`.

        Args:
            cancel_on_disconnect: True for work that is useless once the client has disconnected.
        """
        task = self._loop.create_task(self._run_and_report_error(request_ids, work))
        self._tasks[task] = request_ids if cancel_on_disconnect else None
        task.add_done_callback(self._tasks.pop)
        return task

    async def _run_and_report_error(
        self, request_ids: Sequence[int], work: Coroutine[Any, Any, None]
    ) -> None:
        try:
            await work
        except Exception as exception:
            self.fail(request_ids, exception)

    def fail(self, request_ids: Sequence[int], exception: Exception) -> None:
        """Respond with an error to those of `request_ids` that are still pending."""
        status, body = _error_response(exception, self.connection)
        for request_id in request_ids:
            if request_id in self._sizes:
                self.finish(request_id, status, body)


@cache
def _decoder(schema: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(schema)


def _error_response(error: Exception, connection: StreamConnection) -> tuple[int, Any]:
    """Return the status and body for an error. An unexpected one is logged and becomes a 500."""
    if not isinstance(error, DssError):
        log_unexpected(_log, "stream", error)
        return DssError.status, DssError("internal error; the node's log has the cause").body()
    # The traceback's frames hold the request. In a reference cycle, a refused request would stay in
    # memory until the next garbage collection, and overload would then exhaust the memory.
    error.__traceback__ = None
    if "home" in error.extra:
        is_tls = connection.transport.get_extra_info("sslcontext") is not None
        add_home_url(error, connection.app, is_tls=is_tls)
    return error.status, error.body()
