"""Connects to a particular node, also through a load balancer.

The addresses come only from the user's endpoints and from discovery, never from an error response.
A proxy chooses the node for each connection, so it is tried until the right node responds.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from dss.base.errors import DssError
from dss.base.tasks import TaskSet
from dss.client.clock import clock_s
from dss.client.transport.discovery import Nodes
from dss.client.transport.health import CONNECT_S, DEAD_S, HEDGE_S
from dss.client.transport.hedging import race
from dss.client.transport.stream import Stream

CHECK_INTERVAL_S: Final = 1.0
"""How long the result of a check is used. The check keeps writes away from a node that hangs."""


class _Target:
    """The connection to one node, and its latest check."""

    def __init__(self) -> None:
        self.stream: Stream | None = None
        self.check: asyncio.Task[None] | None = None
        self.check_at_s = 0.0
        self.has_failed = False


class NodeStreams:
    """Keeps at most one stream to each node of one role.

    Args:
        open_stream: returns a new stream to a base URL.
    """

    def __init__(self, role: str, nodes: Nodes, open_stream: Callable[[str], Stream]) -> None:
        self._role = role
        self._nodes = nodes
        self._open_stream = open_stream
        self._targets: dict[str, _Target] = {}
        self._open: set[Stream] = set()
        self._tasks = TaskSet()
        self._is_closed = False

    async def get(self, node_id: str, wait_s: float) -> Stream | None:
        """Return a working stream to a node, or None if there is none within `wait_s`.

        After a failure, callers do not wait until a check in the background has succeeded.
        """
        if self._is_closed:
            return None
        target = self._targets.setdefault(node_id, _Target())
        if clock_s() >= target.check_at_s:
            target.check_at_s = math.inf
            target.check = self._tasks.spawn(self._check(node_id, target), "dss-node-check")
        if target.check is not None and not target.has_failed:
            done, _ = await asyncio.wait([target.check], timeout=wait_s)
            target.has_failed |= not done
        return None if target.has_failed else target.stream

    async def next_after(self, failed: object, default: Stream) -> Stream:
        """Return the stream for a retry: the next working node's after `failed`, or `default`."""
        ids = self._nodes.others(self._role, default.endpoint)
        for node_id, target in self._targets.items():
            if target.stream is failed and node_id in ids:
                ids = ids[ids.index(node_id) + 1 :]
        for node_id in ids:
            if (stream := await self.get(node_id, HEDGE_S)) is not None:
                return stream
        return default

    def node_of(self, transport: object) -> str | None:
        """Return the id of the node that `transport` leads to, if it is one of these streams."""
        for node_id, target in self._targets.items():
            if target.stream is transport:
                return node_id
        return None

    async def close(self) -> None:
        """Disconnect from all nodes."""
        self._is_closed = True
        await self._tasks.stop()
        await asyncio.gather(*(stream.close() for stream in self._open))

    async def _check(self, node_id: str, target: _Target) -> None:
        try:
            if target.stream is not None and not await _leads_to(target.stream, node_id):
                self._discard(target.stream, DEAD_S)  # Its writes may still get a response.
                target.stream = None
            if target.stream is None:
                urls = await self._nodes.attempts_at(node_id, self._role)
                target.stream = await race(urls, partial(self._connect, node_id), self._discard)
        finally:
            target.check = None
            target.check_at_s = clock_s() + CHECK_INTERVAL_S
            target.has_failed = target.stream is None

    async def _connect(self, node_id: str, url: str) -> Stream | None:
        stream = self._open_stream(url)
        is_right = False
        self._open.add(stream)
        try:
            is_right = await _leads_to(stream, node_id)
        finally:
            if not is_right:
                self._discard(stream)
        return stream if is_right else None

    def _discard(self, stream: Stream, delay_s: float = 0.0) -> None:
        async def close() -> None:
            await asyncio.sleep(delay_s)
            await stream.close()
            self._open.discard(stream)

        if not self._is_closed:
            self._tasks.spawn(close())


async def _leads_to(stream: Stream, node_id: str) -> bool:
    """Return True if this node responds on the stream, or a node that cannot name itself."""
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(CONNECT_S):
            status, body = await stream.request("node", {})
        return status != 200 or body["node_id"] == node_id
    return False
