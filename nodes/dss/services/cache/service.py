"""What clients ask a cache node for: any key, on any of them.

A local hit is a plain function call: no task, no await, no cycle (process.py).

What must not live here: HTTP (api/cache.py).
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from dss.base import limits
from dss.base.errors import DssError, Unavailable
from dss.core.mesi.effects import (
    FOREVER_MS,
    CacheResult,
    Read,
    ReadOrLoad,
    ReleaseLoadLease,
    Write,
)
from dss.core.mesi.lines import Line
from dss.core.mesi.messages import DELETE
from dss.core.mesi.states import Phase
from dss.memory.ports import KeyPage, ListedKey
from dss.services.cache.process import CacheProcess
from dss.services.cache.views import CacheStats, HomeView, LineView
from dss.transport.ports import Peer

LINE_CALL: Final = "cache.line"
LINE_TIMEOUT_MS: Final = 1_000
COPIES_CALL: Final = "cache.copies"
COPIES_TIMEOUT_MS: Final = 3_000
_LOADS: Final = "\U0010ffff" * (limits.NAME_BYTES_MAX // 4 + 1)
"""In front of the cursor of a COPIES_CALL: list the keys that are being loaded instead of the
copies. It sorts after every key, so a node of an older release returns an empty page."""

_encode = msgspec.msgpack.Encoder().encode


class CacheService(CacheProcess):
    """As its process, with what clients and people may ask."""

    async def start(self) -> None:
        self._transport.on_call(LINE_CALL, self._on_line_call)
        self._transport.on_call(COPIES_CALL, self._on_copies_call)
        await super().start()

    def readiness(self) -> str | None:
        """None: ready; else why not."""
        if not self._agreement.begun:
            return self._agreement.problem() or "waiting for the other cache nodes"
        why = self._failed or self.core.directory.unavailable_reason(self._clock_ms())
        if why and self._memory_work.problem:
            return f"{why}: {self._memory_work.problem}"
        return why or None

    def status(self) -> dict[str, Any]:
        """For status pages: JSON-able."""
        return {
            "memory": self.memory.kind,
            "warnings": self.memory.warnings(),
            "ready": self.readiness() is None,
            "lines": self._agent.line_count,
            "bytes": self._agent.held_bytes,
            "directory_lines": self.core.directory.entry_count,
            "epoch": self.core.epoch,
        }

    def lookup(self, key: str) -> Line | None:
        """A hit on this node, or None. The check and the read of the line's fields must happen
        without an await between them."""
        return self._agent.lookup(key, self._clock_ms())

    def ttl_left_ms(self, line: Line) -> int:
        """Of a line that `lookup` has just found; 0: its value has no end."""
        return line.ttl_left_ms(self._clock_ms())

    def result_from(self, line: Line) -> CacheResult:
        """Return a line that `lookup` has just found as the result of a successful read."""
        left_ms = line.ttl_left_ms(self._clock_ms())
        return CacheResult(
            0, 200, "", "", line.version, line.value, line.content_type, ttl_left_ms=left_ms
        )

    def read_local(self, key: str) -> CacheResult | None:
        """Read `key` from this node's copy. Return None if this node has no valid copy."""
        line = self.lookup(key)
        return None if line is None else self.result_from(line)

    def read(self, key: str) -> asyncio.Future[CacheResult]:
        """Read through the key's home. Errors are in the answer's status."""
        ref, future = self._open()
        if ref:
            self._put(Read(ref, key))
        return future

    def claim(
        self, key: str, *, load_ms: int, wait_ms: int, stale_ms: int = 0
    ) -> asyncio.Future[CacheResult]:
        """Read, or be the one in the whole cluster who loads: then `CacheResult.claim` is above 0.

        Args:
            load_ms: the claim ends after this.
            wait_ms: how long to wait for a value that another one loads.
            stale_ms: also load a value that has at most this left. Others get it meanwhile.
        """
        now_ms = self._clock_ms()
        line = self._agent.lookup(key, now_ms)
        if line is not None and (
            line.expires_ms - now_ms > stale_ms or now_ms < line.loading_until_ms
        ):
            found: asyncio.Future[CacheResult] = self._loop.create_future()
            left_ms = line.ttl_left_ms(now_ms)
            answer = CacheResult(
                0,
                200,
                version=line.version,
                value=line.value,
                content_type=line.content_type,
                ttl_left_ms=left_ms,
            )
            found.set_result(answer)
            return found
        ref, future = self._open()
        if ref:
            self._put(ReadOrLoad(ref, key, load_ms, wait_ms, stale_ms))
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
    ) -> asyncio.Future[CacheResult]:
        """Put, delete, add or touch (`op` of core/mesi/messages); `status` tells errors.

        Args:
            keep_end: `ttl_ms` counts only if this makes the counter; else it keeps its end.
            claim: store only while this claim is open, else 412 `claim_ended`. With DELETE: give
                the claim back, and delete nothing.
            failed: the claim is given back because its load produced no value to store.
        """
        if claim and op == DELETE:
            self._put(ReleaseLoadLease(key, claim, failed))
            given_back: asyncio.Future[CacheResult] = self._loop.create_future()
            given_back.set_result(CacheResult(0, 204))
            return given_back
        ref, future = self._open()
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
        )
        if ref:
            self._put(write)
        return future

    async def line(self, key: str) -> LineView:
        """Where `key` stands: the copy here, and what its home knows."""
        home = self._ring.home(key)
        view: HomeView | None
        if home == self.node_id:
            view = self._home_view(key)
        else:
            try:
                answer = await self._transport.call(home, LINE_CALL, key.encode(), LINE_TIMEOUT_MS)
                view = msgspec.msgpack.decode(answer, type=HomeView)
            except DssError:
                view = None
        state, version, left = self._agent.state_of(key, self._clock_ms())
        return LineView(
            key=key,
            state=state.name,
            version=version,
            home=home,
            owner=view.owner if view else None,
            sharers=view.sharers if view else None,
            phase=view.phase if view else None,
            epoch=self.core.epoch,
            lease_ms_left=left if 0 < left < FOREVER_MS // 2 else None,
            node=self.node_id,
        )

    async def cached_keys(self, prefix: str, after: str) -> KeyPage:
        """The next keys that nodes have copies of, in order: main memory may have lost them.

        A node that another one stands in for is not asked, nor one of an older release.

        Raises:
            Unavailable: a node does not answer.
        """
        found = self._copies_here(prefix, after)
        routes, body = self._agent.routes, _encode((prefix, after))
        for node in self._peers:
            if node == self.node_id or node in self._older or routes.node_of(node) != node:
                continue
            try:
                answer = await self._transport.call(node, COPIES_CALL, body, COPIES_TIMEOUT_MS)
            except DssError as error:
                why = f"{node} does not say which copies it has: repeat the request"
                raise Unavailable(why) from error
            found |= msgspec.msgpack.decode(answer, type=dict[str, str])
        keys = sorted(found)[: limits.BATCH_ITEMS_MAX]
        last = keys[-1] if len(keys) == limits.BATCH_ITEMS_MAX else ""
        return KeyPage([ListedKey(key, found[key]) for key in keys], last)

    async def loading_keys(self, prefix: str, after: str) -> KeyPage:
        """Return the next keys that are being loaded, in order. Raises as `copies`."""
        return await self.cached_keys(prefix, _LOADS + after)

    def stats(self) -> CacheStats:
        """Counters since start. Walks all lines: not for every request."""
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

    def _on_line_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._home_view(bytes(body).decode())))

    def _on_copies_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._copies_here(*msgspec.msgpack.decode(body, type=tuple[str, str]))))

    def _copies_here(self, prefix: str, after: str) -> dict[str, str]:
        """Key -> content type, of one page. Walks all lines."""
        keys: Iterable[str] = self._agent.keys()
        if after.startswith(_LOADS):
            after = after.removeprefix(_LOADS)
            directories = (self.core.directory, *self.core.handover.failover_homes.values())
            keys = (key for directory in directories for key in directory.loading_keys())
        now_ms = self._clock_ms()
        wanted = (key for key in keys if key > after and key.startswith(prefix))
        page = heapq.nsmallest(limits.BATCH_ITEMS_MAX, wanted)
        lines = {key: self._agent.peek(key, now_ms) for key in page}
        return {key: line.content_type if line else "" for key, line in lines.items()}

    def _home_view(self, key: str) -> HomeView:
        _, owner, sharers, phase = self.core.directory.view(key, self._clock_ms())
        return HomeView(owner, sharers, "" if phase is Phase.IDLE else phase.name)
