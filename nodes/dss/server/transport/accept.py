"""A TCP listener with backpressure: it accepts a connection only when there is capacity for it.

An asyncio server accepts all pending connections at once. A burst can use up the process's file
descriptors before the application can reject anything, and a node that cannot open its next WAL
segment stops. This listener leaves excess connections in the kernel's backlog instead.

With a TLS context, the listener serves TLS and plaintext on one port, and tells them apart by the
first byte. The protocol decides whether to refuse plaintext.
"""

import asyncio
import contextlib
import logging
import resource
import select
import socket
import ssl
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from dss.base.limits import HEAD_MS_MAX, OPEN_FILES_RESERVED
from dss.server.observe.logs import event

BACKLOG: Final = 1_024
ACCEPTS_PER_ITERATION: Final = 32
"""How many connections are accepted per event loop iteration: about a millisecond of work."""
REFUSALS_PER_ITERATION: Final = 192
"""The same limit including refused connections, which cost far less."""
TLS_HANDSHAKES_PER_ITERATION: Final = 4
"""How many TLS handshakes may start per event loop iteration. Each takes about a millisecond, so a
thousand at once would delay the Raft heartbeats for longer than an election timeout.
"""
CLOSE_GRACE_S: Final = 0.5
"""How long a closed listener waits for accepted connections to finish their TLS handshakes."""
TLS_HANDSHAKE_RECORD: Final = b"\x16"
EVICTION_GRACE_S: Final = 1.0
"""A connection has at least this long to send something before a new one may evict it."""
EVICTION_DELAY_S: Final = 0.001
"""The delay after evicting a connection, until its file descriptor is free."""
ACCEPT_RETRY_S: Final = 0.05
"""The delay before accepting again when no connection can be evicted, or `accept` has failed."""
WARNING_INTERVAL_S: Final = 60.0
"""The minimum interval between warnings that connections are waiting for capacity."""

_log = logging.getLogger("dss.transport")

CapacityCheck = Callable[[], float]
"""Returns 0 if another connection can be accepted, or else the seconds until the next check."""
TlsContext = Callable[[], ssl.SSLContext]
"""Returns the context for the next handshake, which changes when certificates are reloaded."""


def connections_max() -> int:
    """Return how many client connections this process can hold, leaving descriptors in reserve.

    This first raises the soft limit on open files to the hard limit, which needs no privileges.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        # macOS may refuse "unlimited", but it allows OPEN_MAX, which is 10,240.
        for wanted in (hard, max(soft, 10_240)):
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                soft = wanted
                break
    if soft == resource.RLIM_INFINITY:
        return 2**31
    return max(soft - OPEN_FILES_RESERVED, soft // 4)


async def listen(
    host: str,
    port: int,
    capacity_check: CapacityCheck,
    protocol: Callable[[], asyncio.Protocol],
    tls: TlsContext | None = None,
) -> TcpListener:
    """Listen on every address of `host`, accepting connections while `capacity_check` allows.

    Raises:
        OSError: the port is in use, or `host` is not an address of this machine.
    """
    sockets: list[socket.socket] = []
    try:
        for family, address in await _addresses(host, port):
            sockets.append(sock := socket.socket(family, socket.SOCK_STREAM))
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            sock.bind(address)
            sock.listen(BACKLOG)
    except BaseException:
        for sock in sockets:
            sock.close()
        raise
    return TcpListener(sockets, capacity_check, protocol, tls)


async def _addresses(host: str, port: int) -> list[tuple[int, Any]]:
    if host == "*":
        return [(socket.AF_INET, ("", port)), (socket.AF_INET6, ("", port))]
    try:
        version = ip_address(host).version
    except ValueError:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
    return [(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port))]


def has_hung_up(sock: socket.socket) -> bool:
    """Return True if the other side has closed `sock`, although data is unread. Linux only."""
    if not hasattr(select, "POLLRDHUP"):
        return False
    poller = select.poll()
    poller.register(sock, select.POLLRDHUP)
    return bool(poller.poll(0))


class TcpListener:
    """A server that accepts a connection only when `capacity_check` allows one more."""

    def __init__(
        self,
        sockets: list[socket.socket],
        capacity_check: CapacityCheck,
        protocol: Callable[[], asyncio.Protocol],
        tls: TlsContext | None = None,
    ) -> None:
        self.sockets = tuple(sockets)
        self._loop = asyncio.get_running_loop()
        self._capacity_check = capacity_check
        self._protocol = protocol
        self._tls = tls
        self.refuses: Callable[[socket.socket], bool] | None = None
        """Returns True if it has dealt with a new connection, which is then closed."""
        self._handshake_turns = asyncio.Semaphore(TLS_HANDSHAKES_PER_ITERATION)
        self._attaching: dict[asyncio.Protocol, asyncio.Task[None]] = {}
        self._warned_at = -WARNING_INTERVAL_S
        for sock in sockets:
            self._watch(sock)

    def close(self) -> None:
        """Stop listening, after accepting the connections that are in the kernel's backlog.

        Those clients may already have sent a request, and closing the socket would reset them.
        """
        sockets, self.sockets = self.sockets, ()
        for sock in sockets:
            self._loop.remove_reader(sock)
            for _ in range(BACKLOG // ACCEPTS_PER_ITERATION):
                self._accept(sock)
            sock.close()

    async def wait_closed(self) -> None:
        """Wait until every accepted socket has been attached to its protocol, or closed."""
        if self._attaching and self._tls is not None:
            await asyncio.wait(self._attaching.values(), timeout=CLOSE_GRACE_S)
            for protocol in self._attaching:
                self.abandon(protocol)
        if self._attaching:
            await asyncio.wait(self._attaching.values())

    def abandon(self, protocol: asyncio.Protocol) -> None:
        """Close the connection of `protocol` if it is still silent or in its TLS handshake."""
        if self._tls is not None and protocol in self._attaching:
            self._attaching[protocol].cancel()

    def _watch(self, sock: socket.socket) -> None:
        if sock in self.sockets:
            self._loop.add_reader(sock, self._accept, sock)

    def _accept(self, listening: socket.socket) -> None:
        attaching_max = len(self._attaching) + ACCEPTS_PER_ITERATION
        for _ in range(REFUSALS_PER_ITERATION):
            delay_s = self._capacity_check()
            if delay_s:
                self._pause(listening, delay_s, "connection limit reached")
                return
            try:
                accepted, _ = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:  # the process or the machine is out of descriptors or memory
                self._pause(listening, ACCEPT_RETRY_S, error.strerror or str(error))
                return
            accepted.setblocking(False)
            if self.refuses is not None and self.refuses(accepted):
                accepted.close()
                continue
            protocol = self._protocol()
            task = self._loop.create_task(self._attach(protocol, accepted))
            self._attaching[protocol] = task
            task.add_done_callback(partial(self._on_attach_done, protocol, accepted))
            if len(self._attaching) >= attaching_max:
                return

    async def _attach(self, protocol: asyncio.Protocol, accepted: socket.socket) -> None:
        options: dict[str, Any] = {}
        if self._tls is not None and await self._first_byte(accepted) == TLS_HANDSHAKE_RECORD:
            async with self._handshake_turns:
                await asyncio.sleep(0)
            if has_hung_up(accepted):
                # Handshakes with clients that have timed out would make their retries time out too.
                raise ConnectionResetError("connection closed")
            options.update(ssl=self._tls(), ssl_handshake_timeout=HEAD_MS_MAX / 1_000)
        await self._loop.connect_accepted_socket(lambda: protocol, accepted, **options)

    async def _first_byte(self, accepted: socket.socket) -> bytes:
        """Wait for the connection's first byte, and return it without consuming it."""
        readable = asyncio.Event()
        self._loop.add_reader(accepted, readable.set)
        try:
            async with asyncio.timeout(HEAD_MS_MAX / 1_000):
                await readable.wait()
        finally:
            self._loop.remove_reader(accepted)
        return accepted.recv(1, socket.MSG_PEEK)

    def _on_attach_done(
        self, protocol: asyncio.Protocol, accepted: socket.socket, task: asyncio.Task[None]
    ) -> None:
        del self._attaching[protocol]
        error = (
            ConnectionAbortedError("connection closed") if task.cancelled() else task.exception()
        )
        if error is not None:  # the client has disconnected, or has failed the TLS handshake
            accepted.close()
            if not isinstance(error, OSError):
                raise error
            protocol.connection_lost(error)

    def _pause(self, listening: socket.socket, delay_s: float, reason: str) -> None:
        self._loop.remove_reader(listening)
        self._loop.call_later(delay_s, partial(self._watch, listening))
        now = self._loop.time()
        if delay_s >= ACCEPT_RETRY_S and now - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = now
            event(
                _log, "connections_wait", level=logging.WARNING,
                port=listening.getsockname()[1], reason=reason,
            )  # fmt: skip
