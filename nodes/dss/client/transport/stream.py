"""The stream transport: many concurrent requests over one WebSocket.

A message is a msgpack array of `[request_id, op, args]`, and the node replies with arrays of
`[request_id, status, result]`. All requests of one event loop iteration are sent in one message. A
response completes its future as soon as it is read, so a connection needs only one task.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import aiohttp
import msgspec

from dss.base.bearer import authorization
from dss.base.compact_encoding import COMPACT_HEADERS, HINTS_HEADER
from dss.base.errors import DssError, Indeterminate, Invalid, TooLarge, Unavailable
from dss.base.limits import (
    STREAM_IN_FLIGHT_MAX,
    STREAM_MESSAGE_BYTES_MAX,
)
from dss.base.trust import client_context
from dss.base.websocket import GOING_AWAY, WebSocketConnection
from dss.client.errors import Closed, describe_error, error_of, unreachable
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.http import http_session
from dss.client.transport.websocket_handshake import (
    NoWebSocket,
    Opened,
    open_websocket,
    reaches_node,
)

CONNECT_S: Final = 3.0
"""The timeout for connecting to one endpoint. It is short so that one dead host does not use up the
whole time that a caller is willing to wait for a lock.
"""
MOVES_MAX: Final = 20
"""How many times in a row unanswered requests are resent to another node because their node shut
down gracefully. A rolling restart needs no more resends than this, so past this limit the requests
fail.
"""
HEADER_BYTES: Final = 5
"""The size of the msgpack array header of a message."""
ONE_ITEM: Final = b"\x91"
"""The msgpack header of an array with one item."""
UNSENT_BYTES_MAX: Final = STREAM_MESSAGE_BYTES_MAX
"""The limit on unsent bytes in the socket's buffer. Further requests stay queued in the client, so
they can still go to another node if this connection breaks.
"""

Mark = tuple[int, WebSocketConnection | None]
_Item = tuple[int, "asyncio.Future[Response]", bytes]

_encode: Final = msgspec.msgpack.Encoder().encode
decode_responses: Final = msgspec.msgpack.Decoder(list[tuple[int, Any, Any]]).decode


def encode_request(request_id: int, op: str, args: Any) -> bytes:
    """Encode one request of a message. Raise Invalid or TooLarge if it cannot be sent."""
    try:
        item = _encode((request_id, op, args))
    except (TypeError, ValueError, OverflowError) as error:
        raise Invalid(f"{op}: the request cannot be encoded: {error}") from error
    if len(item) + HEADER_BYTES > STREAM_MESSAGE_BYTES_MAX:
        limit = STREAM_MESSAGE_BYTES_MAX
        raise TooLarge(f"{op}: the request is larger than {limit} bytes", limit=limit)
    return item


class Stream:
    """A WebSocket connection to one lock, queue or cache node, opened on first use.

    If the connection breaks, the requests that were sent fail with Indeterminate, and the next
    request connects to the next endpoint. A node that shuts down gracefully signals with its close
    code that it has not executed the unanswered requests, so those are sent to the next node. Use a
    stream from one event loop only.

    Args:
        endpoints: base URLs, or a coroutine function that returns them in order of preference and
            is called before each connection attempt.
        http: the session to use. Without one, the stream creates and closes its own.
        token: the bearer token, if the cluster requires one.
        role: the kind of node that serves `path` (lock, queue or cache), for error messages.
        on_push: called with `(kind, body)` for each push message from the node.
        on_broken: called when a connection ends. No push messages arrive until the next one.
        message_requests: how many queued requests trigger sending a WebSocket message early. If
            nonzero, requests that are made one at a time are also sent without delay. With 0, all
            requests of an event loop iteration share one message.
        brief: request the compact encoding of responses.
        hints: request pushes that name the leader of the locks, or of each queue.
        reached_before: returns True if the cluster has ever responded, for error messages.
    """

    def __init__(
        self,
        endpoints: Sequence[str] | Callable[[], Awaitable[Sequence[str]]],
        *,
        http: aiohttp.ClientSession | None = None,
        token: str | None = None,
        path: str = "/v1/locks:stream",
        role: str = "lock",
        on_push: Callable[[Any, Any], None] | None = None,
        on_broken: Callable[[], None] | None = None,
        message_requests: int = 0,
        brief: bool = False,
        hints: bool = False,
        reached_before: Callable[[], bool] = lambda: False,
    ) -> None:
        self._endpoints = endpoints
        self._reached_before = reached_before
        self._path = path
        self._role = role
        self._headers = dict(authorization(token)) if token else {}
        if brief:
            self._headers.update(COMPACT_HEADERS)
        if hints:
            self._headers[HINTS_HEADER] = "1"
        self._http = http
        self._own_http: aiohttp.ClientSession | None = None
        self.on_push = on_push
        self.on_broken = on_broken
        self._message_requests = message_requests
        self._failures = 0
        self._moves = 0
        self._move_to: Sequence[str] = ()
        """The endpoints for the next connection, after a call of `move_when_idle`."""
        self._last_id = 0
        self._waiting: deque[_Item] = deque()
        self._sent: dict[int, _Item] = {}
        self._flush_scheduled = False
        """True if sending the queued requests is scheduled for the next event loop iteration."""
        self._send_at_once = False
        """True if the caller seems to send one request at a time. The next request is then sent
        immediately, instead of waiting to be batched.
        """
        self._task: asyncio.Task[None] | None = None
        self._end: WebSocketConnection | None = None
        self._messages_received = 0
        """The number of messages received, over all connections."""
        self.closed = False
        self.no_websockets = False
        """True if a server refused the WebSocket upgrade in the last connection attempt."""
        self.opened: Opened | None = None
        """The current connection, or None."""
        self.endpoint: str | None = None
        """The base URL of the connected node, or None."""

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The stream's event loop while it is connected, and None otherwise."""
        return None if self._end is None else self._end.loop

    @property
    def is_flushed(self) -> bool:
        """True if the stream is connected, and the kernel has all requests that were submitted."""
        end = self._end
        return end is not None and end.is_open and not self._waiting and not end.unsent_bytes

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send one request over the WebSocket without retries, and return its status and body."""
        future = self.submit(op, args)
        if on_late_response is None:
            return future
        return self._await_cancellable(future, self._last_id, on_late_response)

    async def _await_cancellable(
        self,
        future: asyncio.Future[Response],
        request_id: int,
        on_late_response: LateResponseHandler,
    ) -> Response:
        """Await the response. If the caller is cancelled, ask the node to cancel the request."""

        def hand_over(_: object) -> None:
            if not future.cancelled() and future.exception() is None and future.result()[0] < 400:
                on_late_response(future.result()[1])

        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            future.add_done_callback(hand_over)
            if request_id in self._sent:
                self.notify("cancel", {"request": request_id})
            else:
                future.cancel()
            raise

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return this stream, which carries every request. See `Interceptor.stream_for`."""
        return self

    def notify(self, op: str, args: dict[str, Any]) -> None:
        """Send a request and ignore its response. Do nothing if the stream is closed."""
        if not self.closed:
            self.submit(op, args).add_done_callback(_ignore_result)

    def submit(
        self, op: str, args: Any, future: asyncio.Future[Response] | None = None
    ) -> asyncio.Future[Response]:
        """Queue one request, and return a future for its response, which may have an error status.

        The future fails with Unavailable if no node could be reached, and with Indeterminate if the
        connection broke after the request was sent. Pass `future` to use an existing one.

        Raises:
            Closed: the stream is closed.
            TooLarge: the request does not fit in one message.
            Invalid: `args` cannot be encoded.
        """
        if self.closed:
            raise Closed()
        request_id = self._last_id = self._last_id + 1
        item = encode_request(request_id, op, args)
        end = self._end
        # get_running_loop makes a system call
        loop = asyncio.get_running_loop() if end is None else end.loop
        if future is None:
            future = loop.create_future()
        if self._send_at_once:
            self._send_at_once = False
            if end is not None and end.is_open:
                self._sent[request_id] = (request_id, future, item)
                end.send(ONE_ITEM + item)
                return future
        self._waiting.append((request_id, future, item))
        if end is not None:
            if not self._flush_scheduled:
                self._flush_scheduled = True
                loop.call_soon(self._flush)
            elif len(self._waiting) == self._message_requests:
                self._write_queued()
        elif self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="dss-stream")
        return future

    def mark(self) -> Mark:
        """Return a marker for `drop_if_silent`, which checks if any message has arrived since."""
        return self._messages_received, self._end

    def drop_if_silent(self, since: Mark) -> None:
        """Abort the connection if nothing has arrived since the `mark()` call that gave `since`.

        A caller that expects a response uses this to detect a frozen or vanished node. The requests
        in flight fail with Indeterminate.
        """
        end = since[1]
        if end is not None and since == self.mark():
            end.abort()

    def move_when_idle(self, endpoints: Sequence[str]) -> None:
        """Switch to the first working node of `endpoints`, once no request is in flight."""
        self._move_to = endpoints
        self._move_if_idle()

    def _move_if_idle(self) -> None:
        if self._end is not None and not self._sent:
            # With this code, the blocking client lets its other connections finish their requests.
            self._end.close(GOING_AWAY)

    async def close(self) -> None:
        """Fail the pending requests and disconnect."""
        self.closed = True
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        self._fail_waiting(Closed())
        if self._own_http is not None:
            await self._own_http.close()

    # --- the connection task ------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            await self._serve()
        finally:  # no request may be left waiting for a task that has ended
            self._fail_waiting(Unavailable("the stream ended"))

    async def _serve(self) -> None:
        """Connect, and reconnect after each disconnect for as long as requests are queued."""
        while True:
            try:
                opened = await self._connect()
            except DssError as error:
                self._fail_waiting(error)
                return
            self.opened = opened
            end = self._end = opened.end
            try:
                self._flush()
                code = await asyncio.shield(end.closed)
                self._on_disconnect(code)
            except asyncio.CancelledError:
                self._on_disconnect(None)
                end.close(aiohttp.WSCloseCode.OK)
                await asyncio.shield(end.closed)
                raise
            finally:
                opened.release()
            if not self._waiting:
                return

    async def _connect(self) -> Opened:
        http = self._http or self._own_http
        if http is None:
            http = self._own_http = http_session({}, client_context())
        if self._move_to:
            endpoints, self._move_to = list(self._move_to), ()
        elif callable(self._endpoints):
            endpoints = list(await self._endpoints())
        else:
            shift = self._failures % max(1, len(self._endpoints))
            endpoints = [*self._endpoints[shift:], *self._endpoints[:shift]]
        reasons: dict[str, str] = {}
        self.no_websockets = False
        for endpoint in endpoints:
            url = endpoint.rstrip("/") + self._path
            try:
                async with asyncio.timeout(CONNECT_S):
                    opened = await open_websocket(http, url, self._headers, self._on_message)
            except NoWebSocket as error:
                if error.status in (401, 403):
                    raise error_of(error.status, _refusal(endpoint, error)) from error
                self._failures += 1
                if error.status < 500 or await reaches_node(http, url, self._headers):
                    self.no_websockets = True
                reasons[endpoint] = str(error)
                continue
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                self._failures += 1
                reasons[endpoint] = describe_error(error)
                continue
            self.endpoint = endpoint
            self.no_websockets = False
            return opened
        raise unreachable(self._role, reasons, reached_before=self._reached_before())

    # --- messages ---------------------------------------------------------------------------

    def _flush(self) -> None:
        """Send the queued requests.

        Under backpressure some stay queued, and are sent when the next responses arrive.
        """
        self._flush_scheduled = False
        self._write_queued()

    def _write_queued(self) -> None:
        end = self._end
        if end is None or not self._waiting or not end.is_open:
            return
        while self._waiting and end.unsent_bytes <= UNSENT_BYTES_MAX:
            batch = self._take_batch()
            if batch is None:
                return
            end.send(batch)

    def _take_batch(self) -> bytes | None:
        """Dequeue as many requests as the limits allow and encode them as one message, if any."""
        waiting, sent = self._waiting, self._sent
        capacity = STREAM_IN_FLIGHT_MAX - len(sent)
        size = HEADER_BYTES
        pieces: list[bytes] = []
        while waiting and len(pieces) < capacity:
            entry = waiting[0]
            request_id, future, item = entry
            size += len(item)
            if pieces and size > STREAM_MESSAGE_BYTES_MAX:
                break
            waiting.popleft()
            if future.done():  # the caller was cancelled before the request was sent
                size -= len(item)
                continue
            sent[request_id] = entry
            pieces.append(item)
        if not pieces:
            return None
        return b"\xdd" + len(pieces).to_bytes(4, "big") + b"".join(pieces)

    def _on_message(self, message: bytes) -> None:
        """Complete the futures for a message's responses. Disconnect if it is malformed."""
        self._moves = 0
        self._messages_received += 1
        end = self._end
        sent = self._sent
        in_flight = len(sent)
        try:
            for request_id, status, body in decode_responses(message):
                entry = sent.pop(request_id, None)
                if entry is not None:
                    if not entry[1].done():
                        entry[1].set_result((status, body))
                elif request_id == 0 and self.on_push is not None:
                    self.on_push(status, body)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            if end is not None:
                end.abort()
        except Exception as bug:  # raised by `on_push`
            asyncio.get_running_loop().call_exception_handler(
                {"message": f"failed to handle a push from {self.endpoint}", "exception": bug}
            )
            if end is not None:
                end.abort()
        if self._move_to:
            self._move_if_idle()
        if in_flight == 1 and self._message_requests and not sent and not self._waiting:
            self._send_at_once = True
        elif not self._flush_scheduled and end is not None:
            # The flush runs after the callers that were just woken, so it includes their next
            # requests.
            self._flush_scheduled = True
            end.loop.call_soon(self._flush)

    def _on_disconnect(self, close_code: int | None) -> None:
        endpoint, self.endpoint = self.endpoint, None
        self._end = self.opened = None
        self._failures += 1
        if self.on_broken is not None and not self.closed:
            self.on_broken()
        sent, self._sent = self._sent, {}
        if sent:  # The connection has ended before the move, so the leader may have changed.
            self._move_to = ()
        left = close_code == GOING_AWAY and not self.closed
        if left and self._moves < MOVES_MAX:
            self._moves += 1
            self._waiting.extendleft(reversed(sent.values()))
            return
        for _, future, _ in sent.values():
            if not future.done():
                future.set_exception(
                    Indeterminate(f"the stream to {endpoint} broke before the response arrived")
                )

    def _fail_waiting(self, error: DssError) -> None:
        waiting, self._waiting = self._waiting, deque()
        for _, future, _ in waiting:
            if not future.done():
                future.set_exception(copy.copy(error))


def _ignore_result(future: asyncio.Future[Response]) -> None:
    """Retrieve the future's exception, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()


def _refusal(endpoint: str, error: NoWebSocket) -> dict[str, Any]:
    """Return the error body for a WebSocket handshake that was rejected with 401 or 403.

    The message includes the node's reason, such as an expiry date. Unless the node has explained a
    403, it also advises the user to check the bearer token.
    """
    cause = "requires a valid bearer token" if error.status == 401 else "forbids this token"
    with contextlib.suppress(msgspec.MsgspecError, KeyError):
        problem = msgspec.json.decode(error.body, type=dict[str, Any])
        if error.status != 401:
            return problem | {"detail": f"{endpoint}: {problem['detail']}"}
        cause += f" ({str(problem['detail']).partition(': ')[0]})"
    return {"detail": f"{endpoint} {cause}: give connect(token=…) or set DSS_TOKEN"}
