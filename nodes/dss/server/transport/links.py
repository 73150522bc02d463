"""The TCP transport: one link per pair of nodes, shared by all Raft groups and calls.

Normally the node with the higher id dials. That node may fail to connect: its peer lists may lack
the other node, or DNS may return an old address, which can last 30 s for a Kubernetes pod. So if no
link appears, the node with the lower id dials as a fallback.

heartbeats.py detects a peer that is connected but frozen.
"""

import asyncio
import logging
import math
import random
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.limits import PEER_HANDSHAKES_MAX
from dss.base.tasks import TaskSet, supervised
from dss.server.config.nodes import NodeSpec
from dss.server.pki.names import Names, identity_problem
from dss.server.transport.accept import (
    ACCEPT_RETRY_S,
    EVICTION_DELAY_S,
    EVICTION_GRACE_S,
    TcpListener,
    listen,
)
from dss.server.transport.calls import PendingCalls
from dss.server.transport.dialer import NO_TLS, TlsRefused, dial
from dss.server.transport.dispatch import Dispatcher, RaftListener
from dss.server.transport.handshake import Identity
from dss.server.transport.link import Link, describe_error
from dss.server.transport.ports import CacheList, CallHandler, Gate, Lineage, Peer
from dss.server.transport.renewal import Renewals
from dss.server.transport.tls import Tls
from dss.server.transport.wire import CALLS, Call, Cast, Message

log = logging.getLogger("dss.transport")

REDIAL: Final = Backoff(0.05, 0.4)
"""The upper limit of the exponential backoff between dials.

Even with jitter, the delay is shorter than an election timeout. Peers therefore reconnect to a
restarted node before the client requests that wait there for a leader time out.
"""
FALLBACK_DIAL_AFTER_S: Final = 0.5
"""The minimum delay before dialing a peer with a higher id, which normally dials first."""
DRAIN_POLL_S: Final = 0.01
DRAIN_POLLS_MAX: Final = 50
"""Limits how long a stopping node waits for its last messages to arrive. A credit that reached a
closed socket would reset the connection, which discards them.
"""
PIGGYBACK_S: Final = 0.11
"""Slightly more than the default interval between the Raft heartbeats of an idle node."""
REFUSALS_REMEMBERED_MAX: Final = 64
"""How many distinct handshake failures are remembered, so that each is logged only once."""


class Links:
    """Manages this node's TCP links to all peers. Implements `transport.ports.Transport`.

    Args:
        identity: this node's handshake identity. `identity.secret` never leaves the process.
        me: this node's entry in the peer lists, which provides the `peer_port` to listen on.
        bind_host: the address to listen on.
        peers: the other nodes in the peer lists.
        tls: None if TLS is off.
        role_of: returns a member's role, which a certificate is checked against.
        election_ms: the shortest election timeout, which limits the bytes in flight.
    """

    _gate: Gate

    def __init__(
        self,
        identity: Identity,
        me: NodeSpec,
        bind_host: str,
        peers: Sequence[NodeSpec],
        *,
        tls: Tls | None,
        role_of: Callable[[str], str | None],
        election_ms: int = 0,
    ) -> None:
        self.election_ms = election_ms
        self.tls = tls
        self.role_of = role_of
        self.loop = asyncio.get_running_loop()
        self.identity = identity
        self.dropped = 0
        self.connections: dict[Link, None] = {}
        self._me = me
        self._bind_host = bind_host
        self._peers = {peer.id: peer for peer in peers if peer.id != me.id}
        self.known = frozenset(self._peers)
        self.learned: dict[str, NodeSpec] = {}
        """The nodes added by `learn`, which are not in the static peer lists."""
        self.up: dict[str, Link] = {}
        self._state: dict[str, tuple[bool, float, str]] = {
            node_id: (False, time.monotonic(), "not connected yet") for node_id in self._peers
        }
        self._dirty: dict[Link, None] = {}
        self._flush_due = False
        self.is_read_complete = False
        """True while the last frame of a read from a socket is being dispatched."""
        self._on_link: list[Callable[[str, bool, str], None]] = []
        self._calls = PendingCalls(self.loop, self.stalled_s)
        self._dispatcher = Dispatcher(me.id, self, self._calls, self._warn_once)
        self._server: TcpListener | None = None
        self._unauthenticated: dict[Link, float] = {}
        """Maps accepted, unauthenticated connections to their accept times, oldest first."""
        self._dialers = TaskSet()
        self._stopping = False
        self._refusals: dict[str, None] = {}
        self._renewals = Renewals(self)

    # --- lifecycle ---

    async def start(self, gate: Gate) -> None:
        """Start listening, and start one background task per peer that keeps its link up.

        `gate` decides which peers may connect. It uses these links, so it is created after them.
        """
        self._gate = gate
        tls = self.tls
        self._server = await listen(
            self._bind_host,
            self._me.peer_port,
            self._check_capacity,
            self._new_incoming_link,
            None if tls is None else lambda: tls.certificates.peer_server,
        )
        self._renewals.start()
        for node_id in sorted(self._peers):
            self._dial(node_id)

    async def stop(self) -> None:
        self._stopping = True
        await self._dialers.stop()
        await self._renewals.stop()
        if self._server is not None:
            self._server.close()
            for link in list(self._unauthenticated):
                self._server.abandon(link)
        self.flush()
        for _ in range(DRAIN_POLLS_MAX):
            if not any(link.multiplexer.expects_credit for link in self.up.values()):
                break
            await asyncio.sleep(DRAIN_POLL_S)
        for link in list(self.connections):
            if link.transport is not None:
                link.transport.close()  # flushes the write buffer first
        self._calls.stop()

    def _new_incoming_link(self) -> Link:
        link = Link(self, None)
        self._unauthenticated[link] = self.loop.time()
        return link

    def _check_capacity(self) -> float:
        """Return 0 if another connection can be accepted, or else the seconds to wait.

        If too many connections are still in their handshake, close the oldest one to make room. A
        connection younger than `EVICTION_GRACE_S` is never closed for this reason.
        """
        if len(self._unauthenticated) < PEER_HANDSHAKES_MAX:
            return 0.0
        link, since = next(iter(self._unauthenticated.items()))
        if since + EVICTION_GRACE_S > self.loop.time():
            return ACCEPT_RETRY_S
        del self._unauthenticated[link]
        link.close("evicted: too many unauthenticated connections")
        assert self._server is not None
        self._server.abandon(link)
        return EVICTION_DELAY_S

    def _dial(self, node_id: str) -> None:
        if not self._dialers.is_running(node_id):
            dialing = self._keep_dialing if node_id < self._me.id else self._dial_as_fallback
            self._dialers.spawn(dialing(node_id), node_id)

    def learn(self, nodes: Iterable[NodeSpec]) -> None:
        listed = self._peers.keys() - self.learned.keys()
        nodes = list(nodes)
        for node_id in self.learned.keys() - {node.id for node in nodes}:
            del self.learned[node_id], self._peers[node_id], self._state[node_id]
            self.known -= {node_id}
        for node in nodes:
            if node.id == self._me.id or node.id in listed or self.learned.get(node.id) == node:
                continue
            is_new = node.id not in self.learned
            self.learned[node.id] = self._peers[node.id] = node
            if is_new:
                self.known |= {node.id}
                self._state.setdefault(node.id, (False, time.monotonic(), "not connected yet"))
                if self._server is not None:
                    self._dial(node.id)

    async def dial(
        self, node_id: str, link_factory: Callable[[], Link], *, may_be_plain: bool = True
    ) -> Link:
        """Connect to a peer. With TLS=allow, fall back to plaintext if the TLS handshake fails."""
        peer = self._peers.get(node_id)
        if peer is None:
            raise OSError("it is in no peer list")
        if self.tls is not None:
            try:
                return await dial(peer, link_factory, self.tls.certificates.client)
            except TlsRefused as error:
                if self.tls.required or str(error) != NO_TLS:
                    self._warn_once(f"no TLS connection to {node_id}: {error}")
                if self.tls.required or not may_be_plain:
                    raise
        return await dial(peer, link_factory)

    @supervised
    async def _keep_dialing(self, node_id: str) -> None:
        """Dial a peer whenever its link is down, with exponential backoff.

        This runs for each peer with a lower id, because normally the node with the higher id dials.
        """
        retries = 0
        while node_id in self._peers:
            existing = self.up.get(node_id)
            if existing is not None:
                await asyncio.wait([existing.closed])
                continue
            link: Link | None = None
            try:
                link = await self.dial(node_id, partial(Link, self, node_id))
                await link.established
                retries = 0
                await link.closed
            except (OSError, ValueError) as error:  # ValueError: invalid host name
                reason = link.reason if link else describe_error(error)
                if node_id not in self.up:
                    self._set_state(node_id, False, reason)
            if link is not None and not link.closed.done():
                link.close("dial abandoned")
            # Jitter prevents nodes that started together from dialing in lockstep.
            await asyncio.sleep(REDIAL.delay_s(retries) * (0.5 + random.random()))  # noqa: S311
            retries += 1

    @supervised
    async def _dial_as_fallback(self, node_id: str) -> None:
        """Dial a peer with a higher id whenever that peer has not established the link itself."""
        while True:
            await asyncio.sleep(FALLBACK_DIAL_AFTER_S * (1 + random.random()))  # noqa: S311
            if node_id not in self._peers:
                return
            link = self.up.get(node_id)
            if link is not None:
                await asyncio.wait([link.closed])
                continue
            try:
                link = await self.dial(node_id, partial(Link, self, node_id))
                await link.established
                continue
            except (OSError, ValueError) as error:
                log.debug("fallback dial to %s failed: %s", node_id, describe_error(error))
            if link is not None and not link.closed.done():
                link.close("dial abandoned")

    def use_secret(self, secret: bytes) -> bool:
        """Rotate to `secret`, and return True if it differs from the current one."""
        return self._renewals.use_secret(secret)

    def refuse_calls(self, refusal: DssError | None) -> None:
        """Respond to the peers' calls with `refusal`, until this is called with None.

        The links are reopened, which ends the calls and long polls that are in progress.
        """
        self._dispatcher.refusal = refusal
        if refusal is not None:
            self.flush()
            for link in list(self.up.values()):
                link.close(refusal.message)

    def check_peers(self) -> None:
        """Close the links that the gate no longer accepts."""
        for link in list(self.up.values()):
            if link.peer is not None and (reason := self.refusal(link.peer)):
                link.close(reason)

    def plaintext_peers(self) -> list[str]:
        """Return the ids of the connected peers whose links do not use TLS."""
        return sorted(node_id for node_id, link in self.up.items() if link.tls_context is None)

    # --- the Transport interface ---

    def reconnect_as(self, boot_id: str, cache_list: CacheList | None = None) -> None:
        self.identity = self.identity.with_boot(boot_id, cache_list or self.identity.cache_list)
        for link in list(self.connections):
            link.close(f"{self._me.id} is reconnecting with a new boot id")
            self.link_lost(link)

    def send(self, node_id: str, message: Message) -> None:
        """Send a message together with the others of this event loop iteration."""
        self.buffer(node_id, message)
        if self._dirty and not self._flush_due:
            self._flush_due = True
            self.loop.call_soon(self.flush)

    def buffer(self, node_id: str, message: Message) -> None:
        """Buffer a message, or drop it if the link is down. The caller must call `flush`."""
        link = self.up.get(node_id)
        if link is not None:
            self._dirty[link] = None
            link.outbox.append(message)

    def piggyback(self, node_id: str, message: Message) -> None:
        """Send a message in the packet of the next one, but within PIGGYBACK_S."""
        if (link := self.up.get(node_id)) is not None:
            link.outbox.append(message)
            self.loop.call_later(PIGGYBACK_S, link.flush)

    def flush(self) -> None:
        self._flush_due = False
        if self._dirty:
            dirty, self._dirty = self._dirty, {}
            for link in dirty:
                link.flush()

    def call(
        self, node_id: str, method: str, body: bytes, timeout_ms: int
    ) -> asyncio.Future[bytes]:
        if node_id not in self.up:
            return self._calls.refused(f"{node_id} cannot be reached: {self._reason(node_id)}")
        call_id, future = self._calls.open(node_id, method, timeout_ms)
        if call_id:
            self.send(node_id, Call(call_id, method, body))
        return future

    def cast(self, node_id: str, method: str, body: bytes) -> None:
        self.send(node_id, Cast(method, body))

    def on_call(self, method: str, handler: CallHandler) -> None:
        self._dispatcher.on_call(method, handler)

    def on_cast(self, method: str, handler: Callable[[Peer, bytes], None]) -> None:
        self._dispatcher.on_cast(method, handler)

    def on_raft(self, listener: RaftListener) -> None:
        self._dispatcher.on_raft(listener)

    def on_link(self, listener: Callable[[str, bool, str], None]) -> None:
        self._on_link.append(listener)

    def peer(self, node_id: str) -> Peer | None:
        link = self.up.get(node_id)
        return link.peer if link is not None else None

    def frames_from(self, node_id: str) -> int:
        """Return the number of frames received on the current link to `node_id`, or 0."""
        link = self.up.get(node_id)
        return link.frames if link is not None else 0

    def unsent_bytes(self, node_id: str) -> int:
        """Return the number of bytes in the write buffer of the link to `node_id`."""
        link = self.up.get(node_id)
        if link is None or link.transport is None:
            return 0
        return link.transport.get_write_buffer_size()

    def stalled_s(self, node_id: str, stream: int = CALLS) -> float:
        """Return the time since a stream's delayed bytes last moved to or from `node_id`.

        A timeout must not expire before this time reaches it, because the request or its response
        may be among those bytes.
        """
        link = self.up.get(node_id)
        return math.inf if link is None else link.multiplexer.stalled_s(stream)

    def links(self) -> dict[str, dict[str, Any]]:
        now = time.monotonic()
        return {
            node_id: {"up": up, "since_ms": int((now - since) * 1000), "reason": reason}
            for node_id, (up, since, reason) in sorted(self._state.items())
        }

    # --- called by Link ---

    def introduce(self, node_id: str) -> Lineage:
        return self._gate.introduce(node_id)

    def refusal(self, peer: Peer) -> str:
        """Return why an authenticated peer may not connect, or ""."""
        if reason := self._gate.refusal(peer):
            self.refused(reason, dialed=False)
            if peer.node_id in self._state and peer.node_id not in self.up:
                self._set_state(peer.node_id, False, reason)
        return reason

    def awaits_proof(self, node_id: str) -> bool:
        """Return True if an incoming connection claims to be `node_id` but is not yet verified."""
        return any(link.node_id == node_id for link in self._unauthenticated)

    def has_just_dialed(self, node_id: str, boot_id: str) -> bool:
        """Return True if this node opened the link to `node_id` and has received no frame on it.

        The peer may then still be waiting for this node's last handshake message. `boot_id`
        identifies the peer's process. Return False if the link leads to a different process.
        """
        link = self.up.get(node_id)
        if link is None or link.peer is None or link.dialer is None:
            return False
        return link.peer.boot_id == boot_id and not link.frames

    def identity_problem(self, names: Names, node_id: str, role: str) -> str:
        """Return why a certificate is not that of a node which claims this id and role, or ""."""
        member, member_role = self._peers.get(node_id), self.role_of(node_id)
        if not role or member_role not in (None, role):
            return f"was presented for the role {role[:20]!r}, which the node does not have"
        return identity_problem(names, member.host if member and member_role else None, role)

    def link_renewed(self, link: Link) -> None:
        self._unauthenticated.pop(link, None)
        self.up[link.node_id] = link
        log.debug("link to %s is renewed", link.node_id)

    def link_made(self, link: Link) -> None:
        assert link.peer is not None
        self._unauthenticated.pop(link, None)
        node_id = link.peer.node_id
        old = self.up.pop(node_id, None)
        if old is not None:
            # The peer reconnected, so it has abandoned the old connection, usually by restarting.
            if old.predecessor is not None:
                old.predecessor.close("replaced by a newer connection")
            old.peer = None
            old.close("replaced by a newer connection")
            self._down(node_id, old.reason)
        self.up[node_id] = link
        self._set_state(node_id, True, "")
        for listener in self._on_link:
            listener(node_id, True, "")

    def link_lost(self, link: Link) -> None:
        self._dirty.pop(link, None)
        self._unauthenticated.pop(link, None)
        peer = link.peer
        if peer is not None and self.up.get(peer.node_id) is link:
            del self.up[peer.node_id]
            self._down(peer.node_id, link.reason)

    def _down(self, node_id: str, reason: str) -> None:
        self._set_state(node_id, False, reason)
        self._calls.on_link_lost(node_id, reason)
        if not self._stopping:
            for listener in self._on_link:
                listener(node_id, False, reason)

    def refused(self, reason: str, *, dialed: bool) -> None:
        """Log a failed handshake."""
        self._warn_once(
            f"{'a peer' if dialed else 'this node'} refused a peer connection: {reason}"
        )

    def _warn_once(self, text: str) -> None:
        """Log a warning unless it has been logged recently, because peers redial constantly."""
        if text not in self._refusals:
            if len(self._refusals) >= REFUSALS_REMEMBERED_MAX:
                self._refusals.clear()
            self._refusals[text] = None
            log.warning("%s", text)

    def _set_state(self, node_id: str, up: bool, reason: str) -> None:
        was_up, _, old_reason = self._state.get(node_id, (False, 0.0, ""))
        if was_up != up or old_reason != reason:
            self._state[node_id] = (up, time.monotonic(), reason)
            if up:
                log.info("link to %s is up", node_id)
            elif was_up:
                log.info("link to %s is down: %s", node_id, reason)
            else:
                log.debug("no link to %s: %s", node_id, reason)

    def _reason(self, node_id: str) -> str:
        state = self._state.get(node_id)
        return (state[2] or "link is down") if state else "it is in no peer list"

    def received(self, link: Link, messages: list[Message]) -> None:
        """Pass the messages of a received frame to their handlers."""
        assert link.peer is not None
        link.frames += 1
        self._dispatcher.dispatch(link.peer, messages, link.allowed_methods)
