"""HTTP and WebSocket lock clients that keep their connections open and never retry a request."""

import asyncio
import contextlib
import http.client
import json
import select
import time
import uuid
from typing import Any, Protocol
from urllib.parse import quote, urlsplit

import aiohttp
import msgspec

from dss.base.trust import client_context
from dss.client.transport.http import http_session

UNKNOWN = 0
"""The status of a request that got no response, but may have reached the node."""
NOT_SENT = 599
"""The status of a request that cannot have reached the node, as when the connection is refused."""
TIMEOUT_S = 1.5
"""Added to the request's `wait_ms`. It is short so that clients do not all end up blocked on a
partitioned node.
"""

IDLE_MAX_S = 0.4
"""The longest idle time after which a connection is reused.

A node that shuts down keeps idle connections open for 0.5 s and answers `Connection: close` on the
others, so with this limit a request never races with the close.
"""

_ROUTES = {
    "session.create": ("POST", "/v1/sessions"),
    "session.end": ("DELETE", "/v1/sessions/{session}"),
    "acquire": ("POST", "/v1/locks/{name}/acquire"),
    "release": ("POST", "/v1/locks/{name}/release"),
    "verify": ("POST", "/v1/locks/{name}/verify"),
    "get": ("GET", "/v1/locks/{name}"),
    "queue.send": ("POST", "/v1/queues/{name}/messages"),
    "queue.receive": ("POST", "/v1/queues/{name}/receive"),
    "queue.ack": ("POST", "/v1/queues/{name}/ack"),
}


class LockClient(Protocol):
    def request(
        self, url: str, op: str, name: str, args: dict[str, Any], key: str
    ) -> tuple[int, Any]: ...

    def start_session(self) -> None:
        """Restart the numbering of requests, if this client numbers them, for a new session."""

    def next_key(self) -> str:
        """Return a new idempotency key. All attempts of one request must use the same key."""

    def close(self) -> None: ...


class HttpClient:
    """An HTTP client with one connection per node, which it drops on `Connection: close`."""

    def __init__(self, timeout_s: float = TIMEOUT_S) -> None:
        self._timeout_s = timeout_s
        self._connections: dict[str, http.client.HTTPConnection] = {}
        self._used_s: dict[str, float] = {}

    def start_session(self) -> None:
        pass

    def next_key(self) -> str:
        return uuid.uuid4().hex

    def request(
        self, url: str, op: str, name: str, args: dict[str, Any], key: str
    ) -> tuple[int, Any]:
        method, path = _ROUTES[op]
        path = path.format(name=quote(name, safe=""), session=args.get("session", ""))
        body = None if op in ("get", "session.end") else json.dumps(args).encode()
        headers = {"Content-Type": "application/json"} if body else {}
        if key:
            headers["Idempotency-Key"] = key
        try:
            connection = self._connection(url)
        except OSError as error:
            return NOT_SENT, repr(error)
        assert connection.sock is not None
        connection.sock.settimeout(self._timeout_s + args.get("wait_ms", 0) / 1_000)
        try:
            connection.request(method, path, body, headers)
            reply = connection.getresponse()
            data = reply.read()
        except (OSError, http.client.HTTPException) as error:
            self._disconnect(url)
            return UNKNOWN, repr(error)
        self._used_s[url] = time.monotonic()
        if reply.will_close:
            self._disconnect(url)
        return reply.status, json.loads(data) if data else {}

    def _connection(self, url: str) -> http.client.HTTPConnection:
        connection = self._connections.get(url)
        if connection is not None and connection.sock is not None:
            idle_s = time.monotonic() - self._used_s[url]
            if idle_s < IDLE_MAX_S and not select.select([connection.sock], [], [], 0)[0]:
                return connection
            self._disconnect(url)  # idle for too long, or closed by the node
        parts = urlsplit(url)
        if parts.scheme == "https":
            connection = http.client.HTTPSConnection(
                parts.netloc, timeout=self._timeout_s, context=client_context()
            )
        else:
            connection = http.client.HTTPConnection(parts.netloc, timeout=self._timeout_s)
        connection.connect()
        self._connections[url] = connection
        return connection

    def _disconnect(self, url: str) -> None:
        self._connections.pop(url).close()

    def close(self) -> None:
        for url in list(self._connections):
            self._disconnect(url)


class StreamClient:
    """A lock client that keeps one WebSocket stream open at a time.

    In place of idempotency keys, it uses sequence numbers that restart with each session.
    """

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._http: aiohttp.ClientSession | None = None
        self._stream: aiohttp.ClientWebSocketResponse | None = None
        self._url = ""
        self._request_id = 0
        self._seq = 0

    def start_session(self) -> None:
        self._seq = 0

    def next_key(self) -> str:
        self._seq += 1
        return str(self._seq)

    def request(
        self, url: str, op: str, name: str, args: dict[str, Any], key: str
    ) -> tuple[int, Any]:
        sent = {**args, **({"name": name} if name else {})}
        if key:
            sent |= {"seq": int(key), "ack": int(key) - 1}
        return self._loop.run_until_complete(self._send(url, op, sent))

    async def _send(self, url: str, op: str, args: dict[str, Any]) -> tuple[int, Any]:
        if self._stream is None or self._stream.closed or self._request_id % 20 == 0:
            await self._disconnect()
            self._url = url
        try:
            stream = await asyncio.wait_for(self._connected(), TIMEOUT_S)
        except (OSError, TimeoutError, aiohttp.ClientError) as error:
            await self._disconnect()
            return NOT_SENT, repr(error)
        self._request_id += 1
        try:
            async with asyncio.timeout(TIMEOUT_S + args.get("wait_ms", 0) / 1_000):
                await stream.send_bytes(msgspec.msgpack.encode([[self._request_id, op, args]]))
                return await self._read_response(stream)
        except (OSError, TimeoutError, aiohttp.ClientError) as error:
            # After a reset error, aiohttp has written nothing: the node had already closed the
            # stream.
            sent = not isinstance(error, aiohttp.ClientConnectionResetError)
            await self._disconnect()
            return (UNKNOWN if sent else NOT_SENT), repr(error)

    async def _read_response(self, stream: aiohttp.ClientWebSocketResponse) -> tuple[int, Any]:
        while True:
            message = await stream.receive()
            if message.type is not aiohttp.WSMsgType.BINARY:
                # Close code 1001 means that unanswered requests were not executed
                # (docs/reference/streams.md).
                code = stream.close_code
                await self._disconnect()
                return (NOT_SENT if code == 1001 else UNKNOWN), f"closed with {code}"
            for number, status, body in msgspec.msgpack.decode(message.data):
                if number == self._request_id:
                    return int(status), body

    async def _connected(self) -> aiohttp.ClientWebSocketResponse:
        if self._http is None:
            self._http = http_session({}, client_context())
        if self._stream is None:
            self._stream = await self._http.ws_connect(f"{self._url}/v1/locks:stream")
        return self._stream

    async def _disconnect(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            with contextlib.suppress(TimeoutError, OSError, aiohttp.ClientError):
                await asyncio.wait_for(stream.close(), 0.5)

    async def _close(self) -> None:
        await self._disconnect()
        if self._http is not None:
            await self._http.close()
        await asyncio.sleep(0.01)  # the transports need another loop iteration to close

    def close(self) -> None:
        self._loop.run_until_complete(self._close())
        self._loop.close()
