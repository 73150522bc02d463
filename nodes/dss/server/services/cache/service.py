"""The primitive reads and writes of a cache node. Any node accepts any key.

A local hit is a plain function call, which creates no task and does not wait for the event loop.
These primitives ignore tag-based invalidation: operations.py adds it to build the operations that
clients see.
"""

import asyncio
from functools import cached_property
from typing import Any, Final

import msgspec

from dss.server.core.mesi.effects import (
    CacheResult,
    Read,
    ReadOrLoad,
    ReleaseLoadLease,
    Watch,
    Write,
)
from dss.server.core.mesi.lines import Line
from dss.server.core.mesi.messages import DELETE, RequestId
from dss.server.services.cache.diagnostics import Diagnostics
from dss.server.services.cache.process import CacheProcess, result_at
from dss.server.services.cache.views import HomeNode, Homes

CACHE_WATCH_MS: Final = 10_000
"""A node renews its watch on a key this often. That bounds how long a watch outlives its clients,
and the delay if a notification is lost.
"""


class UnreachedHome(msgspec.Struct, frozen=True):
    """A home to whose keys this node has no working route."""

    owner: str
    """The live node that serves the keys, or "" if none is known."""
    wait_ms: int
    """How long this node's takeover must still wait for the home's leases to expire, or 0."""


class CacheService(CacheProcess):
    """The read, write and status operations of a cache node. `CacheProcess` runs the node."""

    @cached_property
    def diagnostics(self) -> Diagnostics:
        return Diagnostics(self, self._transport, self._clock_ms)

    async def start(self) -> None:
        self.diagnostics.start()
        await super().start()

    def readiness(self) -> str | None:
        """Return None if this node is ready to serve, or else the reason why it is not."""
        if not self._agreement.started:
            return self._agreement.problem() or "waiting for the other cache nodes"
        reason = self._failure or self.core.directory.unavailable_reason(self._clock_ms())
        if reason and self._store_driver.problem:
            return f"{reason}: {self._store_driver.problem}"
        if self._agent.routes.has_yielded:
            return "this node cannot reach the backing store, so other cache nodes serve its keys"
        return reason or None

    def unreached_homes(self) -> dict[str, UnreachedHome]:
        routes, takeovers, now_ms = self._agent.routes, self.core.takeovers, self._clock_ms()
        found = {}
        for home in self.core.peers.processes:
            owner = routes.unreachable_owner(home, now_ms)
            wait_ms = takeovers.wait_ms(home, now_ms) if takeovers else 0
            if owner or wait_ms or not routes.is_usable(routes.node_of(home)):
                found[home] = UnreachedHome(owner, wait_ms)
        return found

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
            "unreached_homes": msgspec.to_builtins(self.unreached_homes()),
        }

    def homes(self) -> Homes:
        """Return the home of every hash slot, and which homes this node considers serving."""
        ring, agent = self.ring, self._agent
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
        return result_at(line, self._clock_ms())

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
            hit.set_result(result_at(line, now_ms))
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
            self._enqueue(Watch(ref, key, version, CACHE_WATCH_MS))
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
