"""Typed calls between nodes. A `Method` declares one RPC for both its callers and its handler."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from functools import cached_property
from types import CoroutineType
from typing import Any, Final, get_args

import msgspec

from dss.base.errors import DssError
from dss.base.tasks import TaskSet
from dss.server.common.slow_links import extension_ms
from dss.server.observe.logs import log_unexpected
from dss.server.transport.ports import Peer, Reply, Transport

log = logging.getLogger("dss.transport")


_encode: Final = msgspec.msgpack.Encoder().encode


@contextlib.asynccontextmanager
async def stall_timeout(transport: Transport, node: str, timeout_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but restart while delayed calls move to or from `node`."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle
    deadline_s = loop.time() + timeout_s

    def check() -> None:
        nonlocal timer
        overdue_ms = 1_000 * (loop.time() - deadline_s)
        if extension_ms(overdue_ms, 1_000 * transport.stalled_s(node), 1_000 * timeout_s):
            timer = loop.call_later(timeout_s, check)
        else:
            limit.reschedule(loop.time())

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(timeout_s, check)
        try:
            yield
        finally:
            timer.cancel()


class Codec[Body]:
    """Converts a body to and from msgpack. A body of type `bytes` is sent as it is."""

    def __init__(self, schema: Any) -> None:
        raw: Any = bytes
        self.encode: Callable[[Body], bytes] = raw if schema is bytes else _encode
        self.decode: Callable[[bytes], Body] = (
            raw if schema is bytes else msgspec.msgpack.Decoder(schema).decode
        )


class Method[Request, Response]:
    """An RPC's name, timeout and types, as in `Method[str, list[int]]("queue.example")`.

    Nodes of different releases call each other, so the name and the encoded bodies cannot change.
    """

    __orig_class__: Any
    """The subscripted class, which `typing` sets after `__init__` has returned."""

    def __init__(self, name: str, timeout_ms: int = 5_000) -> None:
        self.name = name
        self.timeout_ms = timeout_ms

    @cached_property
    def request(self) -> Codec[Request]:
        return Codec(get_args(self.__orig_class__)[0])

    @cached_property
    def response(self) -> Codec[Response]:
        return Codec(get_args(self.__orig_class__)[1])

    def send(
        self, transport: Transport, node: str, request: Request, timeout_ms: int | None = None
    ) -> asyncio.Future[bytes]:
        """Start a call, and return a future for the encoded response. See `Transport.call`."""
        body = self.request.encode(request)
        return transport.call(node, self.name, body, timeout_ms or self.timeout_ms)

    async def call(
        self, transport: Transport, node: str, request: Request, timeout_ms: int | None = None
    ) -> Response:
        """Call `node`, and return its response. Raise the errors of `Transport.call`."""
        return self.response.decode(await self.send(transport, node, request, timeout_ms))

    async def call_each(
        self,
        transport: Transport,
        nodes: Iterable[str],
        request: Request,
        timeout_ms: int | None = None,
    ) -> tuple[dict[str, Response], list[str]]:
        """Call all `nodes` at once. Return the responses by node, and the nodes that refused.

        A node of an older release refuses a method that it lacks. A node that times out is in
        neither result, so that the caller does not wait for it again.
        """
        nodes, body = list(nodes), self.request.encode(request)
        timeout_ms = timeout_ms or self.timeout_ms
        calls = [transport.call(node, self.name, body, timeout_ms) for node in nodes]
        results = await asyncio.gather(*calls, return_exceptions=True)
        responses, refused = {}, []
        for node, result in zip(nodes, results, strict=True):
            if isinstance(result, bytes):
                responses[node] = self.response.decode(result)
            elif not isinstance(result, DssError):
                raise result
            elif result.status == 503:
                refused.append(node)
        return responses, refused

    def serve(
        self,
        transport: Transport,
        handle: Callable[[Peer, Request], Response | Coroutine[Any, Any, Response]],
        tasks: TaskSet | None = None,
    ) -> None:
        """Respond to each call with the result of `handle(peer, request)`, or with its exception.

        `handle` is called as the request arrives. If it returns a coroutine, that runs in `tasks`,
        so that the service can cancel it.
        """
        running = TaskSet() if tasks is None else tasks

        def on_call(peer: Peer, body: bytes, reply: Reply) -> None:
            result: Any = handle(peer, self.request.decode(body))
            if isinstance(result, CoroutineType):
                self.respond_later(running, peer, result, reply)
            else:
                reply(200, self.response.encode(result))

        transport.on_call(self.name, on_call)

    def respond_later(
        self, tasks: TaskSet, peer: Peer, work: Coroutine[Any, Any, Response], reply: Reply
    ) -> None:
        """Run `work` in a task that has this method's name, and reply with its outcome."""
        task = tasks.spawn(self._respond(peer, work, reply), self.name)
        # A task that is cancelled before its first step never awaits the coroutine.
        task.add_done_callback(lambda _: work.close())

    async def _respond(self, peer: Peer, work: Coroutine[Any, Any, Response], reply: Reply) -> None:
        try:
            reply(200, self.response.encode(await work))
        except DssError as error:
            reply(error.status, _encode(error.body()))
        except Exception as bug:
            reply(500, _encode(DssError("see the node's log").body()))
            if isinstance(bug, AssertionError):
                raise  # The loop's exception handler stops the node.
            log_unexpected(log, f"call {self.name} from {peer.node_id}", bug)
