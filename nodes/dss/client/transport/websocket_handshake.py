"""The client side of the WebSocket opening handshake (RFC 6455 §4.1), sent through aiohttp.

aiohttp's own `ws_connect` is not used, because it adds a queue and a task to every read.
"""

import base64
import os
import ssl
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

import aiohttp
from yarl import URL

from dss.base.installation import INSTALLATION_HEADER
from dss.base.limits import STREAM_OUTBOX_BYTES_MAX
from dss.base.overload import ADMISSION_HEADER, TAGS_HEADER
from dss.base.websocket import WebSocketConnection, accept_key
from dss.client.transport.http import leave_refusing_node

CLOSE_S: Final = 1.0
"""How long to wait for the node's close frame."""

KEY_HEADER: Final = "Sec-WebSocket-Key"
ACCEPT_HEADER: Final = "Sec-WebSocket-Accept"

_NO_LIMITS: Final = aiohttp.ClientTimeout(total=None)
_PROBE_LIMIT: Final = aiohttp.ClientTimeout(total=2.0)
_MASKS_AT_ONCE: Final = 256


class NoWebSocket(Exception):
    """A server responded to the handshake without upgrading to a WebSocket."""

    def __init__(self, status: int, body: bytes = b"") -> None:
        super().__init__(f"HTTP {status}")
        self.status = status
        self.body = body
        """The response's body if the status is 401, 403 or 421. It may be a problem document."""


class Target(NamedTuple):
    """How a WebSocket was opened: all that is needed to open another one to the same server."""

    address: Any
    """The server's socket address."""
    family: int
    tls: ssl.SSLContext | None
    url: URL
    headers: Mapping[str, str]


@dataclass(slots=True, frozen=True, eq=False)
class Opened:
    """An open WebSocket. Call `release` when it has closed, to free the HTTP connection."""

    end: WebSocketConnection
    target: Target
    _response: aiohttp.ClientResponse

    @property
    def installation(self) -> str:
        """The installation id that the node reported in the handshake, or ""."""
        return self._response.headers.get(INSTALLATION_HEADER, "")

    @property
    def has_admission(self) -> bool:
        """True if the node sent ADMISSION_HEADER."""
        return ADMISSION_HEADER in self._response.headers

    @property
    def has_receive_tags(self) -> bool:
        """True if the node sent TAGS_HEADER."""
        return TAGS_HEADER in self._response.headers

    def release(self) -> None:
        self.end.abort()
        self._response.close()


async def open_websocket(
    http: aiohttp.ClientSession,
    url: str,
    headers: Mapping[str, str],
    received: Callable[[bytes], None],
    may_be_proxy: bool,
) -> Opened:
    """Open a WebSocket. `received` is called with each binary message, and must not raise.

    Raises:
        NoWebSocket: the server refused the upgrade.
        aiohttp.ClientError, OSError: the server could not be reached.
    """
    key = new_key()
    upgrade = {
        "Upgrade": "websocket",
        "Connection": "Upgrade",
        "Sec-WebSocket-Version": "13",
        KEY_HEADER: key,
    }
    response = await http.get(
        url, headers={**headers, **upgrade}, timeout=_NO_LIMITS, raise_for_status=False
    )
    try:
        connection = response.connection
        if (
            response.status != 101
            or response.headers.get(ACCEPT_HEADER) != accept_key(key)
            or connection is None
        ):
            if may_be_proxy:
                leave_refusing_node(response)
            refused = response.status in (401, 403, 421)
            raise NoWebSocket(response.status, await response.read() if refused else b"")
        protocol, transport = connection.protocol, connection.transport
        if protocol is None or transport is None or transport.is_closing():
            raise aiohttp.ServerDisconnectedError
        end = WebSocketConnection(
            transport,
            received,
            masks=masks().__next__,
            # A `receive` response can be larger than any request, but not larger than this.
            message_bytes_max=STREAM_OUTBOX_BYTES_MAX,
            unread_bytes_max=STREAM_OUTBOX_BYTES_MAX,
            heartbeat_s=0,  # the link's watchdog sends the pings
            close_s=CLOSE_S,
        )
        sent, info = response.request_info, transport.get_extra_info
        target = Target(
            info("peername"), info("socket").family, info("sslcontext"), sent.url, sent.headers
        )
        # aiohttp calls only `feed_data` and `feed_eof` on a parser.
        protocol.set_parser(cast(Any, end), aiohttp.EMPTY_PAYLOAD)
    except BaseException:
        response.close()
        raise
    return Opened(end, target, response)


async def reaches_node(
    http: aiohttp.ClientSession, url: str, headers: Mapping[str, str], may_be_proxy: bool
) -> bool:
    """Return True if a plain GET of the WebSocket's URL gets through to a node.

    This tells apart the two reasons why a proxy responds 5xx to the WebSocket handshake. If the
    proxy rejects WebSockets, the GET succeeds, and the client should fall back to HTTP. If the
    proxy has no node to forward to, the GET fails too. A write over HTTP would then fail with an
    unknown outcome, so it is safer to retry the WebSocket.
    """
    try:
        async with http.get(url, headers=headers, timeout=_PROBE_LIMIT) as response:
            if may_be_proxy:
                leave_refusing_node(response)
            return response.status < 500 or response.content_type == "application/problem+json"
    except aiohttp.ClientError, OSError, TimeoutError:
        return False


def new_key() -> str:
    """Return a random value for the handshake's Sec-WebSocket-Key header."""
    return base64.b64encode(os.urandom(16)).decode()


def masks() -> Iterator[bytes]:
    """Yield unpredictable frame masks (RFC 6455 §5.3), reading random bytes in bulk."""
    while True:
        drawn = os.urandom(4 * _MASKS_AT_ONCE)
        for at in range(0, len(drawn), 4):
            yield drawn[at : at + 4]
