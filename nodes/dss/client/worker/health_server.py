"""A worker's health endpoint: a minimal HTTP server for `/livez` and `/readyz`.

It has its own thread, so it responds while the event loop is blocked and all task threads are busy.
"""

import logging
import os
import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from dss.base.errors import Invalid
from dss.base.health_address import LIVE_PATH, READY_PATH, parse_health_address
from dss.base.tasks import supervised
from dss.client.forks import in_child
from dss.client.worker.health import Health

CONNECTIONS_MAX: Final = 32
"""A further connection closes the oldest one, so that idle clients cannot lock out a probe."""
REQUEST_BYTES_MAX: Final = 8_192
REQUEST_S: Final = 5.0
"""How long a client gets to send its request."""
ACCEPT_BACKOFF_S: Final = 0.05
"""The wait after a failed `accept`. Without free file descriptors, it would fail in a busy loop."""

_log = logging.getLogger("dss.worker")


@dataclass(slots=True)
class _Request:
    deadline_s: float
    data: bytes = b""


class HealthServer:
    """Serves the results of `check` from its creation until `close`.

    Raises:
        Invalid: the address is in use, or does not belong to this host.
    """

    def __init__(self, address: int | str, check: Callable[[], Health]) -> None:
        self._check = check
        self._was_live = True
        self._listener = _listen(address)
        self._listener.setblocking(False)
        in_child(self._close_listener)  # a copy in a child would keep the port in use
        self._requests: dict[socket.socket, _Request] = {}
        """The open connections, oldest first."""
        self._closing, self._close_signal = socket.socketpair()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._closing, selectors.EVENT_READ)
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._serve, name="dss-health", daemon=True)
        self._thread.start()

    def close(self) -> None:
        if os.getpid() != self._pid:  # a forked process shares the sockets, but has no thread
            return
        self._close_signal.send(b"\0")
        self._thread.join()
        for connection in list(self._requests):
            self._disconnect(connection)
        for resource in (self._selector, self._listener, self._closing, self._close_signal):
            resource.close()

    def _close_listener(self) -> None:
        self._listener.close()

    @supervised
    def _serve(self) -> None:
        while True:
            events = self._selector.select(REQUEST_S / 5 if self._requests else None)
            readable = {key.fileobj for key, _ in events}
            if self._closing in readable:
                return
            for connection, request in list(self._requests.items()):
                if connection in readable:
                    self._read(connection, request)
                if connection in self._requests and time.monotonic() >= request.deadline_s:
                    self._disconnect(connection)
            if self._listener in readable:
                self._accept()

    def _accept(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError:
            time.sleep(ACCEPT_BACKOFF_S)
            return
        if len(self._requests) >= CONNECTIONS_MAX:
            self._disconnect(next(iter(self._requests)))
        connection.setblocking(False)
        self._requests[connection] = _Request(time.monotonic() + REQUEST_S)
        self._selector.register(connection, selectors.EVENT_READ)

    def _read(self, connection: socket.socket, request: _Request) -> None:
        with suppress(OSError):
            chunk = connection.recv(REQUEST_BYTES_MAX - len(request.data))
            request.data += chunk
            if b"\r\n\r\n" in request.data or b"\n\n" in request.data:
                connection.send(self._respond(request.data))  # it fits the empty send buffer
            elif chunk and len(request.data) < REQUEST_BYTES_MAX:
                return
        self._disconnect(connection)

    def _disconnect(self, connection: socket.socket) -> None:
        del self._requests[connection]
        self._selector.unregister(connection)
        with suppress(OSError):  # `close` alone sends nothing if a forked child has a copy
            connection.shutdown(socket.SHUT_RDWR)
        connection.close()

    def _respond(self, request: bytes) -> bytes:
        method, _, rest = request.decode("latin-1").partition(" ")
        path = rest.partition(" ")[0].partition("?")[0]
        if method in ("GET", "HEAD") and path in (LIVE_PATH, READY_PATH):
            health = self._check()
            self._log_failure(health)
            passes = health.is_live if path == LIVE_PATH else health.is_ready
            status = HTTPStatus.OK if passes else HTTPStatus.SERVICE_UNAVAILABLE
            body = f"{health.detail}\n"
        else:
            status, body = HTTPStatus.NOT_FOUND, f"use GET {LIVE_PATH} or GET {READY_PATH}\n"
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
        )
        return (head if method == "HEAD" else head + body).encode()

    def _log_failure(self, health: Health) -> None:
        """Log why the worker is about to be restarted. Kubernetes shows only the status code."""
        if self._was_live and not health.is_live:
            _log.error("the worker fails its health probe: %s", health.detail)
        self._was_live = health.is_live


def _listen(address: int | str) -> socket.socket:
    host, port = parse_health_address(address)
    is_dual_stack = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual_stack or ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, dualstack_ipv6=is_dual_stack)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        raise Invalid(
            f"the health endpoint cannot listen on {address}: {reason}. Each worker on a host "
            "needs its own port"
        ) from None
