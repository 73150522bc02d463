"""A listening port that takes a connection only when there is room for it.

asyncio's servers take whatever has come, in one go: a thousand connections can use up the last
descriptor before anybody may say no, and a node that cannot open its next log file stops. Here
what has no room stays in the kernel's queue until there is some.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import resource
import socket
from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

from dss.base.limits import OPEN_FILES_KEPT
from dss.observe.logs import event

BACKLOG: Final = 1_024
ACCEPTS_PER_TURN: Final = 32
"""Connections taken in one go: about a millisecond."""
SETTLING_S: Final = 1.0
"""Whoever is asked to leave for a newcomer has had this long to say something."""
LEAVES_S: Final = 0.001
"""Until the descriptor of a connection that is being closed is free."""
NO_ROOM_S: Final = 0.05
"""Pause before the next look when nobody can leave, or the system is short of something."""
QUIET_S: Final = 60.0
"""That there is no room is logged once in so long."""

_log = logging.getLogger("dss.transport")

Room = Callable[[], float]
"""0: there is room for one more; else in how many seconds to look again."""


def connections_max() -> int:
    """How many connections this process can have, with descriptors left for its files and peers.

    The soft limit of open files is raised to the hard one first, which any process may do.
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
    return max(soft - OPEN_FILES_KEPT, soft // 4)


async def listen(
    host: str, port: int, room: Room, protocol: Callable[[], asyncio.Protocol]
) -> Acceptor:
    """Listen on every address of `host`.

    Raises:
        OSError: the port is taken, or the host is not one of this machine's.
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
    return Acceptor(sockets, room, protocol)


async def _addresses(host: str, port: int) -> list[tuple[int, Any]]:
    if host == "*":
        return [(socket.AF_INET, ("", port)), (socket.AF_INET6, ("", port))]
    try:
        version = ip_address(host).version
    except ValueError:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        return list(dict.fromkeys((family, address) for family, _, _, _, address in found))
    return [(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port))]


class Acceptor(asyncio.AbstractServer):
    """Takes connections from `sockets` until it is closed."""

    def __init__(
        self,
        sockets: list[socket.socket],
        room: Room,
        protocol: Callable[[], asyncio.Protocol],
    ) -> None:
        self.sockets = tuple(sockets)
        self._loop = asyncio.get_running_loop()
        self._room = room
        self._protocol = protocol
        self._beginning: set[asyncio.Task[None]] = set()
        self._full_since = -QUIET_S
        for sock in sockets:
            self._watch(sock)

    def close(self) -> None:
        """Take no more. Whoever is connected already may have asked something: closing would reset
        those that are still in the kernel's queue, so they are taken first."""
        sockets, self.sockets = self.sockets, ()
        for sock in sockets:
            self._loop.remove_reader(sock)
            for _ in range(BACKLOG // ACCEPTS_PER_TURN):
                self._take(sock)
            sock.close()

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def is_serving(self) -> bool:
        return bool(self.sockets)

    async def start_serving(self) -> None:
        """It does from the beginning."""

    async def serve_forever(self) -> None:
        """It does until it is closed, whoever waits."""
        await self._loop.create_future()

    async def wait_closed(self) -> None:
        """Until all that have been taken are connections."""
        if self._beginning:
            await asyncio.wait(self._beginning)

    def _watch(self, sock: socket.socket) -> None:
        if sock in self.sockets:
            self._loop.add_reader(sock, self._take, sock)

    def _take(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            pause_s = self._room()
            if pause_s:
                self._pause(listening, pause_s, "all are in use")
                return
            try:
                taken, _ = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:  # out of descriptors or memory, this process or the machine
                self._pause(listening, NO_ROOM_S, error.strerror or str(error))
                return
            taken.setblocking(False)
            task = self._loop.create_task(self._begin(self._protocol(), taken))
            self._beginning.add(task)
            task.add_done_callback(self._beginning.discard)

    async def _begin(self, protocol: asyncio.Protocol, taken: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(lambda: protocol, taken)
        except OSError as error:  # it has gone already
            taken.close()
            protocol.connection_lost(error)

    def _pause(self, listening: socket.socket, pause_s: float, reason: str) -> None:
        self._loop.remove_reader(listening)
        self._loop.call_later(pause_s, partial(self._watch, listening))
        now = self._loop.time()
        if pause_s >= NO_ROOM_S and now - self._full_since >= QUIET_S:
            self._full_since = now
            event(
                _log, "connections_wait", level=logging.WARNING,
                port=listening.getsockname()[1], reason=reason,
            )  # fmt: skip
