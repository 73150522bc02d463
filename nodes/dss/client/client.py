"""The SDK's entry point: `connect` creates a `Client` and wires its parts together.

Example:
    async with connect("http://127.0.0.1:8001") as client:
        async with client.lock("orders/42", ttl=10, wait=5) as held:
            await update(..., token=held.token)
        await client.queue("jobs").send({"order": 42}, key="42")
        price = await client.cache.get("price/42")
"""

import os
import ssl
from collections.abc import AsyncIterator, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from weakref import ref

from dss.base.bearer import authorization, require_single_line
from dss.base.client_identity import default_name, identity_headers
from dss.base.errors import DssError, Invalid
from dss.base.limits import SESSION_TTL_MS_DEFAULT
from dss.base.redaction import redact_url, scrubbed
from dss.base.trust import client_context
from dss.client.affinity import Affinity, caller
from dss.client.cache.cache import Cache
from dss.client.cache.near_cache import NearCache, size_of
from dss.client.cache.requests import REQUESTS_PER_MESSAGE, CacheLimits
from dss.client.checks import (
    Duration,
    check_names,
    check_owner,
    check_permits,
    check_priority,
    check_seconds,
    check_ttl,
    check_wait,
)
from dss.client.context_managers import AsyncOnly
from dss.client.locks.channel import LockChannel
from dss.client.locks.election import Election
from dss.client.locks.events import LockEvents
from dss.client.locks.handles import LockHandle, RwLock
from dss.client.locks.manager import Locks
from dss.client.locks.sessions import Session
from dss.client.locks.wait import LockRequest
from dss.client.open_clients import OpenClient, Origin, isolations, origins, registered
from dss.client.queues.queue import Queue
from dss.client.transport.cache_balancer import CacheBalancer
from dss.client.transport.cache_router import CacheRouter
from dss.client.transport.channel import Channel, DirectTransport
from dss.client.transport.detours import Detours
from dss.client.transport.discovery import DefaultEndpoint, Nodes, endpoints_of
from dss.client.transport.http import HttpTransport, default_context, http_session
from dss.client.transport.lock_router import LockRouter
from dss.client.transport.node_streams import NodeStreams
from dss.client.transport.queue_router import QueueRouter
from dss.client.transport.routing import CacheRouting, LockRouting, QueueRouting, RoutingPolicy
from dss.client.transport.stream import Stream

DEFAULT_TTL_S = SESSION_TTL_MS_DEFAULT / 1_000
_LOCK_STREAM = "/v1/locks:stream"
_QUEUE_STREAM = "/v1/queues:stream"
_CACHE_STREAM = "/v1/cache:stream"


class Client:
    """A connected client, created by `connect`.

    A client belongs to the event loop that connected it, and raises Closed in any other loop.

    Attributes:
        cache: the cluster's `Cache`.

    Example:
        async with connect() as client, client.lock("orders/42") as held:
            print(held.token)
    """

    def __init__(self, locks: Locks, queues: Channel, cache: Cache, stack: AsyncExitStack) -> None:
        self._locks = locks
        self._stack = stack
        self._queues = queues
        self.cache = cache

    async def aclose(self) -> None:
        """Release all locks and disconnect. Leaving `async with connect(…)` calls this."""
        affinity = self._locks.affinity
        if not affinity.ended:
            affinity.check()
        affinity.open = False
        try:
            await self._stack.aclose()
        except RuntimeError:  # the event loop has closed, and its connections with it
            if not affinity.ended:
                raise

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        shared: bool = False,
        priority: int = 0,
        confirm: Duration = 0.0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle for a lock. Use it as `async with client.lock(name) as held`.

        Args:
            name: the lock's name, up to 256 bytes of UTF-8.
            ttl: seconds until the lock is released if this process dies. The client renews the lock
                in the background. Locks with the same TTL share one session.
            wait: seconds to wait for a busy lock. 0 tries once, and None waits without limit.
            shared: hold the lock together with other shared holders.
            priority: 0 to 9. A request with priority N is queued as if it had arrived N seconds
                earlier.
            confirm: if set, the nodes revoke the lock unless the client confirms the grant within
                this many seconds. The client confirms automatically.
            session: hold the lock with this session instead of the shared one for `ttl`.
            owner: a name for the holder within its session. The lock is reentrant for one owner,
                and deadlocks between owners are detected. By default the client chooses the owner.
        """
        args: dict[str, Any] = {"name": name}
        if shared:
            args["mode"] = "shared"
        confirm_s = 0.0
        if confirm:
            args["confirm_ms"] = check_seconds("confirm", confirm)
            confirm_s = args["confirm_ms"] / 1_000
        mode = "shared" if shared else "exclusive"
        request = _request("acquire", (name,), args, ttl, wait, priority, session, mode, confirm_s)
        return LockHandle(self._locks, request, check_owner(owner))

    def locks(
        self,
        names: Sequence[str],
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle that acquires all of these locks atomically, or none of them.

        The order of the names does not matter. `held.tokens` maps each name to its fencing token.
        """
        args = {"locks": list(check_names(names))}
        request = _request("acquire_many", tuple(names), args, ttl, wait, priority, session)
        return LockHandle(self._locks, request, check_owner(owner))

    def rwlock(
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> RwLock:
        """Return a read-write lock. Use `async with client.rwlock(name).read()`, or `.write()`."""
        writer = _request("acquire", (name,), {"name": name}, ttl, wait, priority, session)
        shared = {**writer.args, "mode": "shared"}
        reader = _request("acquire", (name,), shared, ttl, wait, priority, session, "shared")
        return RwLock(self._locks, reader, writer, check_owner(owner))

    def semaphore(
        self,
        name: str,
        *,
        limit: int,
        permits: int = 1,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = 5.0,
        priority: int = 0,
        session: Session | None = None,
        owner: str = "",
    ) -> LockHandle:
        """Return a handle that acquires `permits` of a semaphore's `limit` permits.

        All users of a semaphore must pass the same `limit`, or they get Conflict
        (`limit_mismatch`).
        """
        permits, limit = check_permits(permits, limit)
        args = {"name": name, "mode": "semaphore", "limit": limit, "permits": permits}
        request = _request("acquire", (name,), args, ttl, wait, priority, session, "semaphore")
        return LockHandle(self._locks, request, check_owner(owner))

    def election(
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        wait: Duration | None = None,
        priority: int = 0,
    ) -> Election:
        """Return a leader election among the clients that campaign under `name`.

        A leader that dies is replaced after at most `ttl` seconds.
        """
        args = {"name": name, "campaign": True}
        request = _request("acquire", (name,), args, ttl, wait, priority, None)
        return Election(self._locks, request)

    @asynccontextmanager
    async def session(self, ttl: Duration = DEFAULT_TTL_S) -> AsyncIterator[Session]:
        """Open a dedicated lock session for the block, keep it alive, and end it afterwards.

        Pass it as `session=` to `lock`. Ending the session releases all of its locks.
        """
        session = await self._locks.pool.open_session(check_ttl(ttl))
        try:
            yield session
        finally:
            await self._locks.pool.end_session(session)

    def queue(self, name: str) -> Queue:
        """Return the queue with this name. No request is sent until the queue is used."""
        return Queue(self._queues, name)


@scrubbed
def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    name: str = "",
    headers: Mapping[str, str] | None = None,
    cache_wait: Duration | None = None,
    cache_on_error: str = "raise",
    near_cache: str | int | None = None,
    ca_file: str | os.PathLike[str] | None = None,
) -> Connection:
    """Connect to a cluster. Connections open on first use, so the nodes may start later.

    Args:
        endpoints: base URLs of nodes or of an ingress, as a sequence or a comma-separated string.
            One is enough, because the client discovers the other nodes. The default is
            DSS_ENDPOINTS, or else the ports of a local cluster.
        token: the bearer token. The default is DSS_TOKEN.
        name: this client's name in lock listings, lists of consumers and error messages. The
            listings also show the client's host and process id.
        headers: HTTP headers for every request, such as the Host that an ingress requires.
        cache_wait: the timeout of a cache call in seconds, not counting time spent waiting for
            another caller to load a missing value. By default, the first call to an unavailable
            node retries for 5 s, and later calls fail at once until the node is back.
        cache_on_error: "raise", or "miss" to treat a failed cache read as a miss. Failed writes
            still raise, because the old value may still be cached.
        near_cache: the size of an in-process cache for values that were read, such as "16 MB". Its
            values are never older than the last acknowledged write.
        ca_file: a PEM file with the CAs to trust for https:// endpoints, which is read again for
            each new connection. The default is DSS_CA_FILE, DSS_CA_PEM, or else the system's CAs.

    Example:
        async with connect(name="worker-7") as client:
            async with client.lock("orders/42", ttl=10, wait=5) as held:
                held.check()
        client = await connect()  # for as long as a program runs
        await client.aclose()
    """
    sent = {
        key: require_single_line(value, f"header {key}") for key, value in (headers or {}).items()
    }
    sent |= authorization(token)
    limits = CacheLimits.of(cache_wait, cache_on_error)
    near_bytes = size_of(near_cache)
    tls = client_context(ca_file)
    urls = endpoints_of(endpoints, tls=tls is not None)
    if "Authorization" in sent and all("@" in url.split("/")[2] for url in urls):
        raise Invalid(
            f"endpoint {redact_url(urls[0])} has a login, which cannot be sent together with a "
            "token. Remove the login, and pass the token as `token` or in DSS_TOKEN"
        )
    return Connection(urls, sent, name or default_name(), limits, caller(), near_bytes, tls)


class Connection(AsyncOnly):
    """The result of `connect`. `async with` connects on entry and disconnects on exit.

    For a long-lived client, use `client = await connect(…)` and end it with `client.aclose()`.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        headers: dict[str, str],
        name: str,
        limits: CacheLimits,
        made_at: str,
        near_bytes: int = 0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._tls = tls
        self._endpoints = endpoints
        self._headers = headers
        self._name = name
        self._limits = limits
        self._made_at = made_at
        self._near_bytes = near_bytes
        self._client: Client | None = None

    def __await__(self) -> Generator[Any, None, Client]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Client:
        return await self._open()

    @scrubbed
    async def _open(self, direct: DirectTransport | None = None) -> Client:
        """Create the client. The blocking client passes its transport for direct calls."""
        is_default = all(isinstance(url, DefaultEndpoint) for url in self._endpoints)
        # The default may date from an import, before a test cluster has replaced it.
        endpoints = endpoints_of(None) if is_default and isolations else self._endpoints
        tls = self._tls or await default_context(endpoints)
        if self._client is not None:
            raise DssError("this connection is in use: call connect() for another one")
        affinity = Affinity(self._name, self._made_at)
        async with AsyncExitStack() as stack:
            headers = identity_headers(self._name) | self._headers
            http = await stack.enter_async_context(http_session(headers, tls))
            nodes = Nodes(http, endpoints, tls)
            origins[nodes] = Origin(ref(affinity.loop), os.getpid(), is_default)

            def channel_to[C: Channel](kind: type[C], policy: RoutingPolicy) -> C:
                return kind(policy, HttpTransport(policy.role, http, nodes), affinity, direct)

            lock_stream = Stream(
                nodes.locks_to_connect, nodes=nodes, path=_LOCK_STREAM, role="lock", hints=True
            )
            to_locks = channel_to(LockChannel, LockRouting(lock_stream))
            locks = Locks(to_locks, partial(LockEvents, http, nodes), affinity, self._name)
            lock_router = LockRouter(lock_stream, nodes, locks.pool.pushed)
            lock_stream.on_broken = locks.pool.disconnected
            nodes.installation.on_reset.add(locks.pool.disconnected)

            to_queue_node = partial(
                Stream, nodes=nodes, path=_QUEUE_STREAM, role="queue", brief=True, hints=True
            )
            queue_stream = to_queue_node(partial(nodes.newest, "queue"))
            queue_router = QueueRouter(queue_stream, nodes, lambda url: to_queue_node([url]))
            spares = NodeStreams("queue", nodes, lambda url: to_queue_node([url], hints=False))
            queues = channel_to(Channel, QueueRouting(queue_stream, queue_router, spares))

            to_cache_node = partial(Stream, nodes=nodes, path=_CACHE_STREAM, role="cache")
            cache_stream = to_cache_node(
                partial(nodes.newest, "cache"), message_requests=REQUESTS_PER_MESSAGE
            )
            cache_router = CacheRouter(
                cache_stream, nodes, lambda url: to_cache_node([url]), affinity.post
            )
            detours = Detours(cache_stream, nodes, lambda url: to_cache_node([url]))
            near = None
            if self._near_bytes:
                # The channel is created from the near cache, so the lambda looks it up later.
                near = NearCache(
                    cache_stream,
                    lambda op, args: caches.submit_to_stream(op, args),
                    self._near_bytes,
                )
            # A near cache replaces the router: its copies and writes belong on one node.
            cache_routing = CacheRouting(cache_stream, near or cache_router, detours)
            caches: Channel = channel_to(Channel, cache_routing)

            kept = AsyncExitStack()
            client = Client(locks, queues, Cache(caches, self._limits, near), kept)
            self._client = client
            # The parts close in reverse order, so each router closes after its channel's stream.
            stack.push_async_callback(CacheBalancer(cache_stream, nodes).close)
            parts = (lock_router, to_locks, locks.pool, queue_router, queues, cache_router, caches)
            for part in parts:
                stack.push_async_callback(part.close)
            if near is not None:
                stack.push_async_callback(near.close)
            is_blocking = direct is not None
            entry = OpenClient(ref(client), ref(client.cache), ref(nodes), is_blocking, os.getpid())
            stack.enter_context(registered(entry))
            kept.push_async_callback(stack.pop_all().aclose)
            affinity.open = True
        return client

    async def __aexit__(self, *error: object) -> None:
        client = self._client
        self._client = None
        if client is not None:
            await client.aclose()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"not connected yet, so there is no {name!r}: async with connect(…) as client"
        )


def _request(
    op: str,
    names: tuple[str, ...],
    args: dict[str, Any],
    ttl: Duration,
    wait: Duration | None,
    priority: int,
    session: Session | None,
    mode: str = "exclusive",
    confirm_s: float = 0.0,
) -> LockRequest:
    check_names(names)
    if (priority or type(priority) is not int) and (priority := check_priority(priority)):
        args["priority"] = priority
    return LockRequest(op, names, args, mode, check_ttl(ttl), session, check_wait(wait), confirm_s)
