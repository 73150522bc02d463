"""Streams a lock's changes as server-sent events. If the stream breaks, any node can resume it.

Source: WHATWG HTML § Server-sent events.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import quote

import aiohttp
import msgspec

from dss.base.backoff import Backoff
from dss.base.limits import EVENTS_COMMENT_S
from dss.base.tasks import supervised
from dss.client.transport.discovery import Nodes

CONNECT_S: Final = 3.0
"""The timeout for the first server-sent event on a new connection. It detects a proxy that buffers
the response, and so would never deliver an event.
"""
RECONNECT_BACKOFF: Final = Backoff(0.2, 2.0)
KEPT_MAX: Final = 1_000
"""The most unread lock events. On overflow, all are replaced by one GAP event, which tells the
reader that it has missed some.
"""

GAP: Final[dict[str, Any]] = {"event": "gap"}
"""Signals that events may have been missed, so the reader must fetch the lock's state."""


class LockEvents:
    """Receives one lock's events, such as grants and releases, inside `async with follow()`.

    Attributes:
        connected: True while the event stream is open. Otherwise the caller must poll the lock's
            state.
        is_obsolete: True after a reset of the cluster, which restarts event numbers and tokens.
    """

    def __init__(self, http: aiohttp.ClientSession, nodes: Nodes, name: str) -> None:
        self._http = http
        self._nodes = nodes
        self._name = name
        self._found: asyncio.Queue[dict[str, Any]] = asyncio.Queue(KEPT_MAX)
        self._since = ""
        self.connected = False
        self.is_obsolete = False

    async def next(self, timeout_s: float) -> dict[str, Any] | None:
        """Return the next lock event, or None after the timeout.

        The first event is always GAP, which tells the reader to fetch the lock's current state.
        """
        try:
            async with asyncio.timeout(timeout_s):
                return await self._found.get()
        except TimeoutError:
            return None

    @asynccontextmanager
    async def follow(self) -> AsyncIterator[LockEvents]:
        """Receive the lock's events in a background task until the `async with` block ends."""
        task = asyncio.create_task(self._run(), name="dss-lock-events")
        try:
            with self._nodes.installation.watch(self._on_reset):
                yield self
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task

    def _on_reset(self) -> None:
        self.is_obsolete = True
        self._put(GAP)

    @supervised
    async def _run(self) -> None:
        retries = 0
        while not self._http.closed:
            for url in list(await self._nodes.of_role("lock")):
                if not self._http.closed and await self._read(url):
                    retries = 0
            if self._http.closed:
                break
            await asyncio.sleep(RECONNECT_BACKOFF.delay_s(retries))
            retries += 1
            await self._nodes.refresh()
        self._put(GAP)  # the reader then fetches the lock's state, which raises Closed

    async def _read(self, url: str) -> bool:
        """Read one node's events until the connection ends. Return True if it was established."""
        query = f"prefix={quote(self._name, safe='')}" + (
            f"&since={self._since}" if self._since else ""
        )
        quiet = aiohttp.ClientTimeout(
            total=None, sock_connect=CONNECT_S, sock_read=1.5 * EVENTS_COMMENT_S
        )
        try:
            async with asyncio.timeout(CONNECT_S) as first:
                async with self._http.get(f"{url}/v1/locks:events?{query}", timeout=quiet) as reply:
                    if reply.status != 200:
                        return False
                    async for text in _events(reply.content):
                        if not self.connected:
                            first.reschedule(None)
                            self.connected = True
                            if not self._since:
                                self._put(GAP)
                        self._take(text)
        except aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError, ValueError:
            pass  # the caller tries the next node
        finally:
            was, self.connected = self.connected, False
        return was

    def _take(self, fields: dict[str, str]) -> None:
        if "data" in fields:
            event = msgspec.json.decode(fields["data"])
            if event["event"] == "gap":
                self._put(GAP)
            elif event["name"] == self._name:
                self._put(event)
        self._since = fields.get("id", self._since)

    def _put(self, event: dict[str, Any]) -> None:
        if self._found.full():
            while not self._found.empty():
                self._found.get_nowait()
            event = GAP
        self._found.put_nowait(event)


async def _events(content: aiohttp.StreamReader) -> AsyncGenerator[dict[str, str]]:
    """Parse a server-sent event stream, and yield the fields of each event."""
    fields: dict[str, str] = {}
    async for raw in content:
        line = raw.decode().rstrip("\r\n")
        if not line:
            yield fields
            fields = {}
            continue
        key, _, value = line.partition(":")
        if key:  # a line without a key is a comment
            fields[key] = value.removeprefix(" ")
