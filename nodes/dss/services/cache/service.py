"""The primitive reads and writes of a cache node. Any node accepts any key.

A local hit is a plain function call, which creates no task and does not wait for the event loop.
These primitives ignore tag-based invalidation: operations.py adds it to build the operations that
clients see.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from dss.backing_store.ports import KeyPage, ListedKey, Stored
from dss.base import limits
from dss.base.errors import DssError, Unavailable
from dss.base.slots import slot_of
from dss.core.mesi.effects import (
    FOREVER_MS,
    CacheResult,
    Read,
    ReadOrLoad,
    ReleaseLoadLease,
    Watch,
    Write,
)
from dss.core.mesi.lines import Line
from dss.core.mesi.messages import DELETE, RequestId
from dss.core.mesi.request_ids import split_log
from dss.core.mesi.states import Phase
from dss.services.cache.process import CacheProcess
from dss.services.cache.views import CacheStats, HomeNode, Homes, HomeView, LineView
from dss.transport.ports import Peer

LINE_CALL: Final = "cache.line"
LINE_TIMEOUT_MS: Final = 1_000
PEEK_CALL: Final = "cache.peek"
PEEK_COPY_CALL: Final = "cache.peek_copy"
PEEK_TIMEOUT_MS: Final = 3_000
COPIES_CALL: Final = "cache.copies"
COPIES_TIMEOUT_MS: Final = 3_000
_LOADING_CURSOR_PREFIX: Final = "\U0010ffff" * (limits.NAME_BYTES_MAX // 4 + 1)
"""A special cursor prefix for COPIES_CALL, the request that lists a peer's cached keys.

With this prefix, the peer lists the keys whose value a client is loading instead. The prefix sorts
after every key, so a peer of an older release returns an empty page.
"""

_encode = msgspec.msgpack.Encoder().encode


class CacheService(CacheProcess):
    """The read, write and status operations of a cache node. `CacheProcess` runs the node."""

    async def start(self) -> None:
        self._transport.on_call(LINE_CALL, self._on_line_call)
        self._transport.on_call(COPIES_CALL, self._on_copies_call)
        self._transport.on_call(PEEK_CALL, self._on_peek_call)
        self._transport.on_call(PEEK_COPY_CALL, self._on_peek_copy_call)
        await super().start()

    def readiness(self) -> str | None:
        """Return None if this node is ready to serve, or else the reason why it is not."""
        if not self._agreement.started:
            return self._agreement.problem() or "waiting for the other cache nodes"
        reason = self._failure or self.core.directory.unavailable_reason(self._clock_ms())
        if reason and self._store_driver.problem:
            return f"{reason}: {self._store_driver.problem}"
        return reason or None

    def status(self) -> dict[str, Any]:
        """Return a JSON-serializable summary for status pages."""
        return {
            "memory": self.memory.kind,
            "warnings": self.memory.warnings(),
            "ready": self.readiness() is None,
            "lines": self._agent.line_count,
            "bytes": self._agent.held_bytes,
            "directory_lines": self.core.directory.entry_count,
            "epoch": self.core.epoch,
        }

    def homes(self) -> Homes:
        """Return the home of every hash slot, and which homes this node considers serving."""
        ring, agent = self._ring, self._agent
        nodes = [HomeNode(node, agent.serving_boot(node)) for node in ring.nodes]
        return Homes(agent.routes.boots[self.node_id], nodes, ring.owner_indexes)

    def lookup(self, key: str) -> Line | None:
        """Return the cache line of `key` if this node has a valid cached copy, or else None.

        The caller must read the line's fields before its next await, because the line can be
        invalidated at any await.
        """
        return self._agent.lookup(key, self._clock_ms())

    def lookup_many(self, keys: list[str]) -> list[Line | None]:
        """Return the result of `lookup` for each key."""
        lookup, now_ms = self._agent.lookup, self._clock_ms()
        return [lookup(key, now_ms) for key in keys]

    def ttl_left_ms(self, line: Line) -> int:
        """Return the remaining TTL of a cache line from `lookup`, or 0 if the value has no TTL.

        Call this immediately after `lookup`.
        """
        return line.ttl_left_ms(self._clock_ms())

    def result_from(self, line: Line) -> CacheResult:
        """Convert a cache line that `lookup` has just returned into a successful read result."""
        return self._result_at(line, self._clock_ms())

    def read_local(self, key: str) -> CacheResult | None:
        """Read `key` from this node's own cache. Return None if it has no valid copy."""
        line = self.lookup(key)
        return None if line is None else self.result_from(line)

    def read(self, key: str) -> asyncio.Future[CacheResult]:
        """Read `key` through its home, the node that orders the key's writes.

        A failure is reported in the result's status.
        """
        ref, future = self._new_request()
        if ref:
            self._enqueue(Read(ref, key))
        return future

    def claim(
        self, key: str, *, load_ms: int, wait_ms: int, stale_ms: int = 0
    ) -> asyncio.Future[CacheResult]:
        """Read `key`, or acquire its load lease: the exclusive right to load the missing value.

        If a lease is granted, its number is in the result's `claim` field. Otherwise that field is
        0.

        Args:
            load_ms: how long the lease lasts.
            wait_ms: how long to wait for a value that another client is loading.
            stale_ms: also grant a lease if the value expires within this time. Other clients still
                get the current value during the reload.
        """
        now_ms = self._clock_ms()
        line = self._agent.lookup(key, now_ms)
        if line is not None and (
            line.expires_ms - now_ms > stale_ms or now_ms < line.loading_until_ms
        ):
            hit: asyncio.Future[CacheResult] = self._loop.create_future()
            hit.set_result(self._result_at(line, now_ms))
            return hit
        ref, future = self._new_request()
        if ref:
            self._enqueue(ReadOrLoad(ref, key, load_ms, wait_ms, stale_ms))
        return future

    def watch(self, key: str, version: int) -> asyncio.Future[CacheResult]:
        """Wait until `key` may no longer have `version`, which is 0 for a missing key.

        The wait can also end without a change, so the caller must read the key again.
        """
        ref, future = self._new_request()
        if ref:
            self._enqueue(Watch(ref, key, version, limits.CACHE_WATCH_MS))
        return future

    def write(
        self,
        key: str,
        op: int,
        value: bytes = b"",
        content_type: str = "",
        ttl_ms: int = 0,
        if_match: tuple[int, ...] | None = None,
        if_none_match: tuple[int, ...] | None = None,
        delta: int = 0,
        *,
        keep_end: bool = False,
        claim: int = 0,
        failed: bool = False,
        request_id: RequestId | None = None,
    ) -> asyncio.Future[CacheResult]:
        """Put, delete, increment or touch a value. A failure is reported in the result's status.

        Args:
            op: PUT, DELETE, INCR or TOUCH, from core/mesi/messages.py.
            keep_end: for INCR, apply `ttl_ms` only if this write creates the counter.
            claim: the number of the client's load lease (its right to load this value), or 0. With
                a lease number, a PUT fails with 412 `claim_ended` if the lease has ended, and a
                DELETE only releases the lease.
            failed: for a DELETE that releases a lease, True if the client could not load a value.
            request_id: for an INCR or a PUT, deduplicates the attempts of one client request.
        """
        if claim and op == DELETE:
            self._enqueue(ReleaseLoadLease(key, claim, failed))
            released: asyncio.Future[CacheResult] = self._loop.create_future()
            released.set_result(CacheResult(0, 204))
            return released
        ref, future = self._new_request()
        write = Write(
            ref,
            key,
            op,
            value,
            content_type,
            ttl_ms,
            if_match,
            if_none_match,
            delta,
            keep_end,
            claim,
            request_id,
        )
        if ref:
            self._enqueue(write)
        return future

    async def line(self, key: str) -> LineView:
        """Describe `key` for diagnostics: its state on this node, and which nodes cache it."""
        home = self._ring.home(key)
        view: HomeView | None
        if home == self.node_id:
            view = self._home_view(key)
        else:
            try:
                response = await self._transport.call(
                    home, LINE_CALL, key.encode(), LINE_TIMEOUT_MS
                )
                view = msgspec.msgpack.decode(response, type=HomeView)
            except DssError:
                view = None
        state, version, lease_left_ms = self._agent.state_of(key, self._clock_ms())
        return LineView(
            key=key,
            state=state.name,
            version=version,
            home=home,
            owner=view.owner if view else None,
            sharers=view.sharers if view else None,
            phase=view.phase if view else None,
            epoch=self.core.epoch,
            lease_ms_left=lease_left_ms if 0 < lease_left_ms < FOREVER_MS // 2 else None,
            node=self.node_id,
        )

    async def peek(self, key: str) -> CacheResult:
        """Read `key` without caching it or counting a hit or a miss.

        The value comes from this node's copy, the backing store or another node's copy, in that
        order. Only the node that serves a key may read it from the backing store.

        Raises:
            DssError: that node or the backing store is unavailable.
        """
        if (copy := self._peek_copy(key)) is not None:
            return copy
        node = self._agent.routes.node_of(self._ring.home(key))
        if node == self.node_id:
            stored = await self._read_store(key)
        else:
            try:
                response = await self._transport.call(
                    node, PEEK_CALL, key.encode(), PEEK_TIMEOUT_MS
                )
            except DssError as error:
                raise Unavailable(
                    f"{node} serves this key, and could not peek at it: {error.message}. Retry, or "
                    f"read the key without peek if {node} runs an older release"
                ) from error
            stored = msgspec.msgpack.decode(response, type=Stored | None)
        now_ms = self.memory.unix_ms()
        if stored is None or 0 < stored.expires_unix_ms <= now_ms:
            return await self._peek_at_peers(key) or CacheResult(0, 404, "not_found", "no such key")
        left_ms = max(0, stored.expires_unix_ms - now_ms)
        content_type = split_log(stored.content_type)[0]
        return CacheResult(
            0, 200, "", "", stored.version, stored.value, content_type, ttl_left_ms=left_ms
        )

    async def cached_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the next sorted page of the keys that any node has cached.

        The backing store may have evicted these keys already. A node is skipped if it runs an older
        release, or if it is down and another node serves its keys.

        Raises:
            Unavailable: a node did not respond.
        """
        content_types = self._local_keys(prefix, after)
        routes, body = self._agent.routes, _encode((prefix, after))
        for node in self._peers:
            if node == self.node_id or node in self._older_nodes or routes.node_of(node) != node:
                continue
            try:
                response = await self._transport.call(node, COPIES_CALL, body, COPIES_TIMEOUT_MS)
            except DssError as error:
                reason = f"{node} did not list its cached keys: retry the request"
                raise Unavailable(reason) from error
            content_types |= msgspec.msgpack.decode(response, type=dict[str, str])
        keys = sorted(content_types)[: limits.BATCH_ITEMS_MAX]
        last = keys[-1] if len(keys) == limits.BATCH_ITEMS_MAX else ""
        return KeyPage([ListedKey(key, content_types[key]) for key in keys], last)

    async def loading_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the next sorted page of the keys that have a load lease on any node.

        A key has a load lease while a client is loading its value from the source, such as a
        database.

        Raises:
            Unavailable: a node did not respond.
        """
        return await self.cached_keys(prefix, _LOADING_CURSOR_PREFIX + after)

    def stats(self) -> CacheStats:
        """Return this node's statistics. This scans the whole cache, so call it rarely."""
        counters, agent = self._agent.counters, self._agent
        reads = counters.hits + counters.misses
        return CacheStats(
            node=self.node_id,
            hits=counters.hits,
            misses=counters.misses,
            writes=counters.writes,
            invalidations=counters.invalidations,
            evictions=counters.evictions,
            lapsed=counters.lapsed,
            hit_ratio=round(counters.hits / reads, 4) if reads else 0.0,
            lines=agent.line_count,
            bytes=agent.held_bytes,
            capacity_bytes=self.capacity_bytes,
            states=agent.states(),
            directory_lines=self.core.directory.entry_count,
            open_requests=agent.pending_count,
            memory=self.memory.kind,
            warnings=self.memory.warnings(),
            stands_in_for=self.core.handover.replaced_homes,
            homes=sorted(self._peers),
        )

    @staticmethod
    def _result_at(line: Line, now_ms: int) -> CacheResult:
        left_ms = line.ttl_left_ms(now_ms)
        return CacheResult(
            0, 200, "", "", line.version, line.value, line.content_type, ttl_left_ms=left_ms
        )

    def _on_line_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._home_view(bytes(body).decode())))

    def _peek_copy(self, key: str) -> CacheResult | None:
        now_ms = self._clock_ms()
        line = self._agent.peek(key, now_ms)
        return None if line is None else self._result_at(line, now_ms)

    async def _peek_at_peers(self, key: str) -> CacheResult | None:
        """Return another node's copy of `key`, or None if no node responds with one.

        Cache hits never reach the backing store, so it can evict a value that is still being read.
        """
        for node in [node for node in self._peers if node != self.node_id]:
            with contextlib.suppress(DssError):
                body = await self._transport.call(
                    node, PEEK_COPY_CALL, key.encode(), LINE_TIMEOUT_MS
                )
                copy: CacheResult | None = msgspec.msgpack.decode(body, type=CacheResult | None)
                if copy is not None:
                    return copy
        return None

    def _on_peek_copy_call(
        self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]
    ) -> None:
        reply(200, _encode(self._peek_copy(bytes(body).decode())))

    def _on_peek_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        def respond(read: asyncio.Future[Stored | None]) -> None:
            try:
                reply(200, _encode(read.result()))
            except DssError as error:
                reply(error.status, _encode(error.body()))

        self._read_store(bytes(body).decode()).add_done_callback(respond)

    def _read_store(self, key: str) -> asyncio.Future[Stored | None]:
        # The backing store accepts operations only for the hash slots that this process acquired.
        if not self.core.handover.directory_of(key).serves(key, self._clock_ms()):
            raise Unavailable(f"{self.node_id} does not serve this key right now: retry")
        return self.memory.read(slot_of(key), key)

    def _on_copies_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._local_keys(*msgspec.msgpack.decode(body, type=tuple[str, str]))))

    def _local_keys(self, prefix: str, after: str) -> dict[str, str]:
        """Return one page of this node's cached keys, with their content types.

        `after` is the pagination cursor. If it starts with `_LOADING_CURSOR_PREFIX`, the page
        instead lists the keys whose values clients are loading. Each call scans all keys.
        """
        keys: Iterable[str] = self._agent.keys()
        if after.startswith(_LOADING_CURSOR_PREFIX):
            after = after.removeprefix(_LOADING_CURSOR_PREFIX)
            directories = (self.core.directory, *self.core.handover.failover_homes.values())
            keys = (key for directory in directories for key in directory.loading_keys())
        now_ms = self._clock_ms()
        matching = (key for key in keys if key > after and key.startswith(prefix))
        page = heapq.nsmallest(limits.BATCH_ITEMS_MAX, matching)
        lines = {key: self._agent.peek(key, now_ms) for key in page}
        return {key: line.content_type if line else "" for key, line in lines.items()}

    def _home_view(self, key: str) -> HomeView:
        _, owner, sharers, phase = self.core.directory.view(key, self._clock_ms())
        return HomeView(owner, sharers, "" if phase is Phase.IDLE else phase.name)
