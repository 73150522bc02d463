"""Reads a cache node's state outside the coherence protocol: peeks, key lists and statistics."""

import contextlib
import heapq
from collections.abc import Callable, Iterable
from typing import Final

from dss.base import limits
from dss.base.errors import DssError, Unavailable
from dss.base.slots import slot_of
from dss.server.backing_store.ports import KeyPage, ListedKey, Stored
from dss.server.core.mesi.effects import (
    FOREVER_MS,
    CacheResult,
)
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.request_ids import split_log
from dss.server.core.mesi.states import Phase
from dss.server.services.cache.process import CacheProcess, result_at
from dss.server.services.cache.views import CacheStats, HomeView, LineView
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

LINE: Final = Method[bytes, HomeView]("cache.line", 1_000)
PEEK: Final = Method[bytes, Stored | None]("cache.peek", 3_000)
PEEK_COPY: Final = Method[bytes, CacheResult | None]("cache.peek_copy", 1_000)
"""The request of these three methods is the key, in UTF-8."""
COPIES: Final = Method[tuple[str, str], dict[str, str]]("cache.copies", 3_000)
_LOADING_CURSOR_PREFIX: Final = "\U0010ffff" * (limits.NAME_BYTES_MAX // 4 + 1)
"""A special cursor prefix for COPIES, the request that lists a peer's cached keys.

With this prefix, the peer lists the keys whose value a client is loading instead. The prefix sorts
after every key, so it is never the cursor of a key.
"""


class Diagnostics:
    """Inspects the cache of `process`, for its clients and its peers."""

    def __init__(
        self, process: CacheProcess, transport: Transport, clock_ms: Callable[[], int]
    ) -> None:
        self._process = process
        self._transport = transport
        self._clock_ms = clock_ms
        self._me = process.node_id

    @property
    def _core(self) -> CacheNode:
        """The current coherence state machine. A restart replaces it."""
        return self._process.core

    def start(self) -> None:
        LINE.serve(self._transport, lambda _, key: self._home_view(key.decode()))
        PEEK.serve(self._transport, lambda _, key: self._read_store(key.decode()))
        PEEK_COPY.serve(self._transport, lambda _, key: self._peek_copy(key.decode()))
        COPIES.serve(self._transport, lambda _, request: self._local_keys(*request))

    async def line(self, key: str) -> LineView:
        """Describe `key` for diagnostics: its state on this node, and which nodes cache it."""
        home = self._process.ring.home(key)
        view: HomeView | None
        if home == self._me:
            view = self._home_view(key)
        else:
            try:
                view = await LINE.call(self._transport, home, key.encode())
            except DssError:
                view = None
        state, version, lease_left_ms = self._core.agent.state_of(key, self._clock_ms())
        return LineView(
            key=key,
            state=state.name,
            version=version,
            home=home,
            owner=view.owner if view else None,
            sharers=view.sharers if view else None,
            phase=view.phase if view else None,
            epoch=self._core.epoch,
            lease_ms_left=lease_left_ms if 0 < lease_left_ms < FOREVER_MS // 2 else None,
            node=self._me,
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
        node = self._core.agent.routes.node_of(self._process.ring.home(key))
        if node == self._me:
            stored = await self._read_store(key)
        else:
            try:
                stored = await PEEK.call(self._transport, node, key.encode())
            except DssError as error:
                raise Unavailable(
                    f"{node} serves this key, and could not peek at it: {error.message}. Retry"
                ) from error
        now_ms = self._process.memory.unix_ms()
        if stored is None or 0 < stored.expires_unix_ms <= now_ms:
            return await self._peek_at_peers(key) or CacheResult(0, 404, "not_found", "no such key")
        left_ms = max(0, stored.expires_unix_ms - now_ms)
        content_type = split_log(stored.content_type)[0]
        return CacheResult(
            0, 200, "", "", stored.version, stored.value, content_type, ttl_left_ms=left_ms
        )

    async def cached_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the next sorted page of the keys that any node has cached.

        The backing store may have evicted these keys already. A node is skipped if it is down and
        another node serves its keys.

        Raises:
            Unavailable: a node did not respond.
        """
        content_types = self._local_keys(prefix, after)
        routes = self._core.agent.routes
        for node in self._process.peers:
            if node == self._me or routes.node_of(node) != node:
                continue
            try:
                content_types |= await COPIES.call(self._transport, node, (prefix, after))
            except DssError as error:
                reason = f"{node} did not list its cached keys: retry the request"
                raise Unavailable(reason) from error
        return _page(content_types)

    async def loading_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the next sorted page of the keys that have a load lease on any node.

        A key has a load lease while a client is loading its value from the source, such as a
        database.

        Raises:
            Unavailable: a node did not respond.
        """
        return await self.cached_keys(prefix, _LOADING_CURSOR_PREFIX + after)

    async def served_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the same as `cached_keys` for the keys that this node serves, without any peer."""
        return _page(self._page_of(self._core.directory.tracked_keys(), prefix, after))

    async def served_loading_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the same as `loading_keys` for the keys that this node serves."""
        return _page(self._local_keys(prefix, _LOADING_CURSOR_PREFIX + after))

    def stats(self) -> CacheStats:
        """Return this node's statistics. This scans the whole cache, so call it rarely."""
        counters, agent = self._core.agent.counters, self._core.agent
        reads = counters.hits + counters.misses
        return CacheStats(
            node=self._me,
            hits=counters.hits,
            misses=counters.misses,
            writes=counters.writes,
            invalidations=counters.invalidations,
            evictions=counters.evictions,
            lapsed=counters.lapsed,
            hit_ratio=round(counters.hits / reads, 4) if reads else 0.0,
            lines=agent.line_count,
            bytes=agent.held_bytes,
            capacity_bytes=self._process.capacity_bytes,
            states=agent.states(),
            directory_lines=self._core.directory.entry_count,
            open_requests=agent.pending_count,
            memory=self._process.memory.kind,
            warnings=self._process.memory.warnings(),
            stands_in_for=self._core.handover.replaced_homes,
            homes=sorted(self._process.peers),
        )

    def _peek_copy(self, key: str) -> CacheResult | None:
        now_ms = self._clock_ms()
        line = self._core.agent.peek(key, now_ms)
        return None if line is None else result_at(line, now_ms)

    async def _peek_at_peers(self, key: str) -> CacheResult | None:
        """Return another node's copy of `key`, or None if no node responds with one.

        Cache hits never reach the backing store, so it can evict a value that is still being read.
        """
        for node in [node for node in self._process.peers if node != self._me]:
            with contextlib.suppress(DssError):
                copy = await PEEK_COPY.call(self._transport, node, key.encode())
                if copy is not None:
                    return copy
        return None

    async def _read_store(self, key: str) -> Stored | None:
        # The backing store accepts operations only for the hash slots that this process acquired.
        if not self._core.handover.directory_of(key).serves(key, self._clock_ms()):
            raise Unavailable(f"{self._me} does not serve this key right now: retry")
        return await self._process.memory.read(slot_of(key), key)

    def _local_keys(self, prefix: str, after: str) -> dict[str, str]:
        """Return one page of this node's cached keys, with their content types.

        `after` is the pagination cursor. If it starts with `_LOADING_CURSOR_PREFIX`, the page
        instead lists the keys whose values clients are loading. Each call scans all keys.
        """
        keys: Iterable[str] = self._core.agent.keys()
        if after.startswith(_LOADING_CURSOR_PREFIX):
            after = after.removeprefix(_LOADING_CURSOR_PREFIX)
            directories = (self._core.directory, *self._core.handover.failover_homes.values())
            keys = (key for directory in directories for key in directory.loading_keys())
        return self._page_of(keys, prefix, after)

    def _page_of(self, keys: Iterable[str], prefix: str, after: str) -> dict[str, str]:
        now_ms = self._clock_ms()
        matching = (key for key in keys if key > after and key.startswith(prefix))
        page = heapq.nsmallest(limits.BATCH_ITEMS_MAX, matching)
        lines = {key: self._core.agent.peek(key, now_ms) for key in page}
        return {key: line.content_type if line else "" for key, line in lines.items()}

    def _home_view(self, key: str) -> HomeView:
        _, owner, sharers, phase = self._core.directory.view(key, self._clock_ms())
        return HomeView(owner, sharers, "" if phase is Phase.IDLE else phase.name)


def _page(content_types: dict[str, str]) -> KeyPage:
    keys = sorted(content_types)[: limits.BATCH_ITEMS_MAX]
    last = keys[-1] if len(keys) == limits.BATCH_ITEMS_MAX else ""
    return KeyPage([ListedKey(key, content_types[key]) for key in keys], last)
