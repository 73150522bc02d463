"""Request dispatch for the queue and cache WebSockets: decoding and batching.

The requests of one connection run concurrently, in no guaranteed order. Responses that are
available immediately are sent before the next message is read. All other responses that become
ready in the same event loop iteration are sent as one message, which the last pending response
sends immediately.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import cache, partial
from typing import Any, ClassVar

import msgspec

from dss.base.errors import DssError, Forbidden, Invalid, Unauthenticated
from dss.server.api.common.problem import add_home_url
from dss.server.api.common.requests import field_error
from dss.server.api.common.routes import Operation
from dss.server.api.common.stream import StreamConnection
from dss.server.api.common.stream_admission import Request
from dss.server.common.internal_limits import SMALL_RESPONSE_BYTES
from dss.server.core.machine import DECODE_ERRORS
from dss.server.observe.logs import log_unexpected

OpHandler = Callable[[int, Any, int], bool]
"""The type of the function that handles one WebSocket operation: `handle(request_id, args, size)`.

It returns False if it has responded, or True if it will respond later through
`StreamDispatcher.finish`. `size` is the length of the encoded args in bytes.
"""
Op = tuple[Any, OpHandler]
"""One operation of the WebSocket protocol: the schema of its arguments, and its handler."""

_log = logging.getLogger("dss.http")


class StreamDispatcher:
    """Dispatches each request of a WebSocket connection to the handler of its operation.

    It implements StreamSession. Subclasses set `operations`, and return the handlers from `ops`.
    """

    operations: ClassVar[Mapping[str, Operation]]
    """The records of the stream's operations, by name."""
    waiting_ops: ClassVar[frozenset[str]]
    """The operations whose requests can wait for other clients, and are therefore not timed."""

    def __init_subclass__(cls) -> None:
        cls.waiting_ops = frozenset(name for name, op in cls.operations.items() if op.waits)

    def __init__(self, connection: StreamConnection) -> None:
        self.connection = connection
        # A token that gains a scope loses its connections, so other tokens never need the check.
        is_scoped = connection.caller.scope is not None
        self._ops = {
            op: (_decoder(schema), partial(self._authorized, op, handle) if is_scoped else handle)
            for op, (schema, handle) in self.ops().items()
        }
        self._loop = asyncio.get_running_loop()
        self._deferred: set[int] = set()
        """The ids of the requests that have started, and have no response yet."""
        self._tasks: dict[Coroutine[Any, Any, None], tuple[asyncio.Task[None], bool]] = {}
        """The running tasks by their work, each with True if a disconnect should cancel it."""

    def ops(self) -> Mapping[str, Op]:
        """Return the operations that this connection accepts, by name."""
        raise NotImplementedError

    def with_schemas(self, handlers: Mapping[str, OpHandler]) -> dict[str, Op]:
        """Pair each handler with the schema in its operation's record, which must exist."""
        return {name: (self.operations[name].schema, handle) for name, handle in handlers.items()}

    def after_message(self) -> None:
        """Let subclasses act once all requests of an incoming message have been dispatched."""

    def submit(self, requests: Sequence[Request], payload: bytes | None) -> None:
        """Dispatch the requests, and flush the immediate responses."""
        connection = self.connection
        if requests[0][1] in self.waiting_ops:
            connection.skip_timing(requests[0][0])
        for request_id, op, raw in requests:
            try:
                if self._handle(request_id, op, raw):
                    self._deferred.add(request_id)
            except Exception as exception:
                connection.respond(request_id, *_error_response(exception, connection))
        self.after_message()
        connection.flush()

    def may_respond(self, request_id: int, size: int, op: str, args: Any) -> bool:
        """Return True if a read may send its response of `size` bytes.

        Otherwise the read's handler must not respond. It is called again, with `args`, once the
        client has caught up.
        """
        if size <= SMALL_RESPONSE_BYTES:
            return True

        def repeat() -> None:
            self._deferred.add(request_id)
            try:
                if not self._ops[op][1](request_id, args, 0):
                    self._deferred.discard(request_id)
            except Exception as exception:
                self.fail([request_id], exception)
            self.after_message()
            self.connection.flush()

        return self.connection.flow.reserve_response(request_id, size, repeat)

    def _handle(self, request_id: int, op: str, raw: msgspec.Raw) -> bool:
        entry = self._ops.get(op)
        if entry is None:
            raise Invalid(f"unknown op {op!r}; known: {', '.join(sorted(self._ops))}")
        decoder, handle = entry
        try:
            args = decoder.decode(raw)
        except msgspec.ValidationError as error:
            raise field_error(str(error), f"the args of {op}") from error
        except DECODE_ERRORS as error:
            raise Invalid(f"the args of {op}: {error}") from error
        return handle(request_id, args, len(raw))

    def _authorized(
        self, op: str, handle: OpHandler, request_id: int, args: Any, size: int
    ) -> bool:
        caller = self.connection.caller
        try:
            caller.authorize(self.operations.get(op), args)
        except (Forbidden, Unauthenticated) as error:
            caller.audit_denial(op, error)
            raise
        return handle(request_id, args, size)

    def finish(self, request_id: int, status: int, body: Any) -> None:
        """Respond to a request that finished after its handler had returned.

        All such responses of one event loop iteration are sent together. The last pending response
        is sent immediately.
        """
        self._deferred.discard(request_id)
        self.connection.respond(request_id, status, body)
        if self._deferred:
            self.connection.flush_soon()
        else:  # no other response can join this one
            self.connection.flush()

    def end(self) -> None:
        """Handle the client's disconnect: cancel the tasks that only wait, such as long polls.

        Writes run to completion.
        """
        for task, only_waits in list(self._tasks.values()):
            if only_waits:
                task.cancel()
        # A task that is cancelled before its start does not remove itself.
        self._tasks = {work: entry for work, entry in self._tasks.items() if not entry[1]}
        self._ops.clear()  # The handlers refer to this object.

    # --- deferred responses -------------------------------------------------------------------

    def finish_when_done[Value](
        self,
        request_id: int,
        future: asyncio.Future[Value],
        render: Callable[[Value], tuple[int, Any] | None],
    ) -> bool:
        """Respond with `render(result)`, or with the error, once `future` completes.

        This method uses a callback instead of a task. It always returns True, so that an
        operation's handler can return that value to signal that the response comes later. `render`
        returns None if `may_respond` has postponed the request.
        """
        future.add_done_callback(partial(self._on_done, request_id, render))
        return True

    def _on_done[Value](
        self,
        request_id: int,
        render: Callable[[Value], tuple[int, Any] | None],
        future: asyncio.Future[Value],
    ) -> None:
        if future.cancelled():  # the event loop is shutting down
            return
        try:
            response = render(future.result())
        except Exception as exception:
            response = _error_response(exception, self.connection)
        if response is not None:
            self.finish(request_id, *response)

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
        self._tasks[work] = task, cancel_on_disconnect
        return task

    async def _run_and_report_error(
        self, request_ids: Sequence[int], work: Coroutine[Any, Any, None]
    ) -> None:
        try:
            await work
        except Exception as exception:
            self.fail(request_ids, exception)
        finally:
            self._tasks.pop(work, None)  # A done callback would cost another loop iteration.

    def fail(self, request_ids: Sequence[int], exception: Exception) -> None:
        """Respond with an error to those of `request_ids` that are still pending."""
        status, body = _error_response(exception, self.connection)
        for request_id in request_ids:
            if request_id in self._deferred:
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
