"""Sends each queue's requests to the node that leads the queue's partition.

Any node serves any request, but the leader needs no forwarding and can write a send, a receive and
an ack to its log together. A node that does not lead a queue pushes a hint that names the leader.
The router follows the hint only after the leader has responded on a new connection, because a
client behind an ingress may be unable to reach it. Retries bypass the router.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from dss.base.errors import DssError
from dss.base.limits import QUEUES_MAX
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.discovery import Nodes
from dss.client.transport.health import CONNECT_S
from dss.client.transport.send_batcher import SendBatcher
from dss.client.transport.stream import Stream

_HeldSend = tuple[dict[str, Any], "asyncio.Future[Response]"]


class QueueRouter:
    """A `Transport` that chooses a stream for each queue, and batches the sends on each stream.

    Args:
        default: the stream for queues whose leader is unknown or unreachable.
        open_stream: returns a new stream to a base URL.
    """

    def __init__(
        self,
        default: Stream,
        nodes: Nodes,
        open_stream: Callable[[str], Stream],
    ) -> None:
        self._default = SendBatcher(default)
        self._url_of = nodes.url_of
        self._health = nodes.health["queue"]
        self._open_stream = open_stream
        self._direct: dict[str, SendBatcher] = {}
        """The connection to each node that a hint has named, by base URL."""
        self._routes: dict[str, SendBatcher] = {}
        self._following: dict[str, asyncio.Task[None]] = {}
        """The task that is following a hint, by queue."""
        self._last_send: dict[str, Awaitable[Response]] = {}
        self._held: dict[str, list[_HeldSend]] = {}
        """The sends that wait while their queue changes to another stream."""
        default.on_push = self._on_hint

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send one request over its queue's stream. See `Transport.request`."""
        queue = args["queue"]
        route = self._routes.get(queue, self._default)
        if op != "send":
            return route.request(op, args, on_late_response)
        if queue in self._held:
            self._held[queue].append((args, asyncio.get_running_loop().create_future()))
            return self._held[queue][-1][1]
        if len(self._last_send) > QUEUES_MAX:  # The entries of deleted queues pile up.
            self._last_send.clear()
        response = self._last_send[queue] = route.request(op, args)
        return response

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream of the request's queue. See `Interceptor.stream_for`."""
        return self._routes.get(args["queue"], self._default).stream

    def prefer(self, args: dict[str, Any], node: str) -> None:
        """Route a request's queue to `node`, which has served it after other nodes could not."""
        self._on_hint(200, {"queue": args.get("queue"), "leader": node})

    async def close(self) -> None:
        """Disconnect from the leaders. The caller must have closed the default stream."""
        for batcher in self._direct.values():
            batcher.stream.on_push = None
        tasks = list(self._following.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(batcher.stream.close() for batcher in self._direct.values()))

    def _on_hint(self, status: int, hint: Any) -> None:
        queue, node = hint.get("queue"), hint.get("leader")
        if queue and node and queue not in self._following:
            task = self._following[queue] = asyncio.create_task(self._follow(queue, node))
            task.add_done_callback(lambda _: self._following.pop(queue))

    async def _follow(self, queue: str, node: str) -> None:
        # A node without a usable URL is avoided by its id, because each lookup repeats discovery.
        url = None if self._health.avoided_s(node) else await self._url_of(node)
        if self._health.avoided_s(url or node):
            return
        route = None if url is None else await self._connect(url, queue)
        if route is None:
            self._health.avoid(url or node)
            return
        # A send on the new stream could overtake those in flight on the old one, so hold it back.
        held = self._held[queue] = []
        try:
            if (last := self._last_send.get(queue)) is not None:
                await asyncio.wait([asyncio.ensure_future(last)], timeout=CONNECT_S)
            if len(self._routes) >= QUEUES_MAX:  # The entries of deleted queues pile up.
                self._routes.clear()
            if route.stream.endpoint == url:
                self._routes[queue] = route
        finally:
            del self._held[queue]
            for args, future in held:
                self._send_held(args, future)

    def _send_held(self, args: dict[str, Any], future: asyncio.Future[Response]) -> None:
        if future.done():  # The caller was cancelled.
            return
        route = self._routes.get(args["queue"], self._default)
        try:
            self._last_send[args["queue"]] = route.stream.submit("send", args, future)
        except DssError as error:
            future.set_exception(error)

    async def _connect(self, url: str, queue: str) -> SendBatcher | None:
        """Return a working connection to `url`, or None if the node cannot be reached."""
        if url == self._default.stream.endpoint:
            return self._default
        route = self._direct.get(url)
        if route is None:
            route = self._direct[url] = SendBatcher(self._open_stream(url))
            route.stream.on_push = self._on_hint
            route.stream.count_throttled = self._default.stream.count_throttled
            route.stream.on_broken = partial(self._drop_routes, route)
        if route.stream.endpoint not in (None, url):  # It has left the node during a fault.
            route.stream.move_when_idle([url])
        with contextlib.suppress(DssError, TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                await route.stream.request("queue.get", {"queue": queue})
            return route
        return None

    def _drop_routes(self, broken: SendBatcher) -> None:
        self._routes = {queue: one for queue, one in self._routes.items() if one is not broken}
