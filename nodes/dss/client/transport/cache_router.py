"""Sends a blocking client's frequent writes, and a busy client's excess reads, to each key's home.

Any node accepts any write, but forwards it to the key's home, which costs a round trip. Reads stay
on the default node, where they hit its copies. A write to a key that this client has read also uses
the default node, which then keeps the new value for the next read.

If the default node limits a client's throughput, a read *overflows* to the key's home if fewer
requests wait there. A hot key thus cannot swamp its home. A read stays behind this client's writes
of its key.

While it needs routes, the router polls the default node for the homes, and probes each home
that the default node considers to be serving. A route expires after VALID_S, so writes soon avoid a
home that hangs or is unreachable. A wrong route is harmless, because that node forwards the write.
Retries use the default stream.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dss.base.errors import DssError, Overloaded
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
OVERFLOW_READS: Final = 32
"""The default node keeps this many concurrent reads, because smaller batches cost more CPU."""
OVERFLOW_CPU: Final = 0.6
"""A client that uses more of a core than this is its own bottleneck, so overflow does not start."""
OVERFLOW_S: Final = 5.0
"""How long reads may overflow after the default node was last seen to be the bottleneck."""
READ_GRACE_S: Final = 1.0
"""How much longer than VALID_S reads use a route. They can be retried, and busy nodes are slow."""
_READS: Final = frozenset(("get", "get_many", "wait", "keys", "homes", "node"))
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
    """The `Interceptor` that chooses the node for the first attempt of each cache request.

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
        self._sample = clock_s(), time.thread_time(), False
        """At the last tick: the time, the CPU time, and whether the reads had a backlog."""
        self._overflow_until_s = 0.0
        self._writing: set[str | None] | None = None
        """While reads may overflow, the keys that may have a write in flight. An element None
        stands for all keys.
        """
        default.on_tick.append(self._tick)

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send a request over the default stream, unless it overflows. See `Transport.request`."""
        stream, writing = self._default, self._writing
        if writing is not None:
            if op not in _READS:
                writing.add(_key_of(args) if len(writing) < READ_KEYS_MAX else None)
            elif op == "get" and stream.backlog >= OVERFLOW_READS and None not in writing:
                key = _key_of(args)
                home = self._route(key, clock_s() - READ_GRACE_S) if key else None
                if home is not None and key not in writing and home.backlog < stream.backlog:
                    stream = home
        return stream.request(op, args, on_late_response)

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
        return self._route(key, at_s)

    def _route(self, key: str, at_s: float) -> Stream | None:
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

    def _tick(self) -> None:
        """Let reads overflow while this client mostly waits for a backlog at the default node."""
        now_s, (before_s, cpu_before_s, had_backlog) = clock_s(), self._sample
        if now_s - before_s < REFRESH_S:
            return
        cpu_s, pending = time.thread_time(), self._default.pending()
        has_backlog = sum(op == "get" for op, _ in pending) >= OVERFLOW_READS
        self._sample, self._writing = (now_s, cpu_s, has_backlog), None
        if had_backlog and has_backlog and cpu_s - cpu_before_s < OVERFLOW_CPU * (now_s - before_s):
            self._overflow_until_s = now_s + OVERFLOW_S
        if now_s < self._overflow_until_s:
            self._writing = {_key_of(args) for op, args in pending if op not in _READS}
            if now_s >= self._refresh_at_s:
                self._refresh_at_s = now_s + REFRESH_S
                self._start_refresh()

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
        if status == Overloaded.status:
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


def _key_of(args: dict[str, Any]) -> str | None:
    key = args.get("key")
    return key if type(key) is str and len(key) <= NAME_BYTES_MAX else None
