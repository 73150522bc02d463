"""A thread that acts for a node whose event loop is blocked on the disk, and ends a long stall.

A node with a fast disk syncs on its event loop, so a sudden stall freezes it. Its peers then elect
other leaders. This thread disconnects the clients, and responds to new requests with the cause. It
does so only if a quorum of peers has working disks, which it checks over HTTP, because the links
belong to the event loop. See docs/internals/consensus.md#slow-and-stalled-disks.
"""

import contextlib
import http.client
import logging
import os
import select
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

from dss.base.errors import EXIT_FAILED
from dss.base.limits import KIB
from dss.base.tasks import supervised
from dss.server.api.common.problem import PROBLEM_TYPE, problem_response
from dss.server.api.http_server.connections import Site
from dss.server.common.internal_limits import DISK_CHECK_MS, DISK_STALL_MS
from dss.server.common.node_problems import DISK_STALLED, MESSAGES
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.consensus.disk_policy import faster_peers, has_quorum
from dss.server.observe.metrics import CONTENT_TYPE as METRICS_TYPE
from dss.server.transport.accept import TLS_HANDSHAKE_RECORD
from dss.server.transport.heartbeats import DiskSample
from dss.server.transport.tls import Tls

log = logging.getLogger("dss.node")

DISK_EXIT_MS: Final = 30_000
"""A node with a stalled disk exits when a sync has taken this long. Its clients have left by then,
so waiting out a shorter stall costs less than a restart.
"""
DISK_HEADER: Final = "DSS-Disk"
"""In a request to `/healthz`, asks for the node's DiskSample. In the response, holds it as JSON."""
TIMEOUT_S: Final = 0.5
"""The timeout of each socket operation, and of the last log line."""
RESPONDERS_MAX: Final = 32
"""The most connections that are served at once. The others wait in the kernel's backlog."""
_CHECK_S: Final = DISK_CHECK_MS / 1_000
_READ_BYTES: Final = 64 * KIB


class DiskWatchdog:
    """Runs the watchdog thread.

    Args:
        site: the node's HTTP listener.
        nodes: returns the node's settings, with the current list of the cluster's nodes.
    """

    def __init__(
        self, monitor: DiskMonitor, site: Site, nodes: Callable[[], NodeConfig], tls: Tls | None
    ) -> None:
        self._monitor = monitor
        self._site = site
        self._nodes = nodes
        self._tls = tls
        self._stopped = threading.Event()
        self._responders = threading.Semaphore(RESPONDERS_MAX)
        "".encode("idna")  # A first connection would load this codec, perhaps from a stalled disk.

    def start(self) -> None:
        threading.Thread(target=self._run, name="disk-watchdog", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    @supervised
    def _run(self) -> None:
        monitor = self._monitor
        while not self._stopped.wait(self._sleep_s()):
            if monitor.verdict == DISK_STALLED:
                self._exit_if_overdue()
            if time.monotonic() - monitor.checked_s < 2 * _CHECK_S:
                continue
            monitor.meter.keep_fresh()  # The loop may be blocked in something other than a sync.
            if self._is_blocked() and self._can_peers_take_over() and self._is_blocked():
                self._take_over()

    def _sleep_s(self) -> float:
        """Return the time until the event loop could count as blocked, or else one interval.

        The extra quarter lets a healthy loop finish its check before this thread wakes.
        """
        if self._monitor.verdict == DISK_STALLED:
            return _CHECK_S
        return max(_CHECK_S, self._monitor.checked_s + 2.25 * _CHECK_S - time.monotonic())

    def _is_blocked(self) -> bool:
        blocked_s = time.monotonic() - self._monitor.checked_s
        return blocked_s >= 2 * _CHECK_S and self._monitor.meter.running_ms() >= DISK_STALL_MS

    def _can_peers_take_over(self) -> bool:
        groups = self._monitor.groups
        peers = [peer for peer in self._nodes().peers if any(peer.id in each for each in groups)]
        running_ms = self._monitor.meter.running_ms()
        with ThreadPoolExecutor(RESPONDERS_MAX) as pool:
            samples = zip(peers, pool.map(self._fetch_sample, peers), strict=True)
        faster = faster_peers(running_ms, {peer.id: disk for peer, disk in samples if disk})
        return any(has_quorum(each, faster) for each in groups)

    def _fetch_sample(self, peer: NodeSpec) -> DiskSample | None:
        connection = http.client.HTTPConnection(peer.host, peer.port, timeout=TIMEOUT_S)
        if self._tls is not None and self._tls.required:
            connection = http.client.HTTPSConnection(
                peer.host, peer.port, timeout=TIMEOUT_S, context=self._tls.certificates.client
            )
        try:
            connection.request("GET", "/healthz", headers={DISK_HEADER: "1"})
            with connection.getresponse() as response:
                return msgspec.json.decode(response.getheader(DISK_HEADER, ""), type=DiskSample)
        except OSError, http.client.HTTPException, msgspec.MsgspecError:
            return None
        finally:
            connection.close()

    def _take_over(self) -> None:
        """Disconnect the clients, and refuse new ones until the event loop runs again."""
        _log_in_background(f"this node sends its clients elsewhere: {MESSAGES[DISK_STALLED]}")
        self._site.shut_down_connections()
        while self._is_blocked():
            self._exit_if_overdue()
            if self._responders.acquire(timeout=_CHECK_S):
                if (accepted := self._accept()) is None:
                    self._responders.release()
                else:
                    threading.Thread(target=self._respond, args=(accepted,), daemon=True).start()

    def _accept(self) -> socket.socket | None:
        with contextlib.suppress(OSError, ValueError):  # The event loop may have resumed.
            readable: list[socket.socket] = select.select(self._site.sockets, (), (), _CHECK_S)[0]
            if readable and self._is_blocked():
                return readable[0].accept()[0]
        return None

    def _respond(self, sock: socket.socket) -> None:
        try:
            sock.settimeout(TIMEOUT_S)
            if self._tls is not None and sock.recv(1, socket.MSG_PEEK) == TLS_HANDSHAKE_RECORD:
                sock = self._tls.certificates.http_server.wrap_socket(sock, server_side=True)
            sock.sendall(self._response_to(sock.recv(_READ_BYTES)))
            # Closing a socket with unread data resets it, and the client could miss the response.
            until_s = time.monotonic() + TIMEOUT_S
            while time.monotonic() < until_s and sock.recv(_READ_BYTES):
                pass
        except OSError:
            pass  # The client has left, or is too slow.
        finally:
            sock.close()
            self._responders.release()

    def _response_to(self, request: bytes) -> bytes:
        status, kind = "503 Service Unavailable", PROBLEM_TYPE
        body = problem_response(self._monitor.stall_error()).body
        if request.startswith(b"GET /metrics"):
            status, kind = "200 OK", METRICS_TYPE
            body = f'dss_node_problem{{cause="{DISK_STALLED}"}} 1\n'.encode()
        assert isinstance(body, bytes)
        head = (
            f"HTTP/1.1 {status}\r\nServer: dss\r\nConnection: close\r\n"
            f"Content-Type: {kind}\r\nContent-Length: {len(body)}\r\n\r\n"
        )
        return head.encode() + body

    def _exit_if_overdue(self) -> None:
        if self._monitor.meter.running_ms() >= DISK_EXIT_MS:
            text = f"this node exits after {DISK_EXIT_MS // 1_000} s: {MESSAGES[DISK_STALLED]}"
            _log_in_background(text).join(TIMEOUT_S)
            os._exit(EXIT_FAILED)  # An orderly exit would wait for the sync.


def _log_in_background(text: str) -> threading.Thread:
    """Log an error from a new thread, because the log may be a file on the stalled disk."""
    thread = threading.Thread(target=log.error, args=("%s", text), daemon=True)
    thread.start()
    return thread
