"""Resolves a peer's host name and opens a TCP connection to it."""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

from dss.server.config.nodes import NodeSpec
from dss.server.transport.link import HANDSHAKE_TIMEOUT_S, Link, describe_error

RESOLVE_TIMEOUT_S: Final = 10.0
"""The DNS timeout. It allows for two resolver attempts, in case the first name server is down."""
DIAL_TIMEOUT_S: Final = 1.0
"""The TCP connect timeout. It is short because a dead pod's address may never respond, while its
name soon resolves to a new address.
"""
NO_TLS: Final = "it closed the connection during the TLS handshake, as a node with TLS=off does"


class TlsRefused(OSError):
    """The peer accepted the TCP connection, but the TLS handshake failed."""


async def dial(
    peer: NodeSpec, link_factory: Callable[[], Link], tls: ssl.SSLContext | None = None
) -> Link:
    """Connect to the first of the peer's addresses that accepts, and return the link.

    The name is resolved on every dial, because a restarted pod has a new address. Resolving,
    connecting and creating the transport are separate steps: if `create_connection` is cancelled,
    uvloop leaks the lookup, or closes the transport without notifying its protocol.

    Raises:
        TlsRefused: the peer does not speak TLS, or its certificate is not valid for its host.
        OSError: the name did not resolve, or no address accepted the connection.
        ValueError: the host name is invalid.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            found = await loop.getaddrinfo(peer.host, peer.peer_port, type=socket.SOCK_STREAM)
    except TimeoutError:
        raise OSError("DNS lookup timed out") from None
    options: dict[str, Any] = {}
    if tls is not None:
        options.update(
            ssl=tls, server_hostname=peer.host, ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
        )
    failure = OSError("the host name has no address")
    for family, *_, address in found:
        try:
            sock = await _connect(family, address)
            # No timeout here: after an event loop stall, it could cancel a link that is already up.
            _, link = await loop.create_connection(link_factory, sock=sock, **options)
            return link
        except ssl.SSLError as error:
            failure = TlsRefused(describe_error(error))
        except (ConnectionResetError, BrokenPipeError) as error:
            failure = TlsRefused(NO_TLS) if tls else error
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
