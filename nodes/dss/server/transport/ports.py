"""The Transport interface that services use to talk to other nodes.

`links.py` implements it over TCP. Tests and the simulator provide their own implementations.
"""

from asyncio import Future
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

import msgspec

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.config.nodes import NodeSpec
from dss.server.transport.wire import Message


class CacheList(msgspec.Struct, frozen=True, array_like=True):
    """The cache nodes that one cache node is configured with (CACHE_PEERS), and its start time.

    Each cache node sends this in its handshake, so that its peers can compare configurations.
    """

    nodes: str = ""
    since_ms: int = 0


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """What a node's handshake says about its data directory (services/installation.py)."""

    installation: str = ""
    starts: tuple[int, ...] = ()
    seen: tuple[str, int] | None = None
    """The receiver's incarnation and latest start, as the sender remembers them."""
    recoveries: tuple[str, ...] = ()
    is_witness: bool = False
    """Always sent as True. Only then does a node of 0.4.0 exchange records of fencing tokens."""


NO_LINEAGE: Final = Lineage()


class Peer(msgspec.Struct, frozen=True):
    """The other end of an established, authenticated link."""

    node_id: str
    incarnation: str
    boot_id: str
    feature_level: int = SERVED_LEVEL_MIN
    """The highest feature level that the peer supports."""
    role: str = ""
    """The peer's node role: "lock", "queue" or "cache"."""
    cache_list: CacheList = CacheList()
    lineage: Lineage = NO_LINEAGE


class Gate(Protocol):
    """Decides which authenticated peers may connect."""

    def introduce(self, node_id: str) -> Lineage:
        """Return this node's part of a handshake with `node_id`."""

    def refusal(self, peer: Peer) -> str:
        """Return why the link must be closed, or ""."""


Reply = Callable[[int, bytes], None]
CallHandler = Callable[[Peer, bytes, Reply], None]
"""Handles an incoming call: `handler(peer, body, reply)`.

The handler calls `reply` exactly once, immediately or later: `reply(200, body)` on success, or
`reply(status, msgpack({"code", "message", …}))` on failure. If it raises a DssError, that error is
sent as the reply. Most services register their handlers through `rpc.Method.serve`.
"""


class Transport(Protocol):
    """Messaging and RPC to all other nodes. Call every method on the event loop's thread."""

    def send(self, node_id: str, message: Message) -> None:
        """Queue a message for `node_id`. It is sent by `flush`, or after this event loop iteration.

        If the link is down, the message is silently dropped. That is safe because Raft retransmits
        its own messages, and the caller of an RPC gets an error from the RPC's future.
        """

    def flush(self) -> None:
        """Write all queued messages now, so that they need not wait for the caller's next fsync."""

    def call(self, node_id: str, method: str, body: bytes, timeout_ms: int) -> Future[bytes]:
        """Call `method` on `node_id`, and return a future for the response body.

        The timeout starts again whenever calls or responses advance on a congested link.

        The future can fail with:

        * Unavailable: the call was not sent, so it had no effect.
        * Indeterminate: the call was sent, and then the link broke or the timeout expired.
        * The handler's DssError, with the same code, status, message and extra fields.
        """
        ...

    def cast(self, node_id: str, method: str, body: bytes) -> None: ...

    def on_call(self, method: str, handler: CallHandler) -> None: ...

    def on_cast(self, method: str, handler: Callable[[Peer, bytes], None]) -> None: ...

    def on_link(self, listener: Callable[[str, bool, str], None]) -> None:
        """Register `listener(node_id, up, reason)`, which is called when a link goes up or down."""

    def reconnect_as(self, boot_id: str, cache_list: CacheList | None = None) -> None:
        """Close all links and reconnect, so that the peers believe this node has restarted.

        `boot_id` is the new id of this process. If `cache_list` is given, the new handshakes
        announce it as this node's list of cache nodes.
        """

    def peer(self, node_id: str) -> Peer | None:
        """Return the authenticated peer `node_id`, or None if the link to it is down."""

    def stalled_s(self, node_id: str) -> float:
        """Return the time since delayed calls or casts last moved to or from `node_id`."""

    def learn(self, nodes: Iterable[NodeSpec]) -> None:
        """Set the nodes to stay connected to, in addition to those in the static peer lists.

        Each call replaces the previous set: addresses are updated, and omitted nodes are forgotten.
        """

    def links(self) -> dict[str, dict[str, Any]]:
        """Return `{"up": bool, "since_ms": int, "reason": str}` for each known node."""
        ...
