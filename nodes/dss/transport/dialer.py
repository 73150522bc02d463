"""Resolves a peer's host name and opens a TCP connection to it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any, Final

from dss.topology.nodes import NodeSpec
from dss.transport.link import Link

RESOLVE_TIMEOUT_S: Final = 10.0
"""The DNS timeout. It allows for two resolver attempts, in case the first name server is down."""
DIAL_TIMEOUT_S: Final = 1.0
"""The TCP connect timeout. It is short because a dead pod's address may never respond, while its
name soon resolves to a new address.
"""


async def dial(peer: NodeSpec, link_factory: Callable[[], Link]) -> Link:
    """Connect to the first of the peer's addresses that accepts, and return the link.

    The name is resolved on every dial, because a restarted pod has a new address. Resolving,
    connecting and creating the transport are separate steps: if `create_connection` is cancelled,
    uvloop leaks the lookup, or closes the transport without notifying its protocol.

    Raises:
        OSError: the name did not resolve, or no address accepted the connection.
        ValueError: the host name is invalid.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            found = await loop.getaddrinfo(peer.host, peer.peer_port, type=socket.SOCK_STREAM)
    except TimeoutError:
        raise OSError("DNS lookup timed out") from None
    failure = OSError("the host name has no address")
    for family, *_, address in found:
        try:
            sock = await _connect(family, address)
            # No timeout here: after an event loop stall, it could cancel a link that is already up.
            _, link = await loop.create_connection(link_factory, sock=sock)
            return link
        except TimeoutError:
            failure = OSError("dial timed out")
        except OSError as error:
            failure = error
    raise failure


async def _connect(family: int, address: Any) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException:
        sock.close()
        raise
    return sock
