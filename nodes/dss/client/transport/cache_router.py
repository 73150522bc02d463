"""Sends a client's frequent writes, and a busy client's excess reads, to each key's home.

Any node accepts any write, but forwards it to the key's home, which costs a round trip. Reads stay
on the default node, where they hit its copies. The first few writes after this client has read a
key also use the default node, which then keeps the new value for the next read.

No request on the event loop overtakes an earlier write of its key. While a write is in flight, the
key's later requests follow it on its stream. If one cannot, such as a batch, it is *held* until the
write has ended. No write overtakes a read or a `forget` that is pending on the default stream.

If the default node limits a client's throughput, a read *overflows* to the key's home if fewer
requests wait there. A hot key thus cannot swamp its home.

While it needs routes, the router polls the default node for the homes, and probes each home
that the default node considers to be serving. A route expires after VALID_S, so writes soon avoid a
home that hangs or is unreachable. A wrong route is harmless, because that node forwards the write.
Retries use the default stream.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Overloaded
from dss.base.limits import NAME_BYTES_MAX
from dss.base.slots import slot_of
from dss.client.clock import clock_s, now_s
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
"""How many recently read keys the router remembers, besides those with a pending read."""
WRITES_AFTER_READ: Final = 4
"""How many writes of a key stay on the default node after a read. Further writes suggest that the
copy there is not worth its cost.
"""
WRITTEN_KEYS_MIN: Final = 1_024
"""The router forgets the writes that have ended once it tracks at least this many keys."""
CANCELLED_POLL_S: Final = 0.01
"""How often a held request checks whether a write whose caller was cancelled has ended."""
OVERFLOW_READS: Final = 32
"""The default node keeps this many concurrent reads, because smaller batches cost more CPU."""
OVERFLOW_CPU: Final = 0.6
"""A client that uses more of a core than this is its own bottleneck, so overflow does not start."""
OVERFLOW_S: Final = 5.0
"""How long reads may overflow after the default node was last seen to be the bottleneck."""
READ_GRACE_S: Final = 1.0
"""How much longer than VALID_S reads use a route. They can be retried, and busy nodes are slow."""
_READS: Final = frozenset(("get", "get_many", "wait", "keys", "homes", "node"))
_KEY_READS: Final = frozenset(("get", "get_many", "wait", "claim"))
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

    def _expire(self) -> None:
        self.until_s = 0.0

    async def _run(self, open_stream: Callable[[], Awaitable[Stream | None]]) -> None:
        stream = self.stream = await open_stream()
        if stream is not None:
            # A write to a home that has stopped would be retried, and later calls would pass it.
            stream.on_broken = self._expire
        try:
            while stream is not None and await self._probe(stream):
                try:
                    async with asyncio.timeout(IDLE_S):
                        await self._renewal_requested.wait()
                except TimeoutError:
                    return
            self._expire()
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


class _Write(msgspec.Struct, frozen=True):
    """The last write of a key. `route` is None for the default stream."""

    route: _Route | None
    stream: Stream
    request_id: int
    response: asyncio.Future[Response]

    def is_in_flight(self) -> bool:
        if not self.response.done():
            return True
        # The node may still execute a write whose caller was cancelled. If the stream has dropped
        # that write unsent, the key's previous write may still be in flight.
        return self.response.cancelled() and self.stream.has_pending_up_to(self.request_id)


class _Held(msgspec.Struct, frozen=True):
    """A request that waits for writes at the homes. `sent` receives its pending response."""

    op: str
    args: dict[str, Any]
    on_late_response: LateResponseHandler | None
    sent: asyncio.Future[Awaitable[Response]]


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
        self._read_keys: dict[int, int] = {}
        """By the hash of a recently read key, how many more writes use the default node."""
        self._read_keys_max = READ_KEYS_MAX
        self._forgets: set[asyncio.Future[Response]] = set()
        """The pending `forget` requests. Any key may have their tags, so no write is routed."""
        self._writes: dict[str, _Write] = {}
        self._writes_max = WRITTEN_KEYS_MIN
        self._held: list[_Held] = []
        self._held_keys: set[str] = set()
        self._poll: asyncio.TimerHandle | None = None
        self._is_release_scheduled = False
        self._written_s = -REFRESH_S
        self._refresh_at_s = 0.0
        self._routed_until_s = 0.0
        self._refreshing: asyncio.Task[None] | None = None
        self._sample = clock_s(), time.thread_time(), False
        """At the last tick: the time, the CPU time, and whether the reads had a backlog."""
        self._overflow_until_s = 0.0
        self._may_overflow = False
        self._is_routing = False
        """True while a route may be valid or has a write in flight, so reads must be tracked."""
        default.on_tick.append(self._tick)

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send a request over the best stream that keeps its order. See `Transport.request`."""
        if not self._is_routing and op in _READS:
            if on_late_response is None:
                return self._default.submit(op, args)
            return self._default.request(op, args, on_late_response)
        key = args.get("key")
        if type(key) is str and key not in self._held_keys and on_late_response is None:
            if op == "get" and (stream := self._stream_for_read(key)) is not None:
                return stream.submit(op, args)
            is_routable = op in _WRITES and not self._forgets
            if is_routable and (response := self._write(op, key, args)) is not None:
                return response
        keys = _keys_of(args)
        if self._must_hold(keys):
            return self._hold(op, args, on_late_response, keys)
        return self._send_by_default(op, args, on_late_response, keys)

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream of the best node for the request. See `Interceptor.stream_for`."""
        # A calling thread has one request at a time, so it has no pending read to keep.
        if len(self._read_keys) >= self._read_keys_max:
            self._read_keys.clear()
        key = args.get("key")
        if type(key) is not str:
            if op == "get_many":
                self._remember(args["keys"])
        elif op == "get":
            self._read_keys[hash(key)] = WRITES_AFTER_READ
        elif op in _WRITES and (route := self._route_for_write(key)) is not None:
            return route.stream
        return self._default

    def _remember(self, keys: Sequence[str]) -> None:
        read_keys = self._read_keys
        for key in keys:
            if type(key) is str:
                read_keys[hash(key)] = WRITES_AFTER_READ

    def _route_for_write(self, key: str) -> _Route | None:
        if writes_left := self._read_keys.get(hash(key)):
            self._read_keys[hash(key)] = writes_left - 1
            return None
        at_s = now_s()
        previous_s = self._written_s
        self._written_s = at_s
        if at_s >= self._refresh_at_s and at_s - previous_s <= REFRESH_S:
            self._refresh_at_s = at_s + REFRESH_S
            self._post(self._start_refresh)
        return self._route(key, at_s)

    def _route(self, key: str, at_s: float) -> _Route | None:
        if self._table is None or len(key) > NAME_BYTES_MAX:
            return None
        slots, routes = self._table
        route = routes[slots[slot_of(key)]]
        return route if route is not None and at_s < route.until_s else None

    # --- on the event loop --------------------------------------------------------------------

    def _stream_for_read(self, key: str) -> Stream | None:
        """Return the stream for a `get`, or None if it cannot follow the key's write."""
        if len(self._read_keys) >= self._read_keys_max:
            self._forget_ended_reads()
        self._read_keys[hash(key)] = WRITES_AFTER_READ
        if key in self._writes and (last := self._write_in_flight(key)):
            return last.stream if _may_follow(last) else None
        stream = self._default
        if self._may_overflow and (backlog := stream.backlog) >= OVERFLOW_READS:
            route = self._route(key, clock_s() - READ_GRACE_S)
            if route and route.stream and route.stream.backlog < backlog:
                return route.stream
        return stream

    def _write(self, op: str, key: str, args: dict[str, Any]) -> Awaitable[Response] | None:
        """Send a write of one key, or return None if it cannot follow the key's previous write."""
        route = self._route_for_write(key)
        last = self._writes.get(key)
        if last is not None and last.route is not route and last.is_in_flight():
            if not _may_follow(last):
                return None
            route = last.route
        stream = route.stream if route is not None and route.stream else self._default
        response = stream.submit(op, args)
        if last is None and len(self._writes) >= self._writes_max:
            self._forget_ended_writes()
        self._writes[key] = _Write(route, stream, stream.last_id, response)
        return response

    def _send_by_default(
        self,
        op: str,
        args: dict[str, Any],
        on_late_response: LateResponseHandler | None,
        keys: Sequence[str],
    ) -> Awaitable[Response]:
        stream = self._default
        if op in _READS or op == "claim" or on_late_response is not None:
            if len(self._read_keys) >= self._read_keys_max:
                self._forget_ended_reads()
            self._remember(keys)
            return stream.request(op, args, on_late_response)
        response = stream.submit(op, args)
        if op == "forget":
            self._forgets.add(response)
            response.add_done_callback(self._forgets.discard)
        if len(self._writes) >= self._writes_max:
            self._forget_ended_writes()
        self._writes.update(dict.fromkeys(keys, _Write(None, stream, stream.last_id, response)))
        return response

    def _forget_ended_reads(self) -> None:
        self._read_keys.clear()
        self._remember_pending_reads()
        self._read_keys_max = READ_KEYS_MAX + 2 * len(self._read_keys)

    def _remember_pending_reads(self) -> None:
        for op, args in self._default.pending():
            if op in _KEY_READS:
                self._remember(_keys_of(args))

    def _write_in_flight(self, key: str) -> _Write | None:
        last = self._writes.get(key)
        if last is None or last.is_in_flight():
            return last
        del self._writes[key]
        return None

    def _forget_ended_writes(self) -> None:
        self._writes = {key: last for key, last in self._writes.items() if last.is_in_flight()}
        self._writes_max = max(WRITTEN_KEYS_MIN, 2 * len(self._writes))

    def _must_hold(self, keys: Sequence[str]) -> bool:
        """Return True if a request on the default stream could overtake an earlier one."""
        if not self._held_keys.isdisjoint(keys):
            return True
        for key in self._writes.keys() & keys:
            last = self._write_in_flight(key)
            if last is not None and last.route is not None:
                self._release_after(last)
                return True
        return False

    def _release_after(self, write: _Write) -> None:
        if not write.response.done():
            write.response.remove_done_callback(self._schedule_release)
            write.response.add_done_callback(self._schedule_release)
        elif self._poll is None:  # No callback reports the end of a cancelled write.
            self._poll = asyncio.get_running_loop().call_later(CANCELLED_POLL_S, self._release)

    def _hold(
        self,
        op: str,
        args: dict[str, Any],
        on_late_response: LateResponseHandler | None,
        keys: Sequence[str],
    ) -> Awaitable[Response]:
        held = _Held(op, args, on_late_response, asyncio.get_running_loop().create_future())
        self._held.append(held)
        self._held_keys.update(keys)
        return _response_of(held)

    def _schedule_release(self, response: asyncio.Future[Response]) -> None:
        """Scan the held requests once for all the writes that end in this loop iteration."""
        if not self._is_release_scheduled:
            self._is_release_scheduled = True
            response.get_loop().call_soon(self._release)

    def _release(self) -> None:
        """Send the held requests that can no longer overtake a write, in their original order."""
        self._is_release_scheduled = False
        if self._poll is not None:
            self._poll.cancel()
            self._poll = None
        waiting, self._held = self._held, []
        self._held_keys.clear()
        for held in waiting:
            if held.sent.cancelled():
                continue
            keys = _keys_of(held.args)
            if not self._default.closed and self._must_hold(keys):
                self._held.append(held)
                self._held_keys.update(keys)
                continue
            try:
                response = self._send_by_default(held.op, held.args, held.on_late_response, keys)
            except Exception as error:
                held.sent.set_exception(error)
            else:
                held.sent.set_result(response)

    async def close(self) -> None:
        """Disconnect from the homes. The caller must have closed the default stream."""
        tasks = [route.task for route in self._routes.values()]
        if self._refreshing is not None:
            tasks.append(self._refreshing)
        for task in tasks:
            task.cancel()
        self._release()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _tick(self) -> None:
        """Let reads overflow while this client mostly waits for a backlog at the default node."""
        at_s, (before_s, cpu_before_s, had_backlog) = clock_s(), self._sample
        if at_s - before_s < REFRESH_S:
            return
        cpu_s, pending = time.thread_time(), self._default.pending()
        has_backlog = sum(op == "get" for op, _ in pending) >= OVERFLOW_READS
        self._sample = at_s, cpu_s, has_backlog
        if had_backlog and has_backlog and cpu_s - cpu_before_s < OVERFLOW_CPU * (at_s - before_s):
            self._overflow_until_s = at_s + OVERFLOW_S
        self._may_overflow = at_s < self._overflow_until_s
        if self._may_overflow and at_s >= self._refresh_at_s:
            self._refresh_at_s = at_s + REFRESH_S
            self._start_refresh()
        if self._is_routing and not (self._may_overflow or self._held or self._uses_routes(at_s)):
            self._is_routing = False

    def _uses_routes(self, at_s: float) -> bool:
        if at_s < self._routed_until_s:
            return True
        self._forget_ended_writes()
        return any(last.route is not None for last in self._writes.values())

    def _start_refresh(self) -> None:
        is_idle = self._refreshing is None or self._refreshing.done()
        if is_idle and self._default.opened is not None:
            self._refreshing = asyncio.create_task(self._refresh(), name="dss-cache-homes")

    async def _refresh(self) -> None:
        until_s = self._routed_until_s = clock_s() + VALID_S
        if not self._is_routing:  # Reads have not been tracked so far.
            self._is_routing = True
            self._remember_pending_reads()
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


def _may_follow(write: _Write) -> bool:
    return write.route is None or clock_s() < write.route.until_s


async def _response_of(held: _Held) -> Response:
    return await (await held.sent)


def _keys_of(args: dict[str, Any]) -> list[str]:
    """Return the keys that a request names. The node refuses those that are not strings."""
    if "items" in args:
        keys = [item["key"] for item in args["items"]]
    else:
        keys = args.get("keys", (args.get("key"),))
    return [key for key in keys if type(key) is str]
