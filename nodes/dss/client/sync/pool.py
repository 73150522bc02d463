"""The pools of blocking connections over which direct calls send their requests.

Each pool belongs to one connection of a `Stream`: it connects to the same address with the same
headers, and ends with that connection. Discovery, failover and error reports thus remain the
stream's job. A caller never waits for the pool. If no connection is free, the caller uses the
stream, and the pool may open another connection in the background.
"""

import asyncio
import itertools
import logging
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dss.base.errors import DssError, Indeterminate
from dss.base.limits import QUEUES_MAX, STREAM_HEARTBEAT_S
from dss.base.tasks import PeriodicTimer
from dss.base.websocket import GOING_AWAY
from dss.client.clock import clock_s
from dss.client.sync.concurrency import start_os_thread
from dss.client.sync.connection import (
    REQUEST_ID,
    BlockingConnection,
    BrokenError,
    UnresponsiveError,
)
from dss.client.transport.base import Response
from dss.client.transport.health import probe_for
from dss.client.transport.link import encode_request
from dss.client.transport.stream import Stream
from dss.client.transport.websocket_handshake import Opened

CONNECTIONS_MAX: Final = 8
"""The size of a pool. With more concurrent callers, the stream's batching is more efficient."""
IDLE_S: Final = STREAM_HEARTBEAT_S / 2
"""A pool closes a connection that has been unused for this long. Nothing reads an idle connection,
so it must end before the node pings it.
"""
DEMAND_S: Final = 1.0
"""A pool grows only if two callers find no free connection within this time, so that a client with
little traffic does not open a connection for each call.
"""
LOST_PAUSE_S: Final = 1.0
"""How long a pool opens no connection after it has lost one in the middle of a request."""
REFUSED_PAUSE_S: Final = 10.0
"""How long a pool opens no connection after it has failed to open one."""

LISTED_S: Final = 10.0
"""A queue's receives use the stream once in this time. The node then lists the client as a
consumer even after the pool has closed its idle connections, as it does during a long job.
"""

Post = Callable[..., object]
"""`post(callback, *args)` schedules a callback in the I/O thread."""

_tags: Final = itertools.count(1)
_log = logging.getLogger("dss.client")


class ConnectionPools:
    """The `DirectTransport` of a blocking client. Any thread may call `request`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, post: Post) -> None:
        self._loop = loop
        self._post = post
        self._pools: dict[Opened, _Pool] = {}
        self._ended: weakref.WeakSet[_Pool] = weakref.WeakSet()
        """The pools of ended streams that still have a request in flight."""

    def request(
        self,
        stream: Stream,
        op: str,
        args: dict[str, Any],
        deadline_s: float,
        should_stop: Callable[[], bool] | None,
    ) -> Response | Indeterminate | None:
        """Send one request over a free connection. See `DirectTransport.request`."""
        link = stream.link
        if link is None or not link.usable_until_s:
            return None
        opened = link.opened
        pool = self._pools.get(opened)
        if pool is None:
            self._post(self._create, stream, opened)
            return None
        tag = 0
        if op == "receive":
            if not (opened.has_receive_tags and pool.is_listed(args["queue"])):
                return None
            tag = next(_tags)
            args = args | {"tag": tag}
        connection = pool.take()
        if connection is None:
            return None
        try:
            item = encode_request(REQUEST_ID, op, args)
        except BaseException:
            pool.idle.append(connection)
            raise
        try:
            response = connection.request(item, op, args, deadline_s, should_stop)
        except BaseException as error:
            if tag:
                connection.undo_receive(tag)
            pool.discard(connection)
            if not isinstance(error, BrokenError):
                raise
            if isinstance(error, UnresponsiveError):  # the others may lead to the same node
                pool.close_idle(used_before_s=clock_s())
            if error.code == GOING_AWAY:
                return None
            return Indeterminate(f"no response from {opened.target.url.origin()}: {error}")
        pool.idle += (connection,)  # A call here could run a signal handler, and lose the response.
        return response

    def close(self) -> None:
        """End all connections, which fails the requests in flight."""
        for pool in [*self._pools.values(), *self._ended]:
            pool.close(abort=True)

    def _create(self, stream: Stream, opened: Opened) -> None:
        if opened is stream.opened and opened not in self._pools:
            self._pools[opened] = _Pool(self._loop, self._post, stream, opened)
            opened.end.closed.add_done_callback(partial(self._on_stream_end, stream, opened))

    def _on_stream_end(
        self, stream: Stream, opened: Opened, close_code: asyncio.Future[int]
    ) -> None:
        """End the stream's pool. A node that shuts down gracefully still sends its responses."""
        pool = self._pools.pop(opened)
        self._ended.add(pool)
        # After a failover, each request in flight decides by itself when to give up.
        was_replaced = stream.opened not in (None, opened)
        pool.close(abort=close_code.result() != GOING_AWAY and not was_replaced)


class _Pool:
    """The blocking connections that accompany one connection of a stream.

    Calling threads and the I/O thread share it without a mutex, through atomic operations on a
    deque and a set. If an exception such as KeyboardInterrupt makes a caller lose its connection,
    the garbage collector closes the connection and frees its place.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, post: Post, stream: Stream, opened: Opened
    ) -> None:
        self.idle: deque[BlockingConnection] = deque()
        """The free connections, with the most recently used one last."""
        self._all: set[weakref.ref[BlockingConnection]] = set()
        self._loop = loop
        self._post = post
        self._stream = stream
        self._target = opened.target
        self._listed_until_s: dict[str, float] = {}
        self._missed_s = clock_s()
        self._paused_until_s = 0.0
        self._opening = False
        self._closed = False
        self._timer = PeriodicTimer(self._close_unused, lambda: IDLE_S / 2, self._loop)

    # --- in a calling thread ------------------------------------------------------------------

    def take(self) -> BlockingConnection | None:
        """Return a free connection, or None. The caller adds it to `idle` again, or discards it."""
        while True:
            try:
                connection = self.idle.pop()
            except IndexError:
                break
            # A write to a connection that is already dead would have an unknown outcome.
            if connection.is_quiet():
                return connection
            connection.shut_down()
        missed_s, self._missed_s = self._missed_s, clock_s()
        if self._missed_s - missed_s < DEMAND_S and self._may_grow():
            self._post(self._grow)
        return None

    def is_listed(self, queue: str) -> bool:
        """Return False if the next receive from `queue` must use the stream. See LISTED_S."""
        now_s = clock_s()
        if now_s < self._listed_until_s.get(queue, 0.0):
            return True
        if len(self._listed_until_s) >= QUEUES_MAX:  # The entries of deleted queues pile up.
            self._listed_until_s.clear()
        self._listed_until_s[queue] = now_s + LISTED_S
        return False

    def discard(self, connection: BlockingConnection) -> None:
        """End a connection whose request has not completed."""
        connection.shut_down()
        self._all.discard(weakref.ref(connection))
        self._paused_until_s = clock_s() + LOST_PAUSE_S

    def _may_grow(self) -> bool:
        is_full = len(self._all) >= CONNECTIONS_MAX
        return not (is_full or self._opening or self._closed or clock_s() < self._paused_until_s)

    # --- in a thread of its own ---------------------------------------------------------------

    def _open(self, connection: BlockingConnection) -> None:
        try:
            connection.open()
        except (OSError, BrokenError) as error:
            self._post(self._on_refused, str(error))
        else:
            self._post(self._on_opened, connection)

    # --- in the I/O thread --------------------------------------------------------------------

    def _grow(self) -> None:
        if self.idle or not self._may_grow():
            return
        self._opening = True
        try:
            post, stream = self._post, self._stream
            connection = BlockingConnection(
                self._target,
                stream.role,
                partial(post, _push, stream),
                partial(_compare, post, stream),
            )
            self._all.add(weakref.ref(connection, self._all.discard))
            start_os_thread(partial(self._open, connection), "dss-connect")
        except (OSError, RuntimeError) as error:  # no file descriptor or thread is available
            self._on_refused(str(error))

    def _on_refused(self, reason: str) -> None:
        _log.debug("no additional connection to %s: %s", self._target.url.origin(), reason)
        self._opening = False
        self._paused_until_s = clock_s() + REFUSED_PAUSE_S

    def _on_opened(self, connection: BlockingConnection) -> None:
        self._opening = False
        if not self._closed:
            self.idle.append(connection)
            self._timer.start()

    def _close_unused(self) -> None:
        self.close_idle(used_before_s=clock_s() - IDLE_S)
        if not self._all:
            self._timer.stop()

    def close_idle(self, used_before_s: float) -> None:
        """End the free connections that have not been used since a time. Thread-safe."""
        for connection in self.idle.copy():
            if connection.used_s <= used_before_s:
                try:
                    self.idle.remove(connection)
                except ValueError, IndexError:  # a caller has just taken a connection
                    continue
                connection.shut_down()

    def close(self, *, abort: bool) -> None:
        """End the free connections, and with `abort` also those with a request in flight."""
        self._closed = True
        self._timer.stop()
        self.close_idle(used_before_s=clock_s())
        for reference in self._all.copy() if abort else ():
            if (connection := reference()) is not None:
                connection.shut_down()


def _push(stream: Stream, kind: Any, body: Any) -> None:
    """Handle a push message as if it had arrived on the stream."""
    if stream.on_push is not None:
        stream.on_push(kind, body)


def _compare(post: Post, stream: Stream, args: Any) -> list[bool]:
    """Send a probe over the stream, which fails over if its own node is unresponsive too.

    Return a list that gets True if a node executes the probe, and False otherwise.
    """
    result: list[bool] = []

    def send() -> None:
        link = stream.link

        def record(future: asyncio.Future[Response]) -> None:
            if future.exception() is None:
                result.append(future.result()[0] < 500)
            else:  # A failover abandons the probe, but only for a connection that works.
                result.append(stream.link not in (None, link))

        with suppress(DssError):  # the client is closed
            probe = probe_for(stream.role, args) or ("homes", {})
            stream.submit(*probe).add_done_callback(record)

    post(send)
    return result
