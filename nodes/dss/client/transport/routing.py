"""The routing policies: which transport each service uses for each attempt of a request.

`Channel` has the rules that all services share: retries, throttling and the HTTP fallback. It gets
everything else from its `RoutingPolicy`:

| Policy         | First attempt                | After a refusal                        |
|----------------|------------------------------|----------------------------------------|
| `LockRouting`  | the stream                   | the stream, which may move             |
| `QueueRouting` | `QueueRouter`                | the stream, then other nodes in turn   |
| `CacheRouting` | `CacheRouter` or `NearCache` | a `Detour` at once, without a backoff  |

An ordinary first attempt is the SDK's hot path, so it calls no method of the policy. It only reads
the attributes `interceptor`, `overtaking_ops` and `routes`.
"""

from collections.abc import Container, Sized
from typing import Any, Final, Protocol

from dss.base.errors import DssError, NoQuorum, Unavailable
from dss.client.transport.base import Transport
from dss.client.transport.detours import REFUSALS, Detour, Detours
from dss.client.transport.node_streams import NodeStreams
from dss.client.transport.queue_router import QueueRouter
from dss.client.transport.stream import Stream

UPLOAD_BYTES_MIN: Final = 131_072
"""On a slow link, a lease could expire while its extension waits behind more bytes than this."""
ROTATE_AFTER_S: Final = 1.0
"""A queue request that has failed for longer than an election takes is retried at other nodes."""


class Interceptor(Transport, Protocol):
    """The transport for each request's first attempt: a `Stream`, or a wrapper around streams."""

    def stream_for(self, op: str, args: dict[str, Any]) -> Stream | None:
        """Return the stream to whose node a direct call may send the request. Thread-safe.

        Return None if the request must go through `request`.
        """


class RoutingPolicy:
    """The policy of a service without rules of its own. Subclasses override what they need.

    In every method, `default` is `stream`, or the HTTP transport while WebSockets are refused.

    Attributes:
        role: the kind of node that serves the requests: lock, queue or cache.
        stream: the service's main connection.
        interceptor: the transport for each request's first attempt, which is `stream` unless one is
            given. Retries and the HTTP fallback bypass it.
        overtaking_ops: the operations for which the channel calls `must_overtake`.
        routes: the remembered routes. The channel calls `has_route` only while there are any.
    """

    def __init__(self, role: str, stream: Stream, interceptor: Interceptor | None = None) -> None:
        self.role = role
        self.stream = stream
        self.interceptor: Interceptor = stream if interceptor is None else interceptor
        self.overtaking_ops: Container[str] = ()
        self.routes: Sized = ()

    # --- before an attempt ----------------------------------------------------------------------

    def must_overtake(self, op: str, args: dict[str, Any]) -> bool:
        """Return True if a first attempt uses HTTP, so that it passes the stream's backlog."""
        return False

    def has_route(self, op: str, args: dict[str, Any]) -> bool:
        """Return True if the request's attempts must use `reroute`. Thread-safe."""
        return False

    def reroute(self, planned: Transport, default: Transport, attempt_s: float) -> Transport:
        """Return the transport that replaces `planned`, for an attempt begun at `attempt_s`."""
        return planned

    def may_wait(self, args: dict[str, Any]) -> bool:
        """Return True if the channel may make the request wait for the congestion window."""
        return True

    # --- after a failure, in the order in which the channel calls them --------------------------

    def ends_attempt(self, failed: Transport) -> bool:
        """Return True if no other transport may continue the attempt, not even HTTP."""
        return False

    def continuation(
        self, error: DssError, default: Transport, attempt_s: float
    ) -> Transport | None:
        """Return a transport that continues the failed attempt without a backoff, or None."""
        return None

    def note_failure(self, error: DssError, args: dict[str, Any]) -> None:
        """Record an attempt that has failed for good, whether or not a retry follows."""

    async def retry_transport(
        self, failed: Transport, error_code: str, default: Transport, elapsed_s: float
    ) -> Transport:
        """Return the transport for a retry, `elapsed_s` after the request's first attempt began."""
        return default

    def note_retry_success(self, transport: Transport, args: dict[str, Any]) -> None:
        """Record that a retry has succeeded over `transport`."""

    async def close(self) -> None:
        """Close the connections that were opened after failures. The channel closes `stream`."""


class LockRouting(RoutingPolicy):
    """Keeps all lock requests on one stream, because that stream carries the sessions' pushes."""

    def __init__(self, stream: Stream) -> None:
        super().__init__("lock", stream)

    def may_wait(self, args: dict[str, Any]) -> bool:
        # A numbered command would hold up its session's later ones. The session therefore waits
        # for the window itself, before it assigns the number.
        return "seq" not in args

    def note_failure(self, error: DssError, args: dict[str, Any]) -> None:
        # The node may be cut off from a leader that other nodes reach. A single request cannot go
        # elsewhere, so the watchdog decides whether the whole stream moves.
        if isinstance(error, NoQuorum) and self.stream.link is not None:
            self.stream.link.watchdog.on_no_quorum(args)


class QueueRouting(RoutingPolicy):
    """Sends first attempts to each queue's leader, and retries lasting refusals at other nodes.

    Args:
        spares: the streams for the retries at other nodes.
    """

    def __init__(self, stream: Stream, router: QueueRouter, spares: NodeStreams) -> None:
        super().__init__("queue", stream, router)
        self.overtaking_ops = frozenset({"extend"})
        self._router = router
        self._spares = spares

    def must_overtake(self, op: str, args: dict[str, Any]) -> bool:
        if args.get("started"):  # The records of task starts must stay in order.
            return False
        stream = self._router.stream_for(op, args)
        return stream is not None and stream.backlog_bytes > UPLOAD_BYTES_MIN

    async def retry_transport(
        self, failed: Transport, error_code: str, default: Transport, elapsed_s: float
    ) -> Transport:
        if error_code not in (NoQuorum.code, Unavailable.code) or elapsed_s < ROTATE_AFTER_S:
            return default
        # The HTTP transport and a disconnected stream try the other nodes by themselves.
        if default is not self.stream or self.stream.link is None:
            return default
        # The node may be cut off from a leader that other nodes reach.
        return await self._spares.next_after(failed, self.stream)

    def note_retry_success(self, transport: Transport, args: dict[str, Any]) -> None:
        node_id = self._spares.node_of(transport)
        if node_id is not None:
            self._router.prefer(args, node_id)

    async def close(self) -> None:
        await self._spares.close()


class CacheRouting(RoutingPolicy):
    """Takes a request to other nodes if a node cannot reach the key's home or the backing store."""

    def __init__(self, stream: Stream, interceptor: Interceptor, detours: Detours) -> None:
        super().__init__("cache", stream, interceptor)
        self.routes = detours.routes
        self._detours = detours

    def has_route(self, op: str, args: dict[str, Any]) -> bool:
        return bool(self._detours.remembered(op, args))

    def reroute(self, planned: Transport, default: Transport, attempt_s: float) -> Transport:
        if isinstance(planned, Detour):  # It continues an attempt, and has that attempt's refusal.
            return planned
        return Detour(self._detours, default, attempt_s)

    def ends_attempt(self, failed: Transport) -> bool:
        return isinstance(failed, Detour)  # A detour has already tried the other nodes.

    def continuation(
        self, error: DssError, default: Transport, attempt_s: float
    ) -> Transport | None:
        if error.code in REFUSALS:
            return Detour(self._detours, default, attempt_s, error)
        return None

    async def close(self) -> None:
        await self._detours.streams.close()
