"""Sends a blocking client's frequent cache writes straight to each key's home node.

Any node accepts any write, but forwards it to the key's home, which costs a round trip. Reads stay
on the default node, where they hit its copies. A write to a key that this client has read also uses
the default node, which then keeps the new value for the next read.

While writes are frequent, the router polls the default node for the homes, and probes each home
that the default node considers to be serving. A route expires after VALID_S, so writes soon avoid a
home that hangs or is unreachable. A wrong route is harmless, because that node forwards the write.
Retries use the default stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dss.base.errors import DssError
from dss.base.limits import NAME_BYTES_MAX
from dss.base.slots import slot_of
from dss.client.clock import clock_s
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.discovery import Nodes
from dss.client.transport.health import AVOID_S
from dss.client.transport.stream import Stream

VALID_S: Final = 0.25
"""How long a route is used, counted from when the router requested the homes."""
REFRESH_S: Final = 0.15
"""The refresh interval. The router refreshes only while writes are at most this far apart."""
BACKOFF_S: Final = 10.0
"""How long the router pauses if the cluster has one cache node or runs an older release."""
IDLE_S: Final = 10.0
"""An unused connection to a home is closed after this long, when its writes have ended."""
READ_KEYS_MAX: Final = 4_096
"""How many recently read keys the router remembers."""
_WRITES: Final = frozenset(("set", "delete", "incr", "touch"))


class _Route:
    """The connection to one cache node, which a task opens, probes and closes.

    Attributes:
        until_s: writes may use `stream` until this time, on `clock_s()`.
    """

    def __init__(self, open_stream: Callable[[], Awaitable[Stream | None]]) -> None:
        self.stream: Stream | None = None
        self.until_s = 0.0
        self._renewal = ("", 0.0)
        self._renewal_requested = asyncio.Event()
        self.task = asyncio.create_task(self._run(open_stream), name="dss-cache-route")

    def renew(self, boot_id: str, until_s: float) -> None:
        """Extend the route to `until_s`, once the process with `boot_id` responds to a probe."""
        self._renewal = boot_id, until_s
        self._renewal_requested.set()

    async def _run(self, open_stream: Callable[[], Awaitable[Stream | None]]) -> None:
        stream = self.stream = await open_stream()
        try:
            while stream is not None and await self._probe(stream):
                try:
                    async with asyncio.timeout(IDLE_S):
                        await self._renewal_requested.wait()
                except TimeoutError:
                    return
            self.until_s = 0.0
            await asyncio.sleep(AVOID_S)  # The router replaces only a route that has ended.
        finally:
            if stream is not None:
                await stream.close()

    async def _probe(self, stream: Stream) -> bool:
        self._renewal_requested.clear()
        boot_id, until_s = self._renewal
        with suppress(DssError):
            status, homes = await stream.request("homes", {})
            # Seen from this client, a node's address may belong to another cluster.
            if status == 200 and homes["boot_id"] == boot_id:
                self.until_s = until_s
                return True
        return False


class CacheRouter:
    """The `Interceptor` that chooses the node for each direct call to the cache.

    Args:
        default: the stream for every request that has no better route.
        open_stream: returns a new stream to a base URL.
        post: schedules a callback on the client's event loop, from any thread.
    """

    def __init__(
        self,
        default: Stream,
        nodes: Nodes,
        open_stream: Callable[[str], Stream],
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self._default = default
        self._url_of = nodes.url_of
        self._health = nodes.health["cache"]
        self._open_stream = open_stream
        self._post = post
        self._routes: dict[str, _Route] = {}
        self._table: tuple[Sequence[int], Sequence[_Route | None]] | None = None
        """Each slot's index into the routes, and the routes. Calling threads read this attribute,
        so it is replaced as a whole.
        """
        self._read_keys: set[int] = set()
        """The hashes of the recently read keys."""
        self._written_s = -REFRESH_S
        self._refresh_at_s = 0.0
        self._refreshing: asyncio.Task[None] | None = None

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send a request over the default stream. See `Transport.request`."""
        return self._default.request(op, args, on_late_response)

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream of the best node for the request. See `Interceptor.stream_for`."""
        key = args.get("key")
        if type(key) is not str:
            if op == "get_many":
                self._remember([each for each in args["keys"] if type(each) is str])
        elif op == "get":
            self._remember((key,))
        elif op in _WRITES and len(key) <= NAME_BYTES_MAX and hash(key) not in self._read_keys:
            return self._stream_to_home(key) or self._default
        return self._default

    def _remember(self, keys: Sequence[str]) -> None:
        if len(self._read_keys) >= READ_KEYS_MAX:
            self._read_keys.clear()
        self._read_keys.update(map(hash, keys))

    def _stream_to_home(self, key: str) -> Stream | None:
        previous_s, self._written_s = self._written_s, (at_s := clock_s())
        if at_s >= self._refresh_at_s and at_s - previous_s <= REFRESH_S:
            self._refresh_at_s = at_s + REFRESH_S
            self._post(self._start_refresh)
        if self._table is None:
            return None
        slots, routes = self._table
        route = routes[slots[slot_of(key)]]
        return route.stream if route is not None and at_s < route.until_s else None

    # --- on the event loop --------------------------------------------------------------------

    async def close(self) -> None:
        """Disconnect from the homes. The caller must have closed the default stream."""
        tasks = [route.task for route in self._routes.values()]
        if self._refreshing is not None:
            tasks.append(self._refreshing)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start_refresh(self) -> None:
        is_idle = self._refreshing is None or self._refreshing.done()
        if is_idle and self._default.opened is not None:
            self._refreshing = asyncio.create_task(self._refresh(), name="dss-cache-homes")

    async def _refresh(self) -> None:
        until_s = clock_s() + VALID_S
        try:
            status, homes = await self._default.request("homes", {})
        except DssError:
            return
        if status != 200 or len(homes["nodes"]) == 1:
            self._refresh_at_s = clock_s() + BACKOFF_S
            return
        self._routes = {node: one for node, one in self._routes.items() if not one.task.done()}
        self._table = homes["slots"], [
            None
            if node["boot_id"] in ("", homes["boot_id"])
            else self._renew(node["id"], node["boot_id"], until_s)
            for node in homes["nodes"]
        ]  # fmt: skip

    def _renew(self, node_id: str, boot_id: str, until_s: float) -> _Route:
        route = self._routes.get(node_id)
        if route is None:
            route = self._routes[node_id] = _Route(partial(self._stream_to_node, node_id))
        route.renew(boot_id, until_s)
        return route

    async def _stream_to_node(self, node_id: str) -> Stream | None:
        url = await self._url_of(node_id)
        return None if url is None or self._health.avoided_s(url) else self._open_stream(url)
