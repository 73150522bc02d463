"""The stream transport: many concurrent requests over one WebSocket.

A message is a msgpack array of `[request_id, op, args]`, and the node replies with arrays of
`[request_id, status, result]`. All requests of one event loop iteration are sent in one message. A
response completes its future as soon as it is read, so a connection needs no task.
"""

import asyncio
import copy
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import aiohttp
import msgspec

from dss.base.bearer import authorization
from dss.base.compact_encoding import COMPACT_HEADERS, HINTS_HEADER
from dss.base.errors import DssError, Unavailable
from dss.base.limits import (
    STREAM_IN_FLIGHT_MAX,
    STREAM_MESSAGE_BYTES_MAX,
)
from dss.base.redaction import scrubbed
from dss.base.trust import client_context
from dss.base.websocket import GOING_AWAY, WebSocketConnection
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.transport import health
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.connector import Connector
from dss.client.transport.discovery import Nodes
from dss.client.transport.health import InFlight
from dss.client.transport.http import http_session
from dss.client.transport.installation import Installation
from dss.client.transport.link import HEADER_BYTES, ONE_ITEM, Link, decode_responses, encode_request
from dss.client.transport.operations import URGENT_OPS
from dss.client.transport.websocket_handshake import Opened

MOVES_MAX: Final = 20
"""How many times in a row unanswered requests are resent to another node because their node shut
down gracefully. A rolling restart needs no more resends than this, so past this limit the requests
fail.
"""
UNSENT_BYTES_MAX: Final = STREAM_MESSAGE_BYTES_MAX
"""The limit on unsent bytes in the socket's buffer. Further requests stay queued in the client, so
they can still go to another node if this connection breaks.
"""


class Stream:
    """A WebSocket connection to one lock, queue or cache node, opened on first use.

    If the connection breaks, the requests that were sent fail with Indeterminate, and the next
    request connects to the next endpoint. A node that shuts down gracefully signals with its close
    code that it has not executed the unanswered requests, so those are sent to the next node. An
    unresponsive connection is replaced as health.py describes. Use a stream from one event loop.

    Args:
        endpoints: base URLs, or a coroutine function that returns them in order of preference and
            is called before each connection attempt.
        nodes: the cluster's nodes, any of which may replace an unresponsive one. By default, the
            stream uses only `endpoints`, and creates and closes its own HTTP session.
        token: the bearer token, if the cluster requires one.
        role: the kind of node that serves `path` (lock, queue or cache), for error messages.
        on_push: called with `(kind, body)` for each push message from the node.
        on_broken: called when a connection ends. No push messages arrive until the next one.
        message_requests: how many queued requests trigger sending a WebSocket message early. If
            nonzero, requests that are made one at a time are also sent without delay. With 0, all
            requests of an event loop iteration share one message.
        brief: request the compact encoding of responses.
        hints: request pushes that name the leader of the locks, or of each queue.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "__dict__", "__weakref__", "_cancelled", "_end", "_flush_scheduled", "_move_to",
        "_own_http", "_replacing", "_sent", "_waiting", "closed", "last_id", "link", "role",
    )  # fmt: skip

    def __init__(
        self,
        endpoints: Sequence[str] | Callable[[], Awaitable[Sequence[str]]],
        *,
        nodes: Nodes | None = None,
        token: str | None = None,
        path: str = "/v1/locks:stream",
        role: str = "lock",
        on_push: Callable[[Any, Any], None] | None = None,
        on_broken: Callable[[], None] | None = None,
        message_requests: int = 0,
        brief: bool = False,
        hints: bool = False,
    ) -> None:
        self._endpoints = endpoints
        self._path = path
        self.role = role
        self._headers = dict(authorization(token)) if token else {}
        if brief:
            self._headers.update(COMPACT_HEADERS)
        if hints:
            self._headers[HINTS_HEADER] = "1"
        self._nodes = nodes
        self._own_http: aiohttp.ClientSession | None = None
        self.on_push = on_push
        self.on_broken = on_broken
        self.on_tick: list[Callable[[], None]] = []
        """Called at least every TICK_S while the stream is connected."""
        self._message_requests = message_requests
        self._moves = 0
        self._broken_s = -health.BUSY_S
        self._move_to: Sequence[str] = ()
        """The endpoints for the next connection, after a call of `move_when_idle`."""
        self.last_id = 0
        self._waiting: deque[InFlight] = deque()
        self._sent: dict[int, InFlight] = {}
        self._checked_id = 0
        """The queued requests up to this id have been checked for urgent ones."""
        self._cancelled = 0
        """How many queued requests were cancelled since the queue was last empty."""
        self.withheld = 0
        """The number of calls inside `withholding`."""
        self.count_throttled: Callable[[], int] = int
        """Returns the number of calls that wait for the congestion window."""
        self._flush_scheduled = False
        """True if sending the queued requests is scheduled for the next event loop iteration."""
        self._send_at_once = False
        """True if the caller seems to send one request at a time. The next request is then sent
        immediately, instead of waiting to be batched.
        """
        self._task: asyncio.Task[None] | None = None
        self._end: WebSocketConnection | None = None
        self.link: Link | None = None
        """The current link. `_end`, `_sent`, `opened` and `endpoint` are copied from it."""
        self._retired: set[Link] = set()
        self._replacing: asyncio.Task[None] | None = None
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
    def installation(self) -> Installation:
        """The installation to whose nodes the stream connects."""
        return self.nodes.installation

    @property
    def is_flushed(self) -> bool:
        """True if the stream is connected, and the kernel has all requests that were submitted."""
        end = self._end
        return end is not None and end.is_open and not self._waiting and not end.unsent_bytes

    @property
    def backlog(self) -> int:
        """The number of requests that are queued or in flight."""
        return len(self._waiting) + len(self._sent)

    @property
    def backlog_bytes(self) -> int:
        """The size of the requests that are queued or in flight."""
        return sum(len(request.encoded) for request in (*self._sent.values(), *self._waiting))

    def pending(self) -> list[health.Request]:
        """Return the requests that are queued or in flight."""
        return [(request.op, request.args) for request in (*self._sent.values(), *self._waiting)]

    def has_pending_up_to(self, request_id: int) -> bool:
        """Return True if this request or an earlier one is still queued or in flight."""
        if self._waiting and self._waiting[0].id <= request_id:
            return True
        return any(sent_id <= request_id for sent_id in self._sent)

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send one request over the WebSocket without retries, and return its status and body."""
        future = self.submit(op, args)
        if on_late_response is None:
            return future
        return self._await_cancellable(future, self.last_id, on_late_response)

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

    def late_response(
        self, request_id: int, future: asyncio.Future[Response]
    ) -> asyncio.Future[Response] | None:
        """Return a future for the response to a cancelled call, or None if none will arrive."""
        if not future.cancelled():
            return future
        return None if self.link is None else self.link.keep_response(request_id)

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
        request_id = self.last_id + 1
        self.last_id = request_id
        encoded = encode_request(request_id, op, args)
        end = self._end
        # get_running_loop makes a system call
        loop = asyncio.get_running_loop() if end is None else end.loop
        if future is None:
            future = loop.create_future()
        request = InFlight(request_id, future, encoded, op, args)
        if self._send_at_once:
            self._send_at_once = False
            link = self.link
            if link is not None and link.end.is_open and clock_s() < link.usable_until_s:
                self._sent[request_id] = request
                link.end.send(ONE_ITEM + encoded)
                return future
        self._waiting.append(request)
        if end is not None:
            if not self._flush_scheduled:
                self._flush_scheduled = True
                loop.call_soon(self._flush)
            elif len(self._waiting) == self._message_requests:
                self._write_queued()
        else:
            self._start_connecting()
        return future

    @contextmanager
    def withholding(self) -> Iterator[None]:
        """Count a call that must wait for earlier requests in the backlog that the node learns."""
        self.withheld += 1
        try:
            yield
        finally:
            self.withheld -= 1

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
        tasks = [task for task in (self._task, self._replacing) if task is not None]
        for task in tasks:
            task.cancel()
        self._fail_waiting(Closed())
        for link in list(self._retired):
            link.release()
        if (current := self.link) is not None:
            self._detach()
            current.end.close(aiohttp.WSCloseCode.OK)
            try:
                await asyncio.shield(current.end.closed)
            finally:
                current.release()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._own_http is not None:
            await self._own_http.close()

    # --- connections --------------------------------------------------------------------------

    def _next_id(self) -> int:
        self.last_id += 1
        return self.last_id

    @property
    def nodes(self) -> Nodes:
        if self._nodes is None:
            self._own_http = http_session({}, client_context())
            given = () if callable(self._endpoints) else self._endpoints
            self._nodes = Nodes(self._own_http, given)
        return self._nodes

    def _connector(self, probe: health.Request | None = None) -> Connector:
        nodes = self.nodes
        return Connector(nodes, self.role, self._path, self._headers, self._next_id, probe)

    def _start_connecting(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._connect(), name="dss-stream")

    @scrubbed
    async def _connect(self) -> None:
        """Open a connection for the queued requests, or fail them."""
        error: DssError = Unavailable("the stream ended")
        try:
            endpoints = self._move_to or self._endpoints
            self._move_to = ()
            urls = await endpoints() if callable(endpoints) else endpoints
            connector = self._connector()
            link = await connector.connect(self.nodes.health[self.role].ordered(urls))
            self.no_websockets = link is None and await connector.should_use_http()
            if link is None:
                error = await connector.error()
            else:
                is_reconnect = self.role == "lock" and clock_s() - self._broken_s < health.BUSY_S
                # A slow handshake after a break suggests that the failed node's other clients are
                # reconnecting to this node too.
                if is_reconnect and link.handshake_s >= health.HEDGE_S:
                    link.watchdog.on_mass_reconnect()
                self._attach(link)
        finally:  # no request may be left waiting for a task that has ended
            if self.link is None:
                self._fail_waiting(error)

    def _attach(self, link: Link) -> None:
        self.link = link
        self._end = link.end
        self._sent = link.sent
        self._checked_id = 0
        self.opened = link.opened
        self.endpoint = link.endpoint
        link.end.closed.add_done_callback(lambda closed: self._on_closed(link, closed.result()))
        self.installation.on_reset.add(link.end.abort)
        link.activate(self._on_message, self._on_check)

    def _detach(self) -> None:
        self.link = None
        self._end = None
        self.opened = None
        self.endpoint = None
        self._sent = {}
        self._send_at_once = False
        if self.on_broken is not None and not self.closed:
            self.on_broken()

    def _on_check(self) -> None:
        """Send the requests that were held back, and search for a new link while one is needed."""
        self._write_queued()
        for callback in self.on_tick:
            callback()
        link = self.link
        task = self._replacing
        if link is not None:
            if not self._waiting:
                self._cancelled = 0
            withheld = self.withheld + self.count_throttled()
            link.report_backlog(len(self._waiting) + self._cancelled + withheld)
        if link is not None and link.watchdog.is_suspect:
            if task is None or task.done():
                self._replacing = asyncio.create_task(self._replace(link), name="dss-failover")
        elif task is not None:
            task.cancel()

    @scrubbed
    async def _replace(self, old: Link) -> None:
        """Switch to another connection, if one works while `old` is still unresponsive."""
        nodes = self.nodes
        others = [url for url in nodes.known(self.role) if url != old.endpoint]
        # The other nodes fail the probe until they have elected a leader, so they are repeated.
        urls = [*others, old.endpoint, *others, *others]
        retries = 0
        while (new := await self._connector(old.watchdog.probe).connect(urls)) is None:
            await asyncio.sleep(health.SEARCH_BACKOFF.delay_s(retries))
            retries += 1
            if old is not self.link:
                return
        if old is not self.link or not old.is_suspect():
            new.release()
            return
        if new.endpoint != old.endpoint:
            nodes.health[self.role].avoid(old.endpoint)
        self._replacing = None
        self._move_to = ()
        self.switch_to(new)

    async def open_link(self, url: str) -> Link | None:
        """Open another connection, which the caller must release or pass to `switch_to`."""
        return await self._connector().connect([url])

    def switch_to(self, new: Link) -> None:
        """Replace the current connection, which ends once its requests have ended."""
        assert self.link is not None
        self._retired.add(self.link)
        self.link.retire()
        self._detach()
        self._attach(new)

    def _on_closed(self, link: Link, close_code: int) -> None:
        self._retired.discard(link)
        self.installation.on_reset.discard(link.end.abort)
        if link is self.link:
            if link.sent:  # The connection has ended before a move, so the leader may have changed.
                self._move_to = ()
            if not self._move_to:
                self._broken_s = clock_s()
                duration_s = None if link.watchdog.is_suspect else health.AVOID_CLOSED_S
                self.nodes.health[self.role].avoid(link.endpoint, duration_s)
            self._detach()
        if close_code == GOING_AWAY and not self.closed and self._moves < MOVES_MAX:
            # The node has not executed the unanswered requests, so even writes can be resent.
            self._moves += 1
            self._waiting.extendleft(reversed(link.sent.values()))
            link.sent.clear()
        link.release()
        if self.link is not None:
            self._write_queued()
        elif self._waiting:
            self._start_connecting()

    # --- messages ---------------------------------------------------------------------------

    def write_now(self) -> bool:
        """Send the queued requests without waiting for the next iteration. Return `is_flushed`."""
        self._write_queued()
        return self.is_flushed

    def _flush(self) -> None:
        """Send the queued requests.

        Under backpressure some stay queued, and are sent when the next responses arrive.
        """
        self._flush_scheduled = False
        self._write_queued()

    def _write_queued(self) -> None:
        link = self.link
        if link is None or not self._waiting:
            return
        end = link.end
        if not end.is_open or clock_s() >= link.usable_until_s:
            return
        while self._waiting and end.unsent_bytes <= UNSENT_BYTES_MAX:
            batch = self._take_batch(STREAM_IN_FLIGHT_MAX - 1)  # One is reserved for the probe.
            if batch is None:
                break
            end.send(batch)
        if self._waiting:
            self._expedite(link)

    def _expedite(self, link: Link) -> None:
        """Let the urgent requests, such as keepalives, overtake those that must stay queued."""
        waiting = self._waiting
        # Both lists are ordered newest first, because `extendleft` reverses its argument.
        unchecked = []
        while waiting and waiting[-1].id > self._checked_id:
            unchecked.append(waiting.pop())
        self._checked_id = self.last_id
        urgent = [request for request in unchecked if request.op in URGENT_OPS]
        # Urgent requests keep their order, so those that were expedited before stay in front.
        expedited = []
        while urgent and waiting and waiting[0].op in URGENT_OPS:
            expedited.append(waiting.popleft())
        urgent += reversed(expedited)
        waiting.extend(request for request in reversed(unchecked) if request.op not in URGENT_OPS)
        waiting.extendleft(urgent)
        # Urgent requests may exceed the usual limits, but only if the node has admission control.
        if link.opened.has_admission and link.end.unsent_bytes <= 2 * UNSENT_BYTES_MAX:
            live = sum(not request.future.done() for request in urgent)
            if batch := self._take_batch(min(len(self._sent) + live, 2 * STREAM_IN_FLIGHT_MAX - 2)):
                link.end.send(batch)

    def _take_batch(self, in_flight_max: int) -> bytes | None:
        """Dequeue as many requests as the limits allow and encode them as one message, if any."""
        waiting = self._waiting
        sent = self._sent
        capacity = in_flight_max - len(sent)
        size = HEADER_BYTES
        pieces: list[bytes] = []
        while waiting and len(pieces) < capacity:
            request = waiting.popleft()
            if request.future.done():  # the caller was cancelled before the request was sent
                self._cancelled += 1
                continue
            encoded = request.encoded
            size += len(encoded)
            if size > STREAM_MESSAGE_BYTES_MAX and pieces:
                waiting.appendleft(request)
                break
            sent[request.id] = request
            pieces.append(encoded)
        if not pieces:
            return None
        return b"\xdd" + len(pieces).to_bytes(4, "big") + b"".join(pieces)

    def _on_message(self, message: bytes) -> None:
        """Complete the futures for a message's responses. Disconnect if it is malformed."""
        self._moves = 0
        end = self._end
        sent = self._sent
        in_flight = len(sent)
        try:
            for request_id, status, body in decode_responses(message):
                request = sent.pop(request_id, None)
                if request is not None:
                    if not request.future.done():
                        request.future.set_result((status, body))
                elif request_id == 0 and self.on_push is not None:
                    self.on_push(status, body)
                elif request_id and self.link is not None:
                    self.link.watchdog.on_probe(request_id, status)
        except msgspec.MsgspecError, UnicodeDecodeError:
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

    def _fail_waiting(self, error: DssError) -> None:
        waiting = self._waiting
        self._waiting = deque()
        for request in waiting:
            if not request.future.done():
                request.future.set_exception(copy.copy(error))


def _ignore_result(future: asyncio.Future[Response]) -> None:
    """Retrieve the future's exception, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
