"""Sends a blocking client's frequent cache writes straight to each key's home node.

Any node accepts any write, but forwards it to the key's home, which costs a round trip. Reads stay
on the default node, where they hit its copies. So does a write to a key that this client has just
read: the default node then keeps the new value, and the next read hits too.

While writes are frequent, the router polls the default node for the homes. It uses a response only
briefly, so writes stop going to a hung node soon after the default node has noticed the failure.
A wrong route is harmless, because that node forwards the write. Retries use the default stream.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from dss.base.errors import DssError
from dss.base.limits import NAME_BYTES_MAX
from dss.base.slots import slot_of
from dss.client.clock import now_s
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.stream import CONNECT_S, Stream

VALID_S: Final = 0.25
"""How long the routes are used, counted from when the router requested them."""
REFRESH_S: Final = 0.15
"""How often the router requests the routes, if two writes were at most this far apart."""
PAUSE_S: Final = 10.0
"""How long the router ignores a node that it could not reach. It also waits this long if routing
cannot help, because the cluster has one cache node or runs an older release.
"""
READ_KEYS_MAX: Final = 4_096
"""How many recently read keys the router remembers."""
_WRITES: Final = frozenset(("set", "delete", "incr", "touch"))


class CacheRouter:
    """The `Interceptor` that chooses the node for each direct call to the cache.

    Args:
        default: the stream for every request that has no better route.
        url_of: returns the base URL of a node id, or None if the node is unknown.
        open_stream: returns a new stream to a base URL.
        post: schedules a callback on the client's event loop, from any thread.
    """

    def __init__(
        self,
        default: Stream,
        url_of: Callable[[str], Awaitable[str | None]],
        open_stream: Callable[[str], Stream],
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self._default = default
        self._url_of = url_of
        self._open_stream = open_stream
        self._post = post
        self._routes: tuple[float, Sequence[int], Sequence[Stream]] = (0.0, (), ())
        """The expiry time, each slot's index into the streams, and the streams. Calling threads
        read this attribute, so it is replaced as a whole.
        """
        self._read_keys: set[int] = set()
        """The hashes of the keys that were read and have not been written since."""
        self._written_s = -REFRESH_S
        self._refresh_at_s = 0.0
        self._refreshing: asyncio.Task[None] | None = None
        self._streams: dict[str, Stream] = {}
        """The connection to each other cache node, by node id."""
        self._boot_ids: dict[str, str] = {}
        """The process that has responded on each of those connections."""
        self._ignored_until_s: dict[str, float] = {}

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
        elif op in _WRITES and len(key) <= NAME_BYTES_MAX:
            if hash(key) not in self._read_keys:
                return self._home_of(key)
            self._read_keys.discard(hash(key))
        return self._default

    def _remember(self, keys: Sequence[str]) -> None:
        if len(self._read_keys) >= READ_KEYS_MAX:
            self._read_keys.clear()
        self._read_keys.update(map(hash, keys))

    def _home_of(self, key: str) -> Stream:
        previous_s, self._written_s = self._written_s, (at_s := now_s())
        if at_s >= self._refresh_at_s and at_s - previous_s <= REFRESH_S:
            self._refresh_at_s = at_s + REFRESH_S
            self._post(self._start_refresh)
        until_s, slots, streams = self._routes
        if at_s < until_s and (stream := streams[slots[slot_of(key)]]).opened is not None:
            return stream
        return self._default

    # --- on the event loop --------------------------------------------------------------------

    async def close(self) -> None:
        """Disconnect from the homes. The caller must have closed the default stream."""
        if self._refreshing is not None:
            self._refreshing.cancel()
            await asyncio.gather(self._refreshing, return_exceptions=True)
        await asyncio.gather(*(stream.close() for stream in self._streams.values()))

    def _start_refresh(self) -> None:
        is_idle = self._refreshing is None or self._refreshing.done()
        if is_idle and self._default.opened is not None:
            self._refreshing = asyncio.create_task(self._refresh(), name="dss-cache-homes")

    async def _refresh(self) -> None:
        sent_s = now_s()
        try:
            status, homes = await self._default.request("homes", {})
        except DssError:
            return
        if status != 200 or len(homes["nodes"]) == 1:
            self._refresh_at_s = now_s() + PAUSE_S
            return
        for node_id, stream in list(self._streams.items()):
            if stream.opened is None:  # Closing an open stream would fail the writes in flight.
                await self._disconnect(node_id)
        streams = [
            self._default
            if node["boot_id"] in ("", homes["boot_id"])
            else await self._connect(node["id"], node["boot_id"])
            for node in homes["nodes"]
        ]
        self._routes = sent_s + VALID_S, homes["slots"], streams

    async def _connect(self, node_id: str, boot_id: str) -> Stream:
        """Return a stream to a node's process, or the default stream if that cannot be reached."""
        if self._boot_ids.get(node_id) == boot_id:
            return self._streams[node_id]
        if now_s() < self._ignored_until_s.get(node_id, 0.0):
            return self._default
        with suppress(DssError, TimeoutError):
            async with asyncio.timeout(CONNECT_S):
                if node_id not in self._streams and (url := await self._url_of(node_id)):
                    self._streams[node_id] = self._open_stream(url)
                if (stream := self._streams.get(node_id)) is not None:
                    status, homes = await stream.request("homes", {})
                    # Seen from this client, a node's address may belong to another cluster.
                    if status == 200 and homes["boot_id"] == boot_id:
                        self._boot_ids[node_id] = boot_id
                        return stream
        self._ignored_until_s[node_id] = now_s() + PAUSE_S
        await self._disconnect(node_id)
        return self._default

    async def _disconnect(self, node_id: str) -> None:
        self._boot_ids.pop(node_id, None)
        if node_id in self._streams:
            await self._streams[node_id].close()
            del self._streams[node_id]
