"""The server side of the WebSocket opening handshake (RFC 6455 §4.2).

aiohttp's WebSocketResponse is not used, because it would pass every message through a queue and a
task.
"""

import base64
import binascii
from typing import Final

from aiohttp import web

from dss.base.installation import INSTALLATION_HEADER
from dss.base.overload import ADMISSION_HEADER, TAGS_HEADER
from dss.base.websocket import accept_key

_VERSION: Final = "13"
_KEY_BYTES: Final = 16


async def upgrade(request: web.Request, installation: str = "") -> web.StreamResponse:
    """Send the 101 response that switches the connection to WebSocket. No frame is read yet.

    Raises:
        web.HTTPBadRequest: the request is not a valid WebSocket handshake.
    """
    headers = {
        "Upgrade": "websocket",
        "Connection": "Upgrade",
        "Sec-WebSocket-Accept": _accept(request),
        ADMISSION_HEADER: "1",
        TAGS_HEADER: "1",
    }
    if installation:
        headers[INSTALLATION_HEADER] = installation
    response = web.StreamResponse(status=101, headers=headers)
    response.force_close()
    await response.prepare(request)
    request.protocol.keep_alive(False)
    return response


def _accept(request: web.Request) -> str:
    headers = request.headers
    if "websocket" not in _tokens(headers.get("Upgrade")):
        raise web.HTTPBadRequest(text="this route is a WebSocket: send `Upgrade: websocket`")
    if "upgrade" not in _tokens(headers.get("Connection")):
        raise web.HTTPBadRequest(text="this route is a WebSocket: send `Connection: Upgrade`")
    if headers.get("Sec-WebSocket-Version") != _VERSION:
        raise web.HTTPBadRequest(
            text=f"Sec-WebSocket-Version must be {_VERSION}",
            headers={"Sec-WebSocket-Version": "13"},
        )
    key = headers.get("Sec-WebSocket-Key", "")
    try:
        valid = len(base64.b64decode(key, validate=True)) == _KEY_BYTES
    except binascii.Error:
        valid = False
    if not valid:
        raise web.HTTPBadRequest(text="Sec-WebSocket-Key must be 16 bytes in base64")
    return accept_key(key)


def _tokens(header: str | None) -> list[str]:
    return [token.strip().lower() for token in (header or "").split(",")]
