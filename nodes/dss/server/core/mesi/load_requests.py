"""The requester's side of single-flight loading: read a value, or get the lease to load it.

Each request starts as an ordinary read (agent.py), which locates the key's home node and caches the
value if there is one. If the value is missing or about to expire, this node requests the load
lease, the exclusive right to load the value, from the home (load_leases.py). The lease request
bypasses the per-key queue of this node's reads and writes, because it may have to wait at the home
for another client's load. If it waited in that queue, it would block the write that stores the
loaded value.

If the home cannot grant a lease, the client still gets the result of the read. The client can then
load the value from its source, but does not store it in the cache.

A watch (watches.py) is the same request without the read and without a lease.
"""

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from dss.base import limits
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.deadlines import Deadlines
from dss.server.core.mesi.effects import (
    CacheResult,
    Read,
    ReadOrLoad,
    Receive,
    ReleaseLoadLease,
    Send,
    Watch,
)
from dss.server.core.mesi.messages import EndLoadLease, GetLoadLease, LoadLeaseReply, describe_key

REFRESH_SUPPRESS_MS = 100
"""After a node learns that a client is reloading a value that is about to expire, it does not
request the right to reload that value for this long.
"""


class LoadOperation:
    """The state of one client's request to read a key, or else get the right to load its value."""

    __slots__ = ("is_last", "op", "read_result", "until_ms")

    def __init__(self, op: ReadOrLoad, until_ms: int) -> None:
        self.op = op
        self.until_ms = until_ms
        self.read_result: CacheResult | None = None
        """The result of the most recent read."""
        self.is_last = False
        """True once the client's wait has timed out, so the current read's result is final."""


class LeaseRequest:
    """A request for a load lease (the right to load a key's value), pending at the home node."""

    __slots__ = ("end_ms", "load", "node")

    def __init__(self, load: LoadOperation, node: str, end_ms: int) -> None:
        self.load: LoadOperation | None = load
        """The client's operation, or None if the client has stopped waiting. In that case, if the
        home node grants the lease anyway, this node releases it at once.
        """
        self.node = node
        self.end_ms = end_ms


class PendingWatch(NamedTuple):
    """A watch that was sent to `node`, and that ends at `end_ms` if no reply arrives."""

    op: Watch
    node: str
    end_ms: int


class LoadRequester:
    """Executes clients' requests to read a key, or else get the exclusive right to load its value.

    Args:
        agent: the part of this node that holds cached copies, which performs the reads.
        home_of: maps a key to the node id of its home.
    """

    def __init__(self, agent: Agent, home_of: Callable[[str], str]) -> None:
        self.reading: dict[int, LoadOperation] = {}
        """The operations with a read in progress, by request id. The results go to `on_read`."""
        self._agent = agent
        self._home_of = home_of
        self._pending: dict[int, LeaseRequest] = {}
        self._watches: dict[int, PendingWatch] = {}
        self._next_request = 1
        self._deadlines: Deadlines[int] = Deadlines()
        self._backoffs: Deadlines[LoadOperation] = Deadlines()

    # --- clients ----------------------------------------------------------------------------

    def on_read_or_load(self, op: ReadOrLoad, now_ms: int) -> None:
        self._read(LoadOperation(op, now_ms + op.wait_ms), now_ms)

    def on_read(self, result: CacheResult, now_ms: int) -> None:
        """Handle the result of a read by a client that has offered to load the value.

        If the value is missing or about to expire, request the load lease: the client's exclusive
        right to load the value. Otherwise return the result to the client.
        """
        load = self.reading.pop(result.ref)
        expiring = result.status == 200 and 0 < result.ttl_left_ms <= load.op.stale_ms
        if load.is_last or not (expiring or result.status == 404):
            self._agent.emit(result)
            return
        self._request_lease(load, result, now_ms)

    def on_watch(self, op: Watch, now_ms: int) -> None:
        node = self._node_of(op.key)
        if not node:
            self._agent.emit(CacheResult(op.ref, 204))
            return
        request = self._send_request(node, op.key, op.version, 0, op.wait_ms)
        end_ms = now_ms + op.wait_ms + limits.CACHE_REQUEST_MS
        self._watches[request] = PendingWatch(op, node, end_ms)
        self._deadlines.add(request, end_ms)

    def on_release(self, event: ReleaseLoadLease) -> None:
        self._agent.on_loading(event.key, 0)
        node = self._node_of(event.key)
        if node:
            self._release(node, event.key, event.claim, failed=event.failed)

    # --- events -----------------------------------------------------------------------------

    def on_reply(self, event: Receive, now_ms: int) -> None:
        """Handle a home node's reply to a request for the right to load a key's value.

        Ignore the reply if it is stale or a duplicate.
        """
        message, agent = event.message, self._agent
        assert type(message) is LoadLeaseReply, message
        if message.epoch != agent.epoch or message.boot != agent.boot:
            return
        if message.home_boot != agent.routes.boots.get(event.peer):
            return
        if message.request in self._watches:
            self._end_watch(message.request)
            return
        pending = self._pending.pop(message.request, None)
        if pending is None:
            return
        self._deadlines.remove(message.request, pending.end_ms)
        load = pending.load
        if load is None:
            if message.claim:
                self._release(event.peer, message.key, message.claim)
        elif message.reread:
            self._reread(load, message.backoff_ms, now_ms)
        else:
            self._respond(load, message.claim, message.reason, now_ms)

    def on_lost(self, node: str, now_ms: int) -> None:
        """Restart the reads that have asked `node` for the right to load a value (a load lease).

        The link to `node` went down or was replaced, so its replies may have been lost.
        """
        for pending in self._pending.values():
            if pending.node == node and pending.load is not None:
                load, pending.load = pending.load, None
                self._reread(load, 0, now_ms)
        for request, watch in list(self._watches.items()):
            if watch.node == node:
                self._end_watch(request)

    def on_keys_moved(self) -> None:
        """End the watches at nodes that no longer serve their keys. Such a node may be frozen."""
        for request, watch in list(self._watches.items()):
            if watch.node != self._node_of(watch.op.key):
                self._end_watch(request)

    def on_tick(self, now_ms: int) -> None:
        for load in self._backoffs.due(now_ms):
            self._read(load, now_ms)
        for request in self._deadlines.due(now_ms):
            if request in self._watches:
                self._end_watch(request)
                continue
            pending = self._pending[request]
            timed_out, pending.load = pending.load, None
            if timed_out is None:
                del self._pending[request]
                continue
            # Keep the entry a little longer, so that a lease granted late can be released.
            pending.end_ms = now_ms + limits.CACHE_REQUEST_MS
            self._deadlines.add(request, pending.end_ms)
            self._respond(timed_out, 0, "the request to its home node timed out", now_ms)

    def next_deadline_ms(self) -> int:
        return min(self._backoffs.next_ms(), self._deadlines.next_ms())

    # --- steps ------------------------------------------------------------------------------

    def _read(self, load: LoadOperation, now_ms: int) -> None:
        load.is_last = load.read_result is not None and now_ms >= load.until_ms
        self.reading[load.op.ref] = load
        self._agent.on_operation(Read(load.op.ref, load.op.key), now_ms)

    def _reread(self, load: LoadOperation, backoff_ms: int, now_ms: int) -> None:
        """Read the key again after `backoff_ms`, if the client's previous read found no value.

        If that read found a value that is about to expire, return it to the client instead.
        """
        assert load.read_result is not None, load.op
        if load.read_result.status == 200:
            self._respond(load, 0, "", now_ms)
        elif backoff_ms:
            self._backoffs.add(load, now_ms + backoff_ms)
        else:
            self._read(load, now_ms)

    def _request_lease(self, load: LoadOperation, read_result: CacheResult, now_ms: int) -> None:
        load.read_result = read_result
        key = load.op.key
        node = self._node_of(key)
        if not node:
            self._respond(load, 0, "its home node is unreachable", now_ms)
            return
        if len(self._pending) >= limits.CACHE_PENDING_MAX:
            self._respond(load, 0, "this node has too many pending cache requests", now_ms)
            return
        park_ms = max(0, min(load.until_ms - now_ms, limits.CACHE_REQUEST_MS))
        version = read_result.version if read_result.status == 200 else 0
        request = self._send_request(node, key, version, load.op.load_ms, park_ms)
        pending = LeaseRequest(load, node, now_ms + park_ms + limits.CACHE_REQUEST_MS)
        self._pending[request] = pending
        self._deadlines.add(request, pending.end_ms)

    def _send_request(self, node: str, key: str, version: int, load_ms: int, park_ms: int) -> int:
        """Send a GetLoadLease, and return its request id."""
        request = self._next_request
        self._next_request += 1
        message = GetLoadLease(
            key,
            self._agent.epoch,
            self._agent.routes.boots[node],
            request,
            min(next(iter(self._pending), request), next(iter(self._watches), request)),
            limits.CACHE_REQUEST_MS,
            version,
            load_ms,
            park_ms,
        )
        self._agent.emit(Send(node, message))
        return request

    def _end_watch(self, request: int) -> None:
        watch = self._watches.pop(request)
        self._deadlines.remove(request, watch.end_ms)
        self._agent.emit(CacheResult(watch.op.ref, 204))

    def _respond(self, load: LoadOperation, claim: int, reason: str, now_ms: int) -> None:
        """Send the client the result of its read, and tell it whether it may load the value.

        `claim` is the token of the load lease that allows the load, or 0 if none was granted.
        """
        read_result = load.read_result
        assert read_result is not None, load.op
        if read_result.status == 200:
            self._agent.on_loading(load.op.key, now_ms + REFRESH_SUPPRESS_MS)
        elif reason:
            read_result = replace(read_result, message=f"{describe_key(load.op.key)}: {reason}")
        self._agent.emit(replace(read_result, claim=claim, key=load.op.key))

    def _node_of(self, key: str) -> str:
        """Return the node that grants the key's load lease, or "" if it is unreachable."""
        routes = self._agent.routes
        node = routes.node_of(self._home_of(key))
        return node if routes.is_usable(node) else ""

    def _release(self, node: str, key: str, claim: int, *, failed: bool = False) -> None:
        agent = self._agent
        agent.emit(
            Send(node, EndLoadLease(key, agent.epoch, agent.routes.boots[node], claim, failed))
        )
