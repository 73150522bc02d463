"""An in-memory transport between the nodes of a test."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec

from dss.base.errors import DssError, RemoteError, Unavailable
from dss.server.transport.ports import Peer


class FakeTransport:
    """A fake dss.server.transport.ports.Transport that delivers in the next event-loop iteration.

    `reach` returns the transport of a node, or None if the link to that node is down.
    """

    def __init__(
        self,
        me: Peer | None = None,
        reach: Callable[[str], FakeTransport | None] = lambda node_id: None,
    ) -> None:
        self.me = me
        self.reach = reach
        self.calls: dict[str, Any] = {}
        self.casts: dict[str, Any] = {}
        self.link_listeners: list[Callable[[str, bool, str], None]] = []
        self.called: list[tuple[str, str]] = []
        """The (node, method) of every call made, for tests that count calls."""

    def send(self, node_id: str, message: Any) -> None:
        raise AssertionError("the services use calls and casts, not Raft messages")

    def flush(self) -> None:
        """Do nothing, because messages are not buffered."""

    def call(
        self, node_id: str, method: str, body: bytes, timeout_ms: int
    ) -> asyncio.Future[bytes]:
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        other = self.reach(node_id)
        self.called.append((node_id, method))
        if other is None:
            future.set_exception(Unavailable(f"{node_id}: link is down"))
            return future

        def reply(status: int, response: bytes) -> None:
            if future.done():
                return
            if status == 200:
                future.set_result(response)
            else:
                future.set_exception(RemoteError(status, msgspec.msgpack.decode(response)))

        def run() -> None:
            try:
                if method not in other.calls:
                    raise Unavailable(f"{method!r} is not served")
                other.calls[method](self.me, body, reply)
            except DssError as error:
                reply(error.status, msgspec.msgpack.encode(error.body()))

        asyncio.get_running_loop().call_soon(run)
        return future

    def cast(self, node_id: str, method: str, body: bytes) -> None:
        other = self.reach(node_id)
        if other is not None and method in other.casts:
            asyncio.get_running_loop().call_soon(other.casts[method], self.me, body)

    def on_call(self, method: str, handler: Any) -> None:
        self.calls[method] = handler

    def on_cast(self, method: str, handler: Any) -> None:
        self.casts[method] = handler

    def stalled_s(self, node_id: str) -> float:
        return float("inf")

    def on_link(self, listener: Callable[[str, bool, str], None]) -> None:
        self.link_listeners.append(listener)

    def peer(self, node_id: str) -> Peer | None:
        other = self.reach(node_id)
        return other.me if other is not None else None

    def learn(self, nodes: Any) -> None:
        """Do nothing, because all fake nodes already know each other."""

    def links(self) -> dict[str, dict[str, Any]]:
        return {}
