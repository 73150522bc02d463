"""Lock event subscriptions on a client's WebSocket: the operations `events` and `events.stop`.

The node that the client is connected to serves them from its local replica. A subscription is
identified by the id of the request that opened it.
"""

import asyncio
import logging
from contextlib import aclosing
from typing import Any, Final, Protocol

from dss.base.errors import DssError, Invalid, Overloaded
from dss.base.limits import EVENTS_COMMENT_S, MIB, STREAM_EVENTS_MAX
from dss.server.core.locks.commands import FollowEvents, Local
from dss.server.engine.ports import Sink
from dss.server.observe.logs import log_unexpected
from dss.server.services.locks.events import LockEvents

STREAM_EVENTS_UNREAD_BYTES: Final = 1 * MIB
"""Event delivery to a stream pauses while the client has more than this many bytes unread.

The events stay in the node's event buffer meanwhile. This is a sixteenth of
STREAM_OUTBOX_BYTES_MAX, so a client that is catching up is not disconnected.
"""
BACKPRESSURE_POLL_INTERVAL_S: Final = 0.02
"""How often a subscription paused by backpressure checks whether the client has caught up."""

_log = logging.getLogger("dss.locks")


class Subscriber(Sink, Protocol):
    """A client's WebSocket connection that can receive lock events."""

    @property
    def unread_bytes(self) -> int:
        """The number of bytes buffered for the client that it has not read yet."""
        ...

    def readable_prefixes(self) -> tuple[str, ...]:
        """Return the prefixes of the lock names that the client's token may currently read."""
        ...

    def push(self, body: dict[str, Any]) -> None: ...


class Subscriptions:
    """The lock event subscriptions of this node's WebSocket clients, each a background task."""

    def __init__(self, events: LockEvents) -> None:
        self._events = events
        self._tasks: dict[Subscriber, dict[int, asyncio.Task[None]]] = {}

    def handle(self, sink: Subscriber, request_id: int, command: Local) -> None:
        """Open or stop a lock event subscription. The caller must flush the connection, `sink`.

        The response is written immediately, so it precedes the subscription's first event.
        """
        try:
            if isinstance(command, FollowEvents):
                body = self._start(sink, request_id, command)
            else:
                body = self._stop(sink, command.subscription)
        except DssError as error:
            sink.respond(request_id, error.status, error.body())
        else:
            sink.respond(request_id, 200, body)

    def end(self, sink: Subscriber) -> None:
        """Cancel all lock event subscriptions of a client connection that has closed."""
        for task in self._tasks.pop(sink, {}).values():
            task.cancel()

    def _start(self, sink: Subscriber, number: int, command: FollowEvents) -> dict[str, Any]:
        tasks = self._tasks.get(sink, {})
        if number in tasks:
            raise Invalid(f"events: subscription {number} is open: use another request id")
        if len(tasks) >= STREAM_EVENTS_MAX:
            raise Overloaded(f"{STREAM_EVENTS_MAX} subscriptions are open on this stream: stop one")
        self._events.open_stream()
        index = self._events.newest if command.since is None else command.since
        work = self._stream_events(sink, number, command, index)
        task = asyncio.create_task(work, name="dss-lock-subscription")
        task.add_done_callback(lambda _: self._on_done(sink, number, task))
        self._tasks.setdefault(sink, tasks)[number] = task
        return {"subscription": number, "index": index}

    def _stop(self, sink: Subscriber, number: int) -> dict[str, Any]:
        """Stop a subscription. It is not an error if the subscription has already ended."""
        task = self._tasks.get(sink, {}).get(number)
        if task is not None:
            task.cancel()
            self._forget(sink, number, task)
        return {}

    def _on_done(self, sink: Subscriber, number: int, task: asyncio.Task[None]) -> None:
        self._events.close_stream()
        self._forget(sink, number, task)

    def _forget(self, sink: Subscriber, number: int, task: asyncio.Task[None]) -> None:
        tasks = self._tasks.get(sink, {})
        if tasks.get(number) is task:
            del tasks[number]
            if not tasks:
                del self._tasks[sink]

    async def _stream_events(
        self, sink: Subscriber, number: int, command: FollowEvents, index: int
    ) -> None:
        events = self._events.follow(
            index, command.prefix, sink.readable_prefixes, EVENTS_COMMENT_S
        )
        try:
            async with aclosing(events) as batches:
                async for index, found in batches:
                    _push(sink, number, index, "events", events=found)
                    await asyncio.sleep(0)  # a lagging client must not block the event loop
                    while sink.unread_bytes > STREAM_EVENTS_UNREAD_BYTES:  # noqa: ASYNC110
                        await asyncio.sleep(BACKPRESSURE_POLL_INTERVAL_S)
        except Exception as bug:
            log_unexpected(_log, "events of a stream", bug)
            error = DssError("internal error; the node's log has the cause")
        else:
            if self._events.stopped:
                return  # the client learns of the shutdown when the stream closes
            error = self._events.no_leader_error()
        _push(sink, number, index, "events_end", **error.body())


def _push(sink: Subscriber, number: int, index: int, event: str, **more: Any) -> None:
    sink.push({"event": event, "subscription": number, "index": index, **more})
    sink.flush()
